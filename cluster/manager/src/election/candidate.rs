//! Decides when a manager runs for election.
//!
//! openraft's timer isn't used, because it stalls while the disk syncs. A manager runs only after
//! the leader has been silent for `PROMISE_DURATION`, and only if a quorum would vote for it. That
//! way, a manager that is partitioned in one direction never deposes a working leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use futures::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use openraft::{LogId, Membership, ServerState, Vote};
use tokio::time;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use waxseal_cluster::objects::recovery::Cause;
use waxseal_raft_store::Member;
use waxseal_wire::{
    ManagerChannel,
    waxseal::{HelloRequest, ProbeRequest, ProbeResponse, VoteRequest},
};

use crate::{
    consensus::{
        RaftId,
        clones::REFUSED_RETRY_INTERVAL,
        codec,
        node::RaftNode,
        peers::{Lane, PeerError},
        service::{is_old_incarnation_error, is_refusal},
    },
    election::{
        Leader,
        lease::{PROMISE_DURATION, PreviousLog},
        quorum::Quorum,
        sleep_until,
    },
    health::conditions::Condition,
};

/// Interval between checks while an election is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum random delay, so that managers that lose their leader don't all run at the same moment.
const MAX_JITTER: Duration = Duration::from_millis(250);
/// How long a manager with a full disk or a deleted log waits so that others can run first.
const UNFIT_DELAY: Duration = Duration::from_secs(3);
/// Delay after losing a poll (pre-vote). Up to the same amount of jitter is added.
const POLL_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const POLL_TIMEOUT: Duration = Duration::from_millis(400);
const ELECTION_TIMEOUT: Duration = Duration::from_millis(700);
/// How long to wait for the remaining members to report which entries this manager had, once a
/// quorum has responded. Those members wouldn't vote for anyone during this time anyway.
const ASK_TIMEOUT: Duration = PROMISE_DURATION;
const ASK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl RaftNode {
    /// Runs for election whenever there is no leader, until `stopped` is canceled.
    pub(crate) async fn keep_electing(self, stopped: CancellationToken) {
        let electing = async {
            let mut jitter = random(MAX_JITTER);
            let mut not_before = Instant::now();
            let mut voted = (self.vote(), Instant::now());
            let mut server = self.raft.server_metrics();
            let mut next_check = Some(Instant::now() + CHECK_INTERVAL);
            loop {
                tokio::select! {
                    () = sleep_until(next_check) => {}
                    // An election causes several changes in a row.
                    _ = server.changed() => time::sleep(CHECK_INTERVAL).await,
                }
                server.mark_unchanged();
                let now = Instant::now();
                // After voting for another manager, give it time to take over. A manager that has
                // just transferred leadership hasn't received a heartbeat since it became leader.
                let vote = self.vote();
                if vote != voted.0 {
                    let for_other = vote.leader_id.node_id != self.me.raft_id;
                    voted = (vote, if for_other { now } else { voted.1 });
                }
                let due = self.lease.last_heartbeat_at().max(voted.1) + PROMISE_DURATION + jitter;
                let Some(others) = self.candidates_peers() else {
                    next_check = None;
                    continue;
                };
                next_check = Some(now + CHECK_INTERVAL);
                if others.is_empty() {
                    // This is the only voter. At startup, `RaftNode::catch_up` triggers the
                    // election.
                    if now >= not_before {
                        not_before = now + ELECTION_TIMEOUT;
                        let _ = self.raft.trigger().elect().await;
                    }
                    continue;
                }
                if now < due.max(not_before) {
                    next_check = Some(due.max(not_before));
                    continue;
                }
                if !self.lease.has_former_log() {
                    continue;
                }
                // Followers can't vote until their promises not to replace the leader expire. With
                // more than three voters, a leadership transfer therefore ends in a normal
                // election. Don't become a candidate during the transfer, or this manager could be
                // reelected.
                if others.len() > 2 && self.transfer_lock.try_lock().is_err() {
                    continue;
                }
                // Another host holds this membership.
                if self.hosts.refusal().is_some() {
                    continue;
                }
                // Winning the election would create a second swarm.
                if self.is_left_behind() {
                    continue;
                }
                // Managers with an intact log and free disk space go first. The others must run
                // eventually, because they don't vote for a manager with a shorter log.
                if now < due + UNFIT_DELAY && (self.has_lost_files() || !self.has_room()) {
                    continue;
                }
                let is_wanted = self.poll(&others).await && !self.is_left_behind();
                if is_wanted && self.stand(false).await.is_ok() {
                    self.await_election().await;
                }
                jitter = random(MAX_JITTER);
                not_before = Instant::now() + POLL_RETRY_INTERVAL + random(POLL_RETRY_INTERVAL);
            }
        };
        stopped.run_until_cancelled(electing).await;
    }

    fn vote(&self) -> Vote<RaftId> {
        self.raft.server_metrics().borrow().vote
    }

    /// Returns the other voters if this manager is a voter and isn't the leader.
    fn candidates_peers(&self) -> Option<Vec<RaftId>> {
        let view = self.raft.server_metrics();
        let view = view.borrow();
        let membership = view.membership_config.membership();
        let voters: Vec<_> = membership.voter_ids().collect();
        if view.state == ServerState::Leader || !voters.contains(&self.me.raft_id) {
            return None;
        }
        let me = self.me.raft_id;
        Some(voters.into_iter().filter(|voter| *voter != me).collect())
    }

    /// Returns true if a quorum would vote for this manager.
    async fn poll(&self, others: &[RaftId]) -> bool {
        let own = self.raft.server_metrics().borrow().vote;
        let vote = Vote::new(own.leader_id.term + 1, self.me.raft_id);
        let last = self.last_log();
        let mut polls: FuturesUnordered<_> = others
            .iter()
            .map(|voter| self.poll_one(*voter, &vote, last))
            .collect();
        // Stop waiting once a quorum has responded. A manager that has just started waits for all
        // responses, because one of the others may have re-created the swarm without it.
        let hears_all = !self.lease.had_leader();
        let mut granted = Vec::new();
        // A manager with a deleted log counts only if the others can't form a quorum without it.
        let counts_self = !self.has_lost_files() || self.with_quorum(|quorum| quorum.needs_me());
        let has_quorum = |granted: &[RaftId]| {
            self.with_quorum(|quorum| {
                quorum.is_reached(|id| (counts_self && *id == quorum.me) || granted.contains(id))
            })
        };
        while hears_all || !has_quorum(&granted) {
            match polls.next().await {
                Some(answer) => granted.extend(answer),
                None if has_quorum(&granted) => break,
                None => return false,
            }
        }
        tracing::debug!(
            for_me = granted.len(),
            of = others.len(),
            "a quorum would vote for this manager"
        );
        true
    }

    async fn poll_one(
        &self,
        voter: RaftId,
        vote: &Vote<RaftId>,
        last: Option<LogId<RaftId>>,
    ) -> Option<RaftId> {
        let asking = async {
            let channel = self.peers.channel(voter, Lane::Control).await.ok()?;
            let request = VoteRequest {
                header: Some(self.me.header(voter)),
                vote: Some(codec::vote_out(vote)),
                last: last.map(codec::log_id_out),
            };
            let answer = channel.raft().poll(request).await;
            self.record_reply(voter, &channel, &answer).await;
            answer.ok()
        };
        match time::timeout(POLL_TIMEOUT, asking).await {
            Ok(answer) => {
                let answer = answer?.into_inner();
                self.lease.answered(voter);
                self.conditions.record_own(voter, &answer.conditions);
                answer.granted.then_some(voter)
            }
            Err(_) => {
                self.peers.drop_connections(voter);
                None
            }
        }
    }

    async fn await_election(&self) {
        let begun = Instant::now();
        while begun.elapsed() < ELECTION_TIMEOUT {
            let leads = self.raft.server_metrics().borrow().state == ServerState::Leader;
            if leads || self.lease.leader(Instant::now()).is_some() {
                break;
            }
            time::sleep(CHECK_INTERVAL / 4).await;
        }
    }

    /// Asks the other managers which entries this manager's log used to have. It doesn't vote until
    /// it has the responses, and then votes as if it still had those entries.
    ///
    /// Returns true if a quorum started from copies, so that no manager may have the last changes.
    pub(crate) async fn ask_former_log(self, stopped: CancellationToken) -> bool {
        let asking = async {
            let mut answers: BTreeMap<RaftId, ProbeResponse> = BTreeMap::new();
            // Keep trying. No leader can be elected without a quorum anyway, and a host restored
            // from an old copy usually starts before its network does.
            while !self.has_enough_answers(&answers) {
                let is_unverified = self.is_unverified();
                let voters = self.with_newest_quorum(|quorum| {
                    for (raft_id, member) in quorum.membership.nodes() {
                        self.peers.record(*raft_id, member);
                    }
                    let voters = quorum.membership.voter_ids();
                    let is_due = |id: &RaftId| {
                        *id != quorum.me
                            && match answers.get(id) {
                                None => true,
                                // A manager that had no leader may have one now.
                                Some(answer) => is_unverified && !answer.led,
                            }
                    };
                    voters.filter(is_due).collect::<BTreeSet<_>>()
                });
                if voters.is_empty() {
                    time::sleep(ASK_RETRY_INTERVAL).await;
                }
                let begun = Instant::now();
                let asked = voters.iter().map(|voter| self.ask_one(*voter));
                let received = voters.iter().copied().zip(join_all(asked).await);
                answers.extend(received.filter_map(|(voter, answer)| Some((voter, answer?))));
                if self.hosts.was_refused_since(begun) {
                    // Don't vote or run for election while another host holds this membership.
                    answers.clear();
                    time::sleep(REFUSED_RETRY_INTERVAL).await;
                }
            }
            let is_copy = |id: &RaftId| answers.get(id).is_some_and(|it| it.is_copy);
            let may_be_behind = self.me.is_copy
                && !answers.values().any(|answer| answer.led)
                && self.with_newest_quorum(|it| it.is_reached(|id| *id == it.me || is_copy(id)));
            // Save this before voting, because the check has another result once there is a leader.
            if may_be_behind
                && let Err(error) = self.log.set_unrecorded(Some(Cause::Copy.into())).await
            {
                tracing::debug!(%error, "the log can no longer be written");
            }
            let mut former_log = PreviousLog::default();
            let mut had = None;
            for answer in answers.into_values() {
                had = had.max(answer.matched.map(codec::log_id_in));
                let known = [answer.committed, answer.matched];
                let known = known.into_iter().flatten().map(codec::log_id_in).max();
                former_log.log = former_log.log.max(known);
                let term = answer.vote.map_or(0, |vote| vote.term);
                former_log.term = former_log.term.max(term);
            }
            // Entries that the others have committed since then aren't treated as lost.
            if had > self.last_log() {
                let upto = had.map_or(0, |had| had.index);
                self.conditions.begin(Condition::RolledBack(upto));
            }
            self.lease.set_former_log(former_log);
            self.conditions
                .end(|condition| *condition == Condition::Unverified);
            // Until the log has all of these entries, the check must be repeated after a restart.
            while self.last_log() < former_log.log {
                time::sleep(ASK_RETRY_INTERVAL).await;
            }
            self.conditions
                .end(|condition| matches!(condition, Condition::RolledBack(_)));
            if let Err(error) = self.log.trust().await {
                tracing::debug!(%error, "the log can no longer be written");
            }
            may_be_behind
        };
        stopped.run_until_cancelled(asking).await == Some(true)
    }

    fn is_unverified(&self) -> bool {
        self.conditions
            .has(|condition| *condition == Condition::Unverified)
    }

    /// Returns true if enough members have responded to establish which entries this manager had.
    /// On the original disk, a quorum that includes this manager is enough. A copied disk can't be
    /// trusted, so all members must respond, or one member that has a leader.
    fn has_enough_answers(&self, answers: &BTreeMap<RaftId, ProbeResponse>) -> bool {
        let is_unverified = self.is_unverified();
        self.with_newest_quorum(|quorum| {
            if is_unverified {
                let mut others = quorum.membership.voter_ids().filter(|id| *id != quorum.me);
                answers.values().any(|answer| answer.led)
                    || others.all(|id| answers.contains_key(&id))
            } else {
                quorum.is_reached(|id| *id == quorum.me || answers.contains_key(id))
            }
        })
    }

    /// Calls `decide` with the newest known voters, who may have replaced those in this manager's
    /// log. This selects whom to ask about the log, never whose votes count.
    fn with_newest_quorum<R>(&self, decide: impl FnOnce(&Quorum<'_>) -> R) -> R {
        let newer = self
            .trust
            .newer_managers()
            .into_iter()
            .filter(|it| it.voter_id != 0);
        let voters: BTreeMap<_, _> = newer
            .map(|it| {
                (
                    it.voter_id,
                    Member {
                        node_id: it.node_id,
                        addr: it.addr,
                    },
                )
            })
            .collect();
        let me = self.me.raft_id;
        if !voters.contains_key(&me) {
            return self.with_quorum(decide);
        }
        let membership = &Membership::new(vec![voters.keys().copied().collect()], voters);
        decide(&Quorum { membership, me })
    }

    async fn ask_one(&self, voter: RaftId) -> Option<ProbeResponse> {
        let asking = async {
            loop {
                match self.probe(voter).await {
                    Ok(answer) => return answer,
                    Err(error) => {
                        tracing::debug!(
                            %error, voter,
                            "a member did not report the state of its log"
                        )
                    }
                }
                time::sleep(ASK_RETRY_INTERVAL).await;
            }
        };
        time::timeout(ASK_TIMEOUT, asking).await.ok()
    }

    /// Records whether a member accepts this manager as part of its swarm.
    pub(crate) async fn record_reply<T>(
        &self,
        member: RaftId,
        channel: &ManagerChannel,
        answer: &Result<T, Status>,
    ) {
        let former = Condition::Recreated(member);
        match answer {
            Ok(_) => self.conditions.end(|condition| *condition == former),
            Err(status) if is_old_incarnation_error(status) => self.conditions.begin(former),
            Err(status) if is_refusal(status) => {
                self.conditions.record_refusal();
                // A member that has removed this manager only responds to `Hello` calls from it.
                let mut hello = channel.hello();
                let greeting = hello.greet(HelloRequest::default());
                let ours = self.me.incarnation();
                if let Ok(Ok(answer)) = time::timeout(POLL_TIMEOUT, greeting).await
                    && ours != 0
                    && answer.into_inner().incarnation > ours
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
    pub(crate) async fn probe(&self, member: RaftId) -> Result<ProbeResponse, PeerError> {
        let channel = self.peers.channel(member, Lane::Control).await?;
        let request = ProbeRequest {
            header: Some(self.me.header(member)),
            addr: self.me.addr.clone(),
        };
        let answer = time::timeout(POLL_TIMEOUT, channel.raft().probe(request)).await;
        if let Ok(answer) = &answer {
            self.record_reply(member, &channel, answer).await;
        }
        match answer {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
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

/// Returns a random duration up to `most`, or half of `most` if no random bytes are available.
fn random(most: Duration) -> Duration {
    let mut byte = [128];
    let _ = getrandom::fill(&mut byte);
    most * u32::from(byte[0]) / 256
}
