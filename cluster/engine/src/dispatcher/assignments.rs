//! The tasks that one assignment stream has sent to the engine, and those still to send.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use waxseal_cluster::{
    objects::{Config, ConfigSpec, Driver, Secret, SecretSpec, Task, TaskState},
    plan::{check_outgoing_task, is_attachment},
};
use waxseal_wire::{
    assignments::{AssignedSet, AssignmentMessages, Payload, TaskGroup, remove, update},
    swarmkit::{AssignmentChange, AssignmentsMessage, assignment::Item},
};

use crate::dispatcher::statuses::Statuses;

/// State of one stream.
#[derive(Default)]
pub(crate) struct SentTasks {
    /// Sent tasks with the desired state that they were sent with.
    tasks: BTreeMap<String, i32>,
    /// The secrets and configs that were sent. A version number doesn't identify the data if a
    /// manager's data directory was replaced with an older copy.
    secrets: BTreeMap<String, Weak<Payload>>,
    configs: BTreeMap<String, Weak<Payload>>,
    messages: AssignmentMessages,
}

impl SentTasks {
    /// The first messages of a stream, with every task.
    pub(crate) fn first(
        assigned: &AssignedSet,
        statuses: &Statuses,
    ) -> (SentTasks, Vec<AssignmentsMessage>) {
        let mut sent = SentTasks::default();
        let groups = sent.missing(assigned, statuses);
        let messages = sent.messages.first(groups);
        (sent, messages)
    }

    /// Changes since the last message; none if nothing has changed.
    pub(crate) fn next(
        &mut self,
        assigned: &AssignedSet,
        statuses: &Statuses,
    ) -> Vec<AssignmentsMessage> {
        let missing = self.missing(assigned, statuses).into_iter();
        let mut changes: Vec<_> = missing.flat_map(|group| group.changes).collect();
        changes.extend(self.surplus(assigned));
        self.messages.next(changes)
    }

    /// Tasks that the engine lacks, each after the secrets and configs that it needs.
    fn missing(&mut self, assigned: &AssignedSet, statuses: &Statuses) -> Vec<TaskGroup> {
        let tasks = assigned.tasks.values();
        let mut tasks: Vec<_> = tasks.map(|task| (task, statuses.of(task))).collect();
        // A payload is sent with the first task that needs it, and tasks that are starting need
        // theirs at once.
        tasks.sort_by_key(|(_, status)| status.state() >= TaskState::Running);
        let mut groups = Vec::new();
        for (task, status) in tasks {
            let state = status.state();
            // When an engine drops an attachment, it deletes the network unless a container is
            // already connected. That would break a container that is just starting.
            if is_attachment(task) && state > TaskState::Running {
                continue;
            }
            let is_new = self.tasks.get(&task.id) != Some(&task.desired_state);
            let outgoing = is_new.then(|| Task {
                status: Some(status),
                ..Task::clone(task)
            });
            if let Some(Err(fault)) = outgoing.as_ref().map(check_outgoing_task) {
                tracing::error!(task = %task.id, %fault, "task not sent: an engine would fail on it");
                continue;
            }
            let mut changes = Vec::new();
            if state <= TaskState::Running {
                changes.extend(self.payloads_of(task, assigned));
            }
            if let Some(outgoing) = outgoing {
                self.tasks
                    .insert(outgoing.id.clone(), outgoing.desired_state);
                changes.push(update(Item::Task(outgoing)));
            }
            if !changes.is_empty() {
                groups.push(TaskGroup {
                    changes,
                    known: state > TaskState::Assigned,
                    running: state == TaskState::Running,
                });
            }
        }
        groups
    }

    fn payloads_of(&mut self, task: &Task, assigned: &AssignedSet) -> Vec<AssignmentChange> {
        let secrets = assigned.secrets_of(task).filter_map(|(id, payload)| {
            let is_new = mark_sent(&mut self.secrets, id, payload);
            is_new.then(|| update(Item::Secret(secret(id, payload))))
        });
        let configs = assigned.configs_of(task).filter_map(|(id, payload)| {
            let is_new = mark_sent(&mut self.configs, id, payload);
            is_new.then(|| update(Item::Config(config(id, payload))))
        });
        secrets.chain(configs).collect()
    }

    /// Removals: tasks that are gone, then payloads that the cluster has taken back.
    fn surplus(&mut self, assigned: &AssignedSet) -> Vec<AssignmentChange> {
        let AssignedSet {
            tasks,
            secrets,
            configs,
        } = assigned;
        let gone_tasks = self.tasks.extract_if(.., |id, _| !tasks.contains_key(id));
        let gone_tasks = gone_tasks.map(|(id, _)| {
            remove(Item::Task(Task {
                id,
                ..Task::default()
            }))
        });
        let mut changes: Vec<_> = gone_tasks.collect();
        let gone_secrets = self
            .secrets
            .extract_if(.., |id, _| !secrets.contains_key(id));
        changes.extend(gone_secrets.map(|(id, _)| {
            remove(Item::Secret(Secret {
                id,
                ..Secret::default()
            }))
        }));
        let gone_configs = self
            .configs
            .extract_if(.., |id, _| !configs.contains_key(id));
        changes.extend(gone_configs.map(|(id, _)| {
            remove(Item::Config(Config {
                id,
                ..Config::default()
            }))
        }));
        changes
    }
}

/// Returns true if this payload hasn't been sent yet.
fn mark_sent(sent: &mut BTreeMap<String, Weak<Payload>>, id: &str, payload: &Arc<Payload>) -> bool {
    let before = sent.insert(id.to_owned(), Arc::downgrade(payload));
    before.is_none_or(|before| before.as_ptr() != Arc::as_ptr(payload))
}

fn templating(payload: &Payload) -> Option<Driver> {
    payload.template_driver.clone().map(|name| Driver {
        name,
        ..Driver::default()
    })
}

fn secret(id: &str, payload: &Arc<Payload>) -> Secret {
    Secret {
        id: id.to_owned(),
        // For one task alone.
        internal: id.contains('.'),
        spec: Some(SecretSpec {
            data: payload.data.to_vec(),
            templating: templating(payload),
            ..SecretSpec::default()
        }),
        ..Secret::default()
    }
}

fn config(id: &str, payload: &Arc<Payload>) -> Config {
    Config {
        id: id.to_owned(),
        spec: Some(ConfigSpec {
            data: payload.data.to_vec(),
            templating: templating(payload),
            ..ConfigSpec::default()
        }),
        ..Config::default()
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{ContainerAttachmentSpec, TaskSpec, TaskStatus};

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
        let sent = || SentTasks::first(&assigned, &statuses).0.tasks.into_keys();
        assert!(sent().eq(["new", "old"]));
        statuses.end_started_attachments(&assigned);
        assert!(sent().eq(["new"]));
        let old = statuses.of(&assigned.tasks["old"]);
        assert_eq!(old.state(), TaskState::Complete);
    }
}
