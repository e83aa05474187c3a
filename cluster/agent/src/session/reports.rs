//! Sends task statuses to the manager.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::{
    sync::Notify,
    time::{self, Instant},
};
use tonic::{Code, Status};
use waxseal_cluster::{
    objects::{ReadState, Task, TaskState, TaskStatus, VersionReport},
    versions::report_of,
};
use waxseal_engine::StatusReceiver;
use waxseal_wire::{
    ManagerChannel,
    assignments::AssignedSet,
    swarmkit::{TaskStatusUpdate, UpdateTaskStatusRequest},
};

use crate::{node_certificate::certificate::call_with_timeout, tasks::reads::SharedTracker};

/// Maximum statuses per call. Even with error messages, this is far below the message size limit.
const BATCH_SIZE: usize = 256;
/// Delay before each call so that statuses in quick succession are sent together.
const COALESCE_DELAY: Duration = Duration::from_millis(20);
/// How long a report on reads waits for another status, so that both need only one Raft write.
const READS_DELAY: Duration = Duration::from_millis(60);
/// How often to report a stale identity again. Managers ignore the report below feature level 19.
const STALE_INTERVAL: Duration = Duration::from_secs(60);

/// The latest status of each running or finished task on this node, and which are still unsent.
#[derive(Default)]
pub(crate) struct Reports {
    kept: Mutex<ReportState>,
    changed: Notify,
    reads_changed: Notify,
}

#[derive(Default)]
struct ReportState {
    last: BTreeMap<String, TaskStatus>,
    unsent: BTreeSet<String>,
    /// The latest report on updates to each task's secret and config files.
    versions: BTreeMap<String, VersionReport>,
    trackers: BTreeMap<String, SharedTracker>,
    /// Each [`TaskStatus::stale_identity_expiry`] that is set, and when it was last reported.
    stale_identities: BTreeMap<String, (Timestamp, Instant)>,
}

impl StatusReceiver for Reports {
    /// Records a task's status, unless its state is earlier than the last recorded state.
    fn report(&self, task_id: &str, status: TaskStatus) {
        let mut kept = self.kept.lock();
        if kept
            .last
            .get(task_id)
            .is_some_and(|last| last.state > status.state)
        {
            return;
        }
        kept.last.insert(task_id.to_owned(), status);
        kept.unsent.insert(task_id.to_owned());
        if let Some(tracker) = kept.trackers.get(task_id) {
            tracker.changes.send_replace(());
        }
        drop(kept);
        self.changed.notify_one();
    }

    /// Forgets a task that is no longer assigned.
    fn forget(&self, task_id: &str) {
        let mut kept = self.kept.lock();
        kept.last.remove(task_id);
        kept.unsent.remove(task_id);
        kept.stale_identities.remove(task_id);
        kept.versions.remove(task_id);
        kept.trackers.remove(task_id);
    }
}

impl Reports {
    /// Takes over an earlier daemon's reports before any status is sent. A task may have read its
    /// files and exited in the meantime, so its last status must withdraw the unread results.
    pub(crate) fn resume(&self, set: &AssignedSet) {
        let mut kept = self.kept.lock();
        for (id, task) in &set.tasks {
            if let Some(report) = report_of(task).filter(|it| !it.reads.is_empty())
                && !kept.versions.contains_key(id)
            {
                let mut report = report.clone();
                report.reads.retain(|read| read.state() == ReadState::Read);
                kept.versions.insert(id.clone(), report);
            }
        }
    }

    /// Records a report on a task's secret and config versions, to send with its next status.
    pub(crate) fn set_versions(&self, task_id: &str, report: VersionReport) {
        self.kept.lock().versions.insert(task_id.to_owned(), report);
    }

    /// Forgets what is known about a task's secret and config files.
    pub(crate) fn forget_files(&self, task_id: &str) {
        let mut kept = self.kept.lock();
        kept.versions.remove(task_id);
        kept.trackers.remove(task_id);
    }

    /// Returns the tracker for reads of a task's files, and creates it if necessary.
    pub(crate) fn tracker(&self, task: &Task) -> SharedTracker {
        let mut kept = self.kept.lock();
        let entry = kept.trackers.entry(task.id.clone());
        entry.or_insert_with(|| SharedTracker::new(task)).clone()
    }

    /// Like [`report_versions`](Self::report_versions), for a report that isn't urgent.
    pub(crate) fn report_reads(&self, task_id: &str, report: VersionReport) {
        self.set_versions(task_id, report);
        self.kept.lock().unsent.insert(task_id.to_owned());
        self.reads_changed.notify_one();
    }

    /// Records a report on a task's secret and config versions and resends its latest status.
    pub(crate) fn report_versions(&self, task_id: &str, report: VersionReport) {
        self.set_versions(task_id, report);
        self.kept.lock().unsent.insert(task_id.to_owned());
        self.changed.notify_one();
    }

