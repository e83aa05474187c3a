//! Latency histograms for manager operations.

use waxseal_cluster::{Change, ChangeRecord, date_time, objects::TaskState};
use waxseal_raft_store::DurationHistogram;

/// Durations measured since the manager started.
#[derive(Debug, Default)]
pub struct Timings {
    /// Time from a command's arrival until this manager has its outcome.
    pub commands: DurationHistogram,
    /// Time from proposing an entry to applying it. Only measured on the leader.
    pub entries: DurationHistogram,
    /// Time to apply an entry.
    pub applying: DurationHistogram,
    /// Time that the state is locked to apply a command.
    pub locked: DurationHistogram,
    /// Time that a reader spends waiting for and holding the state lock.
    pub reads: DurationHistogram,
    /// Time that a reader holds the state lock, excluding the wait.
    pub lookups: DurationHistogram,
    /// Time to write a snapshot.
    pub snapshots: DurationHistogram,
    /// Time from a task's creation until it is running. Only measured on the leader.
    pub task_starts: DurationHistogram,
}

impl Timings {
    /// Records the startup time of tasks that just started running.
    pub(crate) fn record_task_starts(&self, record: &ChangeRecord) {
        for change in &record.changes {
            let Change::Task {
                old: Some(old),
                new: Some(new),
            } = change
            else {
                continue;
            };
            let state = |task: &waxseal_cluster::objects::Task| {
                task.status.as_ref().map_or(0, |status| status.state)
            };
            let running = TaskState::Running as i32;
            if state(old) >= running || state(new) != running {
                continue;
            }
            let created = new.meta.as_ref().and_then(|meta| meta.created_at.as_ref());
            if let Some(created) = created.and_then(date_time) {
                // Command timestamps never decrease.
                let took = (record.time - created).try_into().unwrap_or_default();
                self.task_starts.record(took);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use time::OffsetDateTime;
    use waxseal_cluster::{
        objects::{Meta, Task, TaskStatus},
        timestamp,
    };

    use super::*;

    fn task(state: TaskState, created: OffsetDateTime) -> Option<Arc<Task>> {
        Some(Arc::new(Task {
            meta: Some(Meta {
                created_at: Some(timestamp(created)),
                ..Meta::default()
            }),
            status: Some(TaskStatus {
                state: state.into(),
                ..TaskStatus::default()
            }),
            ..Task::default()
        }))
    }

    #[test]
    fn a_task_counts_once_when_it_begins_to_run() {
        let timings = Timings::default();
        let created = OffsetDateTime::UNIX_EPOCH + Duration::from_secs(100);
        let change = |old, new| {
            timings.record_task_starts(&ChangeRecord {
                time: created + Duration::from_secs(2),
                changes: vec![Change::Task {
                    old: task(old, created),
                    new: task(new, created),
                }],
            });
            timings.task_starts.count()
        };
        assert_eq!(change(TaskState::Assigned, TaskState::Preparing), 0);
        assert_eq!(change(TaskState::Starting, TaskState::Failed), 0);
        assert_eq!(change(TaskState::Starting, TaskState::Running), 1);
        assert_eq!(change(TaskState::Running, TaskState::Running), 1);
        assert_eq!(timings.task_starts.total(), Duration::from_secs(2));
    }
}
