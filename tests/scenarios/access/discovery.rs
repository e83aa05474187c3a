//! Real Traefik and Prometheus on a `discovery` socket, compared with the main socket.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Engine, EngineSwarm, Running, Scene, eventually, scenario};

use crate::installed::installed;

const SOON: Duration = Duration::from_secs(90);
const INSTALL: &str = "tests/install/discovery";
/// Appears in every place that a discovery client must not see.
const MARKER: &str = "hunter22";

const STACK: &str = r#"
version: '3.8'
services:
  web:
    image: bb:1
    command: ["sh", "-c", "exec sleep 1000 # hunter22"]
    environment: {PASSWORD: hunter22}
    logging: {driver: json-file, options: {tag: hunter22}}
    configs: [page]
    stop_signal: KILL
    deploy:
      replicas: 2
      endpoint_mode: dnsrr
      labels:
        traefik.enable: "true"
        traefik.http.routers.web.rule: Host(`shop.example`)
        traefik.http.services.web.loadbalancer.server.port: "80"
configs:
  page: {file: ./page}
"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn traefik_and_prometheus_find_the_same_targets_and_nothing_else() -> Result<()> {
    scenario("discovery", |scene| {
        let path = scene.dir().join("proxy/docker.sock");
        let flag = format!("--socket=path={},role=discovery", path.display());
        let swarm = EngineSwarm::gated(scene, 1, 0, &[&flag], &[])?;
        let manager = &swarm.managers.nodes[0];
        let container = deploy(scene, &swarm)?;
        let mut found = Vec::new();
        for (socket, port) in [(manager.engine.socket(), 8000), (&*path, 8010)] {
            found.push([
                traefik_targets(scene, &swarm, socket, port)?,
                prometheus_targets(scene, &swarm, socket, port + 5)?,
            ]);
        }
        ensure!(found[0] == found[1], "{found:#?}");

        let exec = ["exec", &container, "echo", MARKER];
        manager.docker.ok(&exec)?;
        check_nothing_leaks(&swarm, &Engine::new(&path), &container)?;
        eventually("the audit log has the exec and the denials", SOON, || {
            let calls = manager.cli.ok(&["audit", "ls", "--action=engine.call"])?;
            ensure!(
                calls.contains("/exec") && !calls.contains(MARKER),
                "{calls}"
            );
            let denials = manager.cli.ok(&["audit", "ls", "--denied"])?;
            ensure!(denials.contains("/export"), "{denials}");
            Ok(())
        })
    })
}

/// Starts a stack and a standalone container, and returns the container's ID.
fn deploy(scene: &Scene, swarm: &EngineSwarm) -> Result<String> {
    let file = scene.dir().join("shop.yml");
    fs::write(&file, STACK)?;
    fs::write(scene.dir().join("page"), MARKER)?;
    let file = file.display().to_string();
    let docker = swarm.docker();
    docker.ok(&[
        "stack",
        "deploy",
        "--resolve-image=never",
        "-c",
        &file,
        "shop",
    ])?;
    swarm.containers("shop_web", 2)?;
    eventually("the tasks are running", SOON, || {
        let replicas = docker.ok(&["stack", "services", "shop", "--format={{.Replicas}}"])?;
        ensure!(replicas == "2/2", "{replicas}");
        Ok(())
    })?;
    let overlay = [
        "network",
        "create",
        "-d",
        "overlay",
        "--attachable",
        "plain",
    ];
    docker.ok(&overlay)?;
    let id = docker.ok(&[
        "run",
        "--detach",
        "--name=plain",
        "--network=plain",
        "--stop-signal=KILL",
        "--env=PASSWORD=hunter22",
        "--health-cmd=echo hunter22",
        "--health-interval=1s",
        "--label=traefik.enable=true",
        "--label=traefik.http.services.plain.loadbalancer.server.port=81",
        "bb:1",
        "sh",
        "-c",
        "exec sleep 1000 # hunter22",
    ])?;
    // Traefik ignores a container until it is healthy.
    eventually("the container is healthy", SOON, || {
        let status = docker.ok(&["inspect", "--format={{.State.Health.Status}}", &id])?;
        ensure!(status == "healthy", "{status}");
        Ok(())
    })?;
    Ok(id)
}

/// Starts a program on the manager's host.
pub(crate) fn start(
    scene: &Scene,
    swarm: &EngineSwarm,
    program: &str,
    words: &[String],
) -> Result<Running> {
    let mut line = swarm.switch.space(0).enter();
    let path = installed(&format!("discovery/bin/{program}"), INSTALL)?;
    line.push(path.display().to_string());
    line.extend_from_slice(words);
    Running::start(&line, &[], &scene.dir().join(format!("{program}.log")))
}

pub(crate) fn fetch(swarm: &EngineSwarm, port: u16, path: &str) -> Result<Value> {
    let text = swarm.fetch_from(0, &format!("http://127.0.0.1:{port}{path}"))?;
    Ok(serde_json::from_str(&text)?)
}

