//! Supplies the tasks, secrets, and configs for the engine's assignment stream.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use waxseal_cluster::{
    config_ids,
    objects::{Config, ConfigSpec, Driver, Secret, SecretSpec, Task, TaskState, TaskStatus},
    plan::is_attachment,
};
use waxseal_secrets::Kind;
use waxseal_wire::{
    assignments::{AssignedSet, AssignmentSource, Payload, PayloadKey, PayloadRef},
    swarmkit::assignment::Item,
};

use crate::dispatcher::{identities::IdentityDirectories, statuses::Statuses, variables::Launcher};

/// The containers that are assigned to this node, with a snapshot of their statuses.
pub(super) struct EngineAssignments<'a> {
    assigned: &'a AssignedSet,
    statuses: BTreeMap<&'a str, TaskStatus>,
    identities: &'a IdentityDirectories,
    launcher: &'a Launcher,
}

/// Compares payloads by pointer. A version number doesn't identify the data if a manager's data
/// directory was replaced with an older copy.
pub(super) struct PayloadIdentity(Weak<Payload>);

impl PartialEq for PayloadIdentity {
    fn eq(&self, other: &PayloadIdentity) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl<'a> EngineAssignments<'a> {
    pub(super) fn new(
        assigned: &'a AssignedSet,
        statuses: &Statuses,
        identities: &'a IdentityDirectories,
        launcher: &'a Launcher,
    ) -> EngineAssignments<'a> {
        let tasks = assigned.tasks.values();
        let statuses = tasks
            .map(|task| (&*task.id, statuses.latest(task)))
            .collect();
        EngineAssignments {
            assigned,
            statuses,
            identities,
            launcher,
        }
    }
}

impl AssignmentSource for EngineAssignments<'_> {
    type Version = PayloadIdentity;

    fn tasks(&self) -> Vec<(&Task, TaskState)> {
        let tasks = self.assigned.tasks.values();
        let mut tasks: Vec<_> = tasks
            .map(|task| (&**task, self.statuses[&*task.id].state()))
            .collect();
        // When an engine drops an attachment, it deletes the network unless a container is
        // already connected. That would break a container that is just starting.
        tasks.retain(|(task, state)| !is_attachment(task) || *state <= TaskState::Running);
        tasks.retain(|(task, state)| !self.identities.holds_back(task, *state));
        tasks.sort_by_key(|(_, state)| *state >= TaskState::Running);
        tasks
    }

    fn has_task(&self, task_id: &str) -> bool {
        self.assigned.tasks.contains_key(task_id)
    }

    /// Returns a constant because the agent, not the engine, updates a container's files.
    fn file_order(&self, _task: &Task) -> (u64, u64) {
        (0, 0)
    }

    fn outgoing(&self, task: &Task) -> Task {
        let mut task = Task {
            status: self.statuses.get(&*task.id).cloned(),
            ..task.clone()
        };
        self.identities.add_to(&mut task);
        self.launcher.add_to(&mut task);
        task.use_own_configs();
        task
    }

    fn payloads<'a>(
        &'a self,
        task: &'a Task,
    ) -> impl Iterator<Item = PayloadRef<'a, PayloadIdentity>> {
        let mut configs = BTreeSet::new();
        let payloads = self.assigned.payloads_of(task);
        payloads.flat_map(move |((kind, source_id), payload)| {
            let object_id = source_id.split('.').next().unwrap_or_default();
            // A running task keeps its copy, because `docker restart` reads it again. If the task
            // has its own version, that version is listed first.
            let copy = (*kind == Kind::Config && configs.insert(object_id))
                .then(|| format!("{object_id}.{}", task.id));
            // The original is for containers that were created before an upgrade or an adoption.
            let ids = copy.into_iter().chain([source_id.clone()]);
            ids.map(|id| PayloadRef {
                key: (*kind, id),
                source_id,
                version: PayloadIdentity(Arc::downgrade(payload)),
            })
        })
    }

    fn load(&self, payload: &PayloadRef<'_, PayloadIdentity>) -> Option<Item> {
        let (kind, id) = payload.key.clone();
        let payload = self
            .assigned
            .payloads
            .get(&(kind, payload.source_id.to_owned()))?;
        let data = payload.data.to_vec();
        let templating = payload.template_driver.clone().map(|name| {
            Box::new(Driver {
                name,
                ..Driver::default()
            })
        });
        Some(match kind {
            Kind::Secret => Item::Secret(Secret {
                // The secret is specific to one task.
                internal: id.contains('.'),
                id,
                spec: Some(SecretSpec {
                    data,
                    templating,
                    ..SecretSpec::default()
                }),
                ..Secret::default()
            }),
            Kind::Config => Item::Config(Config {
                id,
                spec: Some(ConfigSpec {
                    data,
                    templating,
                    ..ConfigSpec::default()
                }),
                ..Config::default()
            }),
        })
    }

    fn needed_payloads(&self) -> impl Fn(&PayloadKey) -> bool {
        let tasks = self.assigned.tasks.values();
        let tasks = tasks.filter(|task| config_ids(task.spec()).next().is_some());
        let copies = tasks.flat_map(|task| self.payloads(task).map(|payload_ref| payload_ref.key));
        let copies: BTreeSet<PayloadKey> = copies.collect();
        move |key| self.assigned.payloads.contains_key(key) || copies.contains(key)
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{ContainerAttachmentSpec, TaskSpec};
    use waxseal_wire::assignments::AssignmentTracker;

    use super::*;

    fn attachments(tasks: &[(&str, TaskState)]) -> AssignedSet {
        let spec = TaskSpec {
            attachment: Some(ContainerAttachmentSpec::default()),
            ..TaskSpec::default()
        };
        let task = |(id, state): &(&str, TaskState)| Task {
            id: (*id).to_owned(),
            spec: Some(spec.clone().into()),
            status: Some(TaskStatus {
                state: (*state).into(),
                ..TaskStatus::default()
            }),
            ..Task::default()
        };
        let tasks = tasks.iter().map(task);
        AssignedSet {
            tasks: tasks
                .map(|task| (task.id.clone(), Arc::new(task)))
                .collect(),
            ..AssignedSet::default()
        }
    }

    #[test]
    fn a_restarted_engine_does_not_get_the_attachments_of_its_earlier_process() {
        let assigned = attachments(&[("new", TaskState::Assigned), ("old", TaskState::Running)]);
        let statuses = Statuses::default();
        let sent = || {
            let identities = IdentityDirectories::default();
            let launcher = Launcher::new("/exec".as_ref());
            let source = EngineAssignments::new(&assigned, &statuses, &identities, &launcher);
            let messages = AssignmentTracker::first(&source).1.into_iter();
            let changes = messages.flat_map(|message| message.changes);
            changes.map(|change| match change.assignment.unwrap().item {
                Some(Item::Task(task)) => task.id,
                _ => panic!("expected a task"),
            })
        };
        assert!(sent().eq(["old", "new"]));
        statuses.end_started_attachments(&assigned);
        assert!(sent().eq(["new"]));
        let old = statuses.latest(&assigned.tasks["old"]);
        assert_eq!(old.state(), TaskState::Complete);
    }
}
