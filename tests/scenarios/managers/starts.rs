//! Tests a manager that starts with a wrong clock or with missing files.

use std::fs;

use anyhow::{Context, Result, ensure};
use waxseal_tests::{
    DaemonClock, Switch, Waxseal, eventually, local_scenario, next_write, node_id, scenario,
    standings,
};

use super::SOON;

/// More than half of a certificate's lifetime, but less than all of it.
const AHEAD: time::Duration = time::Duration::days(80);

/// Returns the output of `waxseal status`, and checks that it doesn't advise removing the only copy
/// of the state.
fn status(node: &Waxseal) -> Result<String> {
    let said = node.cli.run(&["status"])?.out();
    ensure!(
        !said.contains("leave"),
        "the only manager is to leave: {said}"
    );
    Ok(said)
}

/// Checks that the node has a session with a currently valid certificate.
fn is_ready(asked: &Waxseal, id: &str) -> Result<()> {
    let all = standings(&asked.engine)?;
    let node = all.iter().find(|node| node.id == id).context("unknown")?;
    ensure!(node.state == "ready", "{node:?}");
    Ok(())
}

#[test]
fn the_only_manager_outlives_a_clock_that_was_ahead() -> Result<()> {
    local_scenario("boot-ahead", |scene| {
        let clock = DaemonClock::new(scene, "all", time::Duration::ZERO)?;
        let mut manager = Waxseal::start(scene, "manager", &clock.options())?;
        let mut worker = Waxseal::start(scene, "worker", &clock.options())?;
        manager.init(&["--autolock"])?;
        let key = manager.unlock_key()?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let ids = [node_id(&manager.engine)?, node_id(&worker.engine)?];
        next_write(&manager.engine, "before", SOON)?;
        let mut from_future = Vec::new();
        for round in 0..2 {
            // 1. Both nodes boot with a clock that is ahead, and renew their certificates.
            let file = manager
                .data_root()
                .join("swarm/certificates/swarm-node.crt");
            let former = fs::read(&file)?;
            manager.stop()?;
            worker.stop()?;
            clock.set(AHEAD)?;
            manager.up()?;
            manager.reaches("locked")?;
            manager.unlock(&key)?;
            worker.up()?;
            // A manager that couldn't sign after the correction still has such a certificate.
            from_future = eventually("its certificate is from the future", SOON, || {
                let current = fs::read(&file)?;
                ensure!(current != former || current == from_future, "not yet");
                Ok(current)
            })?;
            // 2. The clock is corrected while they are running, and then they restart.
            clock.set_right()?;
            for id in &ids {
                eventually("the former certificate serves", SOON, || {
                    is_ready(&manager, id)
                })?;
            }
            manager.restart()?;
            manager.reaches("locked")?;
            manager.unlock(&key)?;
            manager.reaches("active")?;
            eventually("it has a session", SOON, || is_ready(&manager, &ids[0]))?;
            next_write(&manager.engine, &format!("after{round}"), SOON)?;
            status(&manager)?;
        }
        Ok(())
    })
}

/// Simulates `systemctl restart waxseal && docker secret ls`.
#[test]
fn the_first_request_after_a_restart_finds_the_manager() -> Result<()> {
    local_scenario("first-request", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        next_write(&node.engine, "kept", SOON)?;
        let requests = [
            ("/secrets", "kept"),
            ("/info", r#""ControlAvailable":true"#),
            ("/networks", "ingress"),
        ];
        for (path, expected) in requests.repeat(3) {
            node.stop()?;
            node.up()?;
            let response = node.engine.call("GET", path, None)?.expect(200)?;
            let body = String::from_utf8_lossy(&response.body);
            ensure!(body.contains(expected), "{path}: {body}");
        }
        Ok(())
    })
}

