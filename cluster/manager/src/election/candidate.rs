//! Candidacy: when a manager stands for election.
//!
//! The engine's clock is not used, as it stops while the disk syncs. A manager stands after its
//! leader has been silent for longer than the promise to it lasts, and only if a quorum would vote
//! for it. So a manager that is cut off in one direction never deposes a working leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use futures::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use openraft::{LogId, ServerState, Vote};
use tokio::time;
use tokio_util::sync::CancellationToken;
use tonic::Status;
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
        service::{is_former_refusal, is_refusal},
    },
    election::{
        Leader,
        lease::{FormerLog, PROMISE_DURATION},
    },
    health::conditions::Condition,
};

/// Interval between checks whether to stand.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Random delay, so that managers that lost their leader do not stand at the same moment.
const MAX_JITTER: Duration = Duration::from_millis(250);
/// A manager with a full disk lets others stand first for this long.
const FULL_DISK_DELAY: Duration = Duration::from_secs(3);
/// Interval between polls that were lost, plus as much jitter.
const POLL_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(400);
/// Timeout of an election.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(700);
/// Timeout for a member to report which entries this manager had, if a quorum did. Such a member
/// votes for no one during this time anyway.
const ASK_TIMEOUT: Duration = PROMISE_DURATION;
const ASK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl RaftNode {
    /// Stands for election while there is no leader, until `stopped`.
    pub(crate) async fn keep_electing(self, stopped: CancellationToken) {
        let electing = async {
            let mut jitter = random(MAX_JITTER);
            let mut not_before = Instant::now();
            let mut voted = (self.vote(), Instant::now());
            loop {
                time::sleep(CHECK_INTERVAL).await;
                let now = Instant::now();
                // A vote for another manager gives it time to lead. A manager that has just
                // transferred its leadership has heard no leader for as long as it led.
                let vote = self.vote();
                if vote != voted.0 {
                    let for_other = vote.leader_id.node_id != self.me.raft_id;
                    voted = (vote, if for_other { now } else { voted.1 });
                }
                let due = self.lease.last_heartbeat_at().max(voted.1) + PROMISE_DURATION + jitter;
                let Some(others) = self.candidates_peers() else {
                    continue;
                };
                if others.is_empty() {
                    // The only voter. At the start, `RaftNode::catch_up` triggers the election.
                    if now >= not_before {
                        not_before = now + ELECTION_TIMEOUT;
                        let _ = self.raft.trigger().elect().await;
                    }
                    continue;
                }
                if now < due.max(not_before) || !self.lease.has_former_log() {
                    continue;
                }
                // Another host has this membership.
                if self.hosts.refusal().is_some() {
                    continue;
                }
                // The manager's vote for itself would be lost at a restart, or would create a
                // second swarm.
                if self.has_lost_files() || self.is_left_behind() {
                    continue;
                }
                // Managers whose disk has space go first.
                if now < due + FULL_DISK_DELAY && !self.has_room() {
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

    /// The other voters, if this manager is a voter and does not lead.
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
        // Once a quorum has answered, the rest are not awaited. A manager that has just started
        // waits for all, as one of them may have re-created the swarm without it.
        let hears_all = !self.lease.had_leader();
        let mut granted = Vec::new();
        let has_quorum = |granted: &[RaftId]| {
            self.with_quorum(|quorum| {
                quorum.is_reached(|id| *id == self.me.raft_id || granted.contains(id))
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
                self.peers.suspect(voter);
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

    /// Asks the others which entries this manager had in its log. It votes only after that, and as
    /// if it still had them.
    pub(crate) async fn ask_former_log(self, stopped: CancellationToken) {
        let asking = async {
            let mut answers: BTreeMap<RaftId, ProbeResponse> = BTreeMap::new();
            // No leader is elected without a quorum either, and a host that was restored from an
            // old copy usually starts before its network.
            while !self.has_enough_answers(&answers) {
                let is_unverified = self.is_unverified();
                let voters = self.with_quorum(|quorum| {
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
                    // While another host has this membership, this one neither votes nor stands.
                    answers.clear();
                    time::sleep(REFUSED_RETRY_INTERVAL).await;
                }
            }
            let mut former_log = FormerLog::default();
            let mut had = None;
            for answer in answers.into_values() {
                had = had.max(answer.matched.map(codec::log_id_in));
                let known = [answer.committed, answer.matched];
                let known = known.into_iter().flatten().map(codec::log_id_in).max();
                former_log.log = former_log.log.max(known);
                let term = answer.vote.map_or(0, |vote| vote.term);
                former_log.term = former_log.term.max(term);
            }
            // Entries that the others committed since then are not lost ones.
            if had > self.last_log() {
                let upto = had.map_or(0, |had| had.index);
                self.conditions.begin(Condition::RolledBack(upto));
            }
            self.lease.set_former_log(former_log);
            self.conditions
                .end(|condition| *condition == Condition::Unverified);
            // After a restart the manager must ask again, until it has all these entries.
            while self.last_log() < former_log.log {
                time::sleep(ASK_RETRY_INTERVAL).await;
            }
            self.conditions
                .end(|condition| matches!(condition, Condition::RolledBack(_)));
            if let Err(error) = self.log.trust().await {
                tracing::debug!(%error, "the log can no longer be written");
            }
        };
        stopped.run_until_cancelled(asking).await;
    }

    fn is_unverified(&self) -> bool {
        self.conditions
            .has(|condition| *condition == Condition::Unverified)
    }

    /// Returns true if no other member can know of more entries that this manager had. On its own
    /// disk a quorum that includes itself is enough. On a copy its own log does not count: it needs
    /// a member that has a leader, or all other members.
    fn has_enough_answers(&self, answers: &BTreeMap<RaftId, ProbeResponse>) -> bool {
        let is_unverified = self.is_unverified();
        self.with_quorum(|quorum| match is_unverified {
            false => quorum.is_reached(|id| *id == quorum.me || answers.contains_key(id)),
            true => {
                let mut others = quorum.membership.voter_ids().filter(|id| *id != quorum.me);
                answers.values().any(|answer| answer.led)
                    || others.all(|id| answers.contains_key(&id))
            }
        })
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

    /// Records whether a member accepts this manager as one of its own swarm.
    pub(crate) async fn record_reply<T>(
        &self,
        member: RaftId,
        channel: &ManagerChannel,
        answer: &Result<T, Status>,
    ) {
        let former = Condition::Recreated(member);
        match answer {
            Ok(_) => self.conditions.end(|condition| *condition == former),
            Err(status) if is_former_refusal(status) => self.conditions.begin(former),
            Err(status) if is_refusal(status) => {
                self.conditions.record_refusal();
                // A member that removed this manager only answers its greeting.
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

    /// Returns true if the swarm was re-created without this manager while it had no leader. It
    /// then takes part in no election: the former swarm would resume beside the new one.
    pub fn is_left_behind(&self) -> bool {
        *self.leader.borrow() == Leader::None && self.conditions.was_recreated()
    }

    /// Returns true if the other managers refuse this one, which then has no leader.
    pub fn is_refused(&self) -> bool {
        *self.leader.borrow() == Leader::None && self.conditions.is_refused()
    }

    /// Returns true if another manager created a swarm of its own while this one continued with a
    /// leader.
    pub fn has_parted(&self) -> bool {
        self.conditions.has_parted()
    }

    /// Asks a member for its identity and its knowledge of the log, and reports this manager's
    /// address.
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
            Err(_) => Err(PeerError::Unreachable("it did not answer".to_owned())),
        }
    }
}

/// A random duration up to `most`; half of it without random bytes.
fn random(most: Duration) -> Duration {
    let mut byte = [128];
    let _ = getrandom::fill(&mut byte);
    most * u32::from(byte[0]) / 256
}
