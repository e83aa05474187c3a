//! Tracks what an assignment stream has sent, and works out what to send next.
//!
//! The dispatcher uses it for nodes, and the gate uses it for the host's Docker Engine.

use std::collections::BTreeMap;

use waxseal_cluster::{
    objects::{Config, Secret, Task, TaskState},
    plan::check_outgoing_task,
};
use waxseal_secrets::Kind;

use super::{
    messages::{AssignmentMessages, TaskGroup, remove, update},
    received::PayloadKey,
};
use crate::swarmkit::{AssignmentChange, AssignmentsMessage, assignment::Item};

/// The tasks, secrets, and configs that the receiver of a stream should have.
pub trait AssignmentSource {
    /// Identifies the data of a secret or config. The payload is sent again when this changes.
    type Version: PartialEq;

    /// Lists the tasks to send, with their observed states. Each payload is sent with the first
    /// task that needs it, so list the tasks that are starting first.
    fn tasks(&self) -> Vec<(&Task, TaskState)>;

    /// Returns false if the receiver should remove this task.
    fn has_task(&self, task_id: &str) -> bool;

    /// Returns the numbers of the latest version update and file check for the task. The task is
    /// sent again when either number changes.
    fn file_order(&self, task: &Task) -> (u64, u64);

    /// Returns the task as the receiver should see it.
    fn outgoing(&self, task: &Task) -> Task;

    /// Lists a task's secrets and then its configs, without reading their data.
    fn payloads<'a>(
        &'a self,
        task: &'a Task,
    ) -> impl Iterator<Item = PayloadRef<'a, Self::Version>>;

    /// Reads a payload, or returns `None` if it isn't available. In that case the task is sent
    /// without it, and the tracker asks again the next time it looks for changes.
    fn load(&self, payload: &PayloadRef<'_, Self::Version>) -> Option<Item>;

    /// Returns a filter that accepts the payloads the receiver should keep.
    fn needed_payloads(&self) -> impl Fn(&PayloadKey) -> bool;
}

/// A version of a secret or config that a task needs.
pub struct PayloadRef<'a, V> {
    /// How the receiver identifies the payload.
    pub key: PayloadKey,
    /// The ID under which the source stores the payload.
    pub source_id: &'a str,
    /// The version to send.
    pub version: V,
}

/// The assignments that a stream has sent.
pub struct AssignmentTracker<V> {
    tasks: BTreeMap<String, SentTask>,
    /// The version of each secret and config that the receiver has.
    payloads: BTreeMap<PayloadKey, V>,
    messages: AssignmentMessages,
}

/// The parts of a task that can change while its node is running it.
#[derive(PartialEq)]
struct SentTask {
    desired_state: i32,
    file_order: (u64, u64),
}

impl<V: PartialEq> AssignmentTracker<V> {
    /// Starts a stream and returns its first messages.
    pub fn first(source: &impl AssignmentSource<Version = V>) -> (Self, Vec<AssignmentsMessage>) {
        let mut tracker = AssignmentTracker {
            tasks: BTreeMap::new(),
            payloads: BTreeMap::new(),
            messages: AssignmentMessages::default(),
        };
        let groups = tracker.missing(source);
        let messages = tracker.messages.first(groups);
        (tracker, messages)
    }

    /// Returns the changes for the node since the last message, if any.
    pub fn next(&mut self, source: &impl AssignmentSource<Version = V>) -> Vec<AssignmentsMessage> {
        let missing = self.missing(source).into_iter();
        let mut changes: Vec<_> = missing.flat_map(|group| group.changes).collect();
        changes.extend(self.surplus(source));
        self.messages.next(changes)
    }

    /// Returns the tasks and payloads that the receiver is missing, and marks them as sent.
    fn missing(&mut self, source: &impl AssignmentSource<Version = V>) -> Vec<TaskGroup> {
        let mut groups = Vec::new();
        for (task, state) in source.tasks() {
            let now = SentTask {
                desired_state: task.desired_state,
                file_order: source.file_order(task),
            };
            let is_new = self.tasks.get(&task.id) != Some(&now);
            // Validate the task first. If it is skipped, payloads that other tasks need must not be
            // marked as sent.
            let outgoing = is_new.then(|| source.outgoing(task));
            if let Some(Err(fault)) = outgoing.as_ref().map(check_outgoing_task) {
                tracing::error!(task = %task.id, %fault, "not sending a task that the node would fail to process");
                continue;
            }
            let mut changes = Vec::new();
            if state <= TaskState::Running {
                for payload in source.payloads(task) {
                    if self.payloads.get(&payload.key) != Some(&payload.version)
                        && let Some(item) = source.load(&payload)
                    {
                        self.payloads.insert(payload.key, payload.version);
                        changes.push(update(item));
                    }
                }
            }
            if let Some(outgoing) = outgoing {
                self.tasks.insert(task.id.clone(), now);
                changes.push(update(Item::Task(outgoing)));
            }
            if !changes.is_empty() {
                groups.push(TaskGroup { changes, state });
            }
        }
        groups
    }

