//! Runs services across a manager whose engine is behind the gate and a stock worker.

use anyhow::{Result, ensure};
use waxseal_tests::{Container, Dockerd, EngineSwarm, GatedLayout, Scene};

use crate::{
    engines::{
        gate::create,
        worker::{SECRET, secret_in},
    },
    networks::overlay::{create_with, meet},
    secrets::versions::{READ, has_said, lines, update},
};

pub(super) fn play(scene: &Scene) -> Result<()> {
    let swarm = start(scene)?;
    let docker = swarm.docker();
    docker.ok_with_input(&["secret", "create", "db_pass", "-"], SECRET)?;
    docker.ok_line("network create -d overlay front")?;
    let before = deploy(&swarm, "before", "8081")?;
    secret_changes_in_place(&swarm)?;
    docker.ok_line("swarm ca --rotate --quiet")?;
    // A new key isn't used for sending until the next rotation.
    for _ in 0..2 {
        swarm.rotate_keys()?;
    }
    deploy(&swarm, "after", "8082")?;
    meet(&before, "before")
}

/// Starts the worker first, so that the manager must give up the gossip port for its own engine.
fn start(scene: &Scene) -> Result<EngineSwarm> {
    let layout = GatedLayout {
        managers: 1,
        spare_hosts: 1,
        first_engine: 1,
        ..GatedLayout::default()
    };
    let mut swarm = EngineSwarm::gated_with(scene, layout, |_, options| {
        let socket = Dockerd::socket_of(scene, "e0");
        options
            .arguments
            .push(format!("--engine=unix://{}", socket.display()));
    })?;
    let worker = Dockerd::on_switch(scene, "e1", &swarm.switch, 1, &[])?;
    let manager = &swarm.managers.nodes[0];
    worker.join(&manager.worker_token()?, &manager.remote())?;
    let expected = format!("{}.", scene.machine().docker()?.version);
    for format in ["{{.Client.Version}}", "{{.Server.Version}}"] {
        let version = worker.docker.ok(&["version", "--format", format])?;
        ensure!(version.starts_with(&expected), "{format} is {version}");
    }
    let gated = Dockerd::on_switch(scene, "e0", &swarm.switch, 0, &[])?;
    swarm.engines = vec![worker, gated];
    Ok(swarm)
}

/// Starts a task on each engine, and checks that the tasks have the secret and reach each other.
fn deploy(swarm: &EngineSwarm, name: &str, port: &str) -> Result<Vec<Container>> {
    let tasks = create_with(swarm, name, port, &["--mode=global", "--secret=db_pass"], 2)?;
    for task in &tasks {
        secret_in(&swarm.engines[task.engine], &task.id)?;
    }
    meet(&tasks, name)?;
    Ok(tasks)
}

fn secret_changes_in_place(swarm: &EngineSwarm) -> Result<()> {
    let docker = swarm.docker();
    docker.ok_with_input(&["secret", "create", "key", "-"], &lines("one", 3000))?;
    let flags = "--secret key --constraint node.role==manager --network host --stop-signal KILL \
                 --label waxseal.secrets.signal=HUP";
    create(docker, "reader", flags, &["bb:1", "sh", "-c", READ])?;
    has_said(docker, "reader", &["one"])?;
    update(&swarm.managers.nodes[0].cli, "key", &lines("two", 9000))?;
    has_said(docker, "reader", &["hup", "one", "two"])?;
    docker.ok_line("service rm reader").map(drop)
}
