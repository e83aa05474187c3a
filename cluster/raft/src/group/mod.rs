//! This manager's view of the Raft group. It can't change the group.

mod clocks;
mod conditions;
mod contacts;
mod hosts;
mod peers;

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use openraft::{
    LogIdOptionExt, ServerState,
    async_runtime::WatchReceiver,
    metrics::{RaftDataMetrics, RaftServerMetrics},
    type_config::alias::WatchReceiverOf,
};
use time::OffsetDateTime;
use tokio::{sync::watch, time::timeout};
use tonic::{Code, Status};
use waxseal_cluster::{MAX_COMMAND_BYTES, plan::MemberView};
use waxseal_raft_store::{LogId, Member, StoredMembership, Vote};
use waxseal_wire::{
    ManagerChannel, Reason,
    waxseal::{HelloRequest, ProbeRequest, ProbeResponse},
};

pub(crate) use self::contacts::AcknowledgedLog;
pub use self::{
    clocks::{CLOCK_WARNING, Clocks},
    conditions::{Condition, Conditions},
    contacts::Contacts,
    hosts::{Hosts, REFUSED_RETRY_INTERVAL, Refused},
    peers::{Dialer, Lane, PeerError, Peers},
};
use crate::{
    identity::Identity,
    quorum::Quorum,
    timing::CALL_TIMEOUT,
    types::{Leader, Log, RaftId, TypeConfig},
};

/// A leader looks for a faster manager if its median disk write takes longer than this.
const SLOW_DISK_THRESHOLD: Duration = Duration::from_millis(500);
/// A leader transfers leadership if a single write takes longer than this.
const STALLED_DISK_THRESHOLD: Duration = Duration::from_secs(4);
/// A disk is reported as not responding if a single write takes longer than this.
const HUNG_DISK_THRESHOLD: Duration = Duration::from_secs(20);

/// What this manager knows about the members, the leader, and its own log.
pub struct Group {
    /// This manager's identity.
    pub me: Identity,
    /// This manager's log.
    pub log: Log,
    /// Connections to the other members.
    pub peers: Peers,
    /// The process that holds each membership.
    pub hosts: Hosts,
    /// Problems with the members' logs and disks.
    pub conditions: Conditions,
    /// The other members' latest responses.
    pub contacts: Contacts,
    /// The other members' clocks.
    pub clocks: Clocks,
    /// The current leader.
    pub leader: watch::Sender<Leader>,
    /// Reads this manager's wall clock.
    pub(crate) now: Box<dyn Fn() -> OffsetDateTime + Send + Sync>,
    pub(crate) started: Instant,
    /// Set as soon as openraft has started, which is before it makes any call.
    pub(crate) metrics: OnceLock<Metrics>,
}

pub(crate) struct Metrics {
    pub(crate) server: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    pub(crate) data: WatchReceiverOf<TypeConfig, RaftDataMetrics<TypeConfig>>,
}

/// How far this manager's log and state have advanced. A missing index is 0.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    /// The current term.
    pub term: u64,
    /// Index of the last entry.
    pub last: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last entry that the latest snapshot covers.
    pub snapshot: u64,
}

impl Group {
    /// Reads openraft's role and membership. `read` must not read any other metrics.
    pub(crate) fn server<R>(&self, read: impl FnOnce(&RaftServerMetrics<TypeConfig>) -> R) -> R {
        read(&self.metrics.wait().server.borrow_watched())
    }

    /// Reads openraft's log positions. `read` must not read any other metrics.
    pub(crate) fn data<R>(&self, read: impl FnOnce(&RaftDataMetrics<TypeConfig>) -> R) -> R {
        read(&self.metrics.wait().data.borrow_watched())
    }

    /// Returns the last vote that this manager has saved.
    pub(crate) fn vote(&self) -> Vote {
        self.server(|metrics| metrics.vote)
    }

    /// Returns this manager's vote if openraft considers it the leader, even without a quorum.
    pub(crate) fn leading_vote(&self) -> Option<Vote> {
        let (state, vote) = self.server(|metrics| (metrics.state, metrics.vote));
        let is_mine = vote.committed && vote.leader_id.node_id == self.me.raft_id;
        (state == ServerState::Leader && is_mine).then_some(vote)
    }

    /// Returns the latest membership in the log, which may not be committed yet.
    pub fn membership(&self) -> Arc<StoredMembership> {
        self.server(|metrics| Arc::clone(&metrics.membership_config))
    }

