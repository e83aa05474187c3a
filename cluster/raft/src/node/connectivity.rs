//! Moves leadership to a better-connected voter during a partial network failure.
//!
//! A leader keeps its role as long as it can call a quorum, but a follower can serve requests only
//! if calls work in both directions. The leader therefore regularly asks which voters can call each
//! other. To avoid flapping, it steps down only for a voter that would serve strictly more managers
//! in several consecutive surveys, and it waits longer after each attempt.

use std::{collections::BTreeMap, time::Duration};

use futures::future::{join, join_all, ready};
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use tokio::time::{Instant, sleep, timeout};
use waxseal_cluster::Backoff;
use waxseal_wire::waxseal::{HelloRequest, ReachRequest, ReachResponse};

use crate::{
    group::Lane,
    node::{RaftNode, transfer::is_clearly_faster},
    timing::QUORUM_CHECK_TIMEOUT,
    types::RaftId,
};

const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// Number of consecutive surveys that must choose the same successor.
const CONFIRMATIONS: u32 = 3;
/// Timeout for connecting to a voter and getting a response.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a voter to try all the others and report the result.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after a transfer. It doubles each time, until there is no transfer for [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_mins(10);

/// The voters that each voter can call. A voter that didn't report has no entry.
struct Survey(BTreeMap<RaftId, Vec<RaftId>>);

impl RaftNode {
    /// Transfers leadership whenever another voter is better connected. Never returns.
    pub(crate) async fn transfer_if_poorly_connected(&self) {
        let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE);
        loop {
            let begun = Instant::now();
            let successor = self.wait_for_better_connected_voter().await;
            if begun.elapsed() > MAX_PAUSE {
                backoff.reset();
            }
            tracing::warn!(
                successor,
                "some managers cannot communicate with this leader; transferring leadership to a \
                 better-connected manager"
            );
            if let Err(error) = self.transfer_leadership(Some(successor)).await {
                tracing::warn!(%error, "could not confirm that another manager took over as leader");
            }
            sleep(backoff.advance()).await;
        }
    }

    /// Responds to the leader's survey.
    pub async fn receive_survey(&self) -> ReachResponse {
        let (voters, slow_disk) = (self.callable_voters().await, self.has_slow_disk());
        ReachResponse { voters, slow_disk }
    }

    /// Returns the other voters that respond to a call from this manager.
    async fn callable_voters(&self) -> Vec<RaftId> {
        self.call_voters().collect().await
    }

    /// Returns true as soon as enough voters respond for this manager to win an election.
    pub(super) async fn can_call_quorum(&self) -> bool {
        let mut called = vec![self.me.raft_id];
        let calls = self.call_voters().any(|voter| {
            called.push(voter);
            ready(self.with_quorum(|quorum| quorum.is_reached(|id| called.contains(id))))
        });
        timeout(QUORUM_CHECK_TIMEOUT, calls).await.unwrap_or(false)
    }

    /// Tells the other voters this manager's address. Returns true if one of them can call it there,
    /// or if there are none.
    pub async fn is_reached_at_own_address(&self) -> bool {
        let others = self.with_quorum(|quorum| quorum.other_voters());
        let ask = |voter| async move {
            self.probe(voter).await.is_ok()
                && (self.request_reach(voter).await)
                    .is_some_and(|(_, report)| report.voters.contains(&self.me.raft_id))
        };
        let answers = FuturesUnordered::from_iter(others.into_iter().map(ask));
        answers.is_empty() || answers.any(ready).await
    }

    /// Calls the other voters concurrently, and yields their IDs as they respond.
    fn call_voters(&self) -> impl Stream<Item = RaftId> {
        let call = move |voter| async move {
            let greeting = async {
                let channel = self.peers.channel(voter, Lane::Control).await.ok()?;
                channel.hello().greet(HelloRequest::default()).await.ok()
            };
            let response = timeout(CALL_TIMEOUT, greeting).await;
            if response.is_err() {
                self.peers.drop_connections(voter);
            }
            response.ok().flatten().map(|_| voter)
        };
        let others = self.with_quorum(|quorum| quorum.other_voters());
        FuturesUnordered::from_iter(others.into_iter().map(call)).filter_map(ready)
    }

    async fn wait_for_better_connected_voter(&self) -> RaftId {
        let (mut previous, mut count) = (None, 0);
        loop {
            sleep(SURVEY_INTERVAL).await;
            let found = self.better_connected_voter().await;
            count = if found.is_some() && found == previous {
                count + 1
            } else {
                1
            };
            previous = found;
            if let Some(successor) = found.filter(|_| count >= CONFIRMATIONS) {
                return successor;
            }
        }
    }

    async fn better_connected_voter(&self) -> Option<RaftId> {
        let (me, others) = (self.me.raft_id, self.with_quorum(|it| it.other_voters()));
        // Two voters share a single link, so neither can be better connected.
        if others.len() < 2 || !self.is_leader() {
            return None;
        }
        let reports = join_all(others.into_iter().map(|voter| self.request_reach(voter)));
        let (reports, own) = join(reports, self.callable_voters()).await;
        let reports: BTreeMap<_, _> = reports.into_iter().flatten().collect();
        let reached = reports.iter().map(|(id, it)| (*id, it.voters.clone()));
        let survey = Survey(reached.chain([(me, own)]).collect());
        // A voter with a much slower disk or a wrong clock would immediately give up leadership.
        let is_slower = |id| {
            let theirs = self.contacts.sync_latency(id);
            theirs.is_none_or(|theirs| is_clearly_faster(self.usual_sync_latency(), theirs))
        };
        let is_fit = |id| {
            (reports.get(&id)).is_some_and(|response| !(response.slow_disk && is_slower(id)))
                && self.clocks.shares_time_with(id)
        };
        let members = self.members().into_iter().filter(|it| is_fit(it.raft_id));
        let can_win = |candidate: RaftId| {
            let called = survey.0.get(&candidate).map_or(&[][..], Vec::as_slice);
            self.with_quorum(|quorum| {
                quorum.is_reached(|id| *id == candidate || called.contains(id))
            })
        };
        let candidates =
            members.filter(|member| member.voter && member.writable && can_win(member.raft_id));
        survey.better_than(me, candidates.map(|member| member.raft_id))
    }

    async fn request_reach(&self, voter: RaftId) -> Option<(RaftId, ReachResponse)> {
        let requesting = async {
            let channel = self.peers.channel(voter, Lane::Control).await.ok()?;
            let header = Some(self.me.header(voter));
            channel.raft().reach(ReachRequest { header }).await.ok()
        };
        let response = timeout(REPORT_TIMEOUT, requesting).await.ok()??;
        Some((voter, response.into_inner()))
    }
}

impl Survey {
    /// Returns the candidate that would serve the most voters, if that is more than `leader` does.
    fn better_than(
        &self,
        leader: RaftId,
        candidates: impl Iterator<Item = RaftId>,
    ) -> Option<RaftId> {
        let best = candidates.max_by_key(|candidate| self.served_by(*candidate))?;
        (self.served_by(best) > self.served_by(leader)).then_some(best)
    }

    /// Counts the voters that `leader` can call, except those that reported they can't call it.
    fn served_by(&self, leader: RaftId) -> usize {
        let calls_back = |voter: &&RaftId| self.0.get(*voter).is_none_or(|it| it.contains(&leader));
        let called = self.0.get(&leader).into_iter().flatten();
        called.filter(calls_back).count()
    }
}