    /// Returns removals: first tasks that are gone, then payloads that the node no longer needs.
    fn surplus(&mut self, source: &impl AssignmentSource<Version = V>) -> Vec<AssignmentChange> {
        let tasks = self.tasks.extract_if(.., |id, _| !source.has_task(id));
        let tasks = tasks.map(|(id, _)| {
            Item::Task(Task {
                id,
                ..Task::default()
            })
        });
        let is_needed = source.needed_payloads();
        let payloads = self.payloads.extract_if(.., |key, _| !is_needed(key));
        let payloads = payloads.map(|((kind, id), _)| match kind {
            Kind::Secret => Item::Secret(Secret {
                id,
                ..Secret::default()
            }),
            Kind::Config => Item::Config(Config {
                id,
                ..Config::default()
            }),
        });
        tasks.chain(payloads).map(remove).collect()
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{ContainerAttachmentSpec, TaskSpec};

    use super::*;
    use crate::swarmkit::assignment_change::Action;

    /// At most one task, which uses a secret and a config that share the ID `x`.
    struct Source {
        task: Option<Task>,
        version: u64,
        is_available: bool,
    }

    impl Source {
        fn new() -> Source {
            let spec = TaskSpec {
                attachment: Some(ContainerAttachmentSpec::default()),
                ..TaskSpec::default()
            };
            let task = Task {
                id: "t".to_owned(),
                spec: Some(spec.into()),
                status: Some(Default::default()),
                ..Task::default()
            };
            Source {
                task: Some(task),
                version: 1,
                is_available: true,
            }
        }
    }

    impl AssignmentSource for Source {
        type Version = u64;

        fn tasks(&self) -> Vec<(&Task, TaskState)> {
            self.task
                .iter()
                .map(|task| (task, TaskState::Assigned))
                .collect()
        }

        fn has_task(&self, _task_id: &str) -> bool {
            self.task.is_some()
        }

        fn file_order(&self, _task: &Task) -> (u64, u64) {
            (0, 0)
        }

        fn outgoing(&self, task: &Task) -> Task {
            task.clone()
        }

        fn payloads<'a>(&'a self, _task: &'a Task) -> impl Iterator<Item = PayloadRef<'a, u64>> {
            [Kind::Secret, Kind::Config]
                .into_iter()
                .map(|kind| PayloadRef {
                    key: (kind, "x".to_owned()),
                    source_id: "x",
                    version: self.version,
                })
        }

        fn load(&self, payload: &PayloadRef<'_, u64>) -> Option<Item> {
            self.is_available.then(|| match payload.key.0 {
                Kind::Secret => Item::Secret(Secret::default()),
                Kind::Config => Item::Config(Config::default()),
            })
        }

        fn needed_payloads(&self) -> impl Fn(&PayloadKey) -> bool {
            |_| self.task.is_some()
        }
    }

    fn summary(messages: Vec<AssignmentsMessage>) -> Vec<String> {
        let describe = |change: AssignmentChange| {
            let sign = if change.action() == Action::Update {
                '+'
            } else {
                '-'
            };
            match change.assignment.unwrap().item.unwrap() {
                Item::Task(_) => format!("{sign}task"),
                Item::Secret(_) => format!("{sign}secret"),
                Item::Config(_) => format!("{sign}config"),
            }
        };
        let changes = messages.into_iter().flat_map(|message| message.changes);
        changes.map(describe).collect()
    }

    #[test]
    fn payloads_are_sent_before_their_task_and_removed_after_it() {
        let mut source = Source::new();
        let (mut tracker, first) = AssignmentTracker::first(&source);
        assert_eq!(summary(first), ["+secret", "+config", "+task"]);
        assert!(tracker.next(&source).is_empty());
        source.version = 2;
        assert_eq!(summary(tracker.next(&source)), ["+secret", "+config"]);
        source.task = None;
        assert_eq!(
            summary(tracker.next(&source)),
            ["-task", "-secret", "-config"]
        );
        assert!(tracker.next(&source).is_empty());
    }

    #[test]
    fn an_unavailable_payload_does_not_delay_its_task_and_is_sent_later() {
        let mut source = Source::new();
        source.is_available = false;
        let (mut tracker, first) = AssignmentTracker::first(&source);
        assert_eq!(summary(first), ["+task"]);
        assert!(tracker.next(&source).is_empty());
        source.is_available = true;
        assert_eq!(summary(tracker.next(&source)), ["+secret", "+config"]);
    }
}
