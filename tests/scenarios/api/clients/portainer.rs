//! Compares Waxseal with a stock swarm, using the Docker API calls that Portainer makes.

use std::path::Path;

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, DaemonOptions, Dockerd, Scene, Switch, Waxseal, scenario};

use super::python;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn portainer_gets_the_same_responses_as_from_a_stock_swarm() -> Result<()> {
    scenario("portainer", |scene| {
        // The first two hosts form a stock swarm, and the other two form a Waxseal cluster.
        let switch = Switch::new(scene, 4)?;
        let engine = |host| Dockerd::on_switch(scene, &format!("e{host}"), &switch, host, &[]);
        let (stock, _engine) = (engine(0)?, engine(2)?);
        let address = stock.address.to_string();
        stock
            .docker
            .ok(&["swarm", "init", "--advertise-addr", &address])?;
        let manager = daemon(scene, &switch, 2)?;
        manager.init(&[])?;
        // Add the workers afterward. Engines that join a network together can wait 30 s for each
        // other.
        deploy(&stock.docker)?;
        deploy(&manager.docker)?;
        let (stock_worker, _engine) = (engine(1)?, engine(3)?);
        let token = stock.docker.ok(&["swarm", "join-token", "-q", "worker"])?;
        stock_worker.join(&token, &format!("{address}:2377"))?;
        let worker = daemon(scene, &switch, 3)?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let others = [&stock_worker.engine, &manager.engine, &worker.engine];
        let others = others.map(|engine| engine.socket().display().to_string());
        let others = others.each_ref().map(String::as_str);
        let output = python(scene, "portainer.py", stock.engine.socket(), &others)?;
        ensure!(output == "done", "{output}");
        // Leave, because the native task would outlive the daemon.
        manager.docker.ok(&["swarm", "leave", "--force"]).map(drop)
    })
}

/// Starts a daemon in front of a host's engine. Portainer needs both to have the same hostname.
fn daemon(scene: &Scene, switch: &Switch, host: u8) -> Result<Waxseal> {
    let hostname = format!("e{host}");
    let socket = Dockerd::socket_of(scene, &hostname);
    let options = DaemonOptions {
        arguments: vec![format!("--engine=unix://{}", socket.display())],
        ..switch.options(host)
    };
    Waxseal::start(
        scene,
        &format!("m{host}"),
        &options.with_hostname(&hostname),
    )
}

/// Deploys `examples/portainer.yml` with stand-ins for Portainer's images.
fn deploy(docker: &Cli) -> Result<()> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let [example, changes] = ["../examples/portainer.yml", "clients/portainer.yml"]
        .map(|file| tests.join(file).display().to_string());
    let deploy = ["stack", "deploy", "--resolve-image=never"];
    let files = ["-c", &example, "-c", &changes, "portainer"];
    docker.ok(&[&deploy[..], &files].concat()).map(drop)
}
