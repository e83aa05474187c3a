//! Tests virtual IPs, the routing mesh, and encrypted networks with stock Docker Engines.
//!
//! These tests need IP_VS and ESP, so `tests/run --guest` uses `tests/guest/run` to run them under
//! Debian's kernel.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{Read, Write},
    net::SocketAddr,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rustix::{
    io::Errno,
    net::{
        self, AddressFamily, SocketFlags, SocketType, ipproto,
        sockopt::{Timeout, set_socket_timeout},
    },
};
use waxseal_tests::{Cli, Container, EngineSwarm, Running, Scene, Switch, eventually, scenario};

/// Timeout for engines to gossip about a change. The guest's CPU is emulated.
const SOON: Duration = Duration::from_secs(60);
/// Timeout for each step of a request.
const REQUEST: Duration = Duration::from_secs(5);
/// A server that responds with its container ID and the client's address.
const ANSWER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/guest/answer.py");
/// The ports that this server publishes in the routing mesh.
const PORTS: &str = "-p 8080:80 -p 8053:53/udp -p 5000:5000/sctp";
/// Number of key rotations under load.
const ROTATIONS: u32 = 5;

/// Creates a service that runs the test server, with extra arguments for `docker service create`.
fn create(swarm: &EngineSwarm, name: &str, words: &[&str]) -> Result<()> {
    let start = [
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--stop-signal",
        "KILL",
        "--mount",
        "type=bind,src=/,dst=/machine,readonly",
        "--name",
        name,
    ];
    let command = [
        "bb:1",
        "busybox",
        "chroot",
        "/machine",
        "/usr/bin/python3",
        "-IS",
        ANSWER,
    ];
    swarm.docker().ok(&[&start, words, &command].concat())?;
    Ok(())
}

/// Returns a host, other than the engine's own, from which to send requests to the engine.
fn client_of(swarm: &EngineSwarm, engine: usize) -> u8 {
    u8::from(swarm.host(engine) == 0)
}

#[derive(Clone, Copy)]
enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

/// Connects to a port on an engine's host from another host.
fn connect(swarm: &EngineSwarm, engine: usize, protocol: Protocol, port: u16) -> Result<File> {
    let address = SocketAddr::from((swarm.engines[engine].address, port));
    let (kind, protocol) = match protocol {
        Protocol::Tcp => (SocketType::STREAM, ipproto::TCP),
        Protocol::Udp => (SocketType::DGRAM, ipproto::UDP),
        Protocol::Sctp => (SocketType::STREAM, ipproto::SCTP),
    };
    swarm.switch.space(client_of(swarm, engine)).run(|| {
        let socket = net::socket_with(
            AddressFamily::INET,
            kind,
            SocketFlags::CLOEXEC,
            Some(protocol),
        )?;
        for direction in [Timeout::Send, Timeout::Recv] {
            set_socket_timeout(&socket, direction, Some(REQUEST))?;
        }
        net::connect(&socket, &address).with_context(|| format!("connect to {address}"))?;
        Ok(File::from(socket))
    })
}

fn read_message(mut socket: File) -> Result<String> {
    let mut message = [0; 100];
    let length = socket.read(&mut message)?;
    Ok(str::from_utf8(&message[..length])?.to_owned())
}

fn ask_over_udp(swarm: &EngineSwarm, engine: usize, port: u16) -> Result<String> {
    let mut socket = connect(swarm, engine, Protocol::Udp, port)?;
    socket.write_all(b"hello")?;
    read_message(socket).context("UDP")
}

fn ask_over_sctp(swarm: &EngineSwarm, engine: usize, port: u16) -> Result<String> {
    read_message(connect(swarm, engine, Protocol::Sctp, port)?).context("SCTP")
}

fn ask(swarm: &EngineSwarm, engine: usize, port: u16) -> Result<String> {
    let mut socket = connect(swarm, engine, Protocol::Tcp, port)?;
    socket.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    socket.read_to_string(&mut response).context("TCP")?;
    let body = response.strip_prefix("HTTP/1.0 200 OK\r\n\r\n");
    body.map(str::to_owned)
        .with_context(|| format!("unexpected response {response:?}"))
}

/// Sends this many requests, and returns the containers that responded and the client addresses
/// that they saw.
fn responds(
    requests: usize,
    mut ask: impl FnMut() -> Result<String>,
) -> Result<(BTreeSet<String>, BTreeSet<String>)> {
    let (mut containers, mut clients) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..requests {
        let said = ask()?;
        let (container, client) = said.split_once(' ').context(said.clone())?;
        containers.insert(container.to_owned());
        clients.insert(client.to_owned());
    }
    Ok((containers, clients))
}

