//! Reconciles a node's recorded role and Raft membership with its desired role, one durable step at
//! a time.
//!
//! A node's role is stored in three places: its spec (the operator's request), its record (its
//! current permissions and the role in its next certificate), and the Raft group (its vote). They
//! change in this order:
//!
//! - Promotion: the spec changes, then the record. The node renews its certificate and joins Raft.
//! - Demotion: the spec changes, the leader removes the node from Raft, and then the record
//!   changes. Finally, the node renews its certificate.
//!
//! As a result, every voter is recorded as a manager. The plan uses only the state and the
//! membership, so a new leader continues where the previous one stopped.

use std::cmp::Reverse;

use crate::{
    State,
    objects::{
        ManagerStatus, Node, NodeObservation, NodeRole, ObserveNodes, Reachability, UpdateNode,
        command::Op,
        nodes::{MemberView, desired_role, has_quorum, is_manager},
    },
    raise_level,
    state::feature_level::reported_feature_level,
};

/// One step of a [`RolesPlan`]. Steps are safe to repeat.
#[derive(Clone, Debug, PartialEq)]
pub enum RoleStep {
    /// Propose this operation. The state machine rejects it if the plan is outdated.
    Propose(Box<Op>),
    /// Remove this member from the Raft group.
    RemoveMember {
        /// Raft ID of the member to remove.
        raft_id: u64,
    },
    /// Transfer leadership because this leader must leave the group. The next leader removes it.
    TransferLeadership {
        /// Raft ID of the next leader.
        to: u64,
    },
}

/// The steps planned by [`plan_roles`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RolesPlan {
    /// Steps to run in order. If one fails, plan again. Only the last step can change the
    /// membership or the leader.
    pub steps: Vec<RoleStep>,
    /// Nodes whose demotion waits until enough of the other managers are reachable.
    pub waiting: Vec<String>,
}

/// Plans the steps from the current roles to the desired roles. Runs on the leader.
///
/// `members` is the effective membership, including learners. `own_level` is this binary's feature
/// level. The plan is empty if none of the members is the leader.
///
/// The caller must not let a node join the group between computing this plan and running a step
/// that records a node as a worker. See [`joins`].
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

/// Returns true if a node may join the Raft group, meaning that both its recorded and desired roles
/// are manager. This is checked when the join begins and again when the learner becomes a voter,
/// and no plan step may run in between.
pub fn joins(state: &State, node_id: &str) -> bool {
    state.node(node_id).is_some_and(|node| {
        node.role() == NodeRole::Manager && desired_role(node) == NodeRole::Manager
    })
}

/// Returns true if a node was asked to become a worker, but still has a manager's access.
pub fn is_being_demoted(node: &Node) -> bool {
    is_manager(node) && desired_role(node) == NodeRole::Worker
}

/// Returns the command that changes a node's desired role, or `None` if it already has that role.
pub fn request_role(node: &Node, role: NodeRole) -> Option<Op> {
    let mut spec = node.spec.clone().filter(|it| it.desired_role() != role)?;
    spec.set_desired_role(role);
    Some(Op::UpdateNode(UpdateNode {
        node_id: node.id.clone(),
        spec: Some(spec),
        ..UpdateNode::default()
    }))
}

/// Returns true if the leader could still commit entries after removing this member.
pub fn keeps_quorum(members: &[MemberView], raft_id: u64) -> bool {
    let rest = || {
        let voters = members.iter().filter(|member| member.voter);
        voters.filter(move |member| member.raft_id != raft_id)
    };
    let healthy = rest().filter(|member| (member.reachable || member.leader) && member.writable);
    has_quorum(healthy.count(), rest().count())
}

/// Returns one command that updates every manager status that differs from the leader's view.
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

/// Returns a node's manager status, or `None` if it is not a voter. If the node is in the group
/// twice, the reachable member is used.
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

/// Updates recorded roles. Promotions are immediate, but demotions wait until the node leaves Raft.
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

/// Raises the cluster's feature level if all recorded managers support a higher one.
fn raised_level(state: &State, own_level: u32) -> Option<RoleStep> {
    let cluster = state.cluster()?;
    let managers = state
        .nodes()
        .filter(|node| node.role() == NodeRole::Manager || desired_role(node) == NodeRole::Manager);
    let mut common = own_level;
    for node in managers {
        common = common.min(reported_feature_level(node)?);
    }
    (common > cluster.feature_level)
        .then(|| RoleStep::Propose(Box::new(raise_level(cluster, common))))
}

/// Removes at most one member at a time. Learners go first and unreachable members next, because
/// removing them helps the others keep a quorum. The leader goes last.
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
            // Update the node's record first, so that this member isn't counted toward the quorum
            // if another manager is demoted in the meantime.
            plan.steps.extend(record_removal(state, members, member));
            let raft_id = member.raft_id;
            plan.steps.push(RoleStep::RemoveMember { raft_id });
            return;
        }
        let successors = members
            .iter()
            .filter(|other| other.voter && other.reachable && other.writable && !other.leader);
        // Prefer a member that is staying, so that leadership isn't transferred twice.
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

/// Returns the step that records a node as no longer a member. Returns `None` if that is already
/// recorded, or if the node is also a member under another Raft ID.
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

/// Returns true if a member must leave the group because its node was removed, is or is becoming a
/// worker, or has rejoined under a newer Raft ID.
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
