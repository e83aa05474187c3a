//! Deletes tasks that are marked for removal, and trims old task history.

use std::cmp::Reverse;

use time::OffsetDateTime;

use super::{
    changes::Changes,
    scheduler::old_workers::last_on_old_worker,
    shortfall::crash_evidence,
    task::{created_at, exited_on_its_own, status_time},
    versions::awaits_verdict,
};
use crate::{
    State, is_final,
    objects::{
        NodeState, Service, Task, TaskState, TaskStatus, nodes::node_state, service_spec::Mode,
        tasks::is_wanted,
    },
    observed_state, timestamp, version_of,
};

/// Default number of tasks kept for each slot, including the running one (swarmkit's default).
const DEFAULT_RETENTION: i64 = 5;
/// Maximum number of tasks kept per slot, regardless of the configured limit.
pub(super) const MAX_HISTORY: u64 = 1_000;

/// Returns the number of tasks to keep per slot, including the running one.
pub(super) fn retention(state: &State) -> u64 {
    let cluster = state.cluster();
    let orchestration = cluster.and_then(|cluster| cluster.spec().orchestration.as_ref());
    let limit = orchestration.map_or(DEFAULT_RETENTION, |settings| {
        settings.task_history_retention_limit
    });
    // A negative value means unlimited.
    u64::try_from(limit).map_or(MAX_HISTORY, |limit| limit.min(MAX_HISTORY))
}

/// Deletes a task that is marked for removal once it has terminated, or if it was never assigned.
/// If its node is gone or down, the task is first marked as orphaned. This is safe because a node
/// that reconnects stops any task that is no longer assigned to it.
pub(super) fn reap_task(state: &State, task: &Task, now: OffsetDateTime, changes: &mut Changes) {
    if is_final(task) || observed_state(task) < TaskState::Assigned {
        changes.remove(task);
        return;
    }
    let node = state.node(&task.node_id);
    if node.is_none_or(|node| node_state(node) == NodeState::Down) {
        changes.set_status(task, orphaned(task, now));
    }
}

/// Returns true if a task that is marked for removal stays in the history, because it exited before
/// a scale-down removed its slot. Its status and logs may be why the service was scaled down.
pub(super) fn is_retired(state: &State, task: &Task) -> bool {
    let service = state.service(&task.service_id);
    let mode = service.and_then(|service| service.spec().mode.as_ref());
    matches!(mode, Some(Mode::Replicated(_)))
        && exited_on_its_own(task)
        && !state.is_in_removed_network(task)
}

/// Deletes the retired tasks among a slot's `leaving` tasks when newer `tasks` need their place in
/// the history. If the slot isn't in use, they last until the service changes again.
pub(super) fn trim_retired(
    state: &State,
    service: &Service,
    tasks: &[&Task],
    leaving: &[&Task],
    changes: &mut Changes,
) {
    let mut retired: Vec<_> = leaving.iter().filter(|it| is_retired(state, it)).collect();
    retired.sort_by_key(|task| Reverse(created_at(task)));
    for (newer, task) in (tasks.len() as u64..).zip(retired) {
        let is_obsolete = tasks.is_empty() && version_of(task.meta.as_ref()) < service.spec_changed;
        if (is_obsolete || newer >= retention(state)) && changes.has_capacity() {
            changes.remove(task);
        }
    }
}

/// Returns the status for a task that no node will ever report on again.
pub(super) fn orphaned(task: &Task, now: OffsetDateTime) -> TaskStatus {
    TaskStatus {
        timestamp: Some(timestamp(now)),
        applied_at: Some(timestamp(now)),
        state: TaskState::Orphaned as i32,
        message: "the task's node was removed or has been down for too long".to_owned(),
        ..task.status().clone()
    }
}

/// Deletes a slot's oldest terminated tasks that exceed the limit. Always keeps the newest task
/// and, if nothing is running, the task that terminated last. The next plan needs these to
/// determine the slot's state. Also keeps the `needed` tasks, the failures that reveal a crash loop,
/// and any task whose exit may still cause the leader to reject a version. Returns when to trim the
/// slot again.
pub(super) fn trim_history<'a>(
    state: &State,
    tasks: &[&'a Task],
    mut needed: Vec<&'a Task>,
    retention: u64,
    now: OffsetDateTime,
    changes: &mut Changes,
) -> Option<OffsetDateTime> {
    let kept = usize::try_from(retention.max(1)).unwrap_or(usize::MAX);
    if tasks.len() <= kept {
        return None;
    }
    let mut newest_first = tasks.to_vec();
    newest_first.sort_by_key(|task| Reverse((created_at(task), !is_final(task))));
    let is_over = |task: &Task| {
        let never_began = !is_wanted(task) && observed_state(task) < TaskState::Assigned;
        is_final(task) || never_began
    };
    if tasks.iter().all(|task| is_over(task)) {
        needed.extend(tasks.iter().max_by_key(|task| status_time(task)));
    }
    let oldest_first: Vec<_> = newest_first.iter().rev().copied().collect();
    let (failures, needed_until) = crash_evidence(state, &oldest_first, now);
    needed.extend(failures);
    needed.extend(last_on_old_worker(state, tasks));
    let attempts = tasks.iter().map(|task| attempts_kept(task)).max();
    let surplus = (newest_first.iter().skip(attempts.unwrap_or(1)).rev())
        .filter(|task| is_over(task) && !needed.iter().any(|other| other.id == task.id))
        .take(tasks.len() - kept);
    for task in surplus.filter(|task| !awaits_verdict(state, task)) {
        if !changes.has_capacity() {
            break;
        }
        changes.remove(task);
    }
    needed_until
}

/// Returns how many of the newest tasks must be kept to enforce the limit on restart attempts.
fn attempts_kept(task: &Task) -> usize {
    let restart = task.spec().restart.as_ref();
    let attempts = restart.map_or(0, |policy| policy.max_attempts);
    usize::try_from(attempts.min(MAX_HISTORY - 1) + 1).unwrap_or(usize::MAX)
}
