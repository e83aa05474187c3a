//! Compares the engine's containers with the task statuses that the engine has reported.
//!
//! An engine reports a paused container as running. If someone renames a container, the engine
//! reports that the task has stopped, but leaves the container running.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::sleep;
use waxseal_cluster::{
    objects::{ContainerProblem, Task, TaskState, container_problem::Kind},
    plan::{is_attachment, is_wanted},
    task_name,
};
use waxseal_wire::assignments::AssignedSet;

use crate::{context::GateContext, docker::TaskContainer};

const INTERVAL: Duration = Duration::from_secs(5);
/// A status can lag behind its container, so a container must be missing or left running in this
/// many consecutive checks. That takes longer than the default grace period.
const CONFIRMATIONS: u32 = 4;

/// Keeps the list of problems current. Never returns.
pub(crate) async fn watch(context: Arc<GateContext>) {
    let mut history = History::default();
    loop {
        sleep(INTERVAL).await;
        if let Some(found) = check(&context).await {
            *context.container_problems.lock() = history.confirm(found);
        }
    }
}

/// Returns `None` if a connected engine didn't list its containers.
async fn check(context: &GateContext) -> Option<Vec<ContainerProblem>> {
    // During a takeover or `takeover back`, another cluster may own the containers.
    let is_moving = !context.former_roots().is_empty() || context.release.lock().is_some();
    if is_moving || !context.status.borrow().connected {
        return Some(Vec::new());
    }
    let containers = context.docker.running_tasks().await.ok()?;
    let assigned = context.cluster.borrow().assigned.clone();
    let state = |task: &Task| context.statuses.latest(task).state();
    Some(assigned.map_or_else(Vec::new, |it| compare(&it, state, &containers)))
}

fn compare(
    assigned: &AssignedSet,
    state: impl Fn(&Task) -> TaskState,
    containers: &BTreeMap<String, TaskContainer>,
) -> Vec<ContainerProblem> {
    let listed = containers.iter().filter_map(|(id, container)| {
        let task = assigned.tasks.get(id);
        let kind = match task.filter(|it| state(it) <= TaskState::Running) {
            None => Kind::LeftRunning,
            Some(_) if container.is_paused => Kind::Paused,
            Some(_) if container.is_renamed => Kind::Renamed,
            Some(_) => return None,
        };
        Some(ContainerProblem {
            kind: kind.into(),
            task_id: id.clone(),
            task_name: container.task_name.clone(),
            container_id: container.id.clone(),
        })
    });
    let missing = (assigned.tasks.values())
        .filter(|it| is_wanted(it) && !is_attachment(it) && !containers.contains_key(&it.id))
        .filter(|it| state(it) == TaskState::Running)
        .map(|task| ContainerProblem {
            kind: Kind::Missing.into(),
            task_id: task.id.clone(),
            task_name: task_name(task),
            container_id: String::new(),
        });
    let mut problems: Vec<_> = listed.chain(missing).collect();
    // The leader keeps only the start of a long list, so outages come first.
    problems.sort_by_key(|it| it.kind);
    problems
}

/// The number of consecutive checks that found each problem, by task ID and kind.
#[derive(Default)]
struct History(BTreeMap<(String, Kind), u32>);

impl History {
    /// Records a check, and returns the problems that can't be explained by a late status.
    fn confirm(&mut self, mut found: Vec<ContainerProblem>) -> Vec<ContainerProblem> {
        let before = std::mem::take(&mut self.0);
        found.retain(|problem| {
            let key = (problem.task_id.clone(), problem.kind());
            // The engine never stops a renamed container, so there is nothing to wait for.
            let is_lost = problem.kind() == Kind::LeftRunning
                && before.contains_key(&(problem.task_id.clone(), Kind::Renamed));
            let first = if is_lost { CONFIRMATIONS } else { 1 };
            let count = before.get(&key).map_or(first, |it| it.saturating_add(1));
            self.0.insert(key, count);
            count >= CONFIRMATIONS || matches!(problem.kind(), Kind::Paused | Kind::Renamed)
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(state: Option<TaskState>, has_container: bool) -> Vec<ContainerProblem> {
        let task = Task {
            id: "t".into(),
            desired_state: TaskState::Running.into(),
            ..Task::default()
        };
        let mut assigned = AssignedSet::default();
        (assigned.tasks).extend(state.map(|_| ("t".into(), Arc::new(task))));
        let container = has_container.then(|| ("t".into(), TaskContainer::default()));
        compare(
            &assigned,
            |_| state.unwrap(),
            &container.into_iter().collect(),
        )
    }

    #[test]
    fn a_container_must_run_exactly_while_its_task_does() {
        for (state, has_container, expected) in [
            (Some(TaskState::Running), false, Some(Kind::Missing)),
            (Some(TaskState::Shutdown), true, Some(Kind::LeftRunning)),
            (None, true, Some(Kind::LeftRunning)),
            (Some(TaskState::Running), true, None),
            (Some(TaskState::Starting), true, None),
            (Some(TaskState::Preparing), false, None),
            (Some(TaskState::Failed), false, None),
        ] {
            let found = problems(state, has_container);
            assert_eq!(found.first().map(|it| it.kind()), expected, "{state:?}");
        }
    }

    #[test]
    fn a_renamed_container_is_still_reported_when_its_task_ends() {
        let mut history = History::default();
        for kind in [Kind::Renamed, Kind::LeftRunning, Kind::LeftRunning] {
            let mut found = problems(None, true);
            found[0].set_kind(kind);
            assert_eq!(history.confirm(found).len(), 1);
        }
    }

    #[test]
    fn a_late_status_is_not_a_problem() {
        let mut history = History::default();
        for _ in 0..2 {
            for check in 1..=CONFIRMATIONS {
                let confirmed = history.confirm(problems(None, true));
                assert_eq!(confirmed.is_empty(), check < CONFIRMATIONS);
            }
            assert!(history.confirm(Vec::new()).is_empty());
        }
    }
}
