//! Tests hosts whose Docker Engine runs the node's containers behind the daemon's gate.

mod attachments;
mod authorization;
mod daemon_restarts;
mod engine_restarts;
mod findings;
mod health;
mod killed_updates;
mod managers_change;
mod memberships;
mod moves;
mod network_keys;
mod services;
mod task_list;
mod versions;
mod volumes;

use std::time::Duration;

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, Container, Dockerd, EngineSwarm, Waxseal, eventually};

/// A container command that exits on SIGTERM.
const WAIT: [&str; 4] = ["bb:1", "sh", "-c", "trap 'exit 0' TERM; sleep 1000 & wait"];

/// Timeout for anything that happens automatically, even on a busy machine.
const SOON: Duration = Duration::from_secs(40);

/// Runs `docker service create --detach`, with the image that every engine has or as a native
/// service.
pub(super) fn create(docker: &Cli, name: &str, words: &str, command: &[&str]) -> Result<()> {
    let start = "service create --detach --no-resolve-image --name";
    let words = start.split(' ').chain([name]).chain(words.split(' '));
    let words: Vec<&str> = words.chain(command.iter().copied()).collect();
    docker.ok(&words).map(drop)
}

/// Runs a command whose arguments are separated by spaces, and returns its output.
fn say(docker: &Cli, words: &str) -> Result<String> {
    docker.ok(&words.split(' ').collect::<Vec<_>>())
}

/// Waits until `docker service ps` shows these rows in any order. Fails with the actual output.
fn tasks_are(docker: &Cli, service: &str, format: &str, expected: &[&str]) -> Result<()> {
    eventually(format!("{service}: {expected:?}"), SOON, || {
        let list = ["service", "ps", "--no-trunc", "--format", format, service];
        let said = docker.ok(&list)?;
        let mut rows: Vec<&str> = said.lines().map(str::trim_end).collect();
        rows.sort_unstable();
        ensure!(rows == expected, "{said}");
        Ok(())
    })
}

/// Waits until an engine isn't in a swarm and has no containers.
fn nothing_runs(engine: &Dockerd) -> Result<()> {
    eventually("the engine has left", SOON, || {
        let state = "{{.Swarm.LocalNodeState}} {{.Containers}}";
        let state = engine.docker.ok(&["info", "--format", state])?;
        ensure!(state == "inactive 0", "{state}");
        Ok(())
    })
}

/// Returns the PID of each container's first process.
fn pids(containers: &[Container]) -> Result<Vec<String>> {
    containers.iter().map(Container::pid).collect()
}

/// Waits until `docker info` shows a warning that contains these words.
fn warns(daemon: &Waxseal, words: &[&str]) -> Result<()> {
    eventually(format!("a warning with {words:?}"), SOON, || {
        let info = daemon.docker.run(&["info"])?;
        let said = format!("{}\n{}", info.out(), info.err());
        let has_all = |line: &str| words.iter().all(|word| line.contains(word));
        ensure!(said.lines().any(has_all), "{said}");
        Ok(())
    })
}

/// Waits until `docker info` has no warning about the engine.
fn is_content(daemon: &Waxseal) -> Result<()> {
    eventually("no warning about the engine", SOON, || {
        let info = daemon.engine.get("/info")?;
        let warnings = info["Warnings"].to_string();
        ensure!(!warnings.contains("Docker Engine"), "{warnings}");
        Ok(())
    })
}

/// Waits until a host's engine uses the host's current address.
fn has_address(swarm: &EngineSwarm, host: u8) -> Result<()> {
    let address = swarm.switch.address(host).to_string();
    eventually(format!("the engine has {address}"), SOON, || {
        let info = swarm.engines[usize::from(host)].engine.get("/info")?;
        ensure!(info["Swarm"]["NodeAddr"] == *address, "{}", info["Swarm"]);
        Ok(())
    })
}
