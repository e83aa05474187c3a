//! Checks that the remaining managers are ready for a demotion, and explains why one is waiting.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use waxseal_cluster::{
    State,
    objects::NodeRole,
    plan::{MemberView, is_being_demoted, request_role},
    problem::{Cause, Problem},
    trust::unlock_key::is_reachable,
};
use waxseal_raft::{Condition, Lane, Leader, RaftId};
use waxseal_wire::{Reason, waxseal::ProbeRequest};

use crate::{
    context::{Core, component},
    error::{ProposeError, StartError},
    replica::Replica,
};

/// Timeout for a voter to store the committed entries and respond.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Replica {
    /// Returns the voters that have every committed entry and respond to a new request, each with
    /// its [`Replica::audit_gap_end`]. Runs on the leader, which is included.
    pub(crate) async fn confirm_voters(
        &self,
        core: &Core,
        members: &[MemberView],
    ) -> BTreeMap<RaftId, u64> {
        let committed = self.last_applied();
        let confirm = |raft_id: RaftId| async move {
            if raft_id == self.me.raft_id {
                return Some((raft_id, self.audit_gap_end(core)));
            }
            while self.matched(raft_id) < committed {
                sleep(POLL_INTERVAL).await;
            }
            let channel = self.peers.channel(raft_id, Lane::Control).await.ok()?;
            let request = ProbeRequest {
                header: Some(self.me.header(raft_id)),
                addr: String::new(),
            };
            let response = channel.raft().probe(request).await.ok()?;
            Some((raft_id, response.into_inner().audit_gap_end))
        };
        let voters = members
            .iter()
            .filter(|member| member.voter && member.reachable);
        let calls: Vec<_> = voters
            .map(|member| timeout(CONFIRM_TIMEOUT, confirm(member.raft_id)))
            .collect();
        join_all(calls)
            .await
            .into_iter()
            .flatten()
            .flatten()
            .collect()
    }

    /// Returns true if the leader has begun to remove this manager from the Raft group. That is the
    /// last entry that this manager receives.
    pub fn is_leaving(&self) -> bool {
        self.with_quorum(|quorum| {
            let next = quorum.membership.get_joint_config().last();
            next.is_some_and(|voters| !voters.contains(&quorum.me))
        })
    }

    /// Returns true if another manager confirms that this manager's demotion is complete.
    pub async fn is_removed(&self) -> bool {
        let rejection_by = |raft_id: RaftId| async move {
            let channel = self.peers.channel(raft_id, Lane::Control).await.ok()?;
            let request = ProbeRequest {
                header: Some(self.me.header(raft_id)),
                addr: String::new(),
            };
            Reason::of(&channel.raft().probe(request).await.err()?)
        };
        let others = self
            .peers
            .members()
            .into_iter()
            .filter(|(id, _)| *id != self.me.raft_id);
        let calls: Vec<_> = others
            .map(|(id, _)| timeout(CONFIRM_TIMEOUT, rejection_by(id)))
            .collect();
        self.is_leaving()
            && join_all(calls)
                .await
                .contains(&Ok(Some(Reason::RoleChanged)))
    }

    pub(crate) fn demotion_problems(&self, core: &Core) -> Vec<Problem> {
        // Without a leader, the state may be stale.
        if *self.leader.borrow() == Leader::None {
            return Vec::new();
        }
        let is_waiting = |member: &MemberView| {
            core.read(|state| {
                state
                    .node(&member.node_id)
                    .is_some_and(|node| is_being_demoted(node))
            })
        };
        let waiting = self.members().into_iter().filter(is_waiting);
        waiting
            .map(|member| self.describe_demotion(core, &member.node_id))
            .collect()
    }

    /// Explains what a node's demotion is waiting for.
    pub(crate) fn describe_demotion(&self, core: &Core, node_id: &str) -> Problem {
        let cause = Cause::DemotionWaiting {
            node_id: node_id.to_owned(),
        };
        let waiting = |text: String| cause.problem(text).about(node_id);
        let name = core.read(|state| {
            let node = state.node(node_id);
            node.map_or_else(|| node_id.to_owned(), |node| state.node_label(node))
        });
        if *self.leader.borrow() == Leader::None {
            return waiting(format!(
                "the demotion of {name} is not confirmed yet, because this manager can't find a leader"
            ));
        }
        let (members, conditions) = (self.members(), self.conditions.all());
        let remaining = members
            .iter()
            .filter(|member| member.voter && member.node_id != node_id);
        let problems: Vec<_> = core.read(|state| {
            remaining
                .filter_map(|member| problem(state, member, &conditions))
                .collect()
        });
        let reason = if problems.is_empty() {
            "they have not confirmed that they have the Raft log and the audit log, and that they \
             can elect a leader"
                .to_owned()
        } else {
            problems.join(" and ")
        };
        waiting(format!(
            "{name} is still a manager, and its demotion is waiting for the other managers because \
             {reason}"
        ))
    }
}

/// Returns the reason why the quorum can't rely on a member, if there is one.
fn problem(
    state: &State,
    member: &MemberView,
    conditions: &[(RaftId, Condition)],
) -> Option<String> {
    let node = state.node(&member.node_id)?;
    let name = state.node_label(node);
    if !is_reachable(node) {
        return Some(format!("{name} is not responding"));
    }
    let mut own = conditions.iter().filter(|(id, _)| *id == member.raft_id);
    own.find_map(|(_, condition)| match condition {
        Condition::DiskFull => Some(format!("the disk of {name} is full")),
        Condition::DiskFails => Some(format!("the disk of {name} is failing")),
        Condition::LogRemoved => Some(format!("the Raft log of {name} was deleted")),
        _ => None,
    })
}

/// Cancels the demotion of a manager that forces a new cluster, because it's now the only manager.
pub(crate) async fn cancel_own_demotion(core: &Core) -> Result<(), StartError> {
    let Some(op) = core.read(|state| request_role(state.node(&core.node_id)?, NodeRole::Manager))
    else {
        return Ok(());
    };
    match core.propose(component("force-new-cluster"), op).await {
        // A rejection must not block the recovery.
        Err(ProposeError::Refused(refusal)) => {
            tracing::warn!(%refusal, "failed to cancel this manager's demotion");
            Ok(())
        }
        outcome => outcome.map(drop).map_err(StartError::Bootstrap),
    }
}