    /// Waits until `is_done` returns true, checking whenever the membership may have changed.
    pub async fn wait_for_membership(&self, is_done: impl Fn() -> bool) {
        let mut server = self.metrics.wait().server.clone();
        while !is_done() {
            if server.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Calls `decide` with the current quorum rules.
    pub fn with_quorum<R>(&self, decide: impl FnOnce(&Quorum<'_>) -> R) -> R {
        decide(&Quorum {
            membership: self.membership().membership(),
            me: self.me.raft_id,
        })
    }

    /// Returns true if this manager is the only voter.
    pub fn is_alone(&self) -> bool {
        self.membership().voter_ids().eq([self.me.raft_id])
    }

    /// Subscribes to this manager's view of the current leader.
    pub fn leader(&self) -> watch::Receiver<Leader> {
        self.leader.subscribe()
    }

    /// Returns true if this manager is the leader and has applied every acknowledged command.
    pub fn is_leader(&self) -> bool {
        matches!(*self.leader.borrow(), Leader::Me { .. })
    }

    /// Returns the leader's membership entry, for redirecting callers.
    pub fn leading_member(&self) -> Option<(RaftId, Member)> {
        let raft_id = match &*self.leader.borrow() {
            Leader::Me { .. } => self.me.raft_id,
            Leader::Other { raft_id, .. } => *raft_id,
            Leader::None => return None,
        };
        Some((raft_id, self.membership().get_node(&raft_id)?.clone()))
    }

    /// Returns the Raft members, including learners. Reachability is only accurate on the leader.
    pub fn members(&self) -> Vec<MemberView> {
        let leader = self.leading_member().map(|(raft_id, _)| raft_id);
        let (membership, conditions) = (self.membership(), self.conditions.all());
        let voters: BTreeSet<_> = membership.voter_ids().collect();
        let view = |(raft_id, member): (&RaftId, &Member)| MemberView {
            raft_id: *raft_id,
            node_id: member.node_id.clone(),
            addr: member.addr.clone(),
            voter: voters.contains(raft_id),
            leader: leader == Some(*raft_id),
            reachable: *raft_id == self.me.raft_id || self.contacts.is_reachable(*raft_id),
            writable: !conditions.iter().any(|(id, condition)| {
                id == raft_id
                    && (condition.is_disk_problem() || *condition == Condition::LogRemoved)
            }) && (*raft_id != self.me.raft_id || !self.has_hung_disk()),
        };
        membership.nodes().map(view).collect()
    }

    /// Returns the positions for this manager's metrics.
    pub fn position(&self) -> Position {
        let term = self.vote().leader_id.term;
        self.data(|metrics| Position {
            term,
            last: metrics.last_log.index().unwrap_or(0),
            applied: metrics.last_applied.index().unwrap_or(0),
            snapshot: metrics.snapshot.index().unwrap_or(0),
        })
    }

    /// Returns the number of log entries that haven't been applied yet.
    pub fn lag(&self) -> u64 {
        let position = self.position();
        position.last.saturating_sub(position.applied)
    }

    pub(crate) fn last_log(&self) -> Option<LogId> {
        self.data(|metrics| metrics.last_log)
    }

    /// Returns the last entry that this manager has applied.
    pub fn last_applied(&self) -> Option<LogId> {
        self.data(|metrics| metrics.last_applied)
    }

    /// Returns the last entry that a member has stored. Only the leader knows this.
    pub fn matched(&self, member: RaftId) -> Option<LogId> {
        self.data(|metrics| *metrics.replication.as_ref()?.get(&member)?)
    }

    /// Returns the last entry that a member is known to have acknowledged to any leader.
    pub(crate) fn acknowledged_by(&self, member: RaftId) -> Option<LogId> {
        let confirmed = self.conditions.confirmed_by(member);
        self.contacts.matched(member).max(confirmed)
    }

    /// Returns true if this manager has applied every entry that a leader has reported as committed
    /// since startup.
    pub fn has_caught_up(&self) -> bool {
        let committed = self.contacts.committed();
        committed.is_some() && self.last_applied() >= committed
    }

    /// Returns true once this manager knows which entries it had acknowledged before it started.
    pub fn knows_acknowledged_log(&self) -> bool {
        self.contacts.acknowledged_log().is_some()
    }

    /// Returns true if a leader or a quorum has been in contact since this manager started.
    pub fn has_met_quorum(&self) -> bool {
        self.contacts.led_at().is_some() || self.knows_acknowledged_log()
    }

    /// Returns whether this leader's clock agrees with the others, or `None` if that is unknown.
    pub fn has_right_time(&self) -> Option<bool> {
        self.with_quorum(|quorum| self.clocks.has_right_time(quorum))
    }

    /// Returns true if the disk has space for a command of the maximum size.
    pub fn has_disk_space(&self) -> bool {
        self.log.can_accept(MAX_COMMAND_BYTES).is_ok()
    }

    /// Returns true if this manager's disk is slow enough to delay changes noticeably.
    pub fn has_slow_disk(&self) -> bool {
        self.log.median_sync_latency() > Some(SLOW_DISK_THRESHOLD)
    }

    pub(crate) fn has_stalled_disk(&self) -> bool {
        self.log.current_write_time() > Some(STALLED_DISK_THRESHOLD)
    }

    /// Returns the median sync time, which ignores a single slow write. If a write has stalled,
    /// returns the expected sync time instead.
    pub(crate) fn usual_sync_latency(&self) -> Duration {
        let latency = if self.has_stalled_disk() {
            self.log.expected_sync_latency()
        } else {
            self.log.median_sync_latency()
        };
        latency.unwrap_or_default()
    }

    /// Returns how long this manager expects a sync to take. It reports this value to the other
    /// members.
    pub(crate) fn sync_micros(&self) -> u64 {
        let latency = self.log.expected_sync_latency().unwrap_or_default();
        latency.as_micros().try_into().unwrap_or(u64::MAX)
    }

    /// Returns the node IDs of the members whose disks were slow at their last report.
    pub fn slow_disks(&self) -> Vec<String> {
        let is_slow = |raft_id: RaftId| {
            let latency = if raft_id == self.me.raft_id {
                self.log.expected_sync_latency()
            } else {
                self.contacts.sync_latency(raft_id)
            };
            latency > Some(SLOW_DISK_THRESHOLD)
        };
        let members = self.peers.members().into_iter();
        let slow = members.filter(|(raft_id, _)| is_slow(*raft_id));
        slow.map(|(_, member)| member.node_id).collect()
    }

    /// Returns true if a write to this manager's log is stuck.
    pub fn has_hung_disk(&self) -> bool {
        self.log.current_write_time() > Some(HUNG_DISK_THRESHOLD)
    }

    /// Returns true if log files were deleted while this manager was running.
    pub fn has_lost_files(&self) -> bool {
        self.conditions
            .has(|condition| *condition == Condition::LogRemoved)
    }

    /// Returns true if the other managers continued without committed entries that this manager
    /// has.
    pub fn has_diverged(&self) -> bool {
        self.conditions
            .has(|condition| matches!(condition, Condition::Diverged(_)))
    }

    /// Returns true if no leader can be elected because a manager that is needed for a quorum
    /// hasn't determined which entries its disk is missing.
    pub fn cannot_elect(&self) -> bool {
        let unverified = self.conditions.unverified();
        let may_vote = |raft_id: &RaftId| {
            let is_there = *raft_id == self.me.raft_id || self.contacts.is_reachable(*raft_id);
            is_there && !unverified.contains(raft_id)
        };
        !unverified.is_empty() && !self.with_quorum(|quorum| quorum.is_reached(may_vote))
    }

    /// Records whether a member accepts this manager as part of its swarm.
    pub(crate) async fn record_reply<T>(
        &self,
        member: RaftId,
        channel: &ManagerChannel,
        response: &Result<T, Status>,
    ) {
        let former = Condition::Recreated(member);
        match response {
            Ok(_) => self.conditions.record_acceptance(member),
            Err(status) if Reason::of(status) == Some(Reason::OldIncarnation) => {
                self.conditions.begin(former)
            }
            Err(status) if is_refusal(status) => {
                self.conditions.record_refusal(member);
                // A member that has removed this manager only responds to `Hello` calls from it.
                let mut hello = channel.hello();
                let greeting = hello.greet(HelloRequest::default());
                let ours = self.me.incarnation();
                if let Ok(Ok(response)) = timeout(CALL_TIMEOUT, greeting).await
                    && ours != 0
                    && response.into_inner().incarnation > ours
                {
                    self.conditions.begin(former);
                }
            }
            Err(_) => {}
        }
    }

    /// Returns true if the swarm was re-created without this manager while it had no leader. This
    /// manager must then stay out of elections, or the old swarm would resume alongside the new
    /// one.
    pub fn is_left_behind(&self) -> bool {
        *self.leader.borrow() == Leader::None && self.conditions.was_recreated()
    }

    /// Returns true if this manager has no leader and the other managers reject it.
    pub fn is_refused(&self) -> bool {
        *self.leader.borrow() == Leader::None && self.conditions.is_refused()
    }

    /// Returns true if another manager created its own swarm while this one still had a leader.
    pub fn has_parted(&self) -> bool {
        self.conditions.has_parted()
    }

    /// Requests a member's identity and view of the log, and reports this manager's address.
    pub async fn probe(&self, member: RaftId) -> Result<ProbeResponse, PeerError> {
        let channel = self.peers.channel(member, Lane::Control).await?;
        let request = ProbeRequest {
            header: Some(self.me.header(member)),
            addr: self.me.addr.clone(),
        };
        let response = timeout(CALL_TIMEOUT, channel.raft().probe(request)).await;
        if let Ok(response) = &response {
            self.record_reply(member, &channel, response).await;
        }
        match response {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                (self.contacts).record_sync_latency(member, response.sync_micros);
                Ok(response)
            }
            Ok(Err(status)) => {
                self.hosts.record_refusal(&status);
                Err(PeerError::Unreachable(status.message().to_owned()))
            }
            Err(_) => Err(PeerError::Unreachable(
                "the manager did not respond".to_owned(),
            )),
        }
    }
}

/// Returns true if a member rejected this manager permanently. Rejection of a demoted manager isn't
/// permanent, because that manager learns its role from its next certificate.
fn is_refusal(status: &Status) -> bool {
    status.code() == Code::PermissionDenied && Reason::of(status).is_none_or(Reason::is_final)
}
