//! Store options, log limits, and the snapshot policy.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use waxseal_autolock::{Owner, keys::DekRing};

use crate::{Disk, OsDisk};

/// Options for opening a store.
#[derive(Debug)]
pub struct StoreOptions {
    /// Directory for the log, vote file, and snapshots. Created if it doesn't exist.
    pub dir: PathBuf,
    /// The manager that the log belongs to.
    pub owner: Owner,
    /// The key file's current data key, plus any retired keys from unfinished rotations.
    pub deks: DekRing,
    /// The disk that holds the files.
    pub disk: Arc<dyn Disk>,
    /// Size limits.
    pub limits: LogLimits,
    /// Whether to open a damaged log up to its last intact entry, which is reported in
    /// [`Recovery`](crate::Recovery). Set this only at the operator's request.
    pub recover: bool,
}

impl StoreOptions {
    /// Returns options that use the real disk and the default limits.
    pub fn new(dir: impl Into<PathBuf>, owner: Owner, deks: DekRing) -> Self {
        let limits = LogLimits::default();
        Self {
            dir: dir.into(),
            owner,
            deks,
            disk: Arc::new(OsDisk),
            limits,
            recover: false,
        }
    }
}

/// Limits for the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogLimits {
    /// Segment size in bytes. The space is allocated when the segment is created.
    pub segment_bytes: u32,
    /// Maximum size of an encoded entry in bytes. An entry must also fit in one segment.
    pub max_entry_bytes: u32,
    /// Size in bytes of the in-memory cache of recent sealed entries.
    pub cache_bytes: usize,
    /// Maximum bytes returned by one replication read. A read always returns at least one entry.
    pub read_bytes: usize,
    /// Bytes that [`LogStore::can_accept`](crate::LogStore::can_accept) reserves for Raft's small
    /// internal records when the next segment can't be allocated.
    pub reserve_bytes: u32,
    /// Whether a background thread allocates the next segment. Deterministic tests disable this.
    pub prepare_in_background: bool,
    /// How long purged files are kept so that a running manager's directory can be copied. A copy
    /// that finishes within this time can be opened. If zero, only a consistent copy can be opened.
    pub copy_time: Duration,
}

impl Default for LogLimits {
    /// Uses 16 MiB segments, entries of up to 4 MiB (the Raft message limit), a 4 MiB cache, 1 MiB
    /// reads, a 1 MiB reserve, and a copy time of 5 minutes.
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            max_entry_bytes: 4 << 20,
            cache_bytes: 4 << 20,
            read_bytes: 256 << 10,
            reserve_bytes: 1 << 20,
            prepare_in_background: true,
            copy_time: Duration::from_mins(5),
        }
    }
}

/// The size of the part of the log that follows a given entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogUsage {
    /// Number of entries.
    pub entries: u64,
    /// Size of those entries on disk, in bytes.
    pub bytes: u64,
    /// Number of segments in the entire log. Each daemon start adds a segment.
    pub segments: usize,
}

/// Log growth that always triggers a snapshot. It's below the segment limit, because a purge at that
/// limit keeps no entries for lagging followers.
const MAX_LOG_GROWTH: u64 = 768 << 20;

/// The policy for taking snapshots and purging the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// Number of entries since the last snapshot that triggers a new snapshot.
    pub max_entries: u64,
    /// Log growth in bytes that triggers a snapshot. If the last snapshot is larger, its size applies
    /// instead, up to 768 MiB, so that rewriting a large state doesn't cost more than writing the
    /// log.
    pub max_bytes: u64,
    /// Number of segments that triggers a snapshot. This keeps files from piling up when the daemon
    /// restarts often.
    pub max_segments: usize,
    /// Number of entries to keep when purging after a snapshot, for lagging followers.
    pub keep_entries: u64,
    /// Maximum total size of the kept entries, in bytes.
    pub keep_bytes: u64,
}

impl Default for SnapshotPolicy {
    /// Takes a snapshot every 10,000 entries and keeps 500 for slow followers, as swarmkit does.
    /// Also takes a snapshot after 64 MiB.
    fn default() -> Self {
        Self {
            max_entries: 10_000,
            max_bytes: 64 << 20,
            max_segments: 64,
            keep_entries: 500,
            keep_bytes: 8 << 20,
        }
    }
}

impl SnapshotPolicy {
    /// Returns whether a snapshot is due, given the log's growth since the last snapshot and
    /// that snapshot's size in bytes.
    pub fn is_due(&self, since_snapshot: LogUsage, snapshot_bytes: u64) -> bool {
        let LogUsage {
            entries,
            bytes,
            segments,
        } = since_snapshot;
        entries > 0
            && (entries >= self.max_entries
                || bytes >= self.max_bytes.max(snapshot_bytes.min(MAX_LOG_GROWTH))
                || segments >= self.max_segments)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_snapshot_is_replaced_only_when_the_log_is_as_large() {
        let policy = SnapshotPolicy::default();
        let usage = |entries, mib: u64| LogUsage {
            entries,
            bytes: mib << 20,
            segments: 1,
        };
        assert!(!policy.is_due(usage(1, 63), 0));
        assert!(policy.is_due(usage(1, 64), 1 << 20));
        assert!(!policy.is_due(usage(1, 199), 200 << 20));
        assert!(policy.is_due(usage(1, 200), 200 << 20));
        assert!(policy.is_due(usage(1, 768), 2000 << 20));
        assert!(policy.is_due(usage(policy.max_entries, 1), 200 << 20));
    }
}
