//! Heartbeats between managers, votes, and the leader lease.
//!
//! These don't depend on openraft, which stalls while its disk syncs. A follower that hears from
//! its leader promises not to help elect another leader for [`PROMISE_DURATION`]. So if a quorum
//! has responded to a leader within [`LEASE_DURATION`], it is the only leader. Each manager's
//! server receives all vote requests and enforces the promise on top of openraft's own rules.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::{LogId, Vote};
use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::sync::Notify;

use super::quorum::Quorum;
use crate::consensus::RaftId;

/// How long after a heartbeat from its leader a manager won't help elect another leader. The
/// election timeout must be between 600 and 1,200 ms.
pub(crate) const PROMISE_DURATION: Duration = Duration::from_millis(1_000);
/// How long a leader's lease lasts, measured from when it sent the acknowledged heartbeat. Shorter
/// than [`PROMISE_DURATION`] because clocks run at different speeds.
pub(crate) const LEASE_DURATION: Duration = Duration::from_millis(850);
/// A member is considered reachable if it responded within this window.
pub(crate) const REACHABLE_WINDOW: Duration = Duration::from_secs(3);
/// A leader whose clock is further than this from the median of its peers stops proposing and
/// transfers leadership.
pub(crate) const MAX_CLOCK_DEVIATION: time::Duration = time::Duration::minutes(5);
/// A leader that only a minority has followed for this long goes silent for [`SILENCE`].
const MINORITY_TIMEOUT: Duration = Duration::from_secs(4);
/// Long enough for the followers' promises to expire, and for a delayed candidate to win.
const SILENCE: Duration = Duration::from_secs(6);
/// Number of other clocks needed to determine which clock is wrong.
const WITNESSES: usize = 2;

/// Lease state shared by all code that communicates with other managers. Cloning shares the state.
#[derive(Clone, Debug)]
pub(crate) struct LeaderLease(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// The last heartbeat from a leader. Initially the manager's start time, because the manager
    /// may have acknowledged a heartbeat just before it restarted.
    last_heartbeat: Heartbeat,
    /// The vote that openraft is currently deciding on.
    considering: Option<Vote<RaftId>>,
    /// The highest vote that was granted.
    granted: Option<Vote<RaftId>>,
    /// The vote with which this manager is running for election, until openraft has stored it.
    campaigning: Option<Vote<RaftId>>,
    leading: Option<ActiveLeader>,
    /// True if this manager has been the leader or heard from a leader since it started.
    had_leader: bool,
    /// Time of each member's last response.
    answered: BTreeMap<RaftId, Instant>,
    /// Each member's last log entry, as reported by leaders.
    matched: BTreeMap<RaftId, LogId<RaftId>>,
    /// Last committed entry, as reported by leaders.
    committed: Option<LogId<RaftId>>,
    former_log: Option<PreviousLog>,
    /// The current members, once they are known.
    members: Option<Vec<RaftId>>,
    is_only_voter: bool,
    /// True if the other managers have agreed with this clock since this manager started.
    was_clock_confirmed: bool,
    /// See [`LeaderLease::changed`].
    changed: Arc<Notify>,
}

#[derive(Debug)]
struct Heartbeat {
    vote: Option<Vote<RaftId>>,
    at: Instant,
}

#[derive(Debug)]
struct ActiveLeader {
    vote: Vote<RaftId>,
    since: Instant,
    acked: BTreeMap<RaftId, Instant>,
    /// How far each member's clock is ahead of this manager's.
    ahead: BTreeMap<RaftId, time::Duration>,
    /// This manager's time at the last clock comparison that didn't detect a jump.
    compared: Option<(OffsetDateTime, Instant)>,
    jumped: bool,
    /// Responses to heartbeats sent before this time are ignored.
    revoked: Option<Instant>,
    transferring: bool,
    /// Start of the current period in which only a minority of voters follow this leader.
    minority_since: Option<Instant>,
    silent_until: Option<Instant>,
}

/// The log position and term that this manager must have had, according to the other members. A
/// disk restored from an older copy lacks them, but the manager votes as if it still had them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PreviousLog {
    pub(crate) log: Option<LogId<RaftId>>,
    pub(crate) term: u64,
}

/// The reason for rejecting a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteRejection {
    HasLeader,
    /// The other managers haven't yet reported which entries this manager had.
    Unverified,
    /// The candidate is missing entries that this manager had, or its term is stale.
    Behind,
    /// This manager is already running for election, and openraft hasn't stored the vote yet.
    IsCandidate,
}

