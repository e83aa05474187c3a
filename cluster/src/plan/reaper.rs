//! Deletes tasks that are marked for removal, and trims old task history.

use std::cmp::Reverse;

use time::OffsetDateTime;

use super::{
    changes::Changes,
    shortfall::crash_evidence,
    task::{created_at, status_time},
    versions::awaits_verdict,
};
use crate::{
    State, is_final,
    objects::{NodeState, Task, TaskState, TaskStatus, nodes::node_state, tasks::is_wanted},
    observed_state, timestamp,
};

/// Default number of tasks kept for each slot, including the running one (swarmkit's default).
const DEFAULT_RETENTION: i64 = 5;
/// Maximum number of tasks kept per slot, regardless of the configured limit.
pub(super) const MAX_HISTORY: u64 = 1_000;

/// Returns the number of tasks to keep per slot, including the running one.
pub(super) fn retention(state: &State) -> u64 {
    let spec = state.cluster().and_then(|cluster| cluster.spec.as_ref());
    let orchestration = spec.and_then(|spec| spec.orchestration.as_ref());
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

/// Returns the status for a task that no node will ever report on again.
pub(super) fn orphaned(task: &Task, now: OffsetDateTime) -> TaskStatus {
    TaskStatus {
        timestamp: Some(timestamp(now)),
        applied_at: Some(timestamp(now)),
        state: TaskState::Orphaned as i32,
        message: "the task's node was removed or has been down for too long".to_owned(),
        ..task.status.clone().unwrap_or_default()
    }
}

/// Deletes a slot's oldest terminated tasks that exceed the limit. Always keeps the newest task
/// and, if nothing is running, the task that terminated last. The next plan needs these to
/// determine the slot's state. Also keeps the failures that reveal a crash loop, and any task whose
/// exit may still cause the leader to reject a version. Returns when to trim the slot again.
pub(super) fn trim_history(
    state: &State,
    tasks: &[&Task],
    retention: u64,
    now: OffsetDateTime,
    changes: &mut Changes,
) -> Option<OffsetDateTime> {
    let kept = tasks.iter().map(|task| attempts_kept(task)).max();
    // With `start-first`, keep one extra task so that the old task doesn't push a restart attempt
    // out of the history.
    let newest = tasks.iter().map(|task| created_at(task)).max();
    let has_old = (tasks.iter()).any(|it| is_wanted(it) && Some(created_at(it)) < newest);
    let kept = (kept.unwrap_or(0) + u64::from(has_old))
        .max(retention)
        .max(1);
    let kept = usize::try_from(kept).unwrap_or(usize::MAX);
    if tasks.len() <= kept {
        return None;
    }
    let mut newest_first = tasks.to_vec();
    newest_first.sort_by_key(|task| Reverse((created_at(task), !is_final(task))));
    let is_over = |task: &Task| {
        let never_began = !is_wanted(task) && observed_state(task) < TaskState::Assigned;
        is_final(task) || never_began
    };
    let last_to_end = if tasks.iter().all(|task| is_over(task)) {
        tasks.iter().max_by_key(|task| status_time(task))
    } else {
        None
    };
    let oldest_first: Vec<_> = newest_first.iter().rev().copied().collect();
    let (failures, needed_until) = crash_evidence(&oldest_first, now);
    let is_last = |task: &Task| {
        last_to_end
            .into_iter()
            .chain(&failures)
            .any(|it| it.id == task.id)
    };
    let surplus = newest_first
        .iter()
        .skip(1)
        .rev()
        .filter(|task| is_over(task) && !is_last(task))
        .take(tasks.len() - kept);
    for task in surplus.filter(|task| !awaits_verdict(state, task)) {
        if !changes.has_capacity() {
            break;
        }
        changes.remove(task);
    }
    needed_until
}

/// Returns how many tasks must be kept to enforce the limit on restart attempts.
fn attempts_kept(task: &Task) -> u64 {
    let restart = task.spec.as_ref().and_then(|spec| spec.restart.as_ref());
    match restart.map_or(0, |policy| policy.max_attempts) {
        0 => 0,
        attempts => attempts.saturating_add(1).min(MAX_HISTORY),
    }
}
