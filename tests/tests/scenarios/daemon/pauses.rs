//! Tests a manager that is paused for a while, as when its host swaps or a debugger stops it.

use std::{thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use waxseal_tests::{Waxseal, eventually, holds_for, node_id, scenario, standings};

const SOON: Duration = Duration::from_secs(30);
/// Much longer than three one-second heartbeats.
const PAUSE: Duration = Duration::from_secs(8);
/// Longer than it takes to mark a silent node as down.
const AFTER: Duration = Duration::from_secs(6);

pub(crate) fn pause(node: &Waxseal, span: Duration) -> Result<()> {
    let pid = Pid::from_raw(i32::try_from(node.pid()?)?).context("no pid")?;
    kill_process(pid, Signal::STOP)?;
    sleep(span);
    kill_process(pid, Signal::CONT)?;
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_pause_of_the_only_manager_is_no_silence_of_its_nodes() -> Result<()> {
    scenario("pauses", |scene| {
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        let update = ["swarm", "update", "--dispatcher-heartbeat", "1s"];
        manager.docker.ok(&update)?;
        let worker = scene.waxseal("worker")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let id = node_id(&worker.engine)?;
        let create = "service create --detach --name s --network host --constraint \
                      node.role==worker host sleep 10000";
        manager
            .docker
            .ok(&create.split_whitespace().collect::<Vec<_>>())?;
        let running = || -> Result<Value> {
            let tasks = manager.engine.get("/tasks")?;
            let tasks = tasks.as_array().context("no list")?;
            ensure!(tasks.len() == 1, "{tasks:?}");
            ensure!(tasks[0]["Status"]["State"] == "running", "{tasks:?}");
            Ok(tasks[0]["ID"].clone())
        };
        let task = eventually("it runs", SOON, running)?;
        pause(&manager, PAUSE)?;
        holds_for("the node and its task stay", AFTER, || {
            let all = standings(&manager.engine)?;
            let node = all.iter().find(|one| one.id == id).context("no record")?;
            ensure!(node.state != "down", "{node:?}");
            ensure!(running()? == task, "another task");
            Ok(())
        })?;
        // A node that really is silent is still marked as down.
        worker.docker.ok(&["swarm", "leave"])?;
        eventually("the node is down", SOON, || {
            let all = standings(&manager.engine)?;
            let node = all.iter().find(|one| one.id == id).context("no record")?;
            ensure!(node.state == "down", "{node:?}");
            Ok(())
        })
    })
}
