//! Keeps a manager from starting in a cluster whose other managers are too old.
//!
//! The check needs neither the unlock key nor the Raft log. It therefore runs before any file is
//! changed, and the operator can still go back to the version that wrote the files.

use std::{sync::Arc, time::Duration};

use futures::future::try_join_all;
use tokio::time::timeout;
use waxseal_cluster::oldest_level;
use waxseal_manager::StartError;
use waxseal_wire::{Credentials, ManagerChannel};

use crate::{
    context::DaemonContext,
    files::{
        keys::Keys,
        node_file::{NodeFile, Phase},
    },
};

/// Timeout for connecting to a manager and getting its version.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks the other managers for their versions, unless the cluster is known to have a feature level
/// that stops older managers. A manager that doesn't respond is checked again once this one runs.
///
/// # Errors
/// Returns [`StartError::OldManager`] if one of them is too old.
pub(super) async fn check_other_managers(
    context: &DaemonContext,
    file: &NodeFile,
) -> Result<(), StartError> {
    let (own_level, clock) = (context.config.feature_level(), &context.clock);
    if file.feature_level >= oldest_level(own_level)
        || file.phase() != Phase::Member
        || waxseal_raft_store::is_blank(&*context.config.disk, &context.storage.raft_dir())?
    {
        return Ok(());
    }
    // A later startup step restores or reports unreadable roots.
    let Ok((trust, _)) = Keys::public_trust(&context.storage.root.swarm(), clock.now()) else {
        return Ok(());
    };
    let trust = &Arc::new(trust);
    let ask = async |address: String| match ManagerChannel::dial(
        &address,
        Credentials::Join { trust, clock },
    )
    .await
    {
        Ok(channel) => channel.check_version(own_level).await,
        Err(_) => Ok(false),
    };
    let calls = file.other_managers().into_iter().map(|address| {
        let call = timeout(CALL_TIMEOUT, ask(address));
        async { call.await.unwrap_or(Ok(false)) }
    });
    try_join_all(calls).await?;
    Ok(())
}
