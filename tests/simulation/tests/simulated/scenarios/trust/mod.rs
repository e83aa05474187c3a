//! Tests that no absence, expiration, or role change strands a cluster.

mod absence;
mod announced;
mod endings;
mod expired;
mod future_root;
mod lifetime;
mod rejections;
mod rejoin;
mod unlock_and_restore;

use std::{thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use serde_json::Value;
use waxseal_api_types::{WarningCode, ca::RotationState};
use waxseal_simulation::{Node, skip};
use waxseal_tests::{eventually, next_write, node_id, standings};

use super::support::{Managers, SOON};

/// Long enough for a leader to trust its clock, and then for the longest backoff.
const RECOVERY: Duration = Duration::from_mins(5);

/// Starts `managers` managers, and workers for the remaining nodes. Stores one secret.
fn cluster<const N: usize>(managers: usize, flags: &str) -> Result<[Node; N]> {
    let words: Vec<_> = flags.split_whitespace().collect();
    let mut nodes = Managers::start(managers, &words)?.nodes;
    for index in managers..N {
        let worker = Node::start(&format!("w{index}"))?;
        worker.join(&nodes[0].worker_token()?, &nodes[0].remote())?;
        nodes.push(worker);
    }
    next_write(&nodes[0].engine, "precious", SOON)?;
    recovers(&nodes.iter().collect::<Vec<_>>())?;
    Ok(nodes.try_into().expect("there are N nodes"))
}

fn skip_days(days: u64) {
    skip(Duration::from_secs(days * 86_400));
    sleep(Duration::from_secs(5));
}

fn status(node: &Node) -> Result<Value> {
    node.engine.get("/waxseal/v1/status")
}

/// Waits until the first node accepts changes and has the secret, and until every node has a
/// session and a certificate from the current issuer.
fn recovers(nodes: &[&Node]) -> Result<()> {
    next_write(
        &nodes[0].engine,
        &format!("at{}", waxseal_simulation::elapsed().as_micros()),
        RECOVERY,
    )?;
    eventually("the nodes recover", RECOVERY, || are_healthy(nodes))
}

fn are_healthy(nodes: &[&Node]) -> Result<()> {
    let manager = nodes[0];
    ensure!(
        manager
            .secret_names()?
            .iter()
            .any(|name| name.starts_with("precious"))
    );
    let (standings, ca) = (
        standings(&manager.engine)?,
        manager.engine.get("/waxseal/v1/ca")?,
    );
    let ca: waxseal_api_types::ca::RootStatus = serde_json::from_value(ca)?;
    for node in nodes {
        let (id, status) = (node_id(&node.engine)?, status(node)?.to_string());
        let problems = [
            WarningCode::NoSession,
            WarningCode::RejoinPending,
            WarningCode::RenewalFailed,
            WarningCode::InstructionIgnored,
        ];
        for code in problems {
            ensure!(
                !status.contains(&serde_json::to_string(&code)?),
                "{}: {status}",
                node.name
            );
        }
        let is_ready = standings.iter().any(|status| {
            status.id == id && status.state == "ready" && status.reachability != "unreachable"
        });
        ensure!(is_ready, "{}: {standings:?}", node.name);
        ensure!(
            ca.nodes
                .iter()
                .any(|progress| progress.id == id && progress.progress == RotationState::Done),
            "{} hasn't renewed",
            node.name
        );
    }
    Ok(())
}

/// Promotes or demotes a node, and waits until it has the new role.
fn set_role(manager: &Node, node: &Node, is_manager: bool) -> Result<()> {
    let verb = if is_manager { "promote" } else { "demote" };
    manager.cli.ok(&["node", verb, &node.name])?;
    eventually("the role changes", SOON, || {
        ensure!(node.engine.get("/info")?["Swarm"]["ControlAvailable"] == is_manager);
        Ok(())
    })?;
    sleep(Duration::from_secs(3));
    Ok(())
}
