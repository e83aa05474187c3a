//! Hosts whose own Docker Engine runs the containers of their node, behind the daemon's gate.

mod attachments;
mod daemon_restarts;
mod engine_restarts;
mod killed_updates;
mod managers_change;
mod memberships;
mod moves;
mod network_keys;
mod services;
mod versions;

use std::time::Duration;

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, Container, Dockerd, EngineSwarm, Waxseal, eventually};

/// A container's work that ends at SIGTERM.
const WAIT: [&str; 4] = ["bb:1", "sh", "-c", "trap 'exit 0' TERM; sleep 1000 & wait"];

/// What happens by itself has happened by then, on a busy machine too.
const SOON: Duration = Duration::from_secs(40);

/// `docker service create` without waiting, of the image on every engine or a native one.
fn create(docker: &Cli, name: &str, words: &str, command: &[&str]) -> Result<()> {
    let start = "service create --detach --no-resolve-image --name";
    let words = start.split(' ').chain([name]).chain(words.split(' '));
    let words: Vec<&str> = words.chain(command.iter().copied()).collect();
    docker.ok(&words).map(drop)
}

/// A command whose words have no spaces; what it says.
fn say(docker: &Cli, words: &str) -> Result<String> {
    docker.ok(&words.split(' ').collect::<Vec<_>>())
}

/// Waits until `docker service ps` has these rows, in any order; with what it says otherwise.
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

/// Waits until an engine is in no swarm and has no container of one.
fn nothing_runs(engine: &Dockerd) -> Result<()> {
    eventually("the engine has left", SOON, || {
        let state = "{{.Swarm.LocalNodeState}} {{.Containers}}";
        let state = engine.docker.ok(&["info", "--format", state])?;
        ensure!(state == "inactive 0", "{state}");
        Ok(())
    })
}

/// The first process of each container.
fn pids(containers: &[Container]) -> Result<Vec<String>> {
    containers.iter().map(Container::pid).collect()
}

/// Waits for a warning of `docker info` with these words.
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

/// Waits until the engine of a host has that host's present address.
fn has_address(swarm: &EngineSwarm, host: u8) -> Result<()> {
    let address = swarm.switch.address(host).to_string();
    eventually(format!("the engine has {address}"), SOON, || {
        let info = swarm.engines[usize::from(host)].engine.get("/info")?;
        ensure!(info["Swarm"]["NodeAddr"] == *address, "{}", info["Swarm"]);
        Ok(())
    })
}
