//! Starting a cluster from a backup or a stopped stock manager's state, with this node as its only
//! manager.

mod backup;
mod stock;
mod trust;

use std::sync::Arc;

use time::OffsetDateTime;
use waxseal_api::{ClusterError, RestoreRequest, RestoreSource, Restored};
use waxseal_api_types::{Concealed, backup::RootOutcome};
use waxseal_cluster::{
    FirstManager, RestoredRoot, awaits_approval,
    backup::restore_changes,
    chain_text, date_time, hostname,
    objects::{Availability, Cluster, NodeRole},
    random_id, timestamp,
};
use waxseal_manager::Start;

use self::{
    backup::{Backup, refused},
    trust::Trust,
};
use crate::{
    address::Addresses,
    context::DaemonContext,
    daemon::init::{first_node, start_first},
    error::internal,
    member::Member,
};

/// Restores a cluster and starts its only manager.
pub(crate) async fn restore_cluster(
    context: &Arc<DaemonContext>,
    addresses: Addresses,
    request: RestoreRequest,
) -> Result<(Member, Restored), ClusterError> {
    let backup = backup::read(request.file_key, request.content).await?;
    backup::check(&backup.head, &backup.state, context.clock.now())?;
    match request.source {
        RestoreSource::Backup {
            keep_root,
            approve_nodes,
        } => restore_backup(context, addresses, backup, keep_root, approve_nodes).await,
        RestoreSource::Stock(manager) => {
            stock::import(context, addresses, backup.state, manager).await
        }
    }
}

async fn restore_backup(
    context: &Arc<DaemonContext>,
    addresses: Addresses,
    Backup { head, mut state }: Backup,
    keeps_root: bool,
    approves_nodes: bool,
) -> Result<(Member, Restored), ClusterError> {
    let now = context.clock.now();
    let Some(cluster) = state.cluster() else {
        return Err(refused("the backup does not contain a cluster"));
    };
    // 1. Choose the root and issue the first manager's certificate.
    let trust = Trust::after_backup(cluster, keeps_root, now).map_err(internal)?;
    let mut future = Cluster::clone(cluster);
    future.unlock_key = trust.key_record;
    let node_id = random_id(getrandom::fill).map_err(internal)?;
    let first = first_node(
        context,
        &future,
        &trust.authority,
        node_id,
        &addresses,
        Availability::Active,
    );
    let first = first.map_err(internal)?;
    // 2. Build the state of the restored cluster.
    let former = state
        .nodes()
        .filter(|node| node.role() == NodeRole::Manager);
    let former_managers = former.map(|node| hostname(node).to_owned()).collect();
    let address = first.node.manager_status.as_ref().map(|it| it.addr.clone());
    let address = address.unwrap_or_default();
    let is_new_address = (state.nodes())
        .filter_map(|node| node.manager_status.as_ref())
        .all(|manager| manager.addr != address);
    let root_outcome = match trust.root {
        RestoredRoot::Kept => RootOutcome::Kept,
        RestoredRoot::Rotated(_) => RootOutcome::Rotating,
        RestoredRoot::Replaced(_) => RootOutcome::Replaced,
    };
    let backup = state.clone();
    let restarted = state.restart_with(FirstManager {
        node: first.node.clone(),
        now: timestamp(now),
        backup_at: head.made_at,
        has_recipients: head.has_recipients,
        tokens: trust.tokens,
        unlock_key: future.unlock_key,
        root: trust.root,
        approves_nodes,
    });
    restarted.map_err(|error| refused(&chain_text(&error)))?;
    let mut changes = restore_changes(&backup, &state);
    changes.extend(trust.root_note.map(str::to_owned));
    drop(backup);
    let waiting = state.nodes().filter(|node| awaits_approval(node)).count();
    let incarnation = state.cluster().map_or(0, |cluster| cluster.incarnation);
    let restored = Restored {
        node_id: first.node.id.clone(),
        backup_at: head.made_at.as_ref().and_then(date_time),
        former_managers,
        workers: state.nodes().count().saturating_sub(1),
        waiting,
        root: root_outcome,
        unlock_key: (trust.unlock_key.as_ref()).map(|key| Concealed(key.to_text())),
        new_address: is_new_address.then_some(address),
        changes,
    };
    // 3. Start the manager.
    let start = Start::Restore(Box::new(state));
    let member = start_first(
        context,
        &addresses,
        first,
        trust.unlock_key,
        incarnation,
        start,
    )
    .await?;
    tracing::warn!(
        made_at = %restored.backup_at.unwrap_or(OffsetDateTime::UNIX_EPOCH),
        waiting,
        "restored the cluster from a backup, with this node as its only manager"
    );
    for change in &restored.changes {
        tracing::info!(
            change = change.as_str(),
            "the restored cluster differs from its backup"
        );
    }
    Ok((member, restored))
}
