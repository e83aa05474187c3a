//! Restores files of a running node that were deleted, from the copies in memory. Without them the
//! next start would lose a manager's log with its key.

use std::{os::unix::fs::MetadataExt, path::Path, sync::Arc, time::Duration};

use waxseal_cluster::chain_text;

use crate::{
    error::MemberError,
    files::{
        data_root::NODE_FILE,
        node_file::{NodeFile, Phase},
    },
    member::local_manager::LocalManager,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Until an init or join has ended, which is on record in `node.pb`.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);

/// Watches `node.pb` and the files in `certificates`.
pub(super) async fn keep_files(local_manager: Arc<LocalManager>) {
    let swarm = local_manager.context.root.swarm();
    let home = identity_of(&swarm);
    let mut node_file = None;
    loop {
        let interval = match node_file {
            Some(_) => CHECK_INTERVAL,
            None => FIRST_INTERVAL,
        };
        if !local_manager.pause(interval).await {
            return;
        }
        // If the disk was unmounted, nothing is written to the directory below it.
        if home.is_none() || identity_of(&swarm) != home {
            continue;
        }
        if let Err(error) = restore(&local_manager, &mut node_file).await {
            let error = chain_text(&error);
            tracing::warn!(%error, "a file of this node was deleted and cannot be restored");
        }
    }
}

async fn restore(
    local_manager: &LocalManager,
    known: &mut Option<NodeFile>,
) -> Result<(), MemberError> {
    let LocalManager {
        context, tls, keys, ..
    } = local_manager;
    // 1. An init or join writes its files in an order of its own, and ends with `node.pb`.
    if known.is_none() {
        let file = context.node_file().ok();
        *known = file.filter(|file| file.phase() != Phase::Incomplete);
        return Ok(());
    }
    // 2. Files that are missing from then on were deleted.
    let credentials = tls.credentials();
    let (trust, rules) = (tls.trust(), tls.issuer_rules());
    let restored = keys
        .lock()
        .await
        .restore(credentials.as_deref(), &trust, &rules)?;
    for name in restored {
        report(name);
    }
    match (context.node_file(), &*known) {
        // With a record of an unfinished init or join, the next start removes all files.
        (Ok(file), _) if file.phase() == Phase::Incomplete => {}
        (Ok(file), _) => *known = Some(file),
        (Err(error), Some(file)) if error.is_missing() => {
            context.write_node_file(file)?;
            report(NODE_FILE);
        }
        (Err(error), _) => return Err(error.into()),
    }
    Ok(())
}

fn report(file: &str) {
    tracing::warn!(
        file,
        "a file of this node was deleted while it runs; it is restored"
    );
}

/// Device and inode of a directory.
fn identity_of(path: &Path) -> Option<(u64, u64)> {
    let metadata = path.metadata().ok()?;
    Some((metadata.dev(), metadata.ino()))
}
