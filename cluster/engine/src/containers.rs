//! Compares the engine's containers with the task statuses that the engine has reported.
//!
//! An engine reports a paused container as running. If someone renames a container, the engine
//! reports that the task has stopped, but leaves the container running.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use waxseal_cluster::{
    objects::{ContainerProblem, Task, TaskState, container_problem::Kind},
    plan::{is_attachment, is_wanted},
    task_name,
};
use waxseal_wire::assignments::AssignedSet;

use crate::{context::GateContext, docker::TaskContainer};

const INTERVAL: Duration = Duration::from_secs(5);
/// An engine sends an event before it updates its list of containers.
const EVENT_DELAY: Duration = Duration::from_millis(200);
/// Each event causes a second check after this interval, in case the list was still out of date.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A status can lag behind its container, so a container must be missing or left running for this
/// long. This exceeds the default grace period.
const CONFIRMATION_TIME: Duration = Duration::from_secs(15);

/// Keeps the list of problems current. Never returns.
pub(crate) async fn watch(context: Arc<GateContext>) {
    let mut history = History::default();
    let mut interval = INTERVAL;
    loop {
        let due = Instant::now() + interval;
        let closed = context.session.lock().as_ref().map(|it| it.closed.clone());
        // Subscribe first, so that a change during the check isn't missed.
        let change = if closed.as_ref().is_some_and(|token| !token.is_cancelled()) {
            timeout_at(due, context.docker.next_manual_change())
                .await
                .ok()
                .flatten()
        } else {
            None
        };
        if let Some(found) = check(&context, &mut history).await
            && *context.container_problems.borrow() != found
        {
            context.container_problems.send_replace(found);
        }
        interval = tokio::select! {
            // Unsubscribe when the session ends, so that the engine can shut down promptly.
            Some(()) = async { closed?.run_until_cancelled(change?).await? } => {
                sleep(EVENT_DELAY).await;
                RECHECK_INTERVAL
            }
            () = sleep_until(due) => INTERVAL,
        };
    }
}

/// Returns `None` if a connected engine didn't list its containers.
async fn check(context: &GateContext, history: &mut History) -> Option<Vec<ContainerProblem>> {
    // During a takeover or `takeover back`, another cluster may own the containers.
    let is_moving = !context.former_roots().is_empty() || context.release.lock().is_some();
    if is_moving {
        context.has_checked_tasks.store(true, Ordering::Relaxed);
    }
    if is_moving || !context.status.borrow().connected {
        history.0.clear();
        return Some(Vec::new());
    }
    let containers = context.docker.running_tasks().await.ok()?;
    let assigned = context.cluster.borrow().assigned.clone();
    let state = |task: &Task| context.statuses.latest(task).state();
    let found = assigned.map(|it| compare(&it, state, &containers));
    if found
        .as_ref()
        .is_some_and(|all| all.iter().all(|it| it.kind() != Kind::Missing))
    {
        context.has_checked_tasks.store(true, Ordering::Relaxed);
    }
    let found = found.unwrap_or_default();
    let is_renamed = |id: &str| containers.get(id).is_some_and(|it| it.is_renamed);
    Some(history.confirm(found, is_renamed, Instant::now()))
}

fn compare(
    assigned: &AssignedSet,
    state: impl Fn(&Task) -> TaskState,
    containers: &BTreeMap<String, TaskContainer>,
) -> Vec<ContainerProblem> {
    let listed = containers.iter().filter_map(|(id, container)| {
        let task = assigned.tasks.get(id);
        let kind = match task.filter(|task| state(task) <= TaskState::Running) {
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
            service_id: container.service_id.clone(),
        })
    });
    let missing = (assigned.tasks.values())
        .filter(|task| {
            is_wanted(task) && !is_attachment(task) && !containers.contains_key(&task.id)
        })
        .filter(|task| state(task) == TaskState::Running)
        .map(|task| ContainerProblem {
            kind: Kind::Missing.into(),
            task_id: task.id.clone(),
            task_name: task_name(task),
            container_id: String::new(),
            service_id: task.service_id.clone(),
        });
    let mut problems: Vec<_> = listed.chain(missing).collect();
    // The leader keeps only the start of a long list, so outages come first.
    problems.sort_by_key(|problem| problem.kind);
    problems
}

/// The time at which each problem will be confirmed if it persists, by task ID and kind.
#[derive(Default)]
struct History(BTreeMap<(String, Kind), Instant>);

impl History {
    /// Records a check, and returns the problems that can't be explained by a late status.
    fn confirm(
        &mut self,
        mut found: Vec<ContainerProblem>,
        is_renamed: impl Fn(&str) -> bool,
        now: Instant,
    ) -> Vec<ContainerProblem> {
        let before = std::mem::take(&mut self.0);
        found.retain(|problem| {
            let key = (problem.task_id.clone(), problem.kind());
            // The engine never stops a renamed container, so there is nothing to wait for.
            let is_certain = problem.kind() == Kind::Paused || is_renamed(&problem.task_id);
            let later = before.get(&key).copied().unwrap_or(now + CONFIRMATION_TIME);
            let confirmed_at = if is_certain { now } else { later };
            self.0.insert(key, confirmed_at);
            now >= confirmed_at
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
            assert_eq!(
                found.first().map(|problem| problem.kind()),
                expected,
                "{state:?}"
            );
        }
    }

    #[test]
    fn a_renamed_container_is_still_reported_when_its_task_ends() {
        let mut history = History::default();
        for kind in [
            Kind::LeftRunning,
            Kind::Renamed,
            Kind::LeftRunning,
            Kind::LeftRunning,
        ] {
            let mut found = problems(None, true);
            found[0].set_kind(kind);
            assert_eq!(history.confirm(found, |_| true, Instant::now()).len(), 1);
        }
    }

    #[test]
    fn a_late_status_is_not_a_problem() {
        let mut history = History::default();
        let mut now = Instant::now();
        for _ in 0..2 {
            for check in 0..20 {
                now += Duration::from_secs(1);
                let confirmed = history.confirm(problems(None, true), |_| false, now);
                assert_eq!(confirmed.is_empty(), check < 15);
            }
            assert!(history.confirm(Vec::new(), |_| false, now).is_empty());
        }
    }
}
