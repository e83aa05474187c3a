//! Turns the evidence about a task's files into a report on which values the task has read.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{info, warn};
use waxseal_cluster::{
    PayloadId,
    objects::{ReadState, Task, TaskState, ValueRead, VersionReport},
    variables,
    versions::objects_of,
};
use waxseal_mount::{Access, ReadTracker, Rewrites};

use crate::{context::AgentContext, tasks::templates::Expander};

/// The tracker that a task's driver and its updater share.
#[derive(Clone)]
pub(crate) struct SharedTracker {
    pub(crate) tracker: Arc<ReadTracker>,
    /// Notified when the task's status or the tracker's evidence changes.
    pub(crate) changes: watch::Sender<()>,
    /// The values that the tracker's evidence is about. Empty while that is uncertain.
    watched: Arc<Mutex<Vec<HeldValue>>>,
    /// False while a container's watches may have come too late to see its first reads.
    is_verified: Arc<AtomicBool>,
}

impl SharedTracker {
    pub(crate) fn new(task: &Task) -> Self {
        let changes = watch::Sender::new(());
        let sender = changes.clone();
        let names = objects_of(task)
            .map(|object| object.id.to_owned())
            .collect();
        let tracker = Arc::new(ReadTracker::new(names, move || sender.send_replace(())));
        Self {
            tracker,
            changes,
            watched: Arc::default(),
            is_verified: Arc::new(AtomicBool::new(true)),
        }
    }

    pub(super) fn set_verified(&self, is_verified: bool) {
        self.is_verified.store(is_verified, Ordering::SeqCst);
        self.changes.send_replace(());
    }

    fn is_verified(&self) -> bool {
        self.is_verified.load(Ordering::SeqCst)
    }

    /// Updates the reads for the last status of a task that has exited. The managers take an unread
    /// value as proof that it didn't cause the exit, so this doesn't rely on any earlier result.
    pub(crate) fn finish(&self, reads: &mut Vec<ValueRead>) {
        reads.retain(|read| read.state() == ReadState::Read);
        if !self.is_verified() {
            return;
        }
        for value in self.watched.lock().iter().filter(|it| !it.is_variable) {
            let is_same = |read: &ValueRead| read.object_id == value.id;
            if !(reads.iter()).any(|read| is_same(read) && read.version == value.version) {
                reads.retain(|read| !is_same(read));
                let access = value.access(&self.tracker);
                reads.extend(value_read(&value.id, value.version, access));
            }
        }
        reads.sort_by(|one, other| one.object_id.cmp(&other.object_id));
    }
}

/// A version of a secret or config, and the ways in which a task can get it.
#[derive(Clone)]
struct HeldValue {
    id: String,
    version: u64,
    /// The names of the object's own file and of the templates that include it.
    files: Vec<String>,
    /// True if the task has one of those files in a variable.
    is_variable: bool,
}

impl HeldValue {
    fn list(context: &AgentContext, task: &Task, report: &VersionReport) -> Vec<HeldValue> {
        let variables = variables::of_task(task).unwrap_or_default();
        let node = context.node_names();
        let included = (context.assigned.borrow().as_ref()).map_or_else(Vec::new, |set| {
            Expander::new(task, set, &node).included_objects()
        });
        let values = objects_of(task).map(|PayloadId { id, .. }| {
            let templates = included.iter().filter(|template| template.1 == id);
            let templates = templates.map(|template| template.0.clone());
            let files: Vec<_> = templates.chain([id.to_owned()]).collect();
            HeldValue {
                id: id.to_owned(),
                version: report.version_in_files(task, id),
                is_variable: (variables.iter()).any(|it| files.contains(&it.secret.secret_id)),
                files,
            }
        });
        values.collect()
    }

    fn access(&self, tracker: &ReadTracker) -> Access {
        if self.is_variable {
            return Access::Read;
        }
        let found = self.files.iter().map(|name| tracker.access(name));
        found.max().unwrap_or(Access::Possible)
    }
}

fn value_read(id: &str, version: u64, access: Access) -> Option<ValueRead> {
    let state = match access {
        Access::Never => ReadState::Unread,
        Access::Possible => return None,
        Access::Read => ReadState::Read,
    };
    Some(ValueRead {
        object_id: id.to_owned(),
        version,
        state: state.into(),
    })
}

