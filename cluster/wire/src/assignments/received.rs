//! The tasks, secrets, and configs that a manager has assigned to a node, held only in memory.

use std::{collections::BTreeMap, sync::Arc};

use waxseal_cluster::{
    current_version,
    objects::Task,
    versions::{objects_of, stack_of},
};
use waxseal_secrets::Kind;
use zeroize::Zeroizing;

use crate::swarmkit::{
    AssignmentsMessage, assignment::Item, assignment_change::Action, assignments_message::Type,
};

/// Identifies a secret or config on a node. If the payload is for a single task, the ID ends with a
/// dot and that task's ID.
pub type PayloadKey = (Kind, String);

/// The payload of a secret or config. It is wiped on drop.
pub struct Payload {
    /// The plaintext data.
    pub data: Zeroizing<Vec<u8>>,
    /// The driver that expands the data for each task, or `None` if it is not a template.
    pub template_driver: Option<String>,
    /// The version number. Always 1 from a stock manager.
    pub version: u64,
    /// True if the cluster generated the data.
    pub is_generated: bool,
    /// True if a secret source supplied the data.
    pub is_from_source: bool,
    /// The stack that the secret or config belongs to.
    pub stack: Option<String>,
}

/// A snapshot of a node's tasks and their secrets and configs. It is cheap to clone.
#[derive(Clone, Default)]
pub struct AssignedSet {
    /// Tasks by ID.
    pub tasks: BTreeMap<String, Arc<Task>>,
    /// The secrets and configs that the tasks use.
    pub payloads: BTreeMap<PayloadKey, Arc<Payload>>,
}

impl AssignedSet {
    /// Returns a secret or config for a task, preferring a version that was sent for that task.
    pub fn payload(&self, kind: Kind, id: &str, task_id: &str) -> Option<&Arc<Payload>> {
        let (_, payload) = self.versions(kind, id, task_id).next()?;
        Some(payload)
    }

    /// Returns the subset with the matching tasks and the secrets and configs that they refer to.
    pub fn part(&self, is_in: impl Fn(&Task) -> bool) -> AssignedSet {
        let mut part = AssignedSet::default();
        for (task_id, task) in self.tasks.iter().filter(|(_, task)| is_in(task)) {
            part.tasks.insert(task_id.clone(), Arc::clone(task));
            for (key, payload) in self.payloads_of(task) {
                part.payloads.insert(key.clone(), Arc::clone(payload));
            }
        }
        part
    }

    /// Lists every received version of a task's secrets, and then of its configs.
    pub fn payloads_of<'a>(
        &'a self,
        task: &'a Task,
    ) -> impl Iterator<Item = (&'a PayloadKey, &'a Arc<Payload>)> {
        objects_of(task).flat_map(|object| self.versions(object.kind, object.id, &task.id))
    }

    /// Returns the task-specific version of an object, followed by the shared version.
    fn versions<'a>(
        &'a self,
        kind: Kind,
        id: &str,
        task_id: &str,
    ) -> impl Iterator<Item = (&'a PayloadKey, &'a Arc<Payload>)> + use<'a> {
        let keys = [(kind, format!("{id}.{task_id}")), (kind, id.to_owned())];
        keys.into_iter()
            .filter_map(|key| self.payloads.get_key_value(&key))
    }
}

/// A message in an assignment stream is out of sequence.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SequenceError {
    /// The stream began with an incremental message.
    #[error("the assignment stream did not start with a complete set")]
    NotComplete,
    /// One or more messages were skipped.
    #[error("the assignment stream skipped a message")]
    Gap,
}

/// The state of one assignment stream.
///
/// After a gap, swarmkit applies the messages anyway and then reopens the stream in an endless
/// loop. In Waxseal, a gap ends the session, and the next session starts with a complete set.
#[derive(Default)]
pub struct AssignmentStream {
    set: AssignedSet,
    last_version: Option<String>,
}

impl AssignmentStream {
    /// Applies a message and returns the resulting set.
    ///
    /// # Errors
    /// Fails without applying the message if it is out of sequence.
    pub fn apply(&mut self, message: AssignmentsMessage) -> Result<&AssignedSet, SequenceError> {
        match (message.r#type(), &self.last_version) {
            (Type::Complete, _) => self.set = AssignedSet::default(),
            (Type::Incremental, None) => return Err(SequenceError::NotComplete),
            (Type::Incremental, Some(last_version)) if *last_version != message.applies_to => {
                return Err(SequenceError::Gap);
            }
            (Type::Incremental, Some(_)) => {}
        }
        self.last_version = Some(message.results_in);
        for change in message.changes {
            let action = change.action();
            let Some(item) = change.assignment.and_then(|assignment| assignment.item) else {
                continue;
            };
            self.set.change(action, item);
        }
        Ok(&self.set)
    }
}

