//! Restoring a cluster from a backup, with this node as its only manager.

use std::sync::Arc;

use futures::{StreamExt, stream::BoxStream};
use time::OffsetDateTime;
use tokio_util::io::{StreamReader, SyncIoBridge};
use waxseal_api::{ClusterError, RestoreRequest, Restored};
use waxseal_autolock::{
    UnlockKey,
    backup::{FileKey, OpenReader},
};
use waxseal_ca::{
    BundleDigest, JoinTokens, Role, RootAuthority, TOKEN_SECRET_BYTES,
    rotation::{Change, ChangeRefusal, CurrentCa, RequestedCa, decide_change},
};
use waxseal_cluster::{
    FEATURE_LEVEL, FirstManager, RestoredRoot, State, awaits_approval,
    backup::{BackupReader, has_autolock, inspect, restore_changes},
    date_time, hostname, local_authority,
    objects::{
        Availability, BackupHead, Cluster, JoinTokens as TokenTexts, NodeRole, RootCa,
        UnlockKeyRecord,
    },
    timestamp,
};
use waxseal_manager::{PageVault, Start};

use crate::{
    context::DaemonContext,
    daemon::init::{Addresses, AnyError, first_node, new_unlock_key, start_first},
    error_text::chain_text,
    member::Member,
};

/// What was read from a backup, checked.
struct Backup {
    head: BackupHead,
    state: State,
}

/// Restores a cluster and starts its only manager.
pub(crate) async fn restore_cluster(
    context: &Arc<DaemonContext>,
    addresses: Addresses,
    request: RestoreRequest,
) -> Result<(Member, Restored), ClusterError> {
    let key = request.file_key;
    let (approves, keeps_root) = (request.approve_nodes, request.keep_root);
    let Backup { head, mut state } = read(key, request.content).await?;
    let now = context.clock.now();
    check(&head, &state, now)?;
    let internal = |error: AnyError| ClusterError::Internal(chain_text(&*error));
    let Some(cluster) = state.cluster().cloned() else {
        return Err(refused("there is no cluster in the backup"));
    };
    // 1. The root, and the first manager below it.
    let (authority, root, root_note) = root_of(&cluster, keeps_root, now).map_err(internal)?;
    let tokens = new_tokens(&authority).map_err(internal)?;
    let unlock_key = has_autolock(&cluster).then(new_unlock_key).transpose()?;
    let mut future = Cluster::clone(&cluster);
    future.unlock_key = next_key_record(cluster.unlock_key.as_ref(), unlock_key.as_ref());
    let availability = Availability::Active;
    let first = first_node(
        context,
        &future,
        &authority,
        addresses.advertise,
        availability,
    );
    let first = first.map_err(internal)?;
    // 2. The state of the restored cluster.
    let former = state
        .nodes()
        .filter(|node| node.role() == NodeRole::Manager);
    let former_managers = former.map(|node| hostname(node).to_owned()).collect();
    let root_name = match root {
        RestoredRoot::Kept => "kept",
        RestoredRoot::Rotated(_) => "rotating",
        RestoredRoot::Replaced(_) => "replaced",
    };
    let backup = state.clone();
    let restarted = state.restart_with(FirstManager {
        node: first.node.clone(),
        now: timestamp(now),
        backup_at: head.made_at,
        tokens,
        unlock_key: future.unlock_key,
        root,
        approves_nodes: approves,
    });
    restarted.map_err(|error| refused(&chain_text(&error)))?;
    let mut changes = restore_changes(&backup, &state);
    changes.extend(root_note.map(str::to_owned));
    drop(backup);
    let waiting = state.nodes().filter(|node| awaits_approval(node)).count();
    let incarnation = state.cluster().map_or(0, |cluster| cluster.incarnation);
    let restored = Restored {
        node_id: first.node.id.clone(),
        backup_at: head.made_at.as_ref().and_then(date_time),
        former_managers,
        workers: state.nodes().count().saturating_sub(1),
        waiting,
        root: root_name,
        autolock: unlock_key.is_some(),
        changes,
    };
    // 3. The manager.
    let start = Start::Restore(Box::new(state));
    let member = start_first(context, &addresses, first, unlock_key, incarnation, start).await?;
    tracing::warn!(
        made_at = %restored.backup_at.unwrap_or(OffsetDateTime::UNIX_EPOCH),
        waiting,
        "the cluster was restored from a backup; this manager is its only one"
    );
    for change in &restored.changes {
        tracing::info!(
            change = change.as_str(),
            "the restored cluster differs from its backup"
        );
    }
    Ok((member, restored))
}

/// The unlock key record for the restored cluster. The epoch never decreases, even if autolock is
/// off.
fn next_key_record(
    old: Option<&UnlockKeyRecord>,
    key: Option<&UnlockKey>,
) -> Option<UnlockKeyRecord> {
    if key.is_none() && old.is_none_or(|old| old.key.is_empty()) {
        return old.cloned();
    }
    Some(UnlockKeyRecord {
        key: key.map_or_else(Vec::new, |key| key.expose_bytes().to_vec()),
        epoch: old.map_or(0, |old| old.epoch) + 1,
    })
}

/// Reads the sealed content as it arrives. One piece of it is open at a time.
async fn read(
    key: FileKey,
    content: BoxStream<'static, std::io::Result<bytes::Bytes>>,
) -> Result<Backup, ClusterError> {
    // The bridge blocks, and so does the vault.
    let source = SyncIoBridge::new(StreamReader::new(content.fuse()));
    let reading = move || -> Result<Backup, AnyError> {
        let vault = Arc::new(PageVault::new()?);
        let reader = BackupReader::new(OpenReader::new(source, &key)?)?;
        let head = reader.head().clone();
        let state = reader.into_state(vault)?;
        Ok(Backup { head, state })
    };
    let read = tokio::task::spawn_blocking(reading).await;
    let read = read.map_err(|error| ClusterError::Internal(chain_text(&error)))?;
    read.map_err(|error| refused(&chain_text(&*error)))
}

