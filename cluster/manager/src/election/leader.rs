//! Tracks the current leader, sends heartbeats, and decides when to step down.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::{ServerState, Vote};
use parking_lot::Mutex;
use tokio::{
    task::JoinHandle,
    time::{self, sleep},
};
use tokio_util::sync::CancellationToken;
use waxseal_ca::Clock;
use waxseal_cluster::{date_time, plan::MemberView};
use waxseal_raft_store::Member;
use waxseal_wire::waxseal::{BeatRequest, RaftMatched};

use crate::{
    consensus::{
        RaftId, codec,
        node::{HEARTBEAT_INTERVAL, RaftNode},
        peers::Lane,
    },
    election::{
        Leader,
        clock::LeaderClock,
        lease::{PROMISE_DURATION, VoteRejection},
        sleep_until,
    },
    health::{conditions::Condition, is_disk_condition},
    ticks::next_tick,
};

/// Interval between checks while no leader is known.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// Timeout for each attempt by a new leader to confirm that it has applied every acknowledged
/// command.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(500);
/// The connection is replaced after this many consecutive lost heartbeats.
const MAX_LOST_HEARTBEATS: u32 = 2;
/// openraft is considered hung, usually on disk I/O, if its metrics don't change for this long. A
/// leader in that state stops sending heartbeats.
const HANGING_AFTER: Duration = Duration::from_secs(4);
/// A leader transfers leadership if its median disk write takes longer than this.
const SLOW_DISK_THRESHOLD: Duration = Duration::from_millis(500);
/// A disk is reported as not responding if a single write takes longer than this.
const HUNG_DISK_THRESHOLD: Duration = Duration::from_secs(20);
const FITNESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between slow-disk transfers. If no other manager does better, this one may
/// become leader again.
const SLOW_TRANSFER_INTERVAL: Duration = Duration::from_secs(60);

/// Warning shown when the leader's clock is wrong.
pub(crate) const CLOCK_WARNING: &str =
    "this manager's clock differs from the other managers' clocks by more than 5 min; correct it";

impl RaftNode {
    /// Publishes the current leader until `stopped` is canceled.
    pub(crate) async fn keep_leadership(self, time: Arc<LeaderClock>, stopped: CancellationToken) {
        let mut server = self.raft.server_metrics();
        let mut known_membership = None;
        let mut confirmed = None;
        let mut confirming: Option<(u64, JoinHandle<bool>)> = None;
        loop {
            let now = Instant::now();
            let (leads, term) = {
                let view = server.borrow_and_update();
                let membership = &view.membership_config;
                if known_membership != Some(*membership.log_id()) {
                    known_membership = Some(*membership.log_id());
                    self.update_members(membership.nodes());
                }
                let leads = view.state == ServerState::Leader && self.is_mine(&view.vote);
                self.lease.lead(leads.then_some(view.vote));
                let mut voters = membership.membership().voter_ids();
                let is_alone = voters.all(|id| id == self.me.raft_id);
                self.lease.set_only_voter(is_alone);
                (leads, view.vote.leader_id.term)
            };
            // Discard results from other terms.
            confirmed = confirmed.filter(|known| *known == term);
            confirming = confirming.filter(|(known, _)| *known == term);
            if !leads || !self.has_lease() || self.has_right_time() != Some(true) {
                confirmed = None;
                confirming = None;
            } else if confirmed != Some(term) && confirming.is_none() {
                confirming = Some((term, tokio::spawn(self.clone().confirm())));
            }
            self.publish(match confirmed {
                Some(term) => Leader::Me { term },
                None if leads => Leader::None,
                None => self.heard_leader(),
            });
            let next_check = match &*self.leader.borrow() {
                Leader::Me { .. } => self.lease.next_ack_expiration(now),
                Leader::Other { .. } => Some(self.lease.last_heartbeat_at() + PROMISE_DURATION),
                Leader::None => Some(now + CHECK_INTERVAL),
            };
            tokio::select! {
                changed = server.changed() => if changed.is_err() { break },
                done = async { (&mut confirming.as_mut()?.1).await.ok() }, if confirming.is_some() => {
                    let term = confirming.take().map(|(term, _)| term);
                    confirmed = term.filter(|_| done == Some(true));
                    // Every recorded entry is applied, and nothing has been written in this term
                    // yet.
                    time.load_newest();
                }
                () = self.lease.changed() => {}
                () = sleep_until(next_check) => {}
                () = stopped.cancelled() => break,
            }
        }
        self.publish(Leader::None);
    }