/// Returns the routers and servers that Traefik's swarm and Docker providers find.
fn traefik_targets(
    scene: &Scene,
    swarm: &EngineSwarm,
    socket: &Path,
    port: u16,
) -> Result<BTreeSet<String>> {
    let mut words = vec![
        "--api.insecure".to_owned(),
        "--global.checknewversion=false".to_owned(),
        "--global.sendanonymoususage=false".to_owned(),
        format!("--entrypoints.traefik.address=127.0.0.1:{port}"),
        format!("--entrypoints.web.address=127.0.0.1:{}", port + 1),
    ];
    for provider in ["swarm", "docker"] {
        let socket = socket.display();
        words.push(format!("--providers.{provider}.endpoint=unix://{socket}"));
        words.push(format!("--providers.{provider}.exposedbydefault=false"));
    }
    let traefik = start(scene, swarm, "traefik", &words)?;
    eventually("Traefik finds its targets", SOON, || {
        let data = fetch(swarm, port, "/api/rawdata")?;
        let mut targets = BTreeSet::new();
        for (name, service) in data["services"].as_object().context("no services")? {
            let servers = service["loadBalancer"]["servers"].as_array();
            let servers = servers.into_iter().flatten();
            targets.extend(servers.map(|server| format!("{name} {}", server["url"])));
        }
        // There are two tasks and one standalone container.
        ensure!(targets.len() == 3, "{targets:?}");
        let routers = data["routers"].as_object().context("no routers")?.iter();
        targets.extend(routers.map(|(name, router)| format!("{name} {}", router["rule"])));
        Ok(targets)
    })
    .with_context(|| traefik.tail())
}

/// Returns the labels of the tasks, services, and nodes that Prometheus discovers.
fn prometheus_targets(
    scene: &Scene,
    swarm: &EngineSwarm,
    socket: &Path,
    port: u16,
) -> Result<BTreeSet<String>> {
    let host = format!("unix://{}", socket.display());
    // Targets are dropped, because nothing serves metrics at their addresses.
    let jobs = ["tasks", "services", "nodes"].map(|role| {
        json!({"job_name": role, "dockerswarm_sd_configs": [{"host": host, "role": role}],
            "relabel_configs": [{"action": "drop", "source_labels": ["job"], "regex": role}]})
    });
    let file = scene.dir().join("prometheus.yml");
    fs::write(&file, json!({"scrape_configs": jobs}).to_string())?;
    let data = scene.dir().join(format!("prometheus-{port}"));
    let words = [
        format!("--config.file={}", file.display()),
        format!("--storage.tsdb.path={}", data.display()),
        format!("--web.listen-address=127.0.0.1:{port}"),
    ];
    let prometheus = start(scene, swarm, "prometheus", &words)?;
    eventually("Prometheus finds its targets", SOON, || {
        let response = fetch(swarm, port, "/api/v1/targets")?;
        let targets = response["data"]["droppedTargets"].as_array();
        let targets = targets.context("no targets")?;
        let count = |job: &str| {
            let jobs = targets
                .iter()
                .map(|target| &target["discoveredLabels"]["job"]);
            jobs.filter(|other| *other == job).count()
        };
        // A service without a virtual IP isn't a target.
        ensure!(count("tasks") == 2 && count("nodes") == 1, "{response}");
        Ok(targets.iter().map(Value::to_string).collect())
    })
    .with_context(|| prometheus.tail())
}

fn check_nothing_leaks(swarm: &EngineSwarm, discovery: &Engine, container: &str) -> Result<()> {
    let manager = &swarm.managers.nodes[0];
    let text = |client: &Engine, path: &str| -> Result<String> {
        let body = client.call("GET", path, None)?.expect(200)?.body;
        Ok(String::from_utf8_lossy(&body).into_owned())
    };
    let now = std::process::Command::new("date").arg("+%s.%N").output()?;
    let now = String::from_utf8(now.stdout)?;
    for path in [
        "/services",
        "/services/shop_web",
        "/tasks",
        "/containers/json?all=1",
        &format!("/containers/{container}/json"),
        &format!("/events?since=1&until={}", now.trim()),
    ] {
        ensure!(text(&manager.engine, path)?.contains(MARKER), "{path}");
        let reduced = text(discovery, path)?;
        ensure!(reduced.contains("bb:1"), "{path}: {reduced}");
        ensure!(!reduced.contains(MARKER), "{path}: {reduced}");
    }
    let stats = format!("/containers/{container}/stats?stream=0&one-shot=1");
    for path in ["/version", "/info", "/nodes", "/networks", &stats] {
        let reduced = text(discovery, path)?;
        ensure!(
            !reduced.contains(MARKER) && !reduced.contains("SWMTKN"),
            "{reduced}"
        );
    }
    let of_container = [
        "export",
        "archive?path=/",
        "logs?stdout=1",
        "top",
        "attach/ws",
    ];
    let of_container = of_container.map(|action| format!("/containers/{container}/{action}"));
    let others = ["/swarm", "/configs", "/configs/shop_page", "/secrets"].map(str::to_owned);
    for path in of_container.iter().chain(&others) {
        discovery.call("GET", path, None)?.expect(403)?;
    }
    let stop = format!("/containers/{container}/stop");
    discovery.call("POST", &stop, None)?.expect(403).map(drop)
}