/// A guard that is held while openraft decides on a vote.
pub(crate) struct PendingVote {
    lease: LeaderLease,
    vote: Vote<RaftId>,
}

impl PendingVote {
    /// Records that openraft granted the vote. Previous leaders are ignored from now on, even
    /// before openraft's metrics show the vote.
    pub(crate) fn granted(self) {
        let mut state = self.lease.0.lock();
        if state.granted.is_none_or(|other| other < self.vote) {
            state.granted = Some(self.vote);
        }
    }
}

impl Drop for PendingVote {
    fn drop(&mut self) {
        let mut state = self.lease.0.lock();
        if state.considering == Some(self.vote) {
            state.considering = None;
        }
    }
}

impl LeaderLease {
    pub(crate) fn new() -> LeaderLease {
        LeaderLease(Arc::new(Mutex::new(State {
            last_heartbeat: Heartbeat {
                vote: None,
                at: Instant::now(),
            },
            considering: None,
            granted: None,
            campaigning: None,
            leading: None,
            had_leader: false,
            answered: BTreeMap::new(),
            matched: BTreeMap::new(),
            committed: None,
            former_log: None,
            members: None,
            is_only_voter: false,
            was_clock_confirmed: false,
            changed: Arc::default(),
        })))
    }

    /// Waits for an event that can replace the known leader, or end this manager's own lease before
    /// it expires. Only one task may wait.
    pub(crate) async fn changed(&self) {
        let changed = Arc::clone(&self.0.lock().changed);
        changed.notified().await;
    }

    /// Returns the earliest time after `now` at which this leader's lease can expire.
    pub(crate) fn next_ack_expiration(&self, now: Instant) -> Option<Instant> {
        let state = self.0.lock();
        let acks = state.leading.as_ref()?.acked.values();
        acks.map(|at| *at + LEASE_DURATION)
            .filter(|at| *at > now)
            .min()
    }

    /// Records a leader's heartbeat and promises not to elect another. `own` is openraft's vote.
    ///
    /// Returns false if the leader has been replaced or another leader is being elected.
    pub(crate) fn record_heartbeat(
        &self,
        vote: &Vote<RaftId>,
        own: &Vote<RaftId>,
        now: Instant,
    ) -> bool {
        let mut state = self.0.lock();
        let is_old = vote < own
            || state
                .last_heartbeat
                .vote
                .as_ref()
                .is_some_and(|heard| vote < heard)
            || state.considering.is_some_and(|other| *vote < other)
            || state.granted.is_some_and(|other| *vote < other);
        // From here on, openraft's own vote is enough to reject previous leaders.
        if state.campaigning.is_some_and(|stands| stands <= *own) {
            state.campaigning = None;
        }
        let stands = state.campaigning.is_some_and(|stands| *vote < stands);
        if is_old || !vote.committed || stands {
            return false;
        }
        if state.last_heartbeat.vote != Some(*vote) {
            state.changed.notify_one();
        }
        state.last_heartbeat = Heartbeat {
            vote: Some(*vote),
            at: now,
        };
        state.had_leader = true;
        true
    }

    pub(crate) fn had_leader(&self) -> bool {
        self.0.lock().had_leader
    }

    /// Forgets a leader that openraft rejected.
    pub(crate) fn forget_leader(&self, vote: &Vote<RaftId>) {
        let mut state = self.0.lock();
        if state.last_heartbeat.vote.as_ref() == Some(vote) {
            state.last_heartbeat.vote = None;
            state.changed.notify_one();
        }
    }

    /// Returns the leader if it has sent a heartbeat within [`PROMISE_DURATION`].
    pub(crate) fn leader(&self, now: Instant) -> Option<Vote<RaftId>> {
        let state = self.0.lock();
        let is_fresh = now.saturating_duration_since(state.last_heartbeat.at) < PROMISE_DURATION;
        state.last_heartbeat.vote.filter(|_| is_fresh)
    }

    pub(crate) fn last_heartbeat_at(&self) -> Instant {
        self.0.lock().last_heartbeat.at
    }

    /// Checks that a vote request may be passed to openraft. Until the result is dropped, no leader
    /// with a lower vote is followed.
    pub(crate) fn consider(
        &self,
        vote: &Vote<RaftId>,
        last: Option<LogId<RaftId>>,
        quorum: &Quorum<'_>,
        now: Instant,
    ) -> Result<PendingVote, VoteRejection> {
        let mut state = self.0.lock();
        state.may_vote(vote, last, quorum, now)?;
        if let Some(leading) = &mut state.leading {
            leading.revoked = Some(now);
            state.changed.notify_one();
        }
        if state.considering.is_none_or(|other| other < *vote) {
            state.considering = Some(*vote);
        }
        Ok(PendingVote {
            lease: self.clone(),
            vote: *vote,
        })
    }

