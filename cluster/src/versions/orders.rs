//! Tracks orders (requests to update a task's secret and config files).

use std::collections::BTreeSet;

use waxseal_secrets::{AssignmentSet, Kind, TaskNeeds};

use super::Versions;
use crate::{
    PayloadId, config_ids, is_final, is_waxseal_node,
    objects::{
        ObjectVersion, Task, TaskState, TaskVersions, VersionReport, config_reference::Target,
        references::payloads_of, timestamps::micros, version_record::Rollout,
    },
    observed_state,
    state::{history::FIRST_VERSION, meta::Stamp},
};

/// The version number used for data that a task holds but the managers don't have.
pub const UNKNOWN_VERSION: u64 = 0;

/// A version of a secret or config as it is sent to a task's node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentVersion<'a> {
    /// ID of the secret or config.
    pub object_id: &'a str,
    /// The ID that the node sees. This is the object ID, followed by a dot and the task ID if the
    /// version is only for this task. Nodes prefer the task-specific ID.
    pub sent_id: String,
    /// The version number.
    pub version: u64,
}

/// Returns the secrets and configs that a task uses, once for each target.
pub fn objects_of(task: &Task) -> impl Iterator<Item = PayloadId<'_>> {
    payloads_of(task.spec())
}

/// Returns the version of a secret or config that the managers want a task to have.
pub fn wanted_version(task: &Task, object_id: &str) -> u64 {
    version_in(&task.contents().versions, object_id)
}

/// Returns the version of a secret or config in a task's files, according to its node.
pub fn held_version(task: &Task, object_id: &str) -> u64 {
    let (order, report) = (order_number(task), report_of(task));
    // A task can exit because of new data before its node has confirmed the update.
    let arriving = report.and_then(|report| report.arriving.as_ref());
    if let Some(arriving) = arriving.filter(|_| is_final(task)) {
        return version_in(&arriving.versions, object_id);
    }
    let was_checked = report.is_some_and(|report| report.checked > order);
    if is_confirmed(task) && !was_checked {
        return wanted_version(task, object_id);
    }
    match (
        report.and_then(|report| report.held.as_ref()),
        &task.contents,
    ) {
        (Some(held), _) => version_in(&held.versions, object_id),
        (None, Some(contents)) if order != 0 => version_in(&contents.before, object_id),
        (None, _) => wanted_version(task, object_id),
    }
}

/// Returns true if the task's node has completed the latest version update, or there was none.
pub fn is_confirmed(task: &Task) -> bool {
    order_number(task) == report_of(task).map_or(0, |report| report.changed)
}

/// Returns the node's report if it explains why the latest version update isn't complete.
pub fn order_problem(task: &Task) -> Option<&VersionReport> {
    // Nodes below feature level 10 don't report which update they attempted.
    let is_latest = |attempt| attempt == 0 || attempt == order_number(task);
    let report = report_of(task).filter(|_| !is_confirmed(task));
    report.filter(|report| !report.problem.is_empty() && is_latest(report.attempt))
}

/// Returns true if a task may have started with other versions than [`held_version`] returns, and
/// its node has failed to correct that.
pub(crate) fn has_unverified_files(task: &Task) -> bool {
    !is_final(task)
        && report_of(task).is_some_and(|report| report.is_unverified && !report.problem.is_empty())
}

/// Returns the latest report about a task's files.
pub fn report_of(task: &Task) -> Option<&VersionReport> {
    task.status().contents.as_deref()
}

/// Returns the number of a task's latest version update, or 0 if it has none.
pub(crate) fn order_number(task: &Task) -> u64 {
    task.contents().changed
}

pub(crate) fn version_in(versions: &[ObjectVersion], object_id: &str) -> u64 {
    let found = versions.iter().find(|listed| listed.object_id == object_id);
    found.map_or(FIRST_VERSION, |found| found.version)
}

