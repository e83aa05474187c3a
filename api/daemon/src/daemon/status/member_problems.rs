//! Checks this node's membership: its state, its manager, and its agent.

use waxseal_agent::{AgentStatus, RejoinStatus};
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::{
    State, hostname,
    objects::Node,
    problem::{Attempt, Cause, Obstacle, Problem},
    rounded_duration, timestamp,
    trust::{rejoin, unlock_key},
};
use waxseal_manager::{Leader, Manager};

use super::{expiry, view::View};
use crate::daemon::Daemon;

impl Daemon {
    pub(super) fn member_problems(&self, view: &View, agent: Option<&AgentStatus>) -> Vec<Problem> {
        let mut problems = Vec::from_iter(view.failure.clone());
        problems.extend(self.state_detail(view).map(Problem::from));
        problems.extend(expiry::problems(view, self.now()));
        if let Some(local) = &view.node_runtime {
            problems.extend(local.address_problem());
            problems.extend(local.start_error().map(|error| Problem {
                text: format!("this node's manager is not running: {error}"),
                ..error
            }));
        }
        problems.extend(view.left_behind());
        let manager = view.manager();
        problems.extend(manager.iter().flat_map(|it| self.manager_problems(it)));
        if let Some(agent) = agent {
            let mut links = link_problems(manager.as_deref(), agent);
            for link in &mut links {
                if matches!(
                    link.cause,
                    Cause::Link {
                        attempt: Attempt::Renewal,
                        ..
                    }
                ) {
                    link.deadlines = expiry::renewal_deadline(view, self.now())
                        .into_iter()
                        .collect();
                }
            }
            problems.extend(links);
            problems.extend_from_slice(&agent.ignored);
        }
        problems
    }

    /// Returns what the next steps depend on, if the node's state alone doesn't determine them.
    fn state_detail(&self, view: &View) -> Option<Cause> {
        match (view.state, view.manager()) {
            _ if view.is_moving => Some(Cause::Takeover),
            (LocalNodeState::Locked, _) => {
                let file = self.context.storage.node_file().ok()?;
                let others = file.managers.iter().filter(|it| it.node_id != file.node_id);
                let managers = others.count() + 1;
                (managers > 1).then_some(Cause::Locked { managers })
            }
            // A joining node would have manager addresses.
            (LocalNodeState::Pending, _) if view.remotes.is_empty() => Some(Cause::Loading),
            (_, Some(manager)) if manager.raft.missed_its_demotion() => Some(Cause::MissedDemotion),
            (_, Some(manager)) => {
                let overdue = Vec::from_iter(manager.raft.overdue_managers());
                (!overdue.is_empty()).then_some(Cause::OverdueManagers(overdue))
            }
            (LocalNodeState::Pending | LocalNodeState::Active, None) => {
                self.is_joining_voter(view).then_some(Cause::JoiningVoter)
            }
            _ => None,
        }
    }

    fn manager_problems(&self, manager: &Manager) -> Vec<Problem> {
        let mut problems = manager.read(unlock_key::problems);
        let owner = manager.raft.owned_elsewhere();
        problems.extend(owner.map(|text| Cause::IdentityInUse.problem(text)));
        problems.extend(manager.clock_problem());
        problems.extend(clones(manager, &timestamp(self.now())));
        let weakness = manager.read(State::cipher_weakness);
        problems.extend(weakness.map(|text| Cause::MemoryUnprotected.problem(text)));
        problems.extend(manager.problems());
        problems.extend(manager.failing_loops().into_iter().map(|it| {
            let (name, time) = (it.name, rounded_duration(it.failing_for));
            let text = format!("this leader has not been {name} for {time}: {}", it.error);
            Cause::LeaderLoopFailing.problem(text)
        }));
        if manager.raft.has_slow_disk() {
            let text = "this manager's disk is so slow that it delays changes and elections";
            problems.push(Cause::SlowDisk.problem(text));
        }
        problems
    }
}

/// Returns this node's failed attempts to work with the managers.
fn link_problems(manager: Option<&Manager>, agent: &AgentStatus) -> Vec<Problem> {
    let has_leader = manager.is_some_and(|it| *it.raft.leader().borrow() != Leader::None);
    let is_rejoining = agent.renewal.rejoin_reason.is_some();
    let mut session = agent.session.error().cloned();
    let is_refused = manager.is_some_and(|it| it.raft.is_refused()) && !has_leader && !is_rejoining;
    if is_refused && !session.as_ref().is_some_and(|it| it.cause.is_rejection()) {
        let cause = Cause::Link {
            attempt: Attempt::Session,
            obstacle: Obstacle::Rejected,
            is_manager: true,
        };
        session = Some(cause.problem(
            "no session with a manager: the managers reject this node because its certificate was \
             revoked or the node was removed",
        ));
    }
    let waiting = match &agent.rejoin {
        Some(RejoinStatus::Waiting(problem)) => Some(problem.clone()),
        _ => None,
    };
    let mut problems = Vec::from_iter(session.into_iter().chain(agent.renewal.error.clone()));
    if let Some(waiting) = waiting {
        // Only the request with a token gets the command that approves it.
        problems.retain(|it| it.obstacle() != Some(&Obstacle::AwaitsApproval));
        problems.push(waiting);
    }
    // A rejection isn't final if this manager has a leader, or if a rejoin may still succeed.
    for problem in problems.iter_mut().filter(|it| it.cause.is_rejection()) {
        match &mut problem.cause {
            Cause::Link { obstacle, .. } if has_leader => *obstacle = Obstacle::Other,
            Cause::Link {
                attempt: Attempt::Session,
                obstacle,
                ..
            } if is_rejoining => {
                *obstacle = Obstacle::NeedsCertificate;
            }
            _ => {}
        }
    }
    problems
}

/// Returns the nodes whose identity is in use by a second host or an old disk copy.
fn clones(manager: &Manager, now: &prost_types::Timestamp) -> Vec<Problem> {
    let problem = |node: &Node| {
        let clone = rejoin::possible_clone(node, now);
        let from = clone.map_or_else(String::new, |clone| {
            format!(" (a host at {} is using its identity)", clone.addr)
        });
        let text = format!(
            "node {} ({}) may have been cloned or restored from a backup{from}",
            node.id,
            hostname(node)
        );
        Cause::PossibleClone.problem(text).about(&node.id)
    };
    manager.read(|state| rejoin::active_clones(state, now).map(problem).collect())
}
