//! Tests the certificates and tokens that tasks get with the `waxseal.identity` label.

pub(crate) mod files;
mod health;
mod isolation;
mod kills;
mod lifecycle;
mod mutual_tls;
mod reads;
mod vault;
mod workload;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Cli, Waxseal, eventually};

/// Timeout for anything that happens automatically, even on a busy machine.
const SOON: Duration = Duration::from_mins(2);

/// The command for a native task that only waits.
const NATIVE: [&str; 3] = ["host", "sleep", "1000"];
/// The same for a container.
const CONTAINER: [&str; 3] = ["bb:1", "sleep", "1000"];

/// A running task.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Task {
    id: String,
    pid: u64,
}

/// Runs a command whose arguments are separated by spaces, and returns its output.
fn run_line(cli: &Cli, line: &str) -> Result<String> {
    cli.ok(&line.split_whitespace().collect::<Vec<_>>())
}

/// Creates a service with an identity on the host's network. `flags` are separated by spaces, and
/// `command` starts with the image.
fn create(node: &Waxseal, name: &str, flags: &str, command: &[&str]) -> Result<()> {
    let line = format!(
        "service create --detach --no-resolve-image --network host --stop-signal KILL \
         --label waxseal.identity=true --name {name} {flags}"
    );
    let words = line.split_whitespace().chain(command.iter().copied());
    node.docker.ok(&words.collect::<Vec<_>>()).map(drop)
}

/// Waits until a service has exactly one running task, and returns it.
fn running_task(node: &Waxseal, service: &str) -> Result<Task> {
    eventually(format!("{service} is running"), SOON, || {
        let ids = format!("service ps -q --no-trunc --filter desired-state=running {service}");
        let id = run_line(&node.docker, &ids)?;
        ensure!(id.lines().count() == 1, "the tasks are {id:?}");
        let status = &node.engine.get(&format!("/tasks/{id}"))?["Status"];
        ensure!(status["State"] == "running", "{status}");
        let pid = status["ContainerStatus"]["PID"].as_u64();
        let pid = pid.with_context(|| status.to_string())?;
        Ok(Task { id, pid })
    })
}

/// Waits until another task has replaced `old`, and returns the new task.
fn replacement(node: &Waxseal, service: &str, old: &Task) -> Result<Task> {
    eventually(format!("{service} has a new task"), SOON, || {
        let task = running_task(node, service)?;
        ensure!(task != *old, "the old task is still running");
        Ok(task)
    })
}

/// Returns the directory in which a node keeps a task's identity.
fn node_directory(node: &Waxseal, task: &Task) -> PathBuf {
    node.exec_root().join("identity").join(&task.id)
}

/// Returns the output of `waxseal identity status`.
fn status(node: &Waxseal) -> Result<Value> {
    let text = run_line(&node.cli, "identity status --format json")?;
    Ok(serde_json::from_str(&text)?)
}

/// Returns the SPIFFE ID that a service's tasks must have.
fn spiffe_id(node: &Waxseal, service: &str) -> Result<String> {
    let status = status(node)?;
    let domain = status["trust_domain"].as_str().context("no trust domain")?;
    Ok(format!("spiffe://{domain}/service/{service}"))
}

/// Returns the trust bundle as PEM.
fn bundle(node: &Waxseal) -> Result<String> {
    run_line(&node.cli, "identity bundle")
}

/// Leaves the cluster, which stops the node's tasks and removes their files.
fn leave(node: &Waxseal) -> Result<()> {
    run_line(&node.docker, "swarm leave --force").map(drop)
}
