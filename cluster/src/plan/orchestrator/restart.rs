//! The restart supervisor, which decides when a slot without a running task gets a new one.
//!
//! Earlier attempts are read from the slot's history, which the reaper keeps as long as needed.

use time::{Duration, OffsetDateTime};

use super::{
    View,
    slot::{Slot, is_displaced},
};
use crate::{
    is_final,
    objects::{RestartPolicy, Task, TaskState, restart_policy::Condition, tasks::is_wanted},
    observed_state,
    plan::{
        reaper::MAX_HISTORY,
        task::{exited_on_its_own, status_time, updated_at},
        times::{after, clamped_duration},
        versions::held_withdrawn_version,
    },
};

/// Restart delay if the service doesn't set one (swarmkit's default).
const DEFAULT_DELAY: Duration = Duration::seconds(5);

/// The restart decision for a slot without a running task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestartDecision {
    /// No new task is created until the service changes.
    Never,
    /// A new task is due at this time.
    At(OffsetDateTime),
}

/// Decides whether and when to restart a slot whose last task has stopped or must stop.
///
/// A terminated task is replaced after the policy's delay. A task that was ordered to stop, or
/// whose node was removed, is down, or is drained, is replaced immediately. With condition `none`, a task is never replaced, even if
/// it lost its node, because it may have completed unnoticed.
pub(super) fn decide_restart(view: &View<'_>, slot: &Slot<'_>, last: &Task) -> RestartDecision {
    let policy = last.spec().restart.as_ref();
    let state = observed_state(last);
    let condition = policy.map_or(Condition::Any, RestartPolicy::condition);
    let again = match condition {
        Condition::None => false,
        Condition::OnFailure => state != TaskState::Complete,
        Condition::Any => true,
    };
    if !again || policy.is_some_and(|policy| is_exhausted(policy, slot, last)) {
        return RestartDecision::Never;
    }
    let ended = status_time(last);
    // A node can't bypass the delay by reporting a shutdown. If the order to stop came after the
    // report, it's the task's latest change.
    let was_stopped = state == TaskState::Shutdown && !is_wanted(last) && ended == updated_at(last);
    // The version that the task failed with has been rolled back, so waiting won't help.
    let is_fixed = state == TaskState::Failed && held_withdrawn_version(view.state, last);
    let due = match ended {
        _ if is_fixed => view.now,
        Some(ended) if is_final(last) && !was_stopped && !is_displaced(view, last) => {
            let delay = policy.and_then(|policy| policy.delay.as_ref());
            after(ended, delay.map_or(DEFAULT_DELAY, clamped_duration))
        }
        _ => view.now,
    };
    RestartDecision::At(due)
}

/// Returns true if the slot has used up its restart attempts, meaning that the first task and
/// `max_attempts` successors have terminated. Only the latest run of tasks with the same spec
/// version and iteration is counted, so a rollback resets the count. If the policy has a window, it
/// is measured back from the last task's exit, and earlier exits are ignored.
fn is_exhausted(policy: &RestartPolicy, slot: &Slot<'_>, last: &Task) -> bool {
    // The history is capped at this length, so a higher limit would behave like no limit.
    let allowed = policy.max_attempts.min(MAX_HISTORY - 1);
    if allowed == 0 {
        return false;
    }
    let window = policy.window.as_ref().map(clamped_duration);
    let window = window.filter(|window| !window.is_zero());
    let since = window.and_then(|window| status_time(last)?.checked_sub(window));
    let is_alike = |task: &&&Task| {
        task.spec_version == last.spec_version && task.job_iteration == last.job_iteration
    };
    let counts = |task: &&&Task| {
        exited_on_its_own(task)
            && since.is_none_or(|since| status_time(task).is_some_and(|ended| ended >= since))
    };
    let newest_first = slot.tasks.iter().rev();
    let row = newest_first
        .skip_while(|task| task.id != last.id)
        .take_while(is_alike);
    let ends = row.filter(counts).count();
    u64::try_from(ends).unwrap_or(u64::MAX) > allowed
}
