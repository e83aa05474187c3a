//! Tests a manager that is paused for a while, as when its host swaps or a debugger stops it.

use std::{thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, holds_for, node_id, standings};

use crate::scenarios::support::SOON;

/// Much longer than three one-second heartbeats.
const PAUSE: Duration = Duration::from_secs(8);
/// Longer than it takes to mark a silent node as down.
const AFTER: Duration = Duration::from_secs(6);

#[test]
fn a_pause_of_the_only_manager_is_no_silence_of_its_nodes() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let update = ["swarm", "update", "--dispatcher-heartbeat", "1s"];
        manager.cli.ok(&update)?;
        let worker = Node::start("worker")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let id = node_id(&worker.engine)?;
        let create =
            "service create --detach --name s --constraint node.role==worker -- sleep 10000";
        manager.cli.ok_line(create)?;
        let running = || -> Result<Value> {
            let tasks = manager.engine.get("/tasks")?;
            let tasks = tasks.as_array().context("no list")?;
            ensure!(tasks.len() == 1, "{tasks:?}");
            ensure!(tasks[0]["Status"]["State"] == "running", "{tasks:?}");
            Ok(tasks[0]["ID"].clone())
        };
        let task = eventually("it runs", SOON, running)?;
        manager.pause();
        sleep(PAUSE);
        manager.resume();
        holds_for("the node and its task stay", AFTER, || {
            let all = standings(&manager.engine)?;
            let node = all.iter().find(|one| one.id == id).context("no record")?;
            ensure!(node.state != "down", "{node:?}");
            ensure!(running()? == task, "another task");
            Ok(())
        })?;
        // A node that really is silent is still marked as down.
        worker.cli.ok(&["swarm", "leave"])?;
        eventually("the node is down", SOON, || {
            let all = standings(&manager.engine)?;
            let node = all.iter().find(|one| one.id == id).context("no record")?;
            ensure!(node.state == "down", "{node:?}");
            Ok(())
        })
    })
}