/// Lists the version of each of a task's objects, sorted by ID. First versions are omitted.
pub(super) fn list_versions(
    task: &Task,
    version: impl Fn(PayloadId<'_>) -> u64,
) -> Vec<ObjectVersion> {
    let versions = objects_of(task).map(|object| (object.id, version(object)));
    let versions: BTreeSet<_> = versions.filter(|(_, of)| *of != FIRST_VERSION).collect();
    let listed = versions.into_iter().map(|(id, version)| ObjectVersion {
        object_id: id.to_owned(),
        version,
    });
    listed.collect()
}

impl Task {
    /// Makes a task that is sent to a Docker Engine refer to its own copies of its configs.
    ///
    /// An engine keeps only one version per config ID, which it reads when a container starts. A
    /// task that is slow to start would otherwise get a newer version than the managers recorded.
    pub fn use_own_configs(&mut self) {
        let spec = (self.spec.as_mut()).filter(|spec| config_ids(spec).next().is_some());
        if let Some(container) = spec.and_then(|spec| spec.container.as_mut()) {
            for config in &mut container.configs {
                if matches!(config.target, Some(Target::File(_))) {
                    config.config_id = format!("{}.{}", config.config_id, self.id);
                }
            }
        }
    }
}

impl<'a> Versions<'a> {
    /// Returns true if this node is a stock engine whose tasks get their own copies of configs.
    /// Engines before 20.10 don't get copies, which could exceed their message size limit.
    pub fn sends_config_copies(self, node_id: &str) -> bool {
        let node = self.state.node(node_id).filter(|it| !is_waxseal_node(it));
        let release = node.and_then(|it| it.engine_release());
        release >= Some((20, 0, 0))
    }

    /// Returns the secrets or configs to send to a task's node: the current versions, plus a
    /// task-specific copy of any other version that the task needs.
    pub fn versions_of_task(
        self,
        task: &'a Task,
        kind: Kind,
    ) -> impl Iterator<Item = SentVersion<'a>> {
        let objects = objects_of(task).filter(move |object| object.kind == kind);
        objects.flat_map(move |object| {
            let object_id = object.id;
            let current = self.state.current_version(object);
            let wanted = wanted_version(task, object_id);
            let is_copied = kind == Kind::Config && self.sends_config_copies(&task.node_id);
            let own = (wanted != current || is_copied).then(|| SentVersion {
                object_id,
                sent_id: format!("{object_id}.{}", task.id),
                version: wanted,
            });
            let shared = SentVersion {
                object_id,
                sent_id: object_id.to_owned(),
                version: current,
            };
            own.into_iter().chain([shared])
        })
    }

    /// Returns the secrets and configs that a node's live tasks refer to, identified by the IDs
    /// that they are sent under.
    pub fn assignment_set(self, node_id: &str) -> AssignmentSet {
        AssignmentSet::of_tasks(self.state.tasks_of_node(node_id).map(|task| {
            let ids = |kind| {
                self.versions_of_task(task, kind)
                    .map(|content| content.sent_id)
            };
            TaskNeeds {
                is_final: is_final(task),
                secrets: ids(Kind::Secret),
                configs: ids(Kind::Config),
            }
        }))
    }

    /// Returns true if a task's files have the versions that it should have.
    pub(crate) fn holds_current_versions(self, task: &Task) -> bool {
        // Fast path: in most clusters, no secret or config has ever changed.
        self.state.versioned.is_empty()
            || !has_unverified_files(task)
                && objects_of(task)
                    .all(|object| held_version(task, object.id) == self.target(task, object))
    }

    /// Returns true if the managers have already requested all current versions for a task.
    pub(crate) fn has_current_order(self, task: &Task) -> bool {
        objects_of(task).all(|object| wanted_version(task, object.id) == self.target(task, object))
    }

    /// Returns true if a task needs a version update and no operator decision is blocking it.
    pub(crate) fn needs_order(self, task: &Task) -> bool {
        if !self.state.records_version_history() {
            return !self.has_current_order(task);
        }
        let completed = report_of(task).map_or(0, |report| report.changed);
        let is_spent = order_number(task) <= completed || self.predates_gap(task);
        let differs = || {
            objects_of(task)
                .any(|object| held_version(task, object.id) != wanted_version(task, object.id))
        };
        let is_due =
            !self.has_current_order(task) || self.is_unchecked(task) || is_spent && differs();
        is_due && self.overwrite_blockers(task).is_empty()
    }

    /// Returns true if a store has invalidated a value in a task's files.
    pub(crate) fn holds_invalid_value(self, task: &Task) -> bool {
        objects_of(task).any(|object| {
            self.state
                .history(object)
                .is_some_and(|history| held_version(task, object.id) < history.valid_from)
        })
    }

    /// Returns the versions that a task was ordered to have, with replacements for the values that
    /// a store has invalidated.
    pub(crate) fn valid_versions(self, task: &Task) -> Vec<ObjectVersion> {
        list_versions(task, |object| {
            let wanted = wanted_version(task, object.id);
            match self
                .state
                .history(object)
                .filter(|history| wanted < history.valid_from)
            {
                Some(history) => history
                    .version(history.valid_from)
                    .map_or(history.current, |version| version.number),
                None => wanted,
            }
        })
    }

    /// Returns the versions of a secret or config that tasks have, are being updated to, or still
    /// use because they haven't read a new certificate.
    pub(crate) fn versions_in_use(self, object: PayloadId<'_>) -> BTreeSet<u64> {
        let tasks = || self.state.tasks_with(object);
        let held = tasks().filter(|_| self.state.records_version_history());
        let held = held.map(|task| held_version(task, object.id));
        tasks()
            .map(|task| wanted_version(task, object.id))
            .chain(held)
            .chain(tasks().filter_map(|task| self.state.version_before_unread(task, object)))
            .collect()
    }

    /// Counts the live tasks that don't hold the current versions of their secrets and configs.
    pub fn tasks_with_earlier_versions(self) -> usize {
        let tasks = self
            .state
            .versioned()
            .flat_map(|object| self.state.tasks_with(object));
        let behind = tasks.filter(|task| !self.holds_current_versions(task));
        behind
            .map(|task| task.id.as_str())
            .collect::<BTreeSet<_>>()
            .len()
    }

    /// Returns the versions that a new task starts with. The planner has already set `received` to
    /// the versions that the task's predecessor had.
    pub(crate) fn first_order(self, task: &Task) -> Option<Box<TaskVersions>> {
        let versions = list_versions(task, |object| self.choice_for(task, object).new);
        let planned = task.contents();
        let mut order = TaskVersions {
            failures: planned.failures.filter(|_| self.state.records_evidence()),
            keeps_node: planned.keeps_node && self.state.enforces_versions(),
            versions,
            ..TaskVersions::default()
        };
        if self.state.supports_safe_rollouts() {
            order.predecessor_exit = planned.predecessor_exit;
        }
        if self.state.records_version_history() {
            order.received.clone_from(&planned.received);
        }
        (order != TaskVersions::default()).then(|| Box::new(order))
    }

    /// Builds a request to update a task's files to its service's versions.
    pub(crate) fn new_order(self, task: &Task, signal: &str, stamp: &Stamp) -> TaskVersions {
        let mut order = task.contents().clone();
        let versions = list_versions(task, |object| self.version_to_order(task, object));
        let ordered = std::mem::replace(&mut order.versions, versions);
        if !self.state.records_version_history() {
            if is_confirmed(task) {
                order.before = ordered;
            }
            order.changed = stamp.version;
        } else if observed_state(task) >= TaskState::Assigned {
            order.before = list_versions(task, |object| held_version(task, object.id));
            let latest = report_of(task).map_or(0, |report| report.changed);
            let latest = latest.max(order.changed).max(self.check_number());
            order.precedes_start = observed_state(task) < TaskState::Starting;
            order.changed = micros(&stamp.time).max(latest.saturating_add(1));
        } else {
            // No node has seen the task, so there is nothing to confirm.
            return order;
        }
        // A lookup that failed in an earlier rollout is repeated.
        order.image_check.take_if(|check| !check.problem.is_empty());
        signal.clone_into(&mut order.signal);
        order
    }

    /// Returns true if one of the versions that a task should have belongs to a safe rollout.
    pub(super) fn has_safe_version(self, task: &Task) -> bool {
        objects_of(task).any(|object| {
            self.state
                .history(object)
                .and_then(|history| history.version(wanted_version(task, object.id)))
                .is_some_and(|version| version.rollout() != Rollout::Immediate)
        })
    }
}