    /// Returns true if this manager is still the leader and has applied every command that was
    /// acknowledged before the call.
    async fn confirm(self) -> bool {
        let confirmed = time::timeout(CONFIRM_TIMEOUT, self.raft.ensure_linearizable()).await;
        let is_confirmed = matches!(confirmed, Ok(Ok(_)));
        if !is_confirmed {
            // A call to a manager that is known to be down fails immediately, so the caller's
            // retries would otherwise use a whole CPU.
            sleep(CHECK_INTERVAL).await;
        }
        is_confirmed
    }

    pub(crate) fn publish(&self, leader: Leader) {
        self.leader.send_if_modified(|known| {
            let leader = match leader {
                // `leader` is stale, because a leadership transfer has started since.
                Leader::Me { .. } if self.lease.is_transferring() => Leader::None,
                leader => leader,
            };
            let is_new = *known != leader;
            if is_new {
                let name = match &leader {
                    Leader::Me { term } => &format!("this manager (term {term})"),
                    Leader::Other { node_id, addr, .. } => &format!("{node_id} at {addr}"),
                    Leader::None => "none",
                };
                tracing::info!(leader = name, "the swarm leader changed");
                *known = leader;
            }
            is_new
        });
    }

    pub(crate) fn is_mine(&self, vote: &Vote<RaftId>) -> bool {
        vote.committed && vote.leader_id.node_id == self.me.raft_id
    }

