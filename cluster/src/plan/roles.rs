//! Roles: brings a node's desired role, its record and its membership of the Raft group together,
//! one durable step at a time.
//!
//! A node's role is in three places: its spec (the operator's request), its record (the role of its
//! next certificate, and its present permissions) and the Raft group (its vote). They change in
//! this order:
//!
//! - promotion: spec, record; then the node renews its certificate and joins the group;
//! - demotion: spec; then the leader removes it from the group; then the record; then the node
//!   renews its certificate.
//!
//! Thus every voter of the group is a manager on record. The plan only uses state and membership,
//! so a new leader continues where the former one stopped.

use std::cmp::Reverse;

use crate::{
    State,
    objects::{
        Cluster, ManagerStatus, Node, NodeObservation, NodeRole, ObserveNodes, Reachability,
        UpdateCluster, UpdateNode,
        command::Op,
        nodes::{desired_role, has_quorum},
    },
    state::feature_level::described_level,
};

/// A member of the Raft group as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// Its Raft id, used once.
    pub raft_id: u64,
    /// Its node id.
    pub node_id: String,
    /// Its address, `host:port`.
    pub addr: String,
    /// True for a voter, false for a learner.
    pub voter: bool,
    /// True for the leader.
    pub leader: bool,
    /// True if the leader has heard from it recently; always true for the leader itself.
    pub reachable: bool,
}

/// One step of [`RolesPlan`]; it may be repeated.
#[derive(Clone, Debug, PartialEq)]
pub enum RoleStep {
    /// Propose this operation. The state refuses it if the plan is outdated.
    Propose(Box<Op>),
    /// Remove this member from the Raft group.
    RemoveMember {
        /// Its Raft id.
        raft_id: u64,
    },
    /// Transfer the leadership, as this leader must leave the group; the next one removes it.
    TransferLeadership {
        /// Raft id of the next leader.
        to: u64,
    },
}

/// The steps of [`plan_roles`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RolesPlan {
    /// Steps in their order; after a failure, plan again. At most one of them changes the
    /// membership or the leader, and it is the last.
    pub steps: Vec<RoleStep>,
    /// Nodes whose demotion waits until enough of the other managers are reachable.
    pub waiting: Vec<String>,
}

/// Plans the steps from the present roles to the desired ones. The leader runs it.
///
/// `members` is the effective membership, including learners; `own_level` the feature level of this
/// binary. Without a leader among the members there is nothing to do.
///
/// Between this plan and a step that makes a node a worker on record, the caller must not let a
/// node join the group; see [`joins`].
pub fn plan_roles(state: &State, members: &[MemberView], own_level: u32) -> RolesPlan {
    let mut plan = RolesPlan::default();
    if !members.iter().any(|member| member.leader) {
        return plan;
    }
    plan.steps.extend(observations(state, members));
    plan.steps.extend(record_steps(state, members));
    plan.steps.extend(raised_level(state, own_level));
    membership_step(state, members, &mut plan);
    plan
}

/// Returns true if a node may join the Raft group now: it is a manager on record and should stay
/// one. This is checked when the join begins, and again when the learner becomes a voter, with no
/// step of the plan in between.
pub fn joins(state: &State, node_id: &str) -> bool {
    state.node(node_id).is_some_and(|node| {
        node.role() == NodeRole::Manager && desired_role(node) == NodeRole::Manager
    })
}

/// Returns true if the group without this member has a quorum that the leader reaches.
pub fn keeps_quorum(members: &[MemberView], raft_id: u64) -> bool {
    let rest = || {
        let voters = members.iter().filter(|member| member.voter);
        voters.filter(move |member| member.raft_id != raft_id)
    };
    let reachable = rest().filter(|member| member.reachable || member.leader);
    has_quorum(reachable.count(), rest().count())
}

/// One command for all manager statuses that differ from the leader's view.
fn observations(state: &State, members: &[MemberView]) -> Option<RoleStep> {
    let nodes: Vec<_> = state
        .nodes()
        .filter_map(|node| {
            let seen = manager_status(members, &node.id);
            (seen != node.manager_status).then(|| NodeObservation {
                node_id: node.id.clone(),
                not_a_member: seen.is_none(),
                manager_status: seen,
                ..NodeObservation::default()
            })
        })
        .collect();
    let observe = ObserveNodes { nodes };
    (!observe.nodes.is_empty()).then_some(RoleStep::Propose(Box::new(Op::ObserveNodes(observe))))
}