    /// Runs the checks of [`Self::consider`] for a future term without changing anything.
    pub(crate) fn would_vote(
        &self,
        candidate: RaftId,
        last: Option<LogId<RaftId>>,
        quorum: &Quorum<'_>,
        now: Instant,
    ) -> Result<(), VoteRejection> {
        let vote = Vote::new(u64::MAX, candidate);
        self.0.lock().may_vote(&vote, last, quorum, now)
    }

    /// Returns the last term in which this manager may have voted.
    pub(crate) fn former_term(&self) -> u64 {
        self.0
            .lock()
            .former_log
            .map_or(0, |former_log| former_log.term)
    }

    /// Starts running for election. Leaders of earlier terms are ignored from now on, no matter how
    /// long openraft's disk write takes. `is_transfer` means that the current leader requested it.
    pub(crate) fn campaign(
        &self,
        vote: Vote<RaftId>,
        last: Option<LogId<RaftId>>,
        is_transfer: bool,
        now: Instant,
    ) -> Result<(), VoteRejection> {
        let mut state = self.0.lock();
        let is_led = state.last_heartbeat.vote.is_some()
            && now.saturating_duration_since(state.last_heartbeat.at) < PROMISE_DURATION;
        if is_led && !is_transfer {
            return Err(VoteRejection::HasLeader);
        }
        if state.former_log.ok_or(VoteRejection::Unverified)?.log > last {
            return Err(VoteRejection::Behind);
        }
        if state.campaigning == Some(vote) {
            return Err(VoteRejection::IsCandidate);
        }
        state.last_heartbeat.vote = None;
        state.changed.notify_one();
        state.campaigning = Some(vote);
        Ok(())
    }

    /// Ends a candidacy that openraft didn't accept.
    pub(crate) fn end_campaign(&self, vote: &Vote<RaftId>) {
        let mut state = self.0.lock();
        if state.campaigning.as_ref() == Some(vote) {
            state.campaigning = None;
        }
    }

    /// Sets the vote under which this manager is the leader, or `None` if it isn't the leader.
    pub(crate) fn lead(&self, vote: Option<Vote<RaftId>>) {
        let mut state = self.0.lock();
        if state.leading.as_ref().map(|leading| leading.vote) == vote {
            return;
        }
        state.had_leader |= vote.is_some();
        state.leading = vote.map(|vote| ActiveLeader {
            vote,
            since: Instant::now(),
            acked: BTreeMap::new(),
            ahead: BTreeMap::new(),
            compared: None,
            jumped: false,
            revoked: None,
            transferring: false,
            minority_since: None,
            silent_until: None,
        });
    }

    /// Records that a member acknowledged a heartbeat sent at time `at` under `vote`.
    pub(crate) fn record_ack(&self, member: RaftId, vote: &Vote<RaftId>, at: Instant) {
        let mut state = self.0.lock();
        state.answered.insert(member, Instant::now());
        if let Some(leading) = &mut state.leading
            && leading.vote == *vote
        {
            let last = leading.acked.entry(member).or_insert(at);
            *last = (*last).max(at);
        }
    }

    /// Records that a member's clock read `theirs` when ours read `own`, at the instant `at`.
    pub(crate) fn clock(
        &self,
        member: RaftId,
        theirs: OffsetDateTime,
        own: OffsetDateTime,
        at: Instant,
    ) {
        let state = &mut *self.0.lock();
        // A response can arrive after its sender was removed.
        let is_member = state
            .members
            .as_ref()
            .is_none_or(|all| all.contains(&member));
        if is_member && let Some(leading) = &mut state.leading {
            leading.ahead.insert(member, theirs - own);
            state.changed.notify_one();
            if state.is_only_voter {
                return;
            }
            state.was_clock_confirmed |=
                leading.ahead.len() >= WITNESSES && leading.agrees_with_median();
            if leading.has_jumped(own, at) {
                leading.jumped = true
            } else {
                leading.compared = Some((own, at))
            }
        }
    }

    /// Records whether this manager is the only voter. The only voter keeps leading after a clock
    /// jump, because no other manager can take over.
    pub(crate) fn set_only_voter(&self, is_only_voter: bool) {
        let mut state = self.0.lock();
        state.is_only_voter = is_only_voter;
        if is_only_voter && let Some(leading) = &mut state.leading {
            leading.compared = None;
            leading.jumped = false;
        }
    }