    /// Adds the given members and drops all others.
    fn update_members<'a>(&self, members: impl Iterator<Item = (&'a RaftId, &'a Member)>) {
        let mut ids = Vec::new();
        for (raft_id, member) in members {
            self.peers.record(*raft_id, member);
            ids.push(*raft_id);
        }
        self.peers.retain(&ids);
        self.lease.retain(&ids);
        self.conditions.retain(&ids);
    }

    fn heard_leader(&self) -> Leader {
        let Some(vote) = self.lease.leader(Instant::now()) else {
            return Leader::None;
        };
        let raft_id = vote.leader_id.node_id;
        let view = self.raft.server_metrics();
        let view = view.borrow();
        match view.membership_config.membership().get_node(&raft_id) {
            Some(member) => Leader::Other {
                raft_id,
                node_id: member.node_id.clone(),
                addr: member.addr.clone(),
            },
            None => Leader::None,
        }
    }

    /// Returns the leader's membership entry, for redirecting callers.
    pub(crate) fn leading_member(&self) -> Option<(RaftId, Member)> {
        let raft_id = match &*self.leader.borrow() {
            Leader::Me { .. } => self.me.raft_id,
            Leader::Other { raft_id, .. } => *raft_id,
            Leader::None => return None,
        };
        let view = self.raft.server_metrics();
        let view = view.borrow();
        let member = view.membership_config.membership().get_node(&raft_id);
        member.map(|member| (raft_id, member.clone()))
    }

    /// Returns true if this manager is the leader and no other can have been elected since a quorum
    /// last responded. This check is cheap.
    pub(crate) fn has_lease(&self) -> bool {
        self.with_quorum(|quorum| self.lease.has_lease(quorum, Instant::now()))
    }

    /// See [`LeaderLease::has_right_time`](crate::election::lease::LeaderLease::has_right_time).
    pub(crate) fn has_right_time(&self) -> Option<bool> {
        self.with_quorum(|quorum| self.lease.has_right_time(quorum))
    }

    /// Transfers leadership whenever this leader's disk is too slow or full, its clock is wrong, or
    /// another voter is better connected. Runs until `stopped` is canceled.
    pub(crate) async fn transfer_if_unfit(self, stopped: CancellationToken) {
        let keeping = async {
            loop {
                let is_full = tokio::select! {
                    () = next_tick(FITNESS_CHECK_INTERVAL) => false,
                    () = self.disk_space.transfer_requested() => true,
                };
                if self.is_alone() {
                    continue;
                }
                let leads = matches!(&*self.leader.borrow(), Leader::Me { .. });
                let pace = self
                    .log
                    .median_sync_latency()
                    .filter(|pace| leads && *pace > SLOW_DISK_THRESHOLD);
                if self.has_right_time() == Some(false) {
                    tracing::error!("{CLOCK_WARNING}; transferring leadership");
                } else if let Some(pace) = pace {
                    tracing::warn!(
                        median_ms = pace.as_millis(),
                        "the Raft log's disk is slow; transferring leadership"
                    );
                } else if leads && is_full {
                    tracing::warn!("the Raft log's disk is full; transferring leadership");
                } else {
                    continue;
                }
                if let Err(error) = self.transfer_leadership(None).await {
                    tracing::warn!(%error, "no other manager took over as leader");
                    self.disk_space.no_successor();
                }
                // Back off only for a slow disk, since the other disks may be just as slow. A clock
                // that most others disagree with is definitely wrong.
                if pace.is_some() {
                    time::sleep(SLOW_TRANSFER_INTERVAL).await;
                }
            }
        };
        let both = futures::future::join(keeping, self.transfer_if_poorly_connected());
        stopped.run_until_cancelled(both).await;
    }

    /// Returns true if this manager's disk is so slow that it wouldn't keep the leadership.
    pub fn has_slow_disk(&self) -> bool {
        self.log.median_sync_latency() > Some(SLOW_DISK_THRESHOLD)
    }

    /// Returns true if a write to this manager's log is stuck.
    pub fn has_hung_disk(&self) -> bool {
        self.log.current_write_time() > Some(HUNG_DISK_THRESHOLD)
    }

    /// Returns the Raft members, including learners. Reachability is only accurate on the leader.
    pub fn members(&self) -> Vec<MemberView> {
        let leader = self.leading_member().map(|(raft_id, _)| raft_id);
        let conditions = self.conditions.all();
        let view = self.raft.server_metrics();
        let view = view.borrow();
        let membership = view.membership_config.membership();
        let voters: BTreeSet<_> = membership.voter_ids().collect();
        let now = Instant::now();
        let view = |(raft_id, member): (&RaftId, &Member)| MemberView {
            raft_id: *raft_id,
            node_id: member.node_id.clone(),
            addr: member.addr.clone(),
            voter: voters.contains(raft_id),
            leader: leader == Some(*raft_id),
            reachable: *raft_id == self.me.raft_id || self.lease.is_reachable(*raft_id, now),
            writable: !conditions.iter().any(|(id, condition)| {
                id == raft_id
                    && (is_disk_condition(condition) || *condition == Condition::LogRemoved)
            }) && (*raft_id != self.me.raft_id || !self.has_hung_disk()),
        };
        membership.nodes().map(view).collect()
    }

    /// Sends heartbeats while this manager is the leader, until `stopped` is canceled.
    pub(crate) async fn send_heartbeats(self, clock: Arc<dyn Clock>, stopped: CancellationToken) {
        let mut server = self.raft.server_metrics();
        let mut metrics = self.raft.metrics();
        let mut worked = Instant::now();
        let in_flight: Arc<Mutex<BTreeSet<RaftId>>> = Arc::default();
        let mut tick = time::interval(HEARTBEAT_INTERVAL);
        tick.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        loop {
            let has_followers = {
                let view = server.borrow();
                let mut members = view.membership_config.nodes();
                view.state == ServerState::Leader && members.any(|(id, _)| *id != self.me.raft_id)
            };
            tokio::select! {
                _ = tick.tick(), if has_followers => {}
                // A new leader sends a heartbeat immediately.
                changed = server.changed() => if changed.is_err() { return },
                () = stopped.cancelled() => return,
            }
            if metrics.has_changed().unwrap_or(false) {
                worked = Instant::now();
            }
            let Some((request, members)) = self.next_heartbeat(&mut metrics) else {
                continue;
            };
            self.with_quorum(|quorum| self.lease.check_quorum(quorum, Instant::now()));
            if worked.elapsed() > HANGING_AFTER
                || self.lease.is_transferring()
                || self.lease.is_silent()
            {
                continue;
            }
            for member in members {
                let mut under_way = in_flight.lock();
                if under_way.insert(member) {
                    let (raft_node, in_flight) = (self.clone(), Arc::clone(&in_flight));
                    let request = request.clone();
                    let (clock, stopped) = (Arc::clone(&clock), stopped.clone());
                    tokio::spawn(async move {
                        stopped
                            .run_until_cancelled(raft_node.send_heartbeat(member, request, &clock))
                            .await;
                        let mut under_way = in_flight.lock();
                        under_way.remove(&member);
                    });
                }
            }
        }
    }

    /// Returns the next heartbeat and its recipients if this manager is the leader.
    fn next_heartbeat(
        &self,
        metrics: &mut tokio::sync::watch::Receiver<openraft::RaftMetrics<RaftId, Member>>,
    ) -> Option<(BeatRequest, Vec<RaftId>)> {
        let view = metrics.borrow_and_update();
        let leads = view.state == ServerState::Leader && self.is_mine(&view.vote);
        let replication = view.replication.as_ref().filter(|_| leads)?;
        let others = view.membership_config.nodes().map(|(raft_id, _)| *raft_id);
        let others: Vec<_> = others.filter(|id| *id != self.me.raft_id).collect();
        if others.is_empty() {
            return None;
        }
        let matched = replication.iter().filter_map(|(raft_id, matched)| {
            Some(RaftMatched {
                raft_id: *raft_id,
                matched: Some(codec::log_id_out((*matched)?)),
            })
        });
        let request = BeatRequest {
            header: None,
            vote: Some(codec::vote_out(&view.vote)),
            committed: view.last_applied.map(codec::log_id_out),
            matched: matched.collect(),
            conditions: self.conditions.full_report(),
        };
        Some((request, others))
    }

    async fn send_heartbeat(
        &self,
        member: RaftId,
        mut request: BeatRequest,
        clock: &Arc<dyn Clock>,
    ) {
        let mut lost = 0;
        loop {
            let Ok(channel) = self.peers.channel(member, Lane::Control).await else {
                return;
            };
            request.header = Some(self.me.header(member));
            let at = Instant::now();
            let mut client = channel.raft();
            let Ok(answer) = time::timeout(HEARTBEAT_TIMEOUT, client.beat(request.clone())).await
            else {
                lost += 1;
                if lost >= MAX_LOST_HEARTBEATS {
                    tracing::debug!(member, "no response to heartbeats; reconnecting");
                    self.peers.drop_connections(member);
                    return;
                }
                continue;
            };
            self.record_reply(member, &channel, &answer).await;
            let Ok(answer) = answer.map(tonic::Response::into_inner) else {
                return;
            };
            let (Ok(sent), Ok(theirs)) =
                (codec::vote_in(request.vote), codec::vote_in(answer.vote))
            else {
                return;
            };
            self.conditions.record_own(member, &answer.conditions);
            if let Some(theirs) = answer.time.as_ref().and_then(date_time) {
                self.lease
                    .clock(member, theirs, clock.now(), Instant::now());
            }
            if answer.follows {
                self.lease.record_ack(member, &sent, at);
            } else {
                self.lease.answered(member);
                if theirs > sent {
                    // Let openraft discover the new leader on its own.
                    let _ = self.raft.trigger().heartbeat().await;
                }
            }
            return;
        }
    }

    /// Runs for election immediately. `is_transfer` means that the leader requested it.
    pub(crate) async fn stand(&self, is_transfer: bool) -> Result<(), VoteRejection> {
        let own = self.raft.server_metrics().borrow().vote;
        let vote = Vote::new(own.leader_id.term + 1, self.me.raft_id);
        self.lease
            .campaign(vote, self.last_log(), is_transfer, Instant::now())?;
        let raft_node = self.clone();
        // Keep going even if the caller is gone.
        let standing = tokio::spawn(async move {
            // If Raft has stopped, there is no election.
            let _ = raft_node.raft.trigger().elect().await;
            // openraft handles requests in order, so the vote is on disk once this returns.
            let own = raft_node.raft.with_raft_state(|state| *state.vote_ref());
            if own.await.is_ok_and(|own| own < vote) {
                raft_node.lease.end_campaign(&vote);
            }
        });
        let _ = standing.await;
        Ok(())
    }
}