fn ids(containers: &[Container]) -> BTreeSet<String> {
    containers.iter().map(|one| one.id.clone()).collect()
}

/// Checks that the published ports on every engine reach exactly these containers.
fn mesh_leads_to(swarm: &EngineSwarm, containers: &[Container]) -> Result<()> {
    let expected = ids(containers);
    eventually("the mesh leads to the tasks", SOON, || {
        for engine in 0..swarm.engines.len() {
            let found = [
                ("tcp", responds(4, || ask(swarm, engine, 8080))?),
                ("udp", responds(2, || ask_over_udp(swarm, engine, 8053))?),
                ("sctp", responds(2, || ask_over_sctp(swarm, engine, 5000))?),
            ];
            for (protocol, (found, _)) in found {
                ensure!(
                    found == expected,
                    "{protocol}, {engine}: {found:?}, not {expected:?}"
                );
            }
        }
        Ok(())
    })
}

/// Checks that, in each container, `web` resolves to one address that balances across all of them.
fn virtual_ip_leads_to(containers: &[Container]) -> Result<()> {
    eventually("the virtual IP leads to the tasks", SOON, || {
        for container in containers {
            let vip = container.addresses("web")?;
            ensure!(vip.len() == 1, "{vip:?}");
            let (found, _) = responds(4, || container.fetch("http://web/"))?;
            ensure!(found == ids(containers), "{found:?}");
        }
        Ok(())
    })
}

/// The two parts share a swarm, because engines start slowly on an emulated CPU.
#[test]
#[ignore = "needs IP_VS and ESP; run `tests/run --guest`"]
fn stock_workers_have_encrypted_networks_virtual_ips_and_the_mesh() -> Result<()> {
    scenario("mesh", |scene| {
        let swarm = EngineSwarm::start(scene, 1, 2, &[])?;
        // This part comes first, because the mesh's traffic isn't encrypted.
        nothing_is_in_clear_while_keys_rotate(scene, &swarm).context("encrypted network")?;
        traffic_reaches_the_tasks_wherever_they_are(&swarm).context("mesh and virtual IPs")
    })
}

fn traffic_reaches_the_tasks_wherever_they_are(swarm: &EngineSwarm) -> Result<()> {
    let docker = swarm.docker();
    docker.ok(&["network", "create", "-d", "overlay", "front"])?;
    let words = format!("--replicas 2 --replicas-max-per-node 1 --network front {PORTS}");
    create(swarm, "web", &words.split(' ').collect::<Vec<_>>())?;
    // 1. Requests are balanced across the tasks, both from outside and from a task.
    let two = swarm.containers("web", 2)?;
    mesh_leads_to(swarm, &two)?;
    virtual_ip_leads_to(&two)?;
    // 2. Every engine forwards to the one remaining task.
    docker.ok(&["service", "scale", "--detach", "web=1"])?;
    let one = swarm.containers("web", 1)?;
    mesh_leads_to(swarm, &one)?;
    // 3. The mesh hides the client's address, but a host-mode port preserves it.
    let (_, clients) = responds(4, || ask(swarm, 0, 8080))?;
    ensure!(
        clients.iter().all(|client| client.starts_with("10.0.0.")),
        "{clients:?}"
    );
    let published = "--mode global --publish mode=host,published=9090,target=80";
    create(swarm, "direct", &published.split(' ').collect::<Vec<_>>())?;
    let direct = swarm.containers("direct", 2)?;
    let client = swarm.switch.address(0);
    for container in &direct {
        let said = eventually("a port of the host answers", SOON, || {
            ask(swarm, container.engine, 9090)
        })?;
        ensure!(said == format!("{} {client}", container.id), "{said}");
    }
    // 4. Traffic follows the task to another node.
    let from = swarm.engines[one[0].engine].node_id()?;
    docker.ok(&["node", "update", "--availability", "drain", &from])?;
    let moved = eventually("the task has moved", SOON, || {
        let now = swarm.containers("web", 1)?;
        ensure!(now[0].engine != one[0].engine);
        Ok(now)
    })?;
    mesh_leads_to(swarm, &moved)?;
    // 5. The port is closed once the service is removed.
    docker.ok(&["service", "rm", "web"])?;
    eventually("the port is closed", SOON, || {
        for engine in 0..2 {
            let error = connect(swarm, engine, Protocol::Tcp, 8080).err();
            let error = error.context("it still accepts connections")?;
            ensure!(
                error.downcast_ref() == Some(&Errno::CONNREFUSED),
                "{error:#}"
            );
        }
        Ok(())
    })
}

