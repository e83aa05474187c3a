//! Restores a running node's deleted files from the copies in memory. Otherwise, a manager could
//! lose the key to its Raft log at the next start. Also keeps the feature level in `node.pb`
//! current.

use std::{os::unix::fs::MetadataExt, path::Path, sync::Arc, time::Duration};

use waxseal_cluster::{State, chain_text};
use waxseal_manager::until_tick;

use crate::{
    error::MemberError,
    files::{data_root::NODE_FILE, node_file::NodeFileError},
    member::node_runtime::NodeRuntime,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Watches `node.pb` and the files in `certificates`.
pub(super) async fn keep_files(node_runtime: Arc<NodeRuntime>) {
    let swarm = node_runtime.context.storage.root.swarm();
    let home = device_and_inode(&swarm);
    let mut recorded_level = 0;
    while node_runtime.pause(until_tick(CHECK_INTERVAL)).await {
        // If the disk was unmounted, don't write to the bare mount point.
        if home.is_none() || device_and_inode(&swarm) != home {
            continue;
        }
        if let Err(error) = restore(&node_runtime).await {
            let error = chain_text(&error);
            tracing::warn!(%error, "failed to restore a deleted node file");
        }
        if let Err(error) = record_level(&node_runtime, &mut recorded_level) {
            // Without the level, the next start only has to ask the other managers for theirs.
            tracing::debug!(%error, "failed to record the feature level");
        }
    }
}

fn record_level(node_runtime: &NodeRuntime, recorded: &mut u32) -> Result<(), NodeFileError> {
    let (storage, manager) = (&node_runtime.context.storage, node_runtime.manager());
    let level = manager.map_or(0, |manager| manager.read(State::feature_level));
    if level > *recorded && storage.has_complete_files() {
        if level > storage.node_file()?.feature_level {
            storage.change_node_file(|file| file.feature_level = level)?;
        }
        *recorded = level;
    }
    Ok(())
}

async fn restore(node_runtime: &NodeRuntime) -> Result<(), MemberError> {
    let NodeRuntime {
        context, tls, keys, ..
    } = node_runtime;
    // 1. Wait until the init or join has written all of its files. It writes `node.pb` last.
    if !context.storage.has_complete_files() {
        return Ok(());
    }
    // 2. After that, any missing file must have been deleted.
    let credentials = tls.credentials();
    let (trust, rules) = (tls.trust(), tls.issuer_rules());
    let restored = keys
        .lock()
        .await
        .restore(credentials.as_deref(), &trust, &rules)?;
    for name in restored {
        report(name);
    }
    if context.storage.restore_node_file()? {
        report(NODE_FILE);
    }
    Ok(())
}

fn report(file: &str) {
    tracing::warn!(
        file,
        "restored a file that was deleted while the node was running"
    );
}

fn device_and_inode(path: &Path) -> Option<(u64, u64)> {
    let metadata = path.metadata().ok()?;
    Some((metadata.dev(), metadata.ino()))
}
