//! Tests clusters on networks that aren't one flat segment, and changes to a node's addresses.
//!
//! The networks are built from network namespaces: 1:1 NAT with and without hairpinning, a VPN that
//! comes up late, a separate data path, floating addresses, and IPv6 only. On each network, the
//! scenarios check overlay traffic, a certificate renewal, a reboot, and that `waxseal doctor` ends
//! up without warnings. They have these limits:
//!
//! - The VPN is simulated with a virtual Ethernet interface.
//! - A reboot restarts the daemon and the engine, but not the kernel.
//! - They don't cover virtual IPs, the routing mesh, or encrypted networks.
//! - Docker Engine 20.10 can't carry overlay traffic between IPv6 hosts. With that version, the
//!   IPv6 scenario checks that `waxseal doctor` reports the problem.

mod command;
mod daemons;
mod hosts;
mod interfaces;
mod life_cycle;
mod nat;
mod upgrade;
mod vpn;

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use waxseal_tests::{Engine, Scene, Switch, Waxseal, eventually, node_id};

/// Timeout for anything that happens automatically, even on a busy machine.
const SOON: Duration = Duration::from_secs(60);

/// Starts a daemon without an engine on one of a switch's hosts.
fn start_daemon(scene: &Scene, switch: &Switch, host: u8) -> Result<Waxseal> {
    Waxseal::start(scene, &format!("m{host}"), &switch.options(host))
}

/// Runs `docker swarm init` with only these flags.
fn init(node: &Waxseal, flags: &str) -> Result<()> {
    node.docker
        .ok_line(&format!("swarm init {flags}"))
        .map(drop)
}

/// Runs `docker swarm join` with only these flags, at the address that `manager` advertises.
fn join(node: &Waxseal, manager: &Waxseal, role: &str, flags: &str) -> Result<()> {
    let token = manager.docker.ok(&["swarm", "join-token", "-q", role])?;
    let remote = manager_address(manager, manager)?;
    let line = format!("swarm join --token {token} {flags} {remote}");
    node.docker.ok_line(&line).map(drop)
}

/// Returns a node's object from a manager.
fn inspect(manager: &Waxseal, node: &Waxseal) -> Result<Value> {
    let id = node_id(&node.engine)?;
    manager.engine.get(&format!("/nodes/{id}"))
}

/// Returns the address and port at which the cluster expects `node`, according to `manager`.
fn manager_address(manager: &Waxseal, node: &Waxseal) -> Result<String> {
    let address = &inspect(manager, node)?["ManagerStatus"]["Addr"];
    Ok(address.as_str().unwrap_or_default().to_owned())
}

/// Checks the address that a daemon or an engine shows in `docker info`.
fn advertises(api: &Engine, address: &str) -> Result<()> {
    let shown = &api.get("/info")?["Swarm"]["NodeAddr"];
    ensure!(shown == address, "advertises {shown}, not {address}");
    Ok(())
}

/// Runs a native job on a node. That proves that the node has a session, while its state stays
/// `ready` for several heartbeats without one.
fn runs_job(manager: &Waxseal, node: &Waxseal, name: &str) -> Result<()> {
    eventually("a manager leads", SOON, || manager.engine.get("/swarm"))?;
    let id = node_id(&node.engine)?;
    manager.docker.ok_line(&format!(
        "service create --detach --no-resolve-image --name {name} --mode replicated-job \
         --network host --constraint node.id=={id} host true"
    ))?;
    eventually(format!("the job {name} completes"), SOON, || {
        let list = format!("service ps --format {{{{.CurrentState}}}}{{{{.Error}}}} {name}");
        let states = manager.docker.ok_line(&list)?;
        ensure!(states.contains("Complete"), "{states}");
        Ok(())
    })?;
    manager.docker.ok(&["service", "rm", name]).map(drop)
}

/// Waits until `doctor` and `status` report a missing address, with the command that changes it.
fn reports_missing_address(node: &Waxseal) -> Result<()> {
    let finding = node.finds("address_missing")?.to_string();
    ensure!(finding.contains("waxseal node address"), "{finding}");
    for command in ["status", "doctor"] {
        let shown = node.cli.run(&[command, "--format", "json"])?.out();
        let is_reported =
            shown.contains("address_missing") && shown.contains("waxseal node address");
        ensure!(is_reported, "{command}: {shown}");
    }
    Ok(())
}
