//! Tests an adopted Waxseal worker, first under Waxseal's managers and then under Docker's.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use waxseal_tests::{Dockerd, Move, StockSwarm, Waxseal, eventually, node_id, run, scenario};

use super::{SOON, check_logs, create, node_is, runs, say};

/// The worker's second address. Its daemon joins with the first one.
const ADVERTISED: &str = "10.99.0.50";
const DAY_SECS: u32 = 24 * 60 * 60;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_adopted_worker_keeps_its_settings_and_works_under_dockers_managers() -> Result<()> {
    scenario("takeover-worker", |scene| {
        let mut swarm = StockSwarm::start(scene, 1, 0, false)?;
        let flags = ["--label=disk=ssd", "--node-generic-resource=gpu=card0"];
        let engine = Dockerd::on_switch(scene, "e1", &swarm.switch, 1, &flags)?;
        let enter = swarm.switch.space(1).enter();
        let mut add = Command::new(&enter[0]);
        add.args(&enter[1..]);
        // Overlay traffic must leave from the advertised address, with or without Waxseal.
        let manager = swarm.switch.address(0);
        add.args(["sh", "-c"]).arg(format!(
            "ip address add {ADVERTISED} dev eth0 && \
             ip route add {manager} dev eth0 src {ADVERTISED}"
        ));
        ensure!(run(&mut add, SOON)?.code == 0, "{add:?} failed");
        let (token, remote) = (
            say(swarm.docker(), "swarm join-token -q worker")?,
            swarm.remote(),
        );
        let join = format!("swarm join --advertise-addr {ADVERTISED} --token {token} {remote}");
        say(&engine.docker, &join)?;
        let former = engine.node_id()?;
        swarm.engines.push(engine);
        say(swarm.docker(), "swarm update --cert-expiry 720h")?;
        say(swarm.docker(), "network create -d overlay --attachable net")?;
        let placed = "--network net --constraint engine.labels.disk==ssd --generic-resource gpu=1";
        create(swarm.docker(), "placed", placed, "echo started")?;
        create(
            swarm.docker(),
            "peer",
            "--network net --constraint node.role==manager",
            ":",
        )?;
        runs(swarm.docker(), "placed", 1)?;
        let pinned = format!("--replicas 0 --constraint node.id=={former}");
        create(swarm.docker(), "pinned", &pinned, ":")?;
        let container = placed_container(&swarm)?;
        // 1. The adoption keeps the container and the address, and warns about the old ID.
        swarm.perform(Move::Run)?;
        let mut worker = swarm.start_daemon(scene, "w", 1)?;
        worker.join(&token, &remote)?;
        let output = swarm.daemons[0].cli.run(&["engine", "adopt", &former])?;
        let warning = output.err();
        ensure!(
            output.code == 0 && warning.contains("service pinned can no longer"),
            "{warning}"
        );
        advertises(&swarm, &worker)?;
        // 2. Docker's manager gets a certificate with the swarm's lifetime.
        swarm.perform(Move::Back)?;
        ensure!(
            lasts(&swarm, 29)? && !lasts(&swarm, 31)?,
            "the lifetime isn't 30 days"
        );
        // 3. The engine still has its previous node ID, but Docker accepts its logs.
        check_logs(&swarm, "placed", |logs| {
            ensure!(logs == "started", "{logs}");
            Ok(())
        })?;
        // 4. The worker renews its certificate, and uses it after its daemon restarts.
        let path = worker.data_root().join("swarm/certificates/swarm-node.crt");
        let certificate = fs::read(&path)?;
        say(swarm.docker(), "swarm ca --rotate --quiet")?;
        ensure!(fs::read(&path)? != certificate, "the worker didn't renew");
        worker.restart()?;
        let native = format!(
            "--constraint node.id=={} --network host",
            node_id(&worker.engine)?
        );
        let start = "service create --detach --no-resolve-image --stop-signal KILL --name native";
        say(swarm.docker(), &format!("{start} {native} host sleep 1000"))?;
        runs(swarm.docker(), "native", 1)?;
        reaches_peer(&swarm)?;
        ensure!(
            placed_container(&swarm)? == container,
            "the container was replaced"
        );
        // 5. A restarted engine finds the others again, for services and standalone containers.
        swarm.engines[1].stop()?;
        swarm.engines[1].up()?;
        node_is(&swarm, 1, "Ready")?;
        reaches_peer(&swarm)?;
        say(
            &swarm.engines[1].docker,
            "run --rm --network net bb:1 busybox ping -c 1 -w 30 peer",
        )?;
        advertises(&swarm, &worker)?;
        say(&worker.docker, "swarm leave").map(drop)
    })
}

fn placed_container(swarm: &StockSwarm) -> Result<String> {
    say(&swarm.engines[1].docker, "ps -q --filter name=placed")
}

fn reaches_peer(swarm: &StockSwarm) -> Result<()> {
    eventually("the worker's task reaches the manager's", SOON, || {
        let ping = format!(
            "exec {} busybox ping -c 1 -w 3 peer",
            placed_container(swarm)?
        );
        say(&swarm.engines[1].docker, &ping).map(drop)
    })
}

/// Checks that the worker and its engine advertise the engine's original address.
fn advertises(swarm: &StockSwarm, worker: &Waxseal) -> Result<()> {
    for api in [&swarm.engines[1].engine, &worker.engine] {
        let info = api.get("/info")?;
        ensure!(info["Swarm"]["NodeAddr"] == ADVERTISED, "{}", info["Swarm"]);
    }
    Ok(())
}

/// Returns true if the certificate of Docker's manager is still valid after this many days.
fn lasts(swarm: &StockSwarm, days: u32) -> Result<bool> {
    let mut check = Command::new("openssl");
    check.args([
        "x509",
        "-noout",
        "-checkend",
        &(days * DAY_SECS).to_string(),
        "-in",
    ]);
    check.arg(swarm.state_dir(0).join("certificates/swarm-node.crt"));
    Ok(run(&mut check, SOON)?.code == 0)
}