/// Starts capturing the traffic between hosts.
fn watch(switch: &Switch, log: &Path) -> Result<Running> {
    let mut words = switch.segment().enter();
    let filter = "tcpdump -l -n -Z root -i h1 esp or udp port 4789";
    words.extend(filter.split(' ').map(str::to_owned));
    let watcher = Running::start(&words, &[], log)?;
    eventually("tcpdump listens", SOON, || {
        let seen = fs::read_to_string(log)?;
        ensure!(seen.contains("listening on"), "{seen}");
        Ok(())
    })?;
    Ok(watcher)
}

/// Stops the capture once the log shows enough encrypted packets, and returns the log.
fn captured(watcher: Running, log: &Path) -> Result<String> {
    // tcpdump writes packets with some delay.
    sleep(Duration::from_secs(1));
    eventually("encrypted packets are logged", SOON, || {
        let seen = fs::read_to_string(log)?;
        ensure!(seen.matches(" ESP(").count() > 20, "{seen}");
        Ok(())
    })?;
    drop(watcher);
    Ok(fs::read_to_string(log)?)
}

/// Creates the network `safe`.
fn create_encrypted(docker: &Cli) -> Result<()> {
    let words = "network create -d overlay -o encrypted safe";
    docker.ok(&words.split(' ').collect::<Vec<_>>()).map(drop)
}

fn nothing_is_in_clear_while_keys_rotate(scene: &Scene, swarm: &EngineSwarm) -> Result<()> {
    let docker = swarm.docker();
    create_encrypted(docker)?;
    let log = scene.dir().join("wire.log");
    let watcher = watch(&swarm.switch, &log)?;
    let words = "--replicas 2 --replicas-max-per-node 1 --network safe";
    create(swarm, "vault", &words.split(' ').collect::<Vec<_>>())?;
    let tasks = swarm.containers("vault", 2)?;
    let (one, other) = (&tasks[0], &tasks[1]);
    let reach = || -> Result<()> {
        for (from, to) in [(one, other), (other, one)] {
            let addresses = from.addresses("tasks.vault")?;
            let responses = addresses
                .iter()
                .map(|address| from.fetch(&format!("http://{address}/")));
            let responses = responses.collect::<Result<Vec<_>>>()?;
            ensure!(
                responses.iter().any(|said| said.starts_with(&to.id)),
                "{responses:?}"
            );
        }
        Ok(())
    };
    eventually("both tasks reach each other", SOON, reach)?;
    for number in 0..ROTATIONS {
        swarm.rotate_keys()?;
        let begin = Instant::now();
        while begin.elapsed() < Duration::from_secs(10) {
            reach().with_context(|| format!("after rotation {number}"))?;
        }
    }
    let seen = captured(watcher, &log)?;
    ensure!(!seen.contains("VXLAN"), "in clear: {seen}");
    docker.ok(&["service", "rm", "vault"]).map(drop)
}

#[test]
#[ignore = "needs IP_VS and ESP; run `tests/run --guest`"]
fn engines_behind_daemons_have_all_of_it_over_restarts_and_rotations() -> Result<()> {
    scenario("mesh-gate", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 1, &[], &[])?;
        create_encrypted(swarm.docker())?;
        let log = scene.dir().join("wire.log");
        let watcher = watch(&swarm.switch, &log)?;
        let words = format!("--mode global --network safe {PORTS}");
        create(&swarm, "web", &words.split(' ').collect::<Vec<_>>())?;
        let tasks = swarm.containers("web", 2)?;
        let works = |swarm: &EngineSwarm| {
            mesh_leads_to(swarm, &tasks)?;
            virtual_ip_leads_to(&tasks)
        };
        works(&swarm)?;
        swarm.managers.nodes[0].restart()?;
        works(&swarm)?;
        // A new key isn't used for sending until the next rotation.
        for _ in 0..2 {
            swarm.rotate_keys()?;
        }
        works(&swarm)?;
        let seen = captured(watcher, &log)?;
        let option = "com.docker.network.driver.overlay.vxlanid_list";
        let in_clear = |network: &str| -> Result<usize> {
            let network = swarm.managers.nodes[0]
                .engine
                .get(&format!("/networks/{network}"))?;
            let id = network["Options"][option].as_str().context("no VXLAN id")?;
            Ok(seen.matches(&format!(", vni {id}\n")).count())
        };
        ensure!(
            in_clear("ingress")? > 20,
            "the mesh is not encrypted: {seen}"
        );
        ensure!(in_clear("safe")? == 0, "in clear: {seen}");
        Ok(())
    })
}
