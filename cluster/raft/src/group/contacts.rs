//! What this manager has heard from the other members.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use waxseal_raft_store::LogId;

use crate::types::RaftId;

/// A member is considered reachable if it responded within this window.
const REACHABLE_WINDOW: Duration = Duration::from_secs(3);

/// The other members' latest responses and reports.
#[derive(Debug, Default)]
pub struct Contacts(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The last time that this manager was the leader or heard from one.
    led_at: Option<Instant>,
    responded_at: BTreeMap<RaftId, Instant>,
    /// How long each member expects a disk sync to take. Members older than 0.5.0 don't report it.
    sync_latency: BTreeMap<RaftId, Duration>,
    /// When each follower last forwarded a request, by node ID.
    forwarded_at: BTreeMap<String, Instant>,
    /// Each member's last log entry, as reported by leaders.
    matched: BTreeMap<RaftId, LogId>,
    /// The last committed entry, as reported by leaders.
    committed: Option<LogId>,
    acknowledged: Option<AcknowledgedLog>,
}

/// The log position and term that this manager must have had, according to the other members. A
/// disk restored from an older copy lacks them, but the manager votes as if it still had them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AcknowledgedLog {
    pub(crate) last: Option<LogId>,
    pub(crate) term: u64,
}

impl Contacts {
    /// Returns true if a member has responded recently.
    pub fn is_reachable(&self, member: RaftId) -> bool {
        self.responded_within(member, REACHABLE_WINDOW)
    }

    pub(crate) fn responded_within(&self, member: RaftId, window: Duration) -> bool {
        let responded_at = self.0.lock().responded_at.get(&member).copied();
        responded_at.is_some_and(|at| at.elapsed() < window)
    }

    pub(crate) fn record_response(&self, member: RaftId) {
        self.0.lock().responded_at.insert(member, Instant::now());
    }

    /// Records a member's expected sync time. 0 means that it didn't report one.
    pub(crate) fn record_sync_latency(&self, member: RaftId, micros: u64) {
        let known = &mut self.0.lock().sync_latency;
        match micros {
            0 => known.remove(&member),
            _ => known.insert(member, Duration::from_micros(micros)),
        };
    }

    pub(crate) fn sync_latency(&self, member: RaftId) -> Option<Duration> {
        self.0.lock().sync_latency.get(&member).copied()
    }

    /// Records that a follower forwarded a request, and so may be waiting for a commit.
    pub fn record_forwarded(&self, node_id: String) {
        self.0.lock().forwarded_at.insert(node_id, Instant::now());
    }

    pub(crate) fn awaits_commits(&self, node_id: &str) -> bool {
        let forwarded_at = self.0.lock().forwarded_at.get(node_id).copied();
        forwarded_at.is_some_and(|at| at.elapsed() < REACHABLE_WINDOW)
    }

    pub(crate) fn record_leader(&self) {
        self.0.lock().led_at = Some(Instant::now());
    }

    /// Returns the last time that this process was the leader or heard from one.
    pub(crate) fn led_at(&self) -> Option<Instant> {
        self.0.lock().led_at
    }

    /// Records the log positions that a leader reported.
    pub(crate) fn record_log(
        &self,
        committed: Option<LogId>,
        matched: impl Iterator<Item = (RaftId, LogId)>,
    ) {
        let mut state = self.0.lock();
        state.committed = state.committed.max(committed);
        for (raft_id, log_id) in matched {
            let known = state.matched.entry(raft_id).or_insert(log_id);
            *known = (*known).max(log_id);
        }
    }

    pub(crate) fn committed(&self) -> Option<LogId> {
        self.0.lock().committed
    }

    pub(crate) fn matched(&self, member: RaftId) -> Option<LogId> {
        self.0.lock().matched.get(&member).copied()
    }

    /// Returns `None` until the other members have reported which entries this manager had.
    pub(crate) fn acknowledged_log(&self) -> Option<AcknowledgedLog> {
        self.0.lock().acknowledged
    }

    pub(crate) fn set_acknowledged_log(&self, acknowledged: AcknowledgedLog) {
        self.0.lock().acknowledged = Some(acknowledged);
    }

    pub(crate) fn retain(&self, members: &[RaftId]) {
        let mut state = self.0.lock();
        state.matched.retain(|id, _| members.contains(id));
        state.sync_latency.retain(|id, _| members.contains(id));
        state.responded_at.retain(|id, _| members.contains(id));
    }
}