#[test]
fn files_beside_the_log_of_the_only_manager_are_made_again() -> Result<()> {
    local_scenario("lost-files", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&["--autolock"])?;
        let key = node.unlock_key()?;
        let id = node_id(&node.engine)?;
        next_write(&node.engine, "kept", SOON)?;
        let swarm = node.data_root().join("swarm");
        let files = [
            "certificates/swarm-node.crt",
            "certificates/swarm-root-ca.crt",
            "node.pb",
        ];
        for name in files {
            let file = swarm.join(name);
            let whole = fs::read(&file)?;
            node.stop()?;
            match name {
                "certificates/swarm-root-ca.crt" => fs::write(&file, &whole[..whole.len() / 2])?,
                _ => fs::remove_file(&file)?,
            }
            node.up()?;
            node.reaches("locked")?;
            node.unlock(&key)?;
            node.reaches("active")?;
            ensure!(file.exists(), "{name} was not made again");
            ensure!(node_id(&node.engine)? == id, "{name}: it is another node");
            eventually("it has a session", SOON, || is_ready(&node, &id)).context(name)?;
            status(&node)?;
        }
        // Without the log, nothing is recreated, and the advice doesn't lead to data loss.
        node.stop()?;
        let log = swarm.join("raft");
        let away = node.data_root().join("away");
        fs::rename(&log, &away)?;
        node.up()?;
        node.reaches("locked")?;
        let refused = node.cli.run(&["swarm", "leave"])?;
        ensure!(
            refused.code != 0 && refused.err().contains("locked"),
            "{refused:?}"
        );
        fs::rename(&away, &log)?;
        node.unlock(&key)?;
        let names = node.secret_names()?.join(" ");
        ensure!(names.contains("kept"), "{names}");
        Ok(())
    })
}

#[test]
fn who_leaves_with_the_only_copy_in_error_keeps_it_aside() -> Result<()> {
    local_scenario("aside", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        next_write(&node.engine, "kept", SOON)?;
        node.stop()?;
        let swarm = node.data_root().join("swarm");
        let file = swarm.join("certificates/swarm-node.key");
        let whole = fs::read(&file)?;
        fs::write(&file, "")?;
        node.up()?;
        node.reaches("error")?;
        status(&node)?;
        let refused = node.cli.fails(&["swarm", "leave"])?;
        ensure!(refused.contains("swarm-node.key"), "{refused}");
        node.cli.ok(&["swarm", "leave", "--force"])?;
        node.reaches("inactive")?;
        let said = node.cli.run(&["status"])?.out();
        let mut words = said.split_whitespace();
        let aside = words.find(|word| word.contains("swarm.left-"));
        let aside = std::path::PathBuf::from(aside.context(said.clone())?);
        // Once the state is repaired and moved back, it is the same cluster.
        node.stop()?;
        fs::remove_dir(&swarm)?;
        fs::rename(&aside, &swarm)?;
        fs::write(&file, whole)?;
        node.up()?;
        node.reaches("active")?;
        let names = node.secret_names()?.join(" ");
        ensure!(names.contains("kept"), "{names}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_only_manager_moves_while_it_runs_and_its_worker_is_told_where() -> Result<()> {
    scenario("moved-alone", |scene| {
        let mut switch = Switch::new(scene, 2)?;
        let mut manager = Waxseal::start(scene, "manager", &switch.options(0))?;
        let worker = Waxseal::start(scene, "worker", &switch.options(1))?;
        manager.init(&[])?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let id = node_id(&worker.engine)?;
        manager.address = switch.renumber(0, 77)?;
        let moved = manager.address.to_string();
        eventually("it notices its new address", SOON, || {
            let addr = manager.engine.get("/info")?["Swarm"]["NodeAddr"].clone();
            ensure!(addr == moved, "{addr}");
            Ok(())
        })?;
        // A peer that isn't a manager of this cluster is rejected.
        let strange = worker.remote();
        let refused = worker.cli.run(&["manager", "peer", &strange])?;
        ensure!(refused.code != 0, "{}", refused.out());
        let known = manager.remote();
        eventually("the worker is told", SOON, || {
            worker.cli.ok(&["manager", "peer", &known]).map(drop)
        })?;
        eventually("it is there, as the same node", SOON, || {
            let shown = manager.engine.get(&format!("/nodes/{id}"))?;
            let session = worker.cli.ok(&["status"])?;
            ensure!(!session.contains("no session"), "{session}");
            ensure!(shown["Status"]["State"] == "ready", "{shown}");
            Ok(())
        })?;
        Ok(())
    })
}
