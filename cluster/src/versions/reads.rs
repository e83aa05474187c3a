//! Whether a task has read the values that it holds.

use super::{Versions, held_version, objects_of, report_of};
use crate::{
    PayloadId, RELEASE_0_6_LEVEL,
    objects::{
        AwaitedRead, FirstRead, NodeState, ReadState, Task, TaskStatus, VersionReport,
        nodes::node_state,
    },
    state::{feature_level::reported_feature_level, meta::Stamp, replay_levels::RELEASE_0_4_LEVEL},
};

/// Returns what the managers know about reads of a file that changed while the task was running.
pub(crate) fn awaited_read<'a>(task: &'a Task, object_id: &str) -> Option<&'a AwaitedRead> {
    let mut reads = task.contents().awaited_reads.iter();
    reads.find(|read| read.object_id == object_id)
}

pub(crate) fn first_read<'a>(task: &'a Task, object_id: &str) -> Option<&'a FirstRead> {
    (task.first_reads.iter()).find(|read| read.object_id == object_id)
}

/// Records the time of each file's first read since the task started.
fn record_first_reads(old: &Task, new: &mut Task, stamp: &Stamp) {
    for PayloadId { id, .. } in objects_of(old) {
        let mut read = first_read(new, id).cloned().unwrap_or_default();
        if read.at.is_none() && reported_read(new, id) == ReadState::Read {
            (read.object_id, read.at) = (id.to_owned(), Some(stamp.time));
            new.first_reads.retain(|other| other.object_id != id);
            new.first_reads.push(read);
        }
    }
}

/// Returns true if a task may have read an earlier version, and its node has seen no read of the
/// version that the task holds.
pub(crate) fn lacks_read(task: &Task, object_id: &str) -> bool {
    awaited_read(task, object_id).is_some_and(|read| read.is_required && read.read_at.is_none())
}

/// Returns what a task's node last reported about reads of the version that the task holds.
fn reported_read(task: &Task, object_id: &str) -> ReadState {
    let version = held_version(task, object_id);
    let mut reads = report_of(task).into_iter().flat_map(|report| &report.reads);
    let read = reads.find(|read| read.object_id == object_id && read.version == version);
    read.map_or(ReadState::Unknown, |read| read.state())
}

impl Versions<'_> {
    /// Returns whether a task has read the version of a secret or config that it holds.
    pub fn read_state(self, task: &Task, object_id: &str) -> ReadState {
        // A node that is offline or was downgraded wouldn't report a read.
        let is_watched = self.state.node(&task.node_id).is_some_and(|node| {
            node_state(node) == NodeState::Ready
                && reported_feature_level(node) >= Some(RELEASE_0_4_LEVEL)
        });
        match reported_read(task, object_id) {
            ReadState::Unread if !is_watched => ReadState::Unknown,
            state => state,
        }
    }

    /// Returns true if tasks hold a version, and it's known that none of them has read it.
    pub(crate) fn is_unread(self, object: PayloadId<'_>, version: u64) -> bool {
        let tasks = self.state.tasks_with(object);
        let mut holders = tasks
            .filter(|task| held_version(task, object.id) == version)
            .peekable();
        holders.peek().is_some()
            && holders.all(|task| self.read_state(task, object.id) == ReadState::Unread)
    }

    /// Returns true if a task that has ended certainly never opened its version of an object.
    /// Earlier releases don't bring a task's reads up to date when it exits.
    pub(crate) fn ended_unread(self, task: &Task, object_id: &str) -> bool {
        let node = self.state.node(&task.node_id);
        reported_read(task, object_id) == ReadState::Unread
            && node.and_then(|node| reported_feature_level(node)) >= Some(RELEASE_0_6_LEVEL)
    }

    /// Starts waiting for reads of the files that a report confirms, and records the first reads.
    pub(crate) fn record_reads(self, old: &Task, new: &mut Task, stamp: &Stamp) {
        if !self.state.enforces_versions() {
            return;
        }
        record_first_reads(old, new, stamp);
        if new.contents.is_none() {
            return;
        }
        let completed = |task| report_of(task).map_or(0, |report| report.changed);
        let mut reads = new.contents().awaited_reads.clone();
        for object in objects_of(old).filter(|_| completed(new) > completed(old)) {
            let (id, held) = (object.id, held_version(new, object.id));
            let (before, after) = (reported_read(old, id), reported_read(new, id));
            // One report can cover both an update and its rollback.
            let has_changed = held != held_version(old, id)
                || before == ReadState::Read && after != ReadState::Read;
            let Some(history) = self.state.history(object).filter(|_| has_changed) else {
                continue;
            };
            reads.retain(|read| read.object_id != id);
            // Versions from before feature level 19 never cause a replacement, unless the task
            // returns to one after it may have read a later version.
            let is_enforced = |number| history.version(number).is_some_and(|it| it.is_enforced);
            if is_enforced(held) || is_enforced(history.last) && before != ReadState::Unread {
                let mut unopened = report_of(new).into_iter().flat_map(|it| &it.unopened);
                reads.push(AwaitedRead {
                    object_id: id.to_owned(),
                    since: Some(stamp.time),
                    is_required: !unopened.any(|other| other == id),
                    ..AwaitedRead::default()
                });
            }
        }
        for read in reads.iter_mut().filter(|read| read.read_at.is_none()) {
            if reported_read(new, &read.object_id) == ReadState::Read {
                (read.read_at, read.is_overdue) = (Some(stamp.time), false);
            }
        }
        new.contents.get_or_insert_default().awaited_reads = reads;
    }

    /// Keeps at most one read for each of the task's objects.
    pub(super) fn sanitize_reads(self, task: &Task, report: &mut VersionReport) {
        let is_known = |id: &str| objects_of(task).any(|object| object.id == id);
        let is_stored = self.state.feature_level() >= RELEASE_0_4_LEVEL;
        let reads = &mut report.reads;
        reads.retain(|read| is_stored && is_known(&read.object_id));
        reads.sort_by(|one, other| one.object_id.cmp(&other.object_id));
        reads.dedup_by(|one, other| one.object_id == other.object_id);
        let unopened = &mut report.unopened;
        unopened.retain(|id| self.state.enforces_versions() && is_known(id));
        unopened.sort();
        unopened.dedup();
    }

    /// Returns true if two statuses are the same except for their reads.
    pub(crate) fn differs_only_in_reads(self, old: &TaskStatus, new: &TaskStatus) -> bool {
        let without_reads = |status: &TaskStatus| {
            let mut status = status.clone();
            status.contents.get_or_insert_default().reads.clear();
            status
        };
        self.state.feature_level() >= RELEASE_0_4_LEVEL
            && old.state == new.state
            && without_reads(old) == without_reads(new)
    }
}