    /// Sets or clears a running task's [`TaskStatus::stale_identity_expiry`]. Returns true if the
    /// value has changed.
    pub(crate) fn report_stale_identity(&self, task_id: &str, expiry: Option<Timestamp>) -> bool {
        let mut kept = self.kept.lock();
        let known = kept.stale_identities.get(task_id);
        let is_changed = known.map(|known| known.0) != expiry;
        if is_changed || known.is_some_and(|known| known.1.elapsed() >= STALE_INTERVAL) {
            let stale = &mut kept.stale_identities;
            match expiry {
                Some(expiry) => stale.insert(task_id.to_owned(), (expiry, Instant::now())),
                None => stale.remove(task_id),
            };
            kept.unsent.insert(task_id.to_owned());
            self.changed.notify_one();
        }
        is_changed
    }

    pub(crate) fn last(&self, task_id: &str) -> Option<TaskStatus> {
        self.kept.lock().last.get(task_id).cloned()
    }

    /// Returns a task's latest state, whether this node or the managers recorded it.
    pub(crate) fn state(&self, task: &Task) -> TaskState {
        let local = self.kept.lock().last.get(&task.id).map(TaskStatus::state);
        local.unwrap_or(TaskState::New).max(task.status().state())
    }

    pub(crate) fn all(&self) -> BTreeMap<String, TaskStatus> {
        self.kept.lock().last.clone()
    }

    /// Resends all statuses in case the new session's manager missed some, then sends each new
    /// status as it arrives.
    ///
    /// # Errors
    /// Returns the first error other than `NotFound`. Unsent statuses are kept.
    pub(crate) async fn send_all(
        &self,
        channel: &ManagerChannel,
        session_id: &str,
    ) -> Result<!, Status> {
        self.resend_all();
        loop {
            let batch = self.take();
            if batch.is_empty() {
                let reads_are_due = async {
                    self.reads_changed.notified().await;
                    time::sleep(READS_DELAY).await;
                };
                tokio::select! {
                    biased;
                    () = self.changed.notified() => {}
                    () = reads_are_due => {}
                }
                time::sleep(COALESCE_DELAY).await;
                continue;
            }
            let request = UpdateTaskStatusRequest::new(session_id, batch);
            let mut dispatcher = channel.dispatcher();
            match call_with_timeout(request, |request| dispatcher.update_task_status(request)).await
            {
                Ok(_) => {}
                // The task no longer exists on the manager, so its status doesn't matter.
                Err(status) if status.code() == Code::NotFound => {}
                Err(status) => return Err(status),
            }
        }
    }

    fn resend_all(&self) {
        let mut kept = self.kept.lock();
        kept.unsent = kept.last.keys().cloned().collect();
    }

    fn take(&self) -> Vec<TaskStatusUpdate> {
        let mut kept = self.kept.lock();
        let mut batch = Vec::new();
        while batch.len() < BATCH_SIZE
            && let Some(task_id) = kept.unsent.pop_first()
        {
            if let Some(mut status) = kept.last.get(&task_id).cloned() {
                status.contents = kept.versions.get(&task_id).cloned().map(Box::new);
                status.stale_identity_expiry = (kept.stale_identities.get(&task_id))
                    .filter(|_| status.state() == TaskState::Running)
                    .map(|known| known.0);
                if status.state() > TaskState::Running
                    && let Some(tracker) = kept.trackers.get(&task_id)
                {
                    let mut report = status.contents.take().unwrap_or_default();
                    tracker.finish(&mut report.reads);
                    status.contents = (*report != VersionReport::default()).then_some(report);
                }
                batch.push(TaskStatusUpdate {
                    task_id,
                    status: Some(status),
                });
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus {
            state: state.into(),
            ..Default::default()
        }
    }

    #[test]
    fn an_earlier_state_is_ignored() {
        let reports = Reports::default();
        reports.report("a", status(TaskState::Running));
        reports.report("a", status(TaskState::Preparing));
        let sent = reports.take();
        assert_eq!(sent.len(), 1);
        assert_eq!(sent[0].status.as_ref().unwrap().state(), TaskState::Running);
    }

    #[test]
    fn only_the_last_status_is_sent_and_a_new_session_gets_all() {
        let reports = Reports::default();
        reports.report("a", status(TaskState::Accepted));
        reports.report("a", status(TaskState::Running));
        reports.report("b", status(TaskState::Running));
        assert_eq!(reports.take().len(), 2);
        assert!(reports.take().is_empty());
        reports.resend_all();
        reports.forget("b");
        assert_eq!(reports.take().len(), 1);
    }

    #[test]
    fn a_batch_is_bounded() {
        let reports = Reports::default();
        for task in 0..BATCH_SIZE + 1 {
            reports.report(&task.to_string(), status(TaskState::Running));
        }
        assert_eq!(reports.take().len(), BATCH_SIZE);
        assert_eq!(reports.take().len(), 1);
    }
}