/// The manager status of a node; `None` for a node that is not a voter. Of two members of one node
/// it shows the reachable one.
fn manager_status(members: &[MemberView], node_id: &str) -> Option<ManagerStatus> {
    let voters = members.iter().filter(|member| member.voter);
    let own = voters.filter(|member| member.node_id == node_id);
    let member = own.max_by_key(|member| (member.leader, member.reachable))?;
    let reachability = if member.leader || member.reachable {
        Reachability::Reachable
    } else {
        Reachability::Unreachable
    };
    Some(ManagerStatus {
        raft_id: member.raft_id,
        addr: member.addr.clone(),
        leader: member.leader,
        reachability: reachability.into(),
    })
}

/// Changes the recorded role: to manager immediately, to worker once the node is not a member.
fn record_steps(state: &State, members: &[MemberView]) -> Vec<RoleStep> {
    let is_member = |node: &Node| members.iter().any(|member| member.node_id == node.id);
    let due = state.nodes().filter(|node| match desired_role(node) {
        NodeRole::Manager => node.role() == NodeRole::Worker,
        NodeRole::Worker => node.role() == NodeRole::Manager && !is_member(node),
    });
    let step = |node: &Node| {
        RoleStep::Propose(Box::new(Op::UpdateNode(UpdateNode {
            node_id: node.id.clone(),
            role: Some(desired_role(node).into()),
            ..UpdateNode::default()
        })))
    };
    due.map(|node| step(node)).collect()
}

/// The level of all managers on record, if it is above the cluster's.
fn raised_level(state: &State, own_level: u32) -> Option<RoleStep> {
    let cluster = state.cluster()?;
    let managers = state
        .nodes()
        .filter(|node| node.role() == NodeRole::Manager || desired_role(node) == NodeRole::Manager);
    let mut common = own_level;
    for node in managers {
        common = common.min(described_level(node)?);
    }
    if common <= cluster.feature_level {
        return None;
    }
    let raised = Cluster {
        feature_level: common,
        ..Cluster::clone(cluster)
    };
    Some(RoleStep::Propose(Box::new(Op::UpdateCluster(
        UpdateCluster {
            cluster: Some(raised),
            expected_version: crate::version_of(cluster.meta.as_ref()),
        },
    ))))
}

/// Removes at most one member at a time. Learners go first, then unreachable members, as each of
/// them improves the quorum of the others; the leader goes last.
fn membership_step(state: &State, members: &[MemberView], plan: &mut RolesPlan) {
    let mut leaving: Vec<_> = members
        .iter()
        .filter(|member| is_leaving(state, members, member))
        .collect();
    leaving.sort_by_key(|member| {
        (
            member.voter,
            member.reachable,
            member.leader,
            member.raft_id,
        )
    });
    for member in &leaving {
        if member.voter && !keeps_quorum(members, member.raft_id) {
            plan.waiting.push(member.node_id.clone());
            continue;
        }
        if !member.leader {
            // The record comes first, so that this member does not count for the demotion of
            // another meanwhile.
            plan.steps.extend(record_removal(state, members, member));
            let raft_id = member.raft_id;
            plan.steps.push(RoleStep::RemoveMember { raft_id });
            return;
        }
        let successors = members
            .iter()
            .filter(|other| other.voter && other.reachable && !other.leader);
        // Prefer a member that stays, as another one would have to transfer the leadership again.
        match successors.min_by_key(|other| (leaving.contains(other), Reverse(other.raft_id))) {
            Some(next) => {
                let to = next.raft_id;
                plan.steps.push(RoleStep::TransferLeadership { to });
                return;
            }
            None => plan.waiting.push(member.node_id.clone()),
        }
    }
}

/// The step that records that a node is not a member, unless it is one under another id or the
/// record already says so.
fn record_removal(state: &State, members: &[MemberView], member: &MemberView) -> Option<RoleStep> {
    state.node(&member.node_id)?.manager_status.as_ref()?;
    let mut others = members
        .iter()
        .filter(|other| other.raft_id != member.raft_id);
    if others.any(|other| other.node_id == member.node_id) {
        return None;
    }
    let gone = NodeObservation {
        node_id: member.node_id.clone(),
        not_a_member: true,
        ..NodeObservation::default()
    };
    let observe = ObserveNodes { nodes: vec![gone] };
    Some(RoleStep::Propose(Box::new(Op::ObserveNodes(observe))))
}

/// Returns true if a member must leave the group: its node was removed, is or becomes a worker, or
/// is in the group under a newer id.
fn is_leaving(state: &State, members: &[MemberView], member: &MemberView) -> bool {
    let Some(node) = state.node(&member.node_id) else {
        return true;
    };
    let is_manager = desired_role(node) == NodeRole::Manager && node.role() == NodeRole::Manager;
    let replaced = members.iter().any(|other| {
        let is_newer = other.raft_id != member.raft_id && other.node_id == member.node_id;
        is_newer && other.voter && (other.reachable || other.leader)
    });
    !is_manager || (replaced && !member.reachable && !member.leader)
}

#[cfg(test)]
#[path = "roles_tests.rs"]
mod tests;
