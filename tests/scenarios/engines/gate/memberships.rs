//! Tests that an engine follows its node from cluster to cluster unless it has its own swarm, and
//! that an engine that joined as its own node can move to its host's node.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use rustix::process::Signal;
use waxseal_tests::{EngineSwarm, eventually, holds_for, scenario};

use super::{SOON, WAIT, create, has_address, is_content, nothing_runs, pids, warns};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_engine_follows_its_node_and_leaves_no_swarm_of_its_own() -> Result<()> {
    scenario("gate-members", |scene| {
        let settings = scene.dir().join("daemon.json");
        let live_restore = |on: bool| fs::write(&settings, format!("{{\"live-restore\":{on}}}"));
        live_restore(false)?;
        let config = format!("--config-file={}", settings.display());
        let swarm = EngineSwarm::gated(scene, 1, 1, &[], &[&config])?;
        let (manager, daemon) = (&swarm.managers.nodes[0], &swarm.managers.nodes[1]);
        let engine = &swarm.engines[1];
        let join = || daemon.join(&manager.worker_token()?, &manager.remote());
        create(swarm.docker(), "web", "--mode global --network host", &WAIT)?;
        swarm.containers("web", 2)?;
        // 1. The node moves straight to its own cluster, with a data path address for container
        //    traffic.
        daemon.docker.ok(&["swarm", "leave"])?;
        let data_path = engine.address.to_string();
        daemon.init(&["--data-path-addr", &data_path])?;
        eventually("the engine has followed", SOON, || {
            let own = waxseal_tests::node_id(&daemon.engine)?;
            let engines = engine.node_id()?;
            ensure!(engines == own, "{engines}, not {own}");
            Ok(())
        })?;
        let kept = fs::read(engine.dir().join("data/swarm/docker-state.json"))?;
        let kept: serde_json::Value = serde_json::from_slice(&kept)?;
        ensure!(kept["DataPathAddr"] == data_path, "{kept}");
        create(&daemon.docker, "new", "--network host", &WAIT)?;
        swarm.containers("new", 1)?;
        ensure!(
            swarm.containers("web", 1)?[0].engine == 0,
            "a task of the former cluster runs"
        );
        daemon.docker.ok(&["swarm", "leave", "--force"])?;
        nothing_runs(engine)?;
        // 2. An engine that has its own swarm is left alone.
        engine.docker.ok(&[
            "swarm",
            "init",
            "--advertise-addr",
            &engine.address.to_string(),
        ])?;
        create(&engine.docker, "foreign", "--network host", &WAIT)?;
        let foreign = swarm.containers("foreign", 1)?;
        let before = pids(&foreign)?;
        join()?;
        warns(
            daemon,
            &["is a manager of another swarm", "swarm leave --force"],
        )?;
        daemon.docker.ok(&["swarm", "leave"])?;
        is_content(daemon)?;
        join()?;
        ensure!(pids(&foreign)? == before, "its containers ended");
        engine.docker.ok(&["swarm", "leave", "--force"])?;
        swarm.containers("web", 2)?;
        daemon.docker.ok(&["swarm", "leave"])?;
        nothing_runs(engine)?;
        // 3. An engine with live restore enabled can't be in a swarm.
        live_restore(true)?;
        engine.signal(Signal::HUP)?;
        eventually("live-restore is on", SOON, || {
            let on = engine
                .docker
                .ok(&["info", "--format", "{{.LiveRestoreEnabled}}"])?;
            ensure!(on == "true", "{on}");
            Ok(())
        })?;
        engine.docker.ok(&[
            "run",
            "-d",
            "--name",
            "own",
            "--network",
            "host",
            "bb:1",
            "sleep",
            "1000",
        ])?;
        let (token, own, remote) = (manager.worker_token()?, daemon.remote(), manager.remote());
        let addresses = ["--listen-addr", &own, "--advertise-addr", &own];
        let words = [
            &["swarm", "join", "--token", &token, &remote],
            &addresses[..],
        ]
        .concat();
        let joined = daemon.cli.run(&words)?;
        let said = joined.err();
        ensure!(joined.code == 0 && said.contains("live-restore"), "{said}");
        warns(daemon, &["live-restore", "daemon.json"])?;
        for node in [daemon, manager] {
            let found = node.finds("engine_live_restore")?.to_string();
            ensure!(
                found.contains("--live-restore flag") && found.contains("systemctl reload docker"),
                "{found}"
            );
            node.clears("engine_unavailable")?;
        }
        live_restore(false)?;
        engine.signal(Signal::HUP)?;
        swarm.containers("web", 2)?;
        let own = engine
            .docker
            .ok(&["inspect", "--format", "{{.State.Running}}", "own"])?;
        ensure!(own == "true", "a user's own container ended");
        is_content(daemon)?;
        // The engine accepts the option in a reload, but then fails at its next start.
        live_restore(true)?;
        engine.signal(Signal::HUP)?;
        (daemon.finds_within("engine_live_restore", Duration::from_secs(60))).map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_engine_that_is_a_node_moves_to_its_hosts_node_with_its_containers() -> Result<()> {
    scenario("gate-adopt", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 1, &[], &[])?;
        let (manager, daemon) = (&swarm.managers.nodes[0], &swarm.managers.nodes[1]);
        let engine = &swarm.engines[1];
        daemon.docker.ok(&["swarm", "leave"])?;
        nothing_runs(engine)?;
        // 1. The engine joins as its own node.
        engine.join(&manager.worker_token()?, &manager.remote())?;
        create(swarm.docker(), "web", "--mode global --network host", &WAIT)?;
        let before = pids(&swarm.containers("web", 2)?)?;
        let own = engine.node_id()?;
        // 2. The daemon joins too, and adopts the engine.
        daemon.join(&manager.worker_token()?, &manager.remote())?;
        warns(daemon, &["waxseal engine adopt", &own])?;
        let said = manager.cli.ok(&["engine", "adopt", &own])?;
        let host = waxseal_tests::node_id(&daemon.engine)?;
        ensure!(said.contains(&host), "{said}");
        is_content(daemon)?;
        holds_for("its container runs on", Duration::from_secs(5), || {
            let now = pids(&swarm.containers("web", 2)?)?;
            ensure!(now == before, "{now:?}, not {before:?}");
            Ok(())
        })?;
        let node = ["node", "ps", "--format", "{{.CurrentState}}", &host];
        let tasks = swarm.docker().ok(&node)?;
        ensure!(
            tasks.starts_with("Running") && tasks.lines().count() == 1,
            "{tasks}"
        );
        // 3. A new container shows that the engine now runs tasks for the host's node.
        create(
            swarm.docker(),
            "new",
            &format!("--constraint node.id=={host} --network host"),
            &WAIT,
        )?;
        swarm.containers("new", 1)?;
        // 4. The host's address changes, and the engine follows as if it had always been behind the
        //    daemon.
        swarm.switch.renumber(1, 77)?;
        warns(&swarm.managers.nodes[1], &["will use the previous address"])?;
        swarm.engines[1].stop()?;
        swarm.engines[1].up()?;
        has_address(&swarm, 1)?;
        is_content(&swarm.managers.nodes[1])?;
        swarm.containers("web", 2)?;
        Ok(())
    })
}