impl AssignedSet {
    fn change(&mut self, action: Action, item: Item) {
        let is_generated = matches!(&item, Item::Secret(it) if it.is_generated);
        let is_from_source = matches!(&item, Item::Secret(it) if it.is_from_source);
        let (key, annotations, data, templating, history) = match item {
            Item::Task(task) => {
                match action {
                    Action::Update => self.tasks.insert(task.id.clone(), Arc::new(task)),
                    Action::Remove => self.tasks.remove(&task.id),
                };
                return;
            }
            Item::Secret(secret) => {
                let (key, spec) = ((Kind::Secret, secret.id), secret.spec.unwrap_or_default());
                (
                    key,
                    spec.annotations,
                    spec.data,
                    spec.templating,
                    secret.history,
                )
            }
            Item::Config(config) => {
                let (key, spec) = ((Kind::Config, config.id), config.spec.unwrap_or_default());
                (
                    key,
                    spec.annotations,
                    spec.data,
                    spec.templating,
                    config.history,
                )
            }
        };
        let payload = Payload {
            data: Zeroizing::new(data),
            // Clients send an empty driver for "none".
            template_driver: templating
                .map(|driver| driver.name)
                .filter(|name| !name.is_empty()),
            version: current_version(history.as_deref()),
            is_generated,
            is_from_source,
            stack: stack_of(annotations.as_ref()).cloned(),
        };
        match action {
            Action::Update => self.payloads.insert(key, Arc::new(payload)),
            Action::Remove => self.payloads.remove(&key),
        };
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{
        ContainerSpec, Secret, SecretReference, SecretSpec, Shared, TaskSpec,
    };

    use super::*;
    use crate::swarmkit::{Assignment, AssignmentChange};

    fn task(id: &str) -> Item {
        Item::Task(Task {
            id: id.to_owned(),
            ..Default::default()
        })
    }

    fn secret(id: &str, data: &[u8]) -> Item {
        let spec = SecretSpec {
            data: data.to_vec(),
            ..Default::default()
        };
        Item::Secret(Secret {
            id: id.to_owned(),
            spec: Some(spec),
            ..Default::default()
        })
    }

    fn message(
        r#type: Type,
        applies_to: &str,
        results_in: &str,
        changes: Vec<(Action, Item)>,
    ) -> AssignmentsMessage {
        AssignmentsMessage {
            r#type: r#type.into(),
            applies_to: applies_to.to_owned(),
            results_in: results_in.to_owned(),
            changes: changes
                .into_iter()
                .map(|(action, item)| AssignmentChange {
                    assignment: Some(Assignment { item: Some(item) }),
                    action: action.into(),
                })
                .collect(),
            position: None,
        }
    }

    #[test]
    fn a_stream_must_start_with_a_complete_set() {
        let mut stream = AssignmentStream::default();
        let first = message(
            Type::Incremental,
            "",
            "1",
            vec![(Action::Update, task("a"))],
        );
        assert_eq!(stream.apply(first).err(), Some(SequenceError::NotComplete));
    }

    #[test]
    fn messages_after_a_gap_are_not_applied() {
        let mut stream = AssignmentStream::default();
        stream
            .apply(message(
                Type::Complete,
                "",
                "1",
                vec![(Action::Update, task("a"))],
            ))
            .unwrap();
        let after_gap = message(
            Type::Incremental,
            "2",
            "3",
            vec![(Action::Remove, task("a"))],
        );
        assert_eq!(stream.apply(after_gap).err(), Some(SequenceError::Gap));
        assert!(stream.set.tasks.contains_key("a"));
    }

    #[test]
    fn a_complete_set_replaces_and_changes_add_and_remove() {
        let mut stream = AssignmentStream::default();
        let changes = vec![
            (Action::Update, task("a")),
            (Action::Update, secret("s", b"one")),
            (Action::Update, secret("s.a", b"for a")),
        ];
        let set = stream
            .apply(message(Type::Complete, "", "1", changes))
            .unwrap();
        assert_eq!(
            set.payload(Kind::Secret, "s", "a").unwrap().data.as_slice(),
            b"for a"
        );
        assert_eq!(
            set.payload(Kind::Secret, "s", "b").unwrap().data.as_slice(),
            b"one"
        );
        let changes = vec![
            (Action::Remove, secret("s", b"")),
            (Action::Update, task("b")),
        ];
        let set = stream
            .apply(message(Type::Incremental, "1", "2", changes))
            .unwrap();
        assert_eq!(set.tasks.len(), 2);
        assert!(set.payload(Kind::Secret, "s", "b").is_none());
        let set = stream
            .apply(message(Type::Complete, "", "9", vec![]))
            .unwrap();
        assert!(set.tasks.is_empty() && set.payloads.is_empty());
    }

    #[test]
    fn a_part_has_only_the_secrets_of_its_tasks() {
        let with_secret = |id: &str, secret: &str| {
            let reference = SecretReference {
                secret_id: secret.to_owned(),
                ..Default::default()
            };
            let container = ContainerSpec {
                secrets: vec![reference],
                ..Default::default()
            };
            Item::Task(Task {
                id: id.to_owned(),
                spec: Some(Shared::from(TaskSpec {
                    container: Some(container),
                    ..Default::default()
                })),
                ..Default::default()
            })
        };
        let changes = vec![
            (Action::Update, with_secret("native", "a")),
            (Action::Update, with_secret("container", "b")),
            (Action::Update, secret("a", b"one")),
            (Action::Update, secret("b", b"two")),
        ];
        let mut stream = AssignmentStream::default();
        let set = stream.apply(message(Type::Complete, "", "1", changes));
        let part = set.unwrap().part(|task| task.id == "container");
        assert_eq!(part.tasks.keys().collect::<Vec<_>>(), ["container"]);
        assert_eq!(
            part.payloads.keys().collect::<Vec<_>>(),
            [&(Kind::Secret, "b".to_owned())]
        );
    }

    #[test]
    fn an_empty_change_is_ignored() {
        let mut stream = AssignmentStream::default();
        let mut first = message(Type::Complete, "", "1", vec![]);
        first.changes.push(AssignmentChange::default());
        assert!(stream.apply(first).unwrap().tasks.is_empty());
    }
}
