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
use waxseal_manager::PageCipher;

use crate::error::{AnyError, internal};

/// The decoded contents of a backup.
pub(super) struct Backup {
    pub(super) head: BackupHead,
    pub(super) state: State,
}

/// Decrypts and reads the backup as it arrives. Only one chunk is in plaintext at a time.
pub(super) async fn read(
    key: FileKey,
    content: BoxStream<'static, std::io::Result<bytes::Bytes>>,
) -> Result<Backup, ClusterError> {
    // Both the I/O bridge and the cipher make blocking calls, so read on a blocking thread.
    let source = SyncIoBridge::new(StreamReader::new(content.fuse()));
    let reading = move || -> Result<Backup, AnyError> {
        let cipher = Arc::new(PageCipher::new()?);
        let reader = BackupReader::new(OpenReader::new(source, &key)?)?;
        let head = reader.head().clone();
        let state = reader.into_state(cipher)?;
        Ok(Backup { head, state })
    };
    let read = tokio::task::spawn_blocking(reading).await;
    let read = read.map_err(internal)?;
    read.map_err(|error| refused(&chain_text(&*error)))
}

pub(super) fn refused(text: &str) -> ClusterError {
    ClusterError::InvalidArgument(text.to_owned())
}

/// Rejects a backup that wouldn't run correctly on this host.
pub(super) fn check(
    head: &BackupHead,
    state: &State,
    now: OffsetDateTime,
) -> Result<(), ClusterError> {
    if head.feature_level > FEATURE_LEVEL {
        return Err(refused(&format!(
            "the backup was created by waxseal {} at feature level {}, but this binary supports \
             only level {FEATURE_LEVEL}; install that version or a later one",
            head.binary, head.feature_level
        )));
    }
    let made_at = head.made_at.as_ref().and_then(date_time);
    if let Some(made_at) = made_at.filter(|made_at| *made_at > now + time::Duration::MINUTE) {
        return Err(refused(&format!(
            "this host's clock shows {now}, but the backup was created later, at {made_at}: set \
             the clock and try again"
        )));
    }
    for problem in inspect(state, now).problems {
        tracing::warn!(%problem, "the backup is incomplete");
    }
    Ok(())
}
