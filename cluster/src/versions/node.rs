//! How a node handles an order (a request to update a task's secret and config files).

use prost_types::Timestamp;

use super::{objects_of, order_number, orders::list_versions, version_in, wanted_version};
use crate::objects::{HeldVersions, ObjectVersion, Task, VersionReport, tasks::is_wanted};

/// The work that a node must do on a task's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileWork {
    /// Compare the files with the versions that the managers requested.
    Check,
    /// Write the requested versions, and then signal the task.
    Write,
}

/// A node also uses the report to track its own progress. `task` is the task as the manager sent
/// it.
impl VersionReport {
    /// Returns the file check or file update that the node still has to perform, if any.
    pub fn due(&self, task: &Task) -> Option<FileWork> {
        let order = task.contents.as_ref().filter(|_| is_wanted(task))?;
        if order.check != 0 && order.check != self.checked {
            return Some(FileWork::Check);
        }
        let has_given_up = self.impossible && self.attempt == order.changed;
        (order.changed > self.changed && !has_given_up).then_some(FileWork::Write)
    }

    /// Returns true unless the task's files are about to change, or may have partly changed.
    pub fn is_settled(&self, task: &Task) -> bool {
        self.due(task).is_none() && order_number(task) <= self.changed
    }

    /// Returns the version in one of the task's files, provided that they are settled.
    pub fn version_in_files(&self, task: &Task, object_id: &str) -> u64 {
        match &self.held {
            Some(held) => version_in(&held.versions, object_id),
            None => wanted_version(task, object_id),
        }
    }

    /// Records that the task's process may see the requested versions from now on.
    pub fn begin(&mut self, task: &Task) {
        self.end_attempt(task);
        self.arriving = Some(ordered(task));
    }

    /// Records that the files now contain the requested versions.
    pub fn confirm(&mut self, task: &Task, at: Timestamp, signal: String) {
        self.end_attempt(task);
        (self.held, self.is_unverified) = (Some(ordered(task)), false);
        (self.changed, self.at, self.signal) = (order_number(task), Some(at), signal);
    }

    /// Records why the file update failed. If it is `impossible`, the node doesn't try again.
    pub fn fail(&mut self, task: &Task, problem: String, impossible: bool) {
        self.end_attempt(task);
        (self.problem, self.impossible) = (problem, impossible);
    }

    /// Returns true if the container has passed enough health checks with this version of an object.
    pub fn has_passed_checks(&self, object_id: &str, version: u64) -> bool {
        (self.passed.iter()).any(|it| it.object_id == object_id && it.version == version)
    }

    /// Returns the versions in a task's settled files, in the form of [`VersionReport::passed`].
    pub fn versions_to_check(&self, task: &Task) -> Vec<ObjectVersion> {
        let versions = objects_of(task).map(|object| ObjectVersion {
            object_id: object.id.to_owned(),
            version: self.version_in_files(task, object.id),
        });
        versions.collect()
    }

    fn end_attempt(&mut self, task: &Task) {
        (self.attempt, self.arriving) = (order_number(task), None);
        (self.problem, self.impossible) = (String::new(), false);
        // An update of one file doesn't undo what the checks have shown about the others.
        (self.passed).retain(|it| it.version == wanted_version(task, &it.object_id));
        self.is_unverified |= task.contents().precedes_start;
    }

    /// Records the result of a check. `found` returns the version in an object's file, or
    /// [`UNKNOWN_VERSION`](super::UNKNOWN_VERSION) if it matches none that the node was sent.
    pub fn record_check(&mut self, task: &Task, found: impl Fn(&str) -> u64) {
        self.end_attempt(task);
        let versions = list_versions(task, |object| found(object.id));
        (self.held, self.is_unverified) = (Some(HeldVersions { versions }), false);
        self.checked = task.contents().check;
    }
}

fn ordered(task: &Task) -> HeldVersions {
    HeldVersions {
        versions: list_versions(task, |object| wanted_version(task, object.id)),
    }
}
