//! Decides whether a task gets the current versions, and how. The plans and the status output use
//! the same decision.

use waxseal_secrets::{Kind, Mode, OnFailure};

use super::{ServiceView, changed_after};
use crate::{
    State, held_version,
    objects::{
        NodeState, Service, Task, TaskState,
        nodes::node_state,
        tasks::{is_job, is_wanted},
        update_status,
    },
    observed_state,
    plan::is_current,
    versions::{Doubt, can_change, is_confirmed, objects_of, order_number, order_problem},
    wanted_version,
};

/// Whether a task has the current version of a secret or config, and if not, what happens next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// It holds the current version.
    Current,
    /// It is starting with the current version.
    Starting,
    /// Its files will change in place.
    InPlace,
    /// It will be replaced.
    Replaced,
    /// It was told to stop.
    Stopping,
    /// It will get the version when its node reconnects.
    Offline,
    /// Its files haven't been checked since a restore.
    Unchecked,
    /// It holds data that is newer than the managers', and keeps it until an operator decides.
    Newer,
    /// Its service keeps the versions that each task started with.
    Pinned,
    /// Its files can't change in place, and its service doesn't allow replacing it.
    Unable,
    /// Another task failed with a version that this task lacks.
    Paused,
    /// It must be replaced, but the update of its service is paused.
    UpdatePaused,
}

impl Outlook {
    /// Returns true if the task gets the version, or ends, without any action by an operator.
    pub fn is_pending(self) -> bool {
        use Outlook::{InPlace, Offline, Replaced, Starting, Stopping, Unchecked};
        matches!(
            self,
            Starting | InPlace | Replaced | Stopping | Offline | Unchecked
        )
    }
}

/// The outlook of a task that hasn't ended, for one of its secrets or configs.
pub fn outlook(state: &State, task: &Task, kind: Kind, id: &str) -> Outlook {
    let doubts = state.doubts(task);
    let current = state.current_version(kind, id);
    let may_change = wanted_version(task, id) != current
        || state.is_unchecked(task)
        || state.order_for_node(task).0 != 0
            && !is_confirmed(task)
            && order_problem(task).is_none()
            && can_change(state, task);
    let is_doubted = doubts.iter().any(|(_, doubted, _)| *doubted == id);
    if held_version(task, id) == current && !may_change && !is_doubted {
        let has_files = observed_state(task) == TaskState::Running
            || order_number(task) != 0 && is_confirmed(task);
        return if has_files {
            Outlook::Current
        } else {
            Outlook::Starting
        };
    }
    let Some(service) = state.service(&task.service_id).filter(|_| is_wanted(task)) else {
        return Outlook::Stopping;
    };
    match ServiceView::new(state, service).method(task) {
        Outlook::Replaced if is_update_paused(state, service) => Outlook::UpdatePaused,
        Outlook::InPlace if !task.node_id.is_empty() && !is_reachable(state, task) => {
            Outlook::Offline
        }
        method => method,
    }
}

/// Returns true if an update must replace the task because of its secrets and configs.
pub fn is_replaced(state: &State, service: &Service, task: &Task) -> bool {
    !state.holds_current_versions(task)
        && ServiceView::new(state, service).method(task) == Outlook::Replaced
}

pub(super) fn is_reachable(state: &State, task: &Task) -> bool {
    let node = state.node(&task.node_id);
    node.is_some_and(|node| node_state(node) == NodeState::Ready)
}

/// Returns true if the service's update is paused, and a newer version doesn't resume it.
fn is_update_paused(state: &State, service: &Service) -> bool {
    use update_status::State::{Paused, RollbackPaused};
    let status = service.update_status.as_ref();
    let has_old_spec = || {
        let mut tasks = state
            .tasks_of_service(&service.id)
            .filter(|task| is_wanted(task));
        tasks.any(|task| !is_current(service, task, state.node(&task.node_id).map(|node| &**node)))
    };
    status.is_some_and(|status| matches!(status.state(), Paused | RollbackPaused))
        && (!changed_after(state, service) || has_old_spec())
}

impl ServiceView<'_> {
    /// How a task gets the current versions that it lacks.
    pub(super) fn method(&self, task: &Task) -> Outlook {
        if observed_state(task) < TaskState::Assigned {
            return Outlook::InPlace;
        }
        match self.state.doubts(task).first() {
            Some((.., Doubt::Unchecked)) => return Outlook::Unchecked,
            Some((.., Doubt::Newer)) => return Outlook::Newer,
            None => {}
        }
        let has_started = observed_state(task) >= TaskState::Starting;
        let has_given_up = order_problem(task).is_some_and(|report| report.impossible)
            && self.state.has_current_order(task);
        let is_able = can_change(self.state, task) && !has_given_up;
        let kept = match self.mode(task) {
            Mode::Pin => Some(Outlook::Pinned),
            _ if has_started && self.is_held_back(task) => return Outlook::Paused,
            Mode::Automatic | Mode::InPlace if is_able => return Outlook::InPlace,
            Mode::InPlace => Some(Outlook::Unable),
            Mode::Automatic | Mode::Rolling => None,
        };
        // Replacing a task that hasn't started costs nothing, and leaves no doubt about its files.
        match kept {
            Some(kept) if has_started || is_job(self.service) => kept,
            // A job would repeat its work.
            None if is_job(self.service) => Outlook::Unable,
            _ => Outlook::Replaced,
        }
    }

    /// A deploy replaces tasks by default, because most programs read their files only once.
    fn mode(&self, task: &Task) -> Mode {
        let has_no_rules = self.rules.mode == Mode::Automatic && self.rules.signal.is_none();
        if has_no_rules && !is_job(self.service) && self.lacks_deployed_version(task) {
            Mode::Rolling
        } else {
            self.rules.mode
        }
    }

    pub(super) fn lacks_deployed_version(&self, task: &Task) -> bool {
        objects_of(task).any(|(kind, id)| {
            let history = self.state.history(kind, id);
            history.is_some_and(|of| of.has_deploy_between(held_version(task, id), of.present))
        })
    }

    /// Returns true if the task lacks a current version that has been rejected.
    fn is_held_back(&self, task: &Task) -> bool {
        self.rules.on_failure != OnFailure::Continue
            && objects_of(task).any(|(kind, id)| {
                let history = self.state.history(kind, id);
                history.is_some_and(|of| {
                    of.is_rejected(of.present) && held_version(task, id) != of.present
                })
            })
    }
}
