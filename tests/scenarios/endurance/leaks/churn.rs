//! The cluster for the leak test, and a round of work that leaves its objects as it found them.

use std::{
    fs,
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::PathBuf,
    thread::sleep,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use waxseal_tests::{
    DaemonOptions, EngineSwarm, GatedLayout, Scene, Waxseal, eventually, manager_token, node_id,
    require, settled, stretched,
};

use super::{POLL_INTERVAL, SOON};

pub(super) const MANAGERS: u8 = 3;
/// The managers, and a worker with a Docker Engine.
const NODES: u8 = MANAGERS + 1;
/// Number of tasks that stay for the entire run: a native task on each node, and one container.
pub(super) const RESIDENT_TASKS: usize = NODES as usize + 1;
/// Number of secrets that each round creates, updates, and removes without using them.
const SECRETS: usize = 10;
/// The flags that all services share.
const SERVICE: &str = "service create --detach --no-resolve-image --mode global --stop-signal KILL \
                       --label waxseal.identity=true";
const SCRIPT: &str = "echo started; exec sleep 1000000";
/// The `waxseal` commands that rotate each key. The short run reaches only the first few.
const ROTATIONS: [&[&str]; 7] = [
    &["ca rotate"],
    &["unlock-key --rotate"],
    &["user rotate-ca --yes"],
    &["identity rotate-jwt", "identity rotate-jwt --activate"],
    &["identity rotate --detach"],
    &["network rotate-keys --once"],
    &["swarm join-token --rotate worker"],
];

pub(super) struct Cluster {
    pub(super) swarm: EngineSwarm,
    /// A daemon that joins and leaves in every round.
    pub(super) visitor: Waxseal,
    backup: PathBuf,
}

impl Cluster {
    /// Starts the nodes, and two services that stay for the entire run. Their tasks keep getting
    /// new secret versions and certificates.
    pub(super) fn start(scene: &Scene) -> Result<Cluster> {
        let init = "--autolock --snapshot-interval 500 --dispatcher-heartbeat 30s";
        let layout = GatedLayout {
            managers: MANAGERS,
            workers: 1,
            spare_hosts: 1,
            first_engine: MANAGERS,
            init: &init.split(' ').collect::<Vec<_>>(),
            engine: &[],
        };
        let swarm = EngineSwarm::gated_with(scene, layout, |_, options| {
            *options = options.clone().with_user_api(scene);
        })?;
        let options = DaemonOptions {
            quiet: true,
            ..swarm.switch.options(NODES)
        };
        let cluster = Cluster {
            visitor: Waxseal::start(scene, "visitor", &options)?,
            backup: scene.dir().join("backup"),
            swarm,
        };
        let manager = &cluster.swarm.managers.nodes[0];
        create(manager, "secrets", "resident", "first")?;
        let flags = "--network host --secret resident --label waxseal.identity.lifetime=1m \
                     --label waxseal.identity.jwt.api=api";
        // The container gets a trial for each version, and the native tasks skip it.
        let native = format!("{flags} --label waxseal.secrets.failure-action=continue");
        start_service(manager, "resident-native", &native, "host")?;
        start_service(manager, "resident-container", flags, "bb:1")?;
        tasks_are(manager, "resident", RESIDENT_TASKS, |_| true)?;
        Ok(cluster)
    }

    /// Runs one round. The managers take turns, and no name is used twice, so that anything that a
    /// daemon remembers by name piles up.
    pub(super) fn churn(&self, round: usize) -> Result<()> {
        let host = round % usize::from(MANAGERS);
        let manager = &self.swarm.managers.nodes[host];
        let name = format!("round{round}");
        let mut events = Stream::open(manager, "/events")?;
        let next = &manager.engine.get("/waxseal/v1/audit")?["size"];
        let export = format!("/waxseal/v1/audit/export?follow=true&from={next}");
        let mut audit = Stream::open(manager, &export)?;
        churn_secrets(manager, &name)?;
        churn_services(manager, &name)?;
        self.churn_user(host, &name)?;
        let backup = format!("backup create {}", self.backup.display());
        manager.cli.ok_line(&backup)?;
        fs::remove_file(&self.backup)?;
        // Close these streams while the daemons still have a reason to keep them open.
        events.read_until(&name)?;
        audit.read_until(&name)?;
        for service in ["resident-native", "resident-container"] {
            let logs = format!("/services/{service}/logs?follow=1&stdout=1");
            Stream::open(manager, &logs)?.read_until("started")?;
        }
        self.visit(manager, round % 4 == 2)
    }

    /// Rotates one key. Successive numbers rotate different keys.
    pub(super) fn rotate(&self, number: usize) -> Result<()> {
        let cli = &self.swarm.managers.nodes[0].cli;
        let commands = ROTATIONS[number % ROTATIONS.len()];
        commands
            .iter()
            .try_for_each(|line| cli.ok_line(line).map(drop))
    }

    /// Adds a user who makes one allowed request and one denied request, and removes the user.
    fn churn_user(&self, host: usize, name: &str) -> Result<()> {
        let manager = &self.swarm.managers.nodes[host];
        let user = manager.add_user(name, &["--role", "viewer"])?;
        // Only the switch's hosts can reach the user API.
        let enter = self.swarm.switch.space(u8::try_from(host)?).enter();
        let docker = format!("{} docker --context {}", enter[1..].join(" "), user.name);
        let inside = manager.docker.by(&require("nsenter", "util-linux")?);
        inside.ok_line(&format!("{docker} service ls"))?;
        let denied = format!("{docker} secret rm resident");
        let denied = inside.fails(&denied.split(' ').collect::<Vec<_>>())?;
        ensure!(denied.contains("viewer"), "{denied}");
        manager.cli.ok(&["user", "rm", name])?;
        manager.docker.ok(&["context", "rm", &user.name])?;
        Ok(fs::remove_file(&user.archive)?)
    }

    /// Joins the visitor, waits until it runs a task, and removes it.
    fn visit(&self, manager: &Waxseal, as_manager: bool) -> Result<()> {
        let token = if as_manager {
            manager_token(manager)?
        } else {
            manager.worker_token()?
        };
        self.visitor.join(&token, &manager.remote())?;
        let id = node_id(&self.visitor.engine)?;
        tasks_are(manager, "resident", RESIDENT_TASKS + 1, |_| true)?;
        if as_manager {
            manager.docker.ok(&["node", "demote", &id])?;
            eventually("the visitor is a worker", SOON, || {
                let swarm = &self.visitor.engine.get("/info")?["Swarm"];
                ensure!(swarm["ControlAvailable"] == false, "{swarm}");
                Ok(())
            })?;
            settled(&self.swarm.managers.engines(0..usize::from(MANAGERS)))?;
        }
        self.visitor.docker.ok_line("swarm leave")?;
        manager.docker.ok(&["node", "rm", "--force", &id])?;
        Ok(())
    }

    /// Stops all tasks, so that nothing outlives the daemons.
    pub(super) fn stop(&self) -> Result<()> {
        for node in self.swarm.managers.nodes.iter().rev() {
            node.docker.ok_line("swarm leave --force")?;
        }
        Ok(())
    }
}

fn churn_secrets(manager: &Waxseal, name: &str) -> Result<()> {
    for number in 0..SECRETS {
        let name = format!("{name}-{number}");
        create(manager, "secrets", &name, &name.repeat(100))?;
        update_secret(manager, &name, &name.repeat(200))?;
        remove(manager, &format!("/secrets/{name}"))?;
    }
    update_secret(manager, "resident", name)
}

/// Creates a native service and a container service, replaces their tasks, and removes them.
fn churn_services(manager: &Waxseal, name: &str) -> Result<()> {
    let docker = &manager.docker;
    docker.ok_line(&format!("network create --driver overlay {name}"))?;
    create(manager, "secrets", name, "first")?;
    let template = format!("{{{{ .Task.ID }}}} {{{{ secret {name:?} }}}}");
    create(manager, "configs", name, &template)?;
    // Virtual IPs need IPVS, which not every kernel has.
    let overlay = format!("{name} --endpoint-mode dnsrr");
    let services = [
        (format!("{name}-native"), "host", "host"),
        (format!("{name}-container"), "bb:1", &overlay),
    ];
    for (service, image, network) in &services {
        let flags = format!(
            "--secret {name} --config {name} --network {network} --label waxseal.secrets.monitor=0s"
        );
        start_service(manager, service, &flags, image)?;
    }
    let count = usize::from(NODES) + 1;
    tasks_are(manager, name, count, |_| true)?;
    // A trial ends only after a heartbeat, which would take most of the round.
    let update = ["secret", "update", "--immediate", name, "-"];
    manager.cli.ok_with_input(&update, b"second")?;
    for (service, ..) in &services {
        docker.ok_line(&format!(
            "service update --detach --no-resolve-image --force --update-parallelism 0 {service}"
        ))?;
    }
    tasks_are(manager, name, count, |task| {
        task["Spec"]["ForceUpdate"] == 1
    })?;
    for (service, ..) in &services {
        remove(manager, &format!("/services/{service}"))?;
    }
    // The tasks use these objects until they have stopped.
    for kind in ["configs", "secrets", "networks"] {
        eventually(format!("{kind}/{name} is removed"), SOON, || {
            remove(manager, &format!("/{kind}/{name}"))
        })?;
    }
    Ok(())
}

fn start_service(manager: &Waxseal, name: &str, flags: &str, image: &str) -> Result<()> {
    let line = format!("{SERVICE} --name {name} {flags} {image}");
    let words = line.split_whitespace().chain(["sh", "-c", SCRIPT]);
    manager.docker.ok(&words.collect::<Vec<_>>()).map(drop)
}

/// Waits until exactly `count` running tasks match, of the services whose names start with `group`.
fn tasks_are(
    manager: &Waxseal,
    group: &str,
    count: usize,
    matches: impl Fn(&Value) -> bool,
) -> Result<()> {
    let filters = json!({"name": [group], "desired-state": ["running"]}).to_string();
    let encoded: Vec<String> = filters.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let path = format!("/tasks?filters={}", encoded.concat());
    eventually(format!("{group} has {count} tasks"), SOON, || {
        sleep(POLL_INTERVAL);
        let all = manager.engine.get(&path)?;
        let tasks = all.as_array().context("no list")?.iter();
        let running = tasks.filter(|task| task["Status"]["State"] == "running" && matches(task));
        ensure!(running.count() == count, "{all}");
        Ok(())
    })
}

/// Creates a secret, or a config that is a template.
fn create(manager: &Waxseal, kind: &str, name: &str, data: &str) -> Result<()> {
    let mut body = json!({"Name": name, "Data": STANDARD.encode(data)});
    if kind == "configs" {
        body["Templating"] = json!({"Name": "golang"});
    }
    let path = format!("/{kind}/create");
    let response = manager.engine.call("POST", &path, Some(&body))?;
    response.expect(201).map(drop)
}

fn update_secret(manager: &Waxseal, name: &str, data: &str) -> Result<()> {
    let body = json!({"changes": [{"name": name, "data": STANDARD.encode(data)}]});
    let path = "/waxseal/v1/secrets/versions";
    let response = manager.engine.call("POST", path, Some(&body))?;
    response.expect(200).map(drop)
}

fn remove(manager: &Waxseal, path: &str) -> Result<()> {
    let response = manager.engine.call("DELETE", path, None)?;
    ensure!(response.status.is_success(), "{path}: {response:?}");
    Ok(())
}

/// A response that doesn't end. Dropping it disconnects the client.
struct Stream(UnixStream);

impl Stream {
    fn open(node: &Waxseal, path: &str) -> Result<Stream> {
        let mut socket = UnixStream::connect(node.engine.socket())?;
        socket.set_read_timeout(Some(stretched(SOON)))?;
        write!(socket, "GET {path} HTTP/1.1\r\nHost: docker\r\n\r\n")?;
        let mut stream = Stream(socket);
        stream.read_until("200 OK")?;
        Ok(stream)
    }

    fn read_until(&mut self, text: &str) -> Result<()> {
        let mut read = Vec::new();
        // Read single bytes, so that the next call continues right after the text.
        while !read.ends_with(text.as_bytes()) {
            let mut byte = [0];
            self.0
                .read_exact(&mut byte)
                .with_context(|| format!("no {text:?} in {}", String::from_utf8_lossy(&read)))?;
            read.extend(byte);
        }
        Ok(())
    }
}
