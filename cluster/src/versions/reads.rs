//! Whether a task has read the values that it holds.

use super::{Versions, held_version, objects_of, report_of};
use crate::{
    PayloadId, RELEASE_0_4_LEVEL,
    objects::{
        AwaitedRead, NodeState, ReadState, Task, TaskStatus, VersionReport, nodes::node_state,
    },
    state::feature_level::reported_feature_level,
};

/// Returns what the managers know about reads of a file that changed while the task was running.
pub(crate) fn awaited_read<'a>(task: &'a Task, object_id: &str) -> Option<&'a AwaitedRead> {
    let mut reads = task.contents().awaited_reads.iter();
    reads.find(|read| read.object_id == object_id)
}

/// Returns true if a task may have read an earlier version, and its node has seen no read of the
/// version that the task holds.
pub fn lacks_read(task: &Task, object_id: &str) -> bool {
    awaited_read(task, object_id).is_some_and(|read| read.is_required && read.read_at.is_none())
}

impl Versions<'_> {
    /// Returns whether a task has read the version of a secret or config that it holds.
    pub fn read_state(self, task: &Task, object_id: &str) -> ReadState {
        let version = held_version(task, object_id);
        let mut reads = report_of(task).into_iter().flat_map(|report| &report.reads);
        let read = reads.find(|read| read.object_id == object_id && read.version == version);
        // A node that is offline or was downgraded wouldn't report a read.
        let is_watched = self.state.node(&task.node_id).is_some_and(|node| {
            node_state(node) == NodeState::Ready
                && reported_feature_level(node) >= Some(RELEASE_0_4_LEVEL)
        });
        match read.map(|read| read.state()) {
            Some(ReadState::Read) => ReadState::Read,
            Some(ReadState::Unread) if is_watched => ReadState::Unread,
            _ => ReadState::Unknown,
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
