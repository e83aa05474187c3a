//! Manager metrics.

use std::{collections::BTreeMap, sync::Arc};

use waxseal_cluster::sources::SourceHealth;
use waxseal_raft_store::DurationHistogram;

use crate::{
    context::Core,
    leader::LeaderSlot,
    replica::{Replica, Timings},
};

/// A snapshot of a manager's metrics.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Measured {
    /// The current Raft term.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Index of the last entry in the latest snapshot.
    pub snapshot_index: u64,
    /// Size of the sealed log on disk.
    pub log_bytes: u64,
    /// Size of the latest snapshot on disk.
    pub snapshot_bytes: u64,
    /// Sealed bytes written to the log since startup.
    pub written_bytes: u64,
    /// True if the disk has space for a command of the maximum size.
    pub has_disk_space: bool,
    /// Number of nodes with a session. Only set on the leader.
    pub sessions: Option<usize>,
    /// When the first service certificate in the cluster expires, in seconds since the Unix epoch.
    /// Only set on the leader.
    pub earliest_identity_expiration: Option<i64>,
    /// The state of each source's secrets, by source. Empty except on the leader.
    pub sources: BTreeMap<String, SourceHealth>,
    /// Duration of each disk write, including the sync.
    pub syncs: Arc<DurationHistogram>,
    /// Other durations.
    pub timings: Arc<Timings>,
}

impl Measured {
    pub(crate) fn collect(core: &Core, replica: &Replica, slot: &LeaderSlot) -> Measured {
        let position = replica.position();
        let snapshot = replica.snapshots.latest();
        Measured {
            term: position.term,
            last_log_index: position.last,
            applied_index: position.applied,
            snapshot_index: position.snapshot,
            log_bytes: replica.log.usage_since(None).bytes,
            snapshot_bytes: snapshot.map_or(0, |snapshot| snapshot.file_bytes()),
            written_bytes: replica.log.written_bytes(),
            has_disk_space: replica.has_disk_space(),
            sessions: slot.leading().map(|leading| leading.sessions.count()),
            earliest_identity_expiration: slot
                .leading()
                .and_then(|leader| leader.identities.earliest_expiration()),
            sources: slot
                .leading()
                .map(|leader| leader.refresher.health())
                .unwrap_or_default(),
            syncs: replica.log.syncs(),
            timings: Arc::clone(&core.timings),
        }
    }
}
