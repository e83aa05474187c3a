//! Loads the cluster's state from a backup, without changing it.

use std::sync::Arc;

use futures::{StreamExt, stream::BoxStream};
use time::OffsetDateTime;
use tokio_util::io::{StreamReader, SyncIoBridge};
use waxseal_api::ClusterError;
use waxseal_autolock::backup::{FileKey, OpenReader};
use waxseal_cluster::{
    FEATURE_LEVEL, State,
    backup::{BackupReader, inspect},
    chain_text, date_time,
    objects::BackupHead,
};
use waxseal_manager::PageVault;

use crate::error::{AnyError, internal};

/// What was read from a backup, checked.
pub(super) struct Backup {
    pub(super) head: BackupHead,
    pub(super) state: State,
}

/// Reads the sealed content as it arrives. One piece of it is open at a time.
pub(super) async fn read(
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
    let read = read.map_err(internal)?;
    read.map_err(|error| refused(&chain_text(&*error)))
}

pub(super) fn refused(text: &str) -> ClusterError {
    ClusterError::InvalidArgument(text.to_owned())
}

/// Refuses what would not run, or run wrongly.
pub(super) fn check(
    head: &BackupHead,
    state: &State,
    now: OffsetDateTime,
) -> Result<(), ClusterError> {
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