/// What is known about the reads of one secret or config.
#[derive(Clone, Copy, Default)]
struct Evidence {
    version: u64,
    access: Access,
    /// The last version that the task read, if it certainly hasn't read another one since.
    last_read: Option<u64>,
    /// How often the files had been rewritten when this daemon last saw `version` in them.
    rewrites: Option<Rewrites>,
}

impl Evidence {
    /// Accounts for what has happened to the files since the last call. Call this before
    /// [`add`](Self::add).
    fn follow(&mut self, version: u64, rewrites: Rewrites) {
        let Some(before) = self.rewrites.replace(rewrites) else {
            return;
        };
        if rewrites.total == before.total && self.access == Access::Read {
            // The files weren't rewritten, so the task has already read this version's bytes.
            (self.version, self.last_read) = (version, Some(version));
        } else if rewrites.opened > before.opened && self.access == Access::Never {
            // The task opened a file just before it was rewritten.
            self.last_read = None;
        }
    }

    /// Returns true if the task may only now have read the version.
    fn add(&mut self, version: u64, access: Access) -> bool {
        if version != self.version {
            (self.version, self.access) = (version, Access::Never);
        }
        let before = self.access;
        self.access = self.access.max(access);
        // After a rollback, a program that ignored the update still has the right value.
        if self.last_read == Some(version) {
            self.access = Access::Read;
        }
        match self.access {
            Access::Never => {}
            Access::Possible => self.last_read = None,
            Access::Read => self.last_read = Some(version),
        }
        self.access > before
    }
}

/// Which of its secrets and configs one task has read.
pub(super) struct TaskReads {
    shared: SharedTracker,
    /// By object ID.
    evidence: BTreeMap<String, Evidence>,
    /// False if an earlier daemon may have changed the task's files.
    has_seen_start: bool,
    has_warned: bool,
}

impl TaskReads {
    /// Resumes from an earlier daemon's report. Reads since that report were missed, so only its
    /// positive results still hold.
    pub(super) fn new(shared: SharedTracker, task: &Task, report: &VersionReport) -> Self {
        let mut evidence = BTreeMap::<_, Evidence>::new();
        for read in report
            .reads
            .iter()
            .filter(|read| read.state() == ReadState::Read)
        {
            let known = evidence.entry(read.object_id.clone()).or_default();
            known.add(read.version, Access::Read);
        }
        Self {
            shared,
            evidence,
            has_seen_start: task.status().state() < TaskState::Starting,
            has_warned: false,
        }
    }

    pub(super) fn tracker(&self) -> &Arc<ReadTracker> {
        &self.shared.tracker
    }

    /// Records that the tracker's evidence can't be trusted until the next [`update`](Self::update).
    pub(super) fn suspend(&self) {
        self.shared.watched.lock().clear();
    }

    fn is_running(&self, context: &AgentContext, task: &Task) -> bool {
        context.reports.state(task) == TaskState::Running && self.shared.is_verified()
    }

    /// Returns true if the task is running with files that the kernel refused to watch, or that
    /// haven't been found and may still be unread. Logs each refusal once.
    pub(super) fn lacks_watches(&mut self, context: &AgentContext, task: &Task) -> bool {
        if !context.facts.is_root || !self.is_running(context, task) {
            return false;
        }
        let error = self.tracker().error();
        match (&error, self.has_warned) {
            (Some(error), false) => {
                warn!(task = %task.id, %error, "can't detect reads of the task's files, retrying");
            }
            (None, true) => info!(task = %task.id, "detecting reads of the task's files again"),
            _ => {}
        }
        self.has_warned = error.is_some();
        let is_read =
            |id| (self.evidence.get(id)).is_some_and(|evidence| evidence.access == Access::Read);
        error.is_some()
            || !self.tracker().has_files() && !objects_of(task).all(|object| is_read(object.id))
    }

    /// Returns the value of [`VersionReport::unopened`] for a report that has just been confirmed.
    pub(super) fn unopened(
        &self,
        context: &AgentContext,
        task: &Task,
        report: &VersionReport,
    ) -> Vec<String> {
        let values = HeldValue::list(context, task, report).into_iter();
        let unopened = values.filter(|value| {
            let Rewrites { total, opened } = self.tracker().rewrites(&value.files);
            self.has_seen_start && opened == 0 && (total == 0 || !value.is_variable)
        });
        let mut ids: Vec<_> = unopened.map(|value| value.id).collect();
        ids.sort();
        ids.dedup();
        ids
    }

