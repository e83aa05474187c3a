//! Tests that Waxseal workers accept Docker's managers only after `takeover back` allows it.

use std::fs;

use anyhow::{Result, ensure};
use waxseal_tests::{Move, Scene, StockSwarm, Waxseal, eventually, node_id, scenario};

use super::{SOON, runs, say};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn workers_stay_in_the_swarm_through_takeover_back_and_a_second_takeover() -> Result<()> {
    scenario("takeover-release", |scene| {
        let mut swarm = StockSwarm::start(scene, 1, 0, false)?;
        swarm.perform(Move::Run)?;
        // With this interval, a stopped worker isn't marked as down while the command waits for it.
        say(swarm.docker(), "swarm update --dispatcher-heartbeat 60s")?;
        let online = add_worker(scene, &swarm, "online")?;
        let mut offline = add_worker(scene, &swarm, "offline")?;
        let offline_id = node_id(&offline.engine)?;
        let start = "service create --detach --no-resolve-image --stop-signal KILL --name native";
        let placed = "--constraint node.hostname==online --network host";
        say(swarm.docker(), &format!("{start} {placed} host sleep 1000"))?;
        runs(swarm.docker(), "native", 1)?;
        let task = say(swarm.docker(), "service ps -q native")?;

        // 1. After a cancellation, a worker that had stopped verifying its managers resumes that.
        offline.stop()?;
        let mut command = swarm.begin_on(0, Move::Back)?;
        has_floor(&online, false)?;
        eventually("the command names the other worker", SOON, || {
            let output = command.tail();
            ensure!(output.contains("Docker's managers: offline"), "{output}");
            Ok(())
        })?;
        say(&swarm.daemons[0].cli, "takeover cancel")?;
        ensure!(!command.wait(SOON)?.success(), "{}", command.tail());
        has_floor(&online, true)?;

        // 2. The plan lists a worker that is down, and `takeover back` doesn't wait for it.
        say(swarm.docker(), "swarm update --dispatcher-heartbeat 5s")?;
        offline.up()?;
        eventually("the worker has a session", SOON, || {
            let health = offline.engine.get("/waxseal/v1/healthz")?;
            ensure!(health["state"] == "healthy", "{health}");
            Ok(())
        })?;
        offline.stop()?;
        is_listed(&swarm, "offline=Down")?;
        let plan = say(&swarm.daemons[0].cli, "takeover back --dry-run")?;
        ensure!(
            plan.contains("offline") && plan.contains("node rejoin"),
            "{plan}"
        );
        swarm.perform(Move::Back)?;
        has_floor(&online, false)?;
        is_listed(&swarm, "online=Ready")?;

        // 3. That worker rejects Docker's manager until an operator vouches for it.
        offline.up()?;
        eventually("the worker suggests a rejoin", SOON, || {
            let status = offline.cli.run(&["status"])?.out();
            ensure!(status.contains("waxseal node rejoin"), "{status}");
            Ok(())
        })?;
        has_floor(&offline, true)?;
        let token = say(swarm.docker(), "swarm join-token -q worker")?;
        let rejoin = format!("node rejoin --token {token} {}", swarm.remote());
        say(&offline.cli, &rejoin)?;
        is_listed(&swarm, "offline=Ready")?;
        ensure!(node_id(&offline.engine)? == offline_id, "the ID changed");

        // 4. Both workers adopt the new history after a second takeover.
        swarm.perform(Move::Run)?;
        has_floor(&online, true)?;
        has_floor(&offline, true)?;
        is_listed(&swarm, "online=Ready")?;
        is_listed(&swarm, "offline=Ready")?;
        runs(swarm.docker(), "native", 1)?;
        let tasks = say(swarm.docker(), "service ps -q native")?;
        ensure!(tasks == task, "the task was replaced: {tasks}");
        say(&online.docker, "swarm leave").map(drop)
    })
}

/// Joins a worker that has no engine, and waits until it checks its managers.
fn add_worker(scene: &Scene, swarm: &StockSwarm, name: &str) -> Result<Waxseal> {
    let options = swarm.switch.options(swarm.outside()).with_hostname(name);
    let worker = Waxseal::start(scene, name, &options)?;
    worker.join(&swarm.daemons[0].worker_token()?, &swarm.remote())?;
    has_floor(&worker, true)?;
    Ok(worker)
}

fn has_floor(worker: &Waxseal, expected: bool) -> Result<()> {
    let path = worker
        .data_root()
        .join("swarm/certificates/swarm-trust-floor");
    eventually(format!("a floor exists: {expected}"), SOON, || {
        let text = fs::read_to_string(&path)?;
        ensure!(
            text.lines().any(|line| line.starts_with("floor ")) == expected,
            "{text}"
        );
        Ok(())
    })
}

fn is_listed(swarm: &StockSwarm, entry: &str) -> Result<()> {
    eventually(entry, SOON, || {
        let nodes = say(swarm.docker(), "node ls --format {{.Hostname}}={{.Status}}")?;
        ensure!(nodes.lines().any(|line| line == entry), "{nodes}");
        Ok(())
    })
}
