//! Describes the conditions of logs and disks that the managers share through Raft.

use std::collections::BTreeSet;

use waxseal_cluster::{
    hostname,
    problem::{AffectedManager, Cause, Problem},
};
use waxseal_raft::{Condition, Leader, RaftId};

use crate::{context::Core, replica::Replica};

impl Replica {
    pub(super) fn problems_of_managers(&self, core: &Core) -> BTreeSet<Problem> {
        let (all, former_leader) = (self.conditions.all(), self.conditions.former_leader());
        if all.is_empty() && former_leader.is_none() {
            return BTreeSet::new();
        }
        let members = self.members();
        let member = |raft_id: RaftId| members.iter().find(|member| member.raft_id == raft_id);
        let name = |raft_id: RaftId| {
            let member = member(raft_id)?;
            let name = core.read(|state| {
                let node = state.node(&member.node_id)?;
                Some(hostname(node).to_owned())
            });
            let name = name.filter(|name| !name.is_empty());
            Some(match name {
                Some(name) => format!("{name} ({})", member.addr),
                None => member.addr.clone(),
            })
        };
        // A joining manager may not have all the data until the membership change is complete.
        let is_stored = self.with_quorum(|quorum| {
            let established = quorum.membership.get_joint_config().first();
            let mut voters = established.into_iter().flatten();
            voters.any(|raft_id| !all.contains(&(*raft_id, Condition::LogRemoved)))
        });
        let others: Vec<_> = members
            .iter()
            .filter(|member| member.raft_id != self.me.raft_id && !member.reachable)
            .filter_map(|member| name(member.raft_id))
            .collect();
        let is_writable = |id: &RaftId| members.iter().any(|it| it.raft_id == *id && it.writable);
        let others_can_write = *self.leader.borrow() != Leader::None
            && self.with_quorum(|quorum| quorum.is_reached(is_writable));
        let effect = if others_can_write {
            "it cannot store changes, and you should use another manager"
        } else {
            "changes may fail"
        };
        let former_leader = former_leader.map(|node_id| {
            let name = core.read(|state| Some(hostname(state.node(&node_id)?).to_owned()));
            let former_leader = name.filter(|name| !name.is_empty()).unwrap_or(node_id);
            Cause::RecreatedHere.problem(format!(
                "there are two swarms: `docker swarm init --force-new-cluster` was run here, but \
                 the previous swarm is still running with {former_leader} as its leader"
            ))
        });
        let problem = |(raft_id, condition): (RaftId, Condition)| {
            let is_own = raft_id == self.me.raft_id;
            let manager = if is_own {
                AffectedManager::This
            } else {
                AffectedManager::Other {
                    name: name(raft_id)?,
                }
            };
            let problem = match condition {
                // These have problems of their own.
                Condition::Unverified if is_own && self.owned_elsewhere().is_some() => return None,
                Condition::Recreated(_) if self.is_left_behind() => return None,
                Condition::Recreated(by) => return Some(recreated_elsewhere(name(by)?)),
                Condition::RolledBack(index) => Cause::LogRolledBack.problem(format!(
                    "the disk of {manager} was restored from an older copy, so its Raft log is \
                     missing acknowledged entries up to {index}, and it will not vote until it has \
                     them again"
                )),
                Condition::Diverged(index) => Cause::LogDiverged(manager.clone()).problem(format!(
                    "acknowledged changes were lost when the other managers continued from an \
                     older copy of a disk; only {manager} still has the Raft log entries up to \
                     {index}, and it isn't following a leader"
                )),
                Condition::Unverified => {
                    let unreachable = others.clone();
                    Cause::LogUnverified { unreachable }.problem(format!(
                        "the data directory of {manager} is a copy and may be missing acknowledged \
                         Raft log entries, so it will not vote until the other managers have \
                         responded"
                    ))
                }
                Condition::DiskFull => Cause::LogDiskFull
                    .problem(format!("the disk of {manager} is full, so {effect}")),
                Condition::DiskFails => Cause::LogDiskFails.problem(format!(
                    "cannot create files on the disk of {manager}, so {effect}"
                )),
                Condition::LogRemoved if is_own && !is_stored => Cause::OnlyLogRemoved.problem(
                    "this manager's Raft log files were removed or replaced while it was running, \
                     so it cannot acknowledge changes, and the only copy of the data is in its \
                     memory",
                ),
                Condition::LogRemoved => Cause::LogRemoved(manager.clone()).problem(format!(
                    "the Raft log files of {manager} were removed or replaced while it was running"
                )),
            };
            Some(if is_own {
                problem
            } else {
                problem.about(&member(raft_id)?.node_id)
            })
        };
        let problems = all.iter().copied().filter_map(problem);
        problems.chain(former_leader).collect()
    }
}

fn recreated_elsewhere(name: String) -> Problem {
    let text = format!(
        "there are two swarms: `docker swarm init --force-new-cluster` was run on manager {name}, \
         but this swarm is still running"
    );
    Cause::RecreatedElsewhere { name }.problem(text)
}