    /// Brings a report's list of reads up to date. Returns the IDs of the objects that the task
    /// may have read for the first time since the last call.
    pub(super) fn update(
        &mut self,
        context: &AgentContext,
        task: &Task,
        to: &mut VersionReport,
    ) -> Vec<String> {
        let mut first_reads = Vec::new();
        if !to.is_settled(task) {
            // The evidence may be about either version of a file.
            self.suspend();
            to.reads.retain(|read| read.state() == ReadState::Read);
            return first_reads;
        }
        let values = HeldValue::list(context, task, to);
        self.shared.watched.lock().clone_from(&values);
        if !self.is_running(context, task) {
            return first_reads;
        }
        let tracker = &self.shared.tracker;
        for value in values {
            let known = self.evidence.entry(value.id.clone()).or_default();
            known.follow(value.version, tracker.rewrites(&value.files));
            if known.add(value.version, value.access(tracker)) {
                first_reads.push(value.id);
            }
        }
        let reads = self.evidence.iter();
        let reads = reads.filter_map(|(id, known)| value_read(id, known.version, known.access));
        to.reads = reads.collect();
        first_reads
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Access::{Never, Possible, Read};

    fn after(steps: &[(u64, Access)]) -> Access {
        let mut evidence = Evidence::default();
        for (version, access) in steps {
            evidence.add(*version, *access);
        }
        evidence.access
    }

    #[test]
    fn evidence_lasts_as_long_as_its_version() {
        assert_eq!(after(&[(1, Read), (1, Never)]), Read);
        assert_eq!(after(&[(1, Possible), (1, Never)]), Possible);
        assert_eq!(after(&[(1, Read), (2, Never)]), Never);
    }

    #[test]
    fn only_stronger_evidence_about_a_version_is_a_first_read() {
        let mut evidence = Evidence::default();
        let steps = [
            (1, Never, false),
            (1, Possible, true),
            (1, Possible, false),
            (1, Read, true),
            (1, Possible, false),
            (1, Read, false),
            (2, Never, false),
            (3, Read, true),
        ];
        for (version, access, is_first) in steps {
            assert_eq!(evidence.add(version, access), is_first, "{access:?}");
        }
    }

    /// Each step also has the values of `Rewrites::total` and `Rewrites::opened`.
    fn after_rewrites(steps: &[(u64, Access, u64, u64)]) -> Access {
        let mut evidence = Evidence::default();
        for &(version, access, total, opened) in steps {
            evidence.follow(version, Rewrites { total, opened });
            evidence.add(version, access);
        }
        evidence.access
    }

    #[test]
    fn a_read_counts_for_a_version_with_the_same_bytes() {
        let read = (1, Read, 0, 0);
        assert_eq!(after_rewrites(&[read, (2, Possible, 0, 0)]), Read);
        assert_eq!(after_rewrites(&[read, (2, Never, 1, 1)]), Never);

        // An earlier daemon may have rewritten the file.
        let mut resumed = Evidence::default();
        resumed.add(1, Read);
        resumed.follow(2, Rewrites::default());
        resumed.add(2, Possible);
        assert_eq!(resumed.access, Possible);
    }

    #[test]
    fn a_read_just_before_a_rollback_requires_another_read() {
        let (read, ignored) = ((1, Read, 0, 0), (2, Never, 1, 1));
        assert_eq!(after_rewrites(&[read, ignored, (1, Never, 2, 1)]), Read);
        assert_eq!(after_rewrites(&[read, ignored, (1, Never, 2, 2)]), Never);
    }

    #[test]
    fn a_last_status_drops_an_unread_result_that_no_watch_confirms() {
        let mut reads = Vec::from_iter(value_read("a", 2, Never));
        reads.extend(value_read("b", 2, Read));
        SharedTracker::new(&Task::default()).finish(&mut reads);
        assert_eq!(reads, Vec::from_iter(value_read("b", 2, Read)));
    }

    #[test]
    fn a_rollback_needs_no_read_if_the_update_was_ignored() {
        assert_eq!(after(&[(1, Read), (2, Never), (1, Never)]), Read);
        assert_eq!(after(&[(1, Read), (2, Possible), (1, Never)]), Never);
        assert_eq!(after(&[(1, Read), (2, Read), (1, Never)]), Never);
    }
}
