//! Joins the Raft group and reports address changes.
//!
//! A manager joins as a learner, records that it did, and only then asks to become a voter. So the
//! quorum never depends on a manager that isn't aware of it.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use tokio::time;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use waxseal_cluster::{chain_text, connection_error_text, plan::MemberView};
use waxseal_raft::{Lane, Leader, MembershipError, REFUSED_RETRY_INTERVAL};
use waxseal_wire::{
    ManagerChannel, Reason,
    waxseal::{JoinRequest, Joined, MoveRequest, ProbeRequest, RaftMember, join_response::Answer},
};

use crate::{
    config::JoinCluster, context::Core, error::StartError, membership::JoinStep, replica::Replica,
};

/// Timeout for finding a responsive leader. An election may be in progress.
const FIND_LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the leader to bring this manager up to date and make it a voter.
const JOIN_TIMEOUT: Duration = Duration::from_mins(5);
/// Timeout for a new member to apply all previously acknowledged commands.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a manager waits for the leader's response once its own log shows that it has joined.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Interval between attempts to report this manager's new address to the leader.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

impl Replica {
    /// Joins the cluster. Returns once this manager is a voter and has applied all previously
    /// acknowledged commands.
    ///
    /// # Errors
    /// Returns [`StartError::Join`] with the message from the manager that rejected the join, or
    /// [`StartError::NotCaughtUp`] if this manager is a voter but has no leader.
    pub(crate) async fn join(&self, cluster: &JoinCluster, core: &Core) -> Result<(), StartError> {
        let asking = async {
            let joined = self.ask_to_join(cluster, core).await?;
            self.me.learn_incarnation(joined.incarnation);
            time::timeout(CATCH_UP_TIMEOUT, self.await_membership())
                .await
                .map_err(|_| StartError::NotCaughtUp {
                    within: CATCH_UP_TIMEOUT,
                })
        };
        // A voter must keep running, even if the leader's response never arrives.
        let watching = async {
            self.await_membership().await;
            while self.with_quorum(|quorum| quorum.membership.get_joint_config().len() > 1) {
                time::sleep(RETRY_INTERVAL).await;
            }
            time::sleep(RESPONSE_TIMEOUT).await;
        };
        let reason = tokio::select! {
            biased;
            () = cluster.canceled.cancelled() => "the join was canceled".to_owned(),
            // The leader would keep waiting for a log that has stopped. The next attempt reopens it.
            failure = self.failure() => chain_text(&failure),
            joined = asking => return joined,
            () = watching => return Ok(()),
        };
        Err(undecided(reason))
    }