    /// Returns true if this leader's clock, which reads `now`, has jumped since it was last
    /// compared with another clock.
    pub(crate) fn clock_jumped(&self, now: OffsetDateTime, at: Instant) -> bool {
        let state = self.0.lock();
        let leading = state.leading.as_ref();
        leading.is_some_and(|leading| leading.has_jumped(now, at))
    }

    /// Returns true if enough members have sent their time to determine which clock is wrong.
    pub(crate) fn is_clock_checked(&self) -> bool {
        let state = self.0.lock();
        let leading = state.leading.as_ref();
        !state.is_only_voter && leading.is_some_and(|leading| leading.ahead.len() >= WITNESSES)
    }

    /// Returns true if the other managers have agreed with this clock, even in an earlier term.
    pub(crate) fn was_clock_confirmed(&self) -> bool {
        self.0.lock().was_clock_confirmed
    }

    /// Returns whether this leader's clock agrees with the others, or `None` until a quorum has
    /// sent its time. With only two clocks, ours is assumed to be right unless it has jumped.
    pub(crate) fn has_right_time(&self, quorum: &Quorum<'_>) -> Option<bool> {
        let state = self.0.lock();
        let leading = state.leading.as_ref()?;
        let is_known =
            |raft_id: &RaftId| *raft_id == quorum.me || leading.ahead.contains_key(raft_id);
        if leading.jumped {
            return Some(false);
        }
        if !quorum.is_reached(is_known) {
            return None;
        }
        Some(state.is_only_voter || leading.ahead.len() < WITNESSES || leading.agrees_with_median())
    }

    /// Returns true unless a member's clock is known to differ from this leader's.
    pub(crate) fn shares_time_with(&self, member: RaftId) -> bool {
        let state = self.0.lock();
        let ahead = state.leading.as_ref().and_then(|it| it.ahead.get(&member));
        ahead.is_none_or(|it| it.abs() <= MAX_CLOCK_DEVIATION)
    }

    /// Records that a member responded, regardless of the response.
    pub(crate) fn answered(&self, member: RaftId) {
        self.0.lock().answered.insert(member, Instant::now());
    }

    pub(crate) fn is_reachable(&self, member: RaftId, now: Instant) -> bool {
        self.answered_within(member, REACHABLE_WINDOW, now)
    }

    pub(crate) fn answered_within(&self, member: RaftId, within: Duration, now: Instant) -> bool {
        let state = self.0.lock();
        let answered = state.answered.get(&member);
        answered.is_some_and(|at| now.saturating_duration_since(*at) < within)
    }

    /// Returns true if this manager is the leader and a quorum has acknowledged it recently.
    pub(crate) fn has_lease(&self, quorum: &Quorum<'_>, now: Instant) -> bool {
        self.0.lock().has_lease(quorum, now)
    }

    /// Silences a leader that reaches only a minority. Otherwise, its followers would keep their
    /// promises forever, although the other managers may need their votes.
    pub(crate) fn check_quorum(&self, quorum: &Quorum<'_>, now: Instant) {
        let mut state = self.0.lock();
        let has_lease = state.has_lease(quorum, now);
        let Some(leading) = &mut state.leading else {
            return;
        };
        leading.silent_until.take_if(|_| has_lease);
        let follows = |id| {
            leading
                .acked
                .get(&id)
                .is_some_and(|at| now < *at + PROMISE_DURATION)
        };
        if has_lease || !quorum.membership.voter_ids().any(follows) {
            leading.minority_since = None;
        } else if now >= *leading.minority_since.get_or_insert(now) + MINORITY_TIMEOUT {
            (leading.minority_since, leading.silent_until) = (None, Some(now + SILENCE));
        }
    }

    /// Returns true if this leader must not send heartbeats or entries; see [`Self::check_quorum`].
    pub(crate) fn is_silent(&self) -> bool {
        let state = self.0.lock();
        state.leading.as_ref().and_then(|it| it.silent_until) > Some(Instant::now())
    }

    /// Suspends the lease for a leadership transfer, or resumes it.
    pub(crate) fn set_transferring(&self, begins: bool) {
        let mut state = self.0.lock();
        if let Some(leading) = &mut state.leading {
            leading.transferring = begins;
            leading.revoked = Some(Instant::now());
            state.changed.notify_one();
        }
    }

    pub(crate) fn time_as_leader(&self) -> Duration {
        let state = self.0.lock();
        let leading = state.leading.as_ref();
        leading.map_or(Duration::ZERO, |leading| leading.since.elapsed())
    }

