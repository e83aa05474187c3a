//! The leader's loop that keeps roles, records and the Raft group consistent. [`plan_roles`]
//! decides what is due; this loop carries it out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use waxseal_cluster::plan::{MemberView, RoleStep, plan_roles};

use crate::{
    consensus::{RaftId, node::RaftNode},
    context::Core,
    error::{MembershipError, ProposeError},
};

/// Longest delay until a change of reachability is recorded.
const RECORD_INTERVAL: Duration = Duration::from_millis(500);
/// Largest number of planning rounds without a pause; each removes at most one member.
const MAX_ROUNDS: usize = 16;

/// A learner that is silent for this long is dropped: its join failed, or the leader that added it
/// is gone. If the node returns, it asks to join again.
const ABANDONED_AFTER: Duration = Duration::from_secs(20);

/// Everything that the loop uses.
pub(crate) struct Roles {
    pub(crate) core: Arc<Core>,
    pub(crate) raft_node: RaftNode,
    /// Signals that a node or the membership changed.
    pub(crate) due: Arc<Notify>,
    /// Signals that this manager no longer leads.
    pub(crate) stopped: CancellationToken,
}

/// Reason why a step failed; it is planned again later.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
}

impl Roles {
    /// Runs until this manager no longer leads. Steps are independent, so a new leader can continue
    /// after any of them.
    pub(crate) async fn run(self) {
        let mut waiting = BTreeSet::new();
        let mut silent = BTreeMap::new();
        let stopped = self.stopped.clone();
        let keep = async {
            loop {
                if let Err(error) = self.settle(&mut waiting).await {
                    tracing::debug!(%error, "a change of role could not be carried out; it is tried again");
                }
                if let Err(error) = self.drop_abandoned(&mut silent).await {
                    tracing::debug!(%error, "a new member that is gone is a learner still");
                }
                tokio::select! {
                    () = self.due.notified() => {}
                    () = tokio::time::sleep(RECORD_INTERVAL) => {}
                }
            }
        };
        // An interrupted step is either recorded or not, and planning continues from both.
        stopped.run_until_cancelled(keep).await;
    }

    /// Plans and carries out steps until none is due.
    async fn settle(&self, waiting: &mut BTreeSet<String>) -> Result<(), StepError> {
        for _ in 0..MAX_ROUNDS {
            // No node may become a voter between the plan and the change of its record.
            let still = self.raft_node.hold_membership().await;
            let members = self.raft_node.members();
            let plan = self
                .core
                .read(|state| plan_roles(state, &members, self.core.feature_level));
            tell_waiting(waiting, plan.waiting);
            if plan.steps.is_empty() {
                return Ok(());
            }
            let mut change = None;
            for step in plan.steps {
                match step {
                    RoleStep::Propose(op) => self.propose(*op).await?,
                    // The last step, if there is one.
                    other => change = Some(other),
                }
            }
            drop(still);
            match change {
                Some(RoleStep::RemoveMember { raft_id }) => {
                    self.raft_node.remove_member(raft_id).await?;
                }
                Some(RoleStep::TransferLeadership { to }) => {
                    tracing::info!(
                        "this manager leads and is to become a worker; another takes over"
                    );
                    self.raft_node.transfer_leadership(Some(to)).await?;
                }
                Some(RoleStep::Propose(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Removes learners whose join was abandoned.
    async fn drop_abandoned(
        &self,
        silent: &mut BTreeMap<RaftId, Instant>,
    ) -> Result<(), MembershipError> {
        let members = self.raft_node.members();
        for raft_id in abandoned(silent, &members, Instant::now()) {
            tracing::warn!(
                raft_id,
                "a manager began to join and is not there any more; it is no member"
            );
            self.raft_node.remove_member(raft_id).await?;
        }
        Ok(())
    }

    async fn propose(&self, op: waxseal_cluster::objects::command::Op) -> Result<(), StepError> {
        match self.core.propose_as("roles", op).await {
            Ok(_) => Ok(()),
            Err(ProposeError::Refused(refusal)) => {
                tracing::debug!(%refusal, "a planned change of role was refused");
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Learners that have been silent ever since they were first seen so.
fn abandoned(
    silent: &mut BTreeMap<RaftId, Instant>,
    members: &[MemberView],
    now: Instant,
) -> Vec<RaftId> {
    let learners = members
        .iter()
        .filter(|member| !member.voter && !member.reachable);
    let learners: BTreeSet<_> = learners.map(|member| member.raft_id).collect();
    silent.retain(|raft_id, _| learners.contains(raft_id));
    let is_given_up = |raft_id: &RaftId| {
        let since = *silent.entry(*raft_id).or_insert(now);
        now.saturating_duration_since(since) >= ABANDONED_AFTER
    };
    learners.into_iter().filter(is_given_up).collect()
}

/// Logs once for each node that its demotion has to wait.
fn tell_waiting(known: &mut BTreeSet<String>, waiting: Vec<String>) {
    let waiting: BTreeSet<String> = waiting.into_iter().collect();
    for node in waiting.difference(known) {
        tracing::warn!(
            %node,
            "a demotion waits: without this manager the others that are reachable are no quorum"
        );
    }
    *known = waiting;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(raft_id: RaftId, voter: bool, reachable: bool) -> MemberView {
        MemberView {
            raft_id,
            node_id: format!("n{raft_id}"),
            addr: "192.0.2.1:2377".to_owned(),
            voter,
            leader: raft_id == 1,
            reachable,
        }
    }

    #[test]
    fn a_silent_learner_is_dropped_after_a_while() {
        let mut silent = BTreeMap::new();
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let members = [
            member(1, true, true),
            member(2, true, false),
            member(3, false, true),
            member(4, false, false),
        ];
        assert!(abandoned(&mut silent, &members, at(0)).is_empty());
        assert!(abandoned(&mut silent, &members, at(19)).is_empty());
        assert_eq!(abandoned(&mut silent, &members, at(20)), [4]);
        // It answered, and the time starts again.
        let back = [member(4, false, true)];
        assert!(abandoned(&mut silent, &back, at(21)).is_empty());
        assert!(abandoned(&mut silent, &members, at(22)).is_empty());
        assert_eq!(abandoned(&mut silent, &members, at(42)), [4]);
    }
}
