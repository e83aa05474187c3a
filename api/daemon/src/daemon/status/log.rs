//! Logs the state of the node and its tasks.

use waxseal_api::health::{code, with_fix};
use waxseal_cluster::objects::TaskStatus;

use crate::daemon::Daemon;

/// A separate log target that is enabled at every level, since an operator asked for the report.
const TARGET: &str = "waxseal_report";

impl Daemon {
    /// Logs the state of the node, its manager, its session, and its tasks.
    pub(crate) fn report(&self) {
        let local = self.local_node();
        let (state, node, address) = (local.state, &local.node_id, &local.node_addr);
        tracing::info!(target: TARGET, ?state, %node, %address, error = %local.error, "node status");
        for problem in local.problems.iter().filter(|it| code(it).is_some()) {
            tracing::info!(target: TARGET, "{}", with_fix(problem));
        }
        if let Some(group) = self.manager_group() {
            let leader = group.leader.as_deref().unwrap_or("none");
            let (members, behind) = (group.members.len(), group.lag);
            tracing::info!(target: TARGET, leader, members, behind, "manager status");
        }
        if let Some(agent) = self.view().agent.as_ref() {
            let agent = agent.borrow();
            let (session, running) = (&agent.session, agent.running_tasks);
            tracing::info!(target: TARGET, ?session, running, "agent status");
        }
        let Some(tasks) = self.tasks() else {
            return tracing::info!(target: TARGET, "the node is starting, joining, leaving, or being unlocked");
        };
        for (task, status) in tasks {
            let TaskStatus { message, err, .. } = &status;
            tracing::info!(target: TARGET, %task, state = ?status.state(), message, err, "task status");
        }
    }
}
