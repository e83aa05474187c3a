//! The steps that create the demo cluster and remove it again.

use serde_json::json;
use waxseal_api::LeaveMode;
use waxseal_api_types::docker::{LocalNodeState, Node, NodeState};
use waxseal_client::Client;
use zeroize::Zeroizing;

use super::{
    node::{DemoCluster, DemoNode, free_address},
    step_log::{Outcome, StepLog, poll_until},
};
use crate::{
    commands::{status, swarm},
    failure::Failure,
};

/// Starts a manager and a worker, and forms a cluster from them. Returns the unlock key.
pub(super) async fn create(
    demo: &mut DemoCluster,
    log: &mut StepLog,
) -> Result<Zeroizing<String>, Failure> {
    start(log, "Start the first daemon", &mut demo.manager).await?;
    let (manager, worker) = (demo.manager.client(), demo.worker.client());
    let address = free_address()?;
    let unlock_key = init(log, &manager, &address).await?;
    start(log, "Start a second daemon", &mut demo.worker).await?;
    let command = format!("docker swarm join --token SWMTKN-1-… {address}");
    let work = join(&manager, &worker, &address);
    log.step("Join it as a worker", &command, work).await?;
    let work = both_ready(&manager);
    log.step("Wait for both nodes", "docker node ls", work)
        .await?;
    Ok(unlock_key)
}

pub(super) async fn start(
    log: &mut StepLog,
    title: &'static str,
    node: &mut DemoNode,
) -> Result<(), Failure> {
    let command = node.command();
    let work = async {
        let pid = node.start().await?;
        Ok(Outcome::line(format!("process {pid} is ready")))
    };
    log.step(title, &command, work).await
}

/// Creates a cluster with autolock. Returns the unlock key.
pub(super) async fn init(
    log: &mut StepLog,
    client: &Client,
    address: &str,
) -> Result<Zeroizing<String>, Failure> {
    let init = swarm::Init {
        listen_addr: address.to_owned(),
        advertise_addr: address.to_owned(),
        auto_lock_managers: true,
        availability: "active".to_owned(),
        spec: json!({}),
        ..swarm::Init::default()
    };
    let work = async {
        let node_id = swarm::create(client, &init).await?;
        let key = client.unlock_key().await?.unlock_key.0;
        if !key.starts_with("SWMKEY-1-") {
            return Err(Failure::refused("the cluster has no unlock key"));
        }
        let line = format!("node {node_id} is the manager; the demo keeps its unlock key");
        Ok(Outcome::new(key, [line]))
    };
    let command = format!("docker swarm init --autolock --advertise-addr {address}");
    log.step("Create a cluster with autolock", &command, work)
        .await
}

async fn join(manager: &Client, worker: &Client, address: &str) -> Result<Outcome<()>, Failure> {
    let token = manager.swarm().await?.join_tokens.worker.0;
    let join = swarm::Join {
        listen_addr: address,
        advertise_addr: "127.0.0.1",
        remote_addrs: &[address.to_owned()],
        join_token: &token,
        availability: "active",
    };
    swarm::enter(worker, &join).await?;
    Ok(Outcome::line("the cluster issued the worker a certificate"))
}

async fn both_ready(client: &Client) -> Result<Outcome<()>, Failure> {
    poll_until("both nodes to be ready", async || {
        let nodes = client.nodes().await?;
        let describe = |node: &Node| format!("{} {}", node.id, node.status.state);
        let lines: Vec<_> = nodes.iter().map(describe).collect();
        if nodes.len() == 2
            && nodes
                .iter()
                .all(|node| node.status.state == NodeState::Ready)
        {
            return Ok(Ok(Outcome::new((), lines)));
        }
        Ok(Err(lines.join(", ")))
    })
    .await
}

/// Makes both nodes leave the cluster, and stops their daemons.
pub(super) async fn remove(demo: &mut DemoCluster, log: &mut StepLog) -> Result<(), Failure> {
    let work = async {
        leave(&demo.worker.client()).await?;
        leave(&demo.manager.client()).await?;
        Ok(Outcome::line("both nodes have left"))
    };
    log.step("Leave the cluster", "docker swarm leave --force", work)
        .await?;
    demo.leftovers.find_tasks();
    log.step("Stop both daemons", "kill %1 %2", stop(demo))
        .await
}

pub(super) async fn leave(client: &Client) -> Result<(), Failure> {
    swarm::leave(client, LeaveMode::DiscardUnsaved).await?;
    match status::state(client).await? {
        LocalNodeState::Inactive => Ok(()),
        state => Err(Failure::refused(format!(
            "the node is still {state} after leaving"
        ))),
    }
}

pub(super) async fn stop(demo: &mut DemoCluster) -> Result<Outcome<()>, Failure> {
    demo.worker.stop().await?;
    demo.manager.stop().await?;
    demo.leftovers.ensure_none()?;
    Ok(Outcome::line("no processes or mounts remain"))
}