    pub(crate) fn is_transferring(&self) -> bool {
        let state = self.0.lock();
        state
            .leading
            .as_ref()
            .is_some_and(|leading| leading.transferring)
    }

    /// Records the log positions that a leader reported.
    pub(crate) fn record_log(
        &self,
        committed: Option<LogId<RaftId>>,
        matched: impl Iterator<Item = (RaftId, LogId<RaftId>)>,
    ) {
        let mut state = self.0.lock();
        state.committed = state.committed.max(committed);
        for (raft_id, log_id) in matched {
            let known = state.matched.entry(raft_id).or_insert(log_id);
            *known = (*known).max(log_id);
        }
    }

    /// Returns the last committed entry that a leader has reported, if any.
    pub(crate) fn committed(&self) -> Option<LogId<RaftId>> {
        self.0.lock().committed
    }

    /// Returns a member's last log entry, as reported by leaders.
    pub(crate) fn matched(&self, raft_id: RaftId) -> Option<LogId<RaftId>> {
        self.0.lock().matched.get(&raft_id).copied()
    }

    pub(crate) fn retain(&self, members: &[RaftId]) {
        let mut state = self.0.lock();
        state.members = Some(members.to_vec());
        state.matched.retain(|id, _| members.contains(id));
        state.answered.retain(|id, _| members.contains(id));
        if let Some(leading) = &mut state.leading {
            leading.acked.retain(|id, _| members.contains(id));
            leading.ahead.retain(|id, _| members.contains(id));
        }
    }

    /// Records which entries this manager used to have, according to the other managers.
    pub(crate) fn set_former_log(&self, former_log: PreviousLog) {
        self.0.lock().former_log = Some(former_log);
    }

    pub(crate) fn has_former_log(&self) -> bool {
        self.0.lock().former_log.is_some()
    }
}

impl ActiveLeader {
    /// Returns true if this clock is close to the median of the others. With an even number of
    /// clocks, either middle value counts.
    fn agrees_with_median(&self) -> bool {
        let mut ahead: Vec<_> = self.ahead.values().copied().collect();
        ahead.sort_unstable();
        let middle = [ahead.len().saturating_sub(1) / 2, ahead.len() / 2];
        let mut middle = middle.into_iter().filter_map(|index| ahead.get(index));
        middle.any(|ahead| ahead.abs() <= MAX_CLOCK_DEVIATION)
    }

    fn has_jumped(&self, now: OffsetDateTime, at: Instant) -> bool {
        let keeps_pace = |(then, since): (OffsetDateTime, Instant)| {
            let passed = at.saturating_duration_since(since);
            let passed = time::Duration::try_from(passed).unwrap_or(time::Duration::MAX);
            (now - then - passed).abs() <= MAX_CLOCK_DEVIATION
        };
        self.jumped || !self.compared.is_none_or(keeps_pace)
    }
}

impl State {
    fn may_vote(
        &self,
        vote: &Vote<RaftId>,
        last: Option<LogId<RaftId>>,
        quorum: &Quorum<'_>,
        now: Instant,
    ) -> Result<(), VoteRejection> {
        let candidate = vote.leader_id.node_id;
        let is_fresh = now.saturating_duration_since(self.last_heartbeat.at) < PROMISE_DURATION;
        let led_by_other = match &self.last_heartbeat.vote {
            Some(heard) => is_fresh && heard.leader_id.node_id != candidate,
            // This manager may have acknowledged a leader just before it restarted.
            None => is_fresh && self.leading.is_none() && self.committed.is_none(),
        };
        let leads = self
            .leading
            .as_ref()
            .is_some_and(|leading| !leading.transferring);
        if led_by_other || (leads && self.has_lease(quorum, now)) {
            return Err(VoteRejection::HasLeader);
        }
        let former_log = self.former_log.ok_or(VoteRejection::Unverified)?;
        if former_log.log > last || former_log.term >= vote.leader_id.term {
            return Err(VoteRejection::Behind);
        }
        Ok(())
    }

    fn has_lease(&self, quorum: &Quorum<'_>, now: Instant) -> bool {
        let Some(leading) = &self.leading else {
            return false;
        };
        if leading.transferring {
            return false;
        }
        let is_fresh = |raft_id: &RaftId| {
            *raft_id == quorum.me
                || leading.acked.get(raft_id).is_some_and(|at| {
                    now.saturating_duration_since(*at) < LEASE_DURATION
                        && leading.revoked.is_none_or(|revoked| *at > revoked)
                })
        };
        quorum.is_reached(is_fresh)
    }
}

#[cfg(test)]
mod tests;