    async fn ask_to_join(&self, cluster: &JoinCluster, core: &Core) -> Result<Joined, StartError> {
        let begun = Instant::now();
        let mut problems = JoinProblems::default();
        let mut queue = VecDeque::new();
        while begun.elapsed() < FIND_LEADER_TIMEOUT {
            if queue.is_empty() {
                // The log may list managers that the join command didn't.
                let others = self
                    .members()
                    .into_iter()
                    .filter(|member| member.node_id != self.me.node_id);
                let learned = others
                    .map(|member| member.addr)
                    .filter(|addr| !cluster.remotes.contains(addr));
                queue.extend(cluster.remotes.iter().cloned().chain(learned));
            }
            let Some(remote) = queue.pop_front() else {
                break;
            };
            if cluster.remotes.contains(&remote) {
                self.exchange_before_joining(&remote).await;
            }
            let channel = match self.peers.dial(&remote).await {
                Ok(channel) => channel,
                Err(error) => {
                    problems.reason = format!("{remote}: {}", connection_error_text(&error));
                    time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            let checking = channel.check_version(core.feature_level);
            if let Ok(Err(old)) = time::timeout(FIND_LEADER_TIMEOUT, checking).await {
                return Err(old.into());
            }
            match self.ask_one_to_join(&channel, cluster, core).await {
                Ok(Answer::Joined(joined)) => return Ok(joined),
                Ok(Answer::Ask(leader)) => queue.push_front(leader.addr),
                Err(status) if is_final(&status) => return Err(problems.refused(&status)),
                Err(status) => problems.record_failure(&remote, &status),
            }
            time::sleep(RETRY_INTERVAL).await;
        }
        Err(undecided(problems.reason))
    }

    async fn ask_one_to_join(
        &self,
        channel: &ManagerChannel,
        cluster: &JoinCluster,
        core: &Core,
    ) -> Result<Answer, Status> {
        match self
            .request_step(channel, core.feature_level, JoinStep::Learner)
            .await
        {
            Ok(Answer::Joined(joined)) => {
                self.me.learn_incarnation(joined.incarnation);
                self.fetch_audit_log(core).await;
            }
            other => return other,
        }
        (cluster.record_vote_request)().map_err(|error| {
            Status::aborted(format!("cannot record the join on this node: {error}"))
        })?;
        self.request_step(channel, core.feature_level, JoinStep::Voter)
            .await
    }

    async fn request_step(
        &self,
        channel: &ManagerChannel,
        feature_level: u32,
        step: JoinStep,
    ) -> Result<Answer, Status> {
        let request = JoinRequest {
            header: Some(self.me.header(0)),
            addr: self.me.addr.clone(),
            feature_level,
        };
        let mut client = channel.raft();
        let response = match step {
            JoinStep::Learner => time::timeout(JOIN_TIMEOUT, client.learn(request)).await,
            JoinStep::Voter => time::timeout(JOIN_TIMEOUT, client.join(request)).await,
        };
        let response =
            response.map_err(|_| Status::deadline_exceeded("the manager did not respond"))??;
        response
            .into_inner()
            .answer
            .ok_or_else(|| Status::internal("the response is empty"))
    }

    async fn await_membership(&self) {
        while !self.with_quorum(|quorum| quorum.includes_me()) || !self.has_caught_up() {
            time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reports this manager's address to the leader whenever the membership lists a different
    /// address. Runs until `stopped` is canceled.
    pub(crate) async fn keep_address(self, stopped: CancellationToken) {
        let telling = async {
            loop {
                let own = self
                    .members()
                    .into_iter()
                    .find(|m| m.raft_id == self.me.raft_id);
                let is_elsewhere = own.is_some_and(|own| own.addr != self.me.addr);
                // Without a leader, only the other managers can detect that another host holds this
                // membership.
                if is_elsewhere || *self.leader.borrow() == Leader::None {
                    if let Err(error) = self.report_address().await {
                        tracing::debug!(
                            %error,
                            "could not report this manager's new address yet"
                        );
                    }
                    let refusal = self.hosts.refusal();
                    time::sleep(refusal.map_or(REPORT_INTERVAL, |_| REFUSED_RETRY_INTERVAL)).await;
                } else {
                    time::sleep(REPORT_INTERVAL * 10).await;
                }
            }
        };
        stopped.run_until_cancelled(telling).await;
    }

    async fn report_address(&self) -> Result<(), String> {
        let leader = self.leader.borrow().clone();
        match leader {
            Leader::Me { .. } => {
                // A manager can win an election without accepting a single connection.
                if !self.is_reached_at_own_address().await {
                    return Err("no other manager can reach that address".to_owned());
                }
                let set = self.set_address(self.me.raft_id, self.me.member()).await;
                set.map_err(|error| error.to_string())
            }
            Leader::Other { raft_id, .. } => {
                let channel = self.peers.channel(raft_id, Lane::Control).await;
                let channel = channel.map_err(|error| error.to_string())?;
                let request = MoveRequest {
                    header: Some(self.me.header(raft_id)),
                    addr: self.me.addr.clone(),
                };
                let moved = channel.raft().r#move(request).await;
                moved.map(drop).map_err(|status| {
                    self.hosts.record_refusal(&status);
                    status.message().to_owned()
                })
            }
            Leader::None => {
                // Send our address to the managers that haven't moved, so that we can elect a
                // leader together.
                let members = self.members();
                let is_on_record = |other: &RaftMember| {
                    let same = |known: &MemberView| {
                        known.raft_id == other.raft_id && known.addr == other.addr
                    };
                    members.iter().any(same)
                };
                for member in &members {
                    if member.raft_id == self.me.raft_id {
                        continue;
                    }
                    // The other manager may have addresses that we don't.
                    if let Ok(response) = self.probe(member.raft_id).await {
                        for other in response.members {
                            let is_other = other.raft_id != member.raft_id;
                            if is_other && !is_on_record(&other) {
                                self.peers.override_address(other.raft_id, &other.addr);
                            }
                        }
                    }
                }
                Err("there is no leader".to_owned())
            }
        }
    }

    /// Contacts another manager at an address that isn't in the membership. If all managers have
    /// moved, it is enough to give each of them one address.
    ///
    /// # Errors
    /// Returns [`MembershipError`] if no member responds at that address.
    pub fn add_peer<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Result<(), MembershipError>> {
        Box::pin(async move {
            let unreachable = |reason: String| MembershipError::Unreachable {
                addr: addr.to_owned(),
                from: self.me.addr.clone(),
                reason,
            };
            self.admit_overdue(addr);
            self.exchange_history(addr).await;
            let channel = self.peers.dial(addr).await;
            let channel = channel.map_err(|error| unreachable(connection_error_text(&error)))?;
            let node_id = channel.server().map(|server| server.node_id.clone());
            let members = self
                .members()
                .into_iter()
                .map(|member| (member.raft_id, member.node_id));
            let newer = self
                .trust
                .newer_managers()
                .into_iter()
                .map(|manager| (manager.voter_id, manager.node_id));
            let member = newer
                .chain(members)
                .find(|(_, id)| Some(id) == node_id.as_ref() && *id != self.me.node_id);
            let Some((raft_id, _)) = member else {
                return Err(MembershipError::Refused {
                    reason: format!("the node at {addr} is not another manager in this swarm"),
                });
            };
            let request = ProbeRequest {
                header: Some(self.me.header(raft_id)),
                addr: self.me.addr.clone(),
            };
            let response = channel.raft().probe(request).await;
            response.map_err(|status| unreachable(status.message().to_owned()))?;
            self.peers.override_address(raft_id, addr);
            Ok(())
        })
    }
}

struct JoinProblems {
    reason: String,
    /// Whether a leader may have made this manager a voter even though its response was lost.
    may_be_voter: bool,
}

impl Default for JoinProblems {
    fn default() -> JoinProblems {
        JoinProblems {
            reason: "no manager to contact".to_owned(),
            may_be_voter: false,
        }
    }
}

impl JoinProblems {
    fn record_failure(&mut self, remote: &str, status: &Status) {
        self.reason = format!("{remote}: {}", status.message());
        self.may_be_voter |= !is_refusal(status);
    }

    /// A rejection is final unless an earlier request may have succeeded.
    fn refused(self, status: &Status) -> StartError {
        StartError::Join {
            reason: status.message().to_owned(),
            should_retry: self.may_be_voter,
            is_unreachable: Reason::of(status) == Some(Reason::NotReachable),
        }
    }
}

/// No leader has accepted or rejected the join, so a later attempt can still succeed.
fn undecided(reason: String) -> StartError {
    StartError::Join {
        reason,
        should_retry: true,
        is_unreachable: false,
    }
}

/// Returns true if the request was rejected without changing anything.
fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::FailedPrecondition | Code::PermissionDenied | Code::InvalidArgument
    )
}

/// Returns true if retrying won't help.
fn is_final(status: &Status) -> bool {
    is_refusal(status) && Reason::of(status) != Some(Reason::TryAgain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn should_retry(error: StartError) -> bool {
        match error {
            StartError::Join { should_retry, .. } => should_retry,
            other => panic!("{other}"),
        }
    }

    #[test]
    fn only_a_definite_rejection_ends_a_join() {
        let lost = Status::unavailable("the connection was lost");
        let early = Status::failed_precondition("no manager has been recorded yet; try again");
        let refused = Status::failed_precondition("the joining node is unreachable");
        // No manager was reachable.
        assert!(should_retry(undecided(JoinProblems::default().reason)));
        // The response confirmed that nothing changed.
        assert!(!should_retry(JoinProblems::default().refused(&refused)));
        let mut problems = JoinProblems::default();
        problems.record_failure("m1", &early);
        assert!(!is_final(&early) && is_final(&refused) && !is_final(&lost));
        assert!(!should_retry(problems.refused(&refused)));
        // A response was lost, so the leader may have gone ahead with the join.
        let lost_and = |then: fn(JoinProblems, &Status) -> StartError| {
            let mut problems = JoinProblems::default();
            problems.record_failure("m1", &lost);
            problems.record_failure("m1", &early);
            should_retry(then(problems, &refused))
        };
        assert!(lost_and(|problems, _| undecided(problems.reason)));
        assert!(lost_and(JoinProblems::refused));
    }
}
