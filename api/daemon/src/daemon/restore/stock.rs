//! Starts a cluster from a stopped stock manager's state, in that manager's place.
//!
//! Unlike a restore, this keeps the root, the join tokens, and the unlock key, so that the workers
//! reconnect without noticing a change.

use std::sync::Arc;

use waxseal_api::{ClusterError, Restored, StockManager};
use waxseal_api_types::backup::RootOutcome;
use waxseal_autolock::UnlockKey;
use waxseal_cluster::{
    SigningCa, State, Successor, chain_text, hostname,
    objects::{Availability, NodeRole},
    timestamp,
};
use waxseal_manager::Start;
use waxseal_takeover::convert;

use super::backup::refused;
use crate::{
    address::Addresses,
    context::DaemonContext,
    daemon::init::{first_node, start_first},
    error::internal,
    member::Member,
};

pub(super) async fn import(
    context: &Arc<DaemonContext>,
    addresses: Addresses,
    mut state: State,
    stock: StockManager,
) -> Result<(Member, Restored), ClusterError> {
    let now = context.clock.now();
    let cluster = state.cluster().cloned();
    let cluster =
        cluster.ok_or_else(|| refused("the imported state does not contain a cluster"))?;
    let root = cluster.root_ca.as_ref();
    let root = root.ok_or_else(|| refused("the imported state has no root certificate"))?;
    // 1. Issue this daemon a certificate for the stock manager's node.
    let authority = SigningCa::current(&cluster).load(now);
    let authority = authority.map_err(|error| refused(&chain_text(&error)))?;
    let key = cluster.unlock_key.as_ref().filter(|it| !it.key.is_empty());
    let unlock_key = key.map(|record| UnlockKey::from_slice(&record.key));
    let unlock_key = unlock_key.transpose().map_err(internal)?;
    let first = first_node(
        context,
        &cluster,
        &authority,
        stock.node_id.clone(),
        &addresses,
        Availability::Active,
    );
    let first = first.map_err(internal)?;
    // 2. Make it the only manager. The node keeps its labels and availability.
    let others = state
        .nodes()
        .filter(|node| node.role() == NodeRole::Manager && node.id != stock.node_id);
    let former_managers: Vec<_> = others.map(|node| hostname(node).to_owned()).collect();
    let successor = Successor {
        node_id: stock.node_id.clone(),
        certificate: first.node.certificate().clone(),
        manager_status: first.node.manager_status.clone(),
        gate: None,
        engine_certificate: convert::certificate_from_root(
            stock.certificate.as_bytes(),
            &root.ca_cert,
        ),
    };
    let taken = state.take_over(vec![successor], timestamp(now));
    taken.map_err(|error| refused(&chain_text(&error)))?;
    state.mark_imported(timestamp(now));
    let restored = Restored {
        node_id: stock.node_id,
        backup_at: None,
        workers: state.nodes().count() - former_managers.len() - 1,
        former_managers,
        waiting: 0,
        root: RootOutcome::Kept,
        unlock_key: None,
        new_address: None,
        changes: Vec::new(),
    };
    // 3. Start the manager.
    let (incarnation, start) = (cluster.incarnation, Start::Restore(Box::new(state)));
    let member = start_first(context, &addresses, first, unlock_key, incarnation, start).await?;
    tracing::warn!("imported a Docker swarm, with this node as its only manager");
    Ok((member, restored))
}