fn refused(text: &str) -> ClusterError {
    ClusterError::InvalidArgument(text.to_owned())
}

/// Refuses what would not run, or run wrongly.
fn check(head: &BackupHead, state: &State, now: OffsetDateTime) -> Result<(), ClusterError> {
    if head.feature_level > FEATURE_LEVEL {
        return Err(refused(&format!(
            "the backup is from waxseal {}, which has feature level {}, and this one has \
             {FEATURE_LEVEL}; install that version or a newer one",
            head.binary, head.feature_level
        )));
    }
    let made_at = head.made_at.as_ref().and_then(date_time);
    if let Some(made_at) = made_at.filter(|made_at| *made_at > now + time::Duration::MINUTE) {
        return Err(refused(&format!(
            "the clock of this host says {now}, and the backup was made at {made_at}: set the \
             clock, then try again"
        )));
    }
    for problem in inspect(state, now).problems {
        tracing::warn!(%problem, "the backup is not complete");
    }
    Ok(())
}

const KEPT_ON_REQUEST: &str = "the root certificate was kept, so the former managers still have its \
    signing key; replace it with `waxseal ca rotate` if they may be compromised";
const KEPT_INTERMEDIATE: &str = "your root certificate and intermediate CA were kept, because the \
    root's key isn't in the backup. The former managers still have the intermediate's key; replace it \
    with `waxseal ca rotate --cert CHAIN --key KEY`";
const KEPT_PATH_LENGTH: &str = "your root certificate was kept, because its path length constraint \
    doesn't allow it to sign a new root. The former managers still have its signing key";

/// The CA that signs for the new manager, the root of the restored cluster, and a message for the
/// operator if the root is kept.
fn root_of(
    cluster: &Cluster,
    keeps_root: bool,
    now: OffsetDateTime,
) -> Result<(RootAuthority, RestoredRoot, Option<&'static str>), AnyError> {
    let root = cluster
        .root_ca
        .as_ref()
        .ok_or("there is no root in the backup")?;
    let chain = &cluster.signing_way;
    let present = match root.ca_key.as_slice() {
        // An external CA signs, which a manager without a certificate cannot ask.
        [] => None,
        key => local_authority(&root.ca_cert, chain, key, now)
            .inspect_err(|error| tracing::warn!(%error, "the root of the backup cannot sign"))
            .ok(),
    };
    let Some(authority) = present else {
        let authority = RootAuthority::generate(now)?;
        let replaced = RestoredRoot::Replaced(Box::new(RootCa {
            ca_key: authority.key_pem().as_bytes().to_vec(),
            ca_cert: authority.cert_pem().as_bytes().to_vec(),
            ca_cert_hash: BundleDigest::of(authority.cert_pem().as_bytes()).to_string(),
            last_forced_rotation: root.last_forced_rotation,
            ..RootCa::default()
        }));
        return Ok((authority, replaced, None));
    };
    if !chain.is_empty() {
        return Ok((authority, RestoredRoot::Kept, Some(KEPT_INTERMEDIATE)));
    }
    if keeps_root {
        return Ok((authority, RestoredRoot::Kept, Some(KEPT_ON_REQUEST)));
    }
    let present = CurrentCa {
        cert_pem: &root.ca_cert,
        key_pem: &root.ca_key,
        issuer_chain_pem: chain,
        target_pem: None,
        forced: root.last_forced_rotation,
    };
    let wanted = RequestedCa::read(&[], &[], root.last_forced_rotation.wrapping_add(1))?;
    match decide_change(&present, &wanted, now) {
        Ok(Change::Rotate(new)) => Ok((authority, RestoredRoot::Rotated(new), None)),
        Ok(_) => Err("the root certificate can't be replaced; restore with --keep-root".into()),
        Err(ChangeRefusal::PathLength) => {
            Ok((authority, RestoredRoot::Kept, Some(KEPT_PATH_LENGTH)))
        }
        Err(error) => Err(format!("{error}; restore with --keep-root").into()),
    }
}

fn new_tokens(authority: &RootAuthority) -> Result<TokenTexts, AnyError> {
    let (mut worker, mut manager) = ([0u8; TOKEN_SECRET_BYTES], [0u8; TOKEN_SECRET_BYTES]);
    getrandom::fill(&mut worker)?;
    getrandom::fill(&mut manager)?;
    let digest = BundleDigest::of(authority.cert_pem().as_bytes());
    let tokens = JoinTokens::generate(digest, &worker, &manager);
    let text = |role| tokens.token(role).expose_text().to_owned();
    Ok(TokenTexts {
        worker: text(Role::Worker),
        manager: text(Role::Manager),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_record_stays_empty_while_autolock_is_off() {
        let record = |key: &[u8], epoch| UnlockKeyRecord {
            key: key.to_vec(),
            epoch,
        };
        assert_eq!(next_key_record(None, None), None);
        let off = record(&[], 2);
        assert_eq!(next_key_record(Some(&off), None), Some(off.clone()));
        let (on, key) = (
            record(&[1; 32], 3),
            UnlockKey::from_slice(&[2; 32]).unwrap(),
        );
        assert_eq!(
            next_key_record(Some(&on), Some(&key)),
            Some(record(&[2; 32], 4))
        );
        assert_eq!(next_key_record(Some(&on), None), Some(record(&[], 4)));
    }
}
