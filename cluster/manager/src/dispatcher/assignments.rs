//! The assignments that one stream has sent to a node, and those still to send.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use waxseal_cluster::{
    SentVersion, State, is_final,
    objects::{Config, Secret, Task, TaskState, VersionHistory},
    observed_state, plan,
};
use waxseal_secrets::Kind;
use waxseal_wire::{
    assignments::{AssignmentMessages, TaskGroup, remove, update},
    swarmkit::{AssignmentChange, AssignmentsMessage, assignment},
};

/// State of one stream: the assignments that were sent.
#[derive(Debug, Default)]
pub(crate) struct Sent {
    /// Sent tasks with what they were sent with.
    tasks: BTreeMap<String, SentTask>,
    /// Versions of sent secrets, by the ids that they have on the node.
    secrets: BTreeMap<String, u64>,
    /// Versions of sent configs, in the same way.
    configs: BTreeMap<String, u64>,
    messages: AssignmentMessages,
}

/// The parts of a task that change while its node runs it.
#[derive(Debug, PartialEq)]
struct SentTask {
    desired: TaskState,
    /// The numbers of the order and the check for its files.
    order: (u64, u64),
}

impl Sent {
    /// The first messages of a stream.
    pub(crate) fn first(state: &State, node_id: &str) -> (Sent, Vec<AssignmentsMessage>) {
        let mut sent = Sent::default();
        let groups = sent.missing(state, node_id);
        let messages = sent.messages.first(groups);
        (sent, messages)
    }

    /// Changes for the node since the last message; empty if there are none.
    pub(crate) fn next(&mut self, state: &State, node_id: &str) -> Vec<AssignmentsMessage> {
        let mut changes: Vec<_> = self
            .missing(state, node_id)
            .into_iter()
            .flat_map(|group| group.changes)
            .collect();
        changes.extend(self.surplus(state, node_id));
        self.messages.next(changes)
    }

    /// Tasks and payloads that the node lacks; marks them as sent. Each payload is sent with the
    /// first task that needs it. Starting tasks come first, as they need theirs at once.
    fn missing(&mut self, state: &State, node_id: &str) -> Vec<TaskGroup> {
        let mut tasks: Vec<_> = assigned(state, node_id).collect();
        tasks.sort_by_key(|task| !is_starting(task));
        let mut groups = Vec::new();
        for task in tasks {
            let now = SentTask {
                desired: task.desired_state(),
                order: state.order_for_node(task),
            };
            let is_new = self.tasks.get(&task.id) != Some(&now);
            // Checked before its payloads are taken, as other tasks may need them.
            let outgoing = is_new.then(|| state.task_for_node(task));
            if let Some(outgoing) = &outgoing
                && let Err(fault) = plan::check_outgoing_task(outgoing)
            {
                tracing::error!(task = %task.id, %fault, "task not sent: a node would fail on it");
                continue;
            }
            let mut group = TaskGroup {
                changes: Vec::new(),
                known: observed_state(task) > TaskState::Assigned,
                running: observed_state(task) == TaskState::Running,
            };
            if !is_final(task) {
                for kind in [Kind::Secret, Kind::Config] {
                    for content in state.versions_of_task(task, kind) {
                        group.changes.extend(self.news(state, kind, content));
                    }
                }
            }
            if let Some(outgoing) = outgoing {
                self.tasks.insert(task.id.clone(), now);
                group.changes.push(update(assignment::Item::Task(outgoing)));
            }
            if !group.changes.is_empty() {
                groups.push(group);
            }
        }
        groups
    }

    /// A secret or config, if the node does not have this version of it.
    fn news(
        &mut self,
        state: &State,
        kind: Kind,
        content: SentVersion<'_>,
    ) -> Option<AssignmentChange> {
        let sent = match kind {
            Kind::Secret => &mut self.secrets,
            Kind::Config => &mut self.configs,
        };
        if sent.get(&content.sent_id) == Some(&content.version) {
            return None;
        }
        let item = with_payload(state, kind, &content)?;
        sent.insert(content.sent_id, content.version);
        Some(update(item))
    }

    /// Removals: tasks that are gone, then payloads that no task on the node needs any more.
    fn surplus(&mut self, state: &State, node_id: &str) -> Vec<AssignmentChange> {
        let present: BTreeSet<&str> = assigned(state, node_id)
            .map(|task| task.id.as_str())
            .collect();
        let gone: Vec<String> = self
            .tasks
            .keys()
            .filter(|id| !present.contains(id.as_str()))
            .cloned()
            .collect();
        let mut changes = Vec::new();
        for id in gone {
            self.tasks.remove(&id);
            changes.push(remove(assignment::Item::Task(Task {
                id,
                ..Task::default()
            })));
        }
        let needed = state.assignment_set(node_id);
        for (id, _) in self
            .secrets
            .extract_if(.., |id, _| !needed.needs_secret(id))
        {
            changes.push(remove(assignment::Item::Secret(Secret {
                id,
                ..Secret::default()
            })));
        }
        for (id, _) in self
            .configs
            .extract_if(.., |id, _| !needed.needs_config(id))
        {
            changes.push(remove(assignment::Item::Config(Config {
                id,
                ..Config::default()
            })));
        }
        changes
    }
}

/// Tasks for a node: those that the scheduler assigned to it.
fn assigned<'a>(state: &'a State, node_id: &str) -> impl Iterator<Item = &'a Arc<Task>> {
    state
        .tasks_of_node(node_id)
        .filter(|task| observed_state(task) >= TaskState::Assigned)
}

/// Returns true if the node knows the task, which does not run yet. A worker fails such a task if
/// COMPLETE has it without its secrets and configs.
fn is_starting(task: &Task) -> bool {
    let observed = observed_state(task);
    observed > TaskState::Assigned && observed < TaskState::Running
}

/// A version of a secret or config with its data; `None` if it was removed.
fn with_payload(state: &State, kind: Kind, content: &SentVersion<'_>) -> Option<assignment::Item> {
    let mut payload = state.version_data(kind, content.object_id, content.version)?;
    let data = std::mem::take(&mut *payload);
    let id = content.sent_id.clone();
    let is_changed = state.history(kind, content.object_id).is_some();
    let history = is_changed.then(|| VersionHistory {
        present: content.version,
        ..VersionHistory::default()
    });
    Some(match kind {
        Kind::Secret => {
            let secret = Secret::clone(state.secret(content.object_id)?);
            let mut spec = secret.spec?;
            spec.data = data;
            assignment::Item::Secret(Secret {
                internal: id != content.object_id,
                id,
                spec: Some(spec),
                history,
                ..secret
            })
        }
        Kind::Config => {
            let config = Config::clone(state.config(content.object_id)?);
            let mut spec = config.spec?;
            spec.data = data;
            assignment::Item::Config(Config {
                id,
                spec: Some(spec),
                history,
                ..config
            })
        }
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use waxseal_cluster::objects::{TaskUpdate, task_change};
    use waxseal_wire::{limits::ASSIGNMENTS_LIMIT, swarmkit::assignment_change};

    use super::*;
    use crate::testing::World;

    /// Changes in each message: `+t1` for an update of task t1, `-s1` for a removal.
    fn shown(messages: &[AssignmentsMessage]) -> Vec<Vec<String>> {
        let show = |change: &AssignmentChange| {
            let id = match change.assignment.as_ref().unwrap().item.as_ref().unwrap() {
                assignment::Item::Task(task) => &task.id,
                assignment::Item::Secret(secret) => &secret.id,
                assignment::Item::Config(config) => &config.id,
            };
            let sign = match change.action() {
                assignment_change::Action::Update => '+',
                assignment_change::Action::Remove => '-',
            };
            format!("{sign}{id}")
        };
        let messages = messages.iter();
        messages
            .map(|message| message.changes.iter().map(show).collect())
            .collect()
    }

    fn assert_chain(messages: &[AssignmentsMessage]) {
        for pair in messages.windows(2) {
            assert_eq!(pair[1].applies_to, pair[0].results_in);
        }
    }

    /// A payload so large that nothing else fits in COMPLETE beside it.
    fn large() -> Vec<u8> {
        vec![7; 400_000]
    }

    #[test]
    fn a_starting_task_has_its_secret_in_complete_whatever_runs_beside_it() {
        for (running, starting) in [("t1", "t2"), ("t2", "t1")] {
            let mut world = World::with_secret(&large());
            world.create_task("svc1", running, "w1", TaskState::Running);
            world.create_task("svc1", starting, "w1", TaskState::Preparing);
            // It would fill the rest of COMPLETE if it were tried.
            for n in 0..8 {
                let (secret, service) = (format!("a{n}"), format!("b{n}"));
                world.create_secret(&secret, &large());
                world.create_service(&service, &[&secret]);
                world.create_task(&service, &format!("a-{n}"), "w1", TaskState::Assigned);
            }
            let (_, messages) = Sent::first(&world.state, "w1");
            let complete = &shown(&messages)[0];
            let place = |what: &str| complete.iter().position(|shown| shown == what);
            let (secret, task) = (place("+s1"), place(&format!("+{starting}")));
            assert!(secret.is_some() && secret < task, "{complete:?}");
            assert!(place(&format!("+{running}")).is_some());
            assert_chain(&messages);
            assert!(messages.len() > 1);
            let len = |message: &AssignmentsMessage| message.encoded_len();
            assert!(messages.iter().all(|m| len(m) < ASSIGNMENTS_LIMIT + 1_000));
        }
    }

    #[test]
    fn payloads_of_running_tasks_follow_complete_if_it_is_full() {
        let mut world = World::with_secret(&large());
        for n in 0..8 {
            let (secret, service) = (format!("s-{n}"), format!("svc-{n}"));
            world.create_secret(&secret, &large());
            world.create_service(&service, &[&secret]);
            world.create_task(&service, &format!("t-{n}"), "w1", TaskState::Running);
        }
        let (_, messages) = Sent::first(&world.state, "w1");
        let shown = shown(&messages);
        let tasks = shown[0].iter().filter(|what| what.starts_with("+t-"));
        assert_eq!(
            tasks.count(),
            8,
            "a task that COMPLETE leaves out is stopped"
        );
        let secrets = shown
            .iter()
            .flatten()
            .filter(|what| what.starts_with("+s-"));
        assert_eq!(secrets.count(), 8);
        assert!(shown.len() > 1);
        assert_chain(&messages);
    }

    #[test]
    fn a_task_that_cannot_be_sent_does_not_claim_payloads() {
        let mut world = World::new();
        let mut broken = world.task("svc1", "t0", "w1", TaskState::Assigned);
        let container = broken.spec.as_mut().unwrap().container.as_mut().unwrap();
        container.image.clear();
        world.change_task(task_change::Change::Create(broken));
        let (mut sent, first) = Sent::first(&world.state, "w1");
        assert_eq!(shown(&first), [Vec::<String>::new()]);
        world.create_task("svc1", "t1", "w1", TaskState::Assigned);
        let next = sent.next(&world.state, "w1");
        assert_eq!(shown(&next), [["+s1", "+t1"]]);
        assert_eq!(next[0].applies_to, first[0].results_in);
        assert!(sent.next(&world.state, "w1").is_empty());
    }

    #[test]
    fn a_payload_is_sent_once() {
        let mut world = World::new();
        world.create_task("svc1", "t1", "w1", TaskState::Assigned);
        let (mut sent, first) = Sent::first(&world.state, "w1");
        assert_eq!(shown(&first), [["+s1", "+t1"]]);
        world.create_task("svc1", "t2", "w1", TaskState::Assigned);
        let next = sent.next(&world.state, "w1");
        assert_eq!(shown(&next), [["+t2"]], "the payload is there already");
        assert_eq!(next[0].applies_to, first[0].results_in);
        assert!(sent.next(&world.state, "w1").is_empty());
    }

    #[test]
    fn unneeded_payloads_are_removed_after_their_task() {
        let mut world = World::new();
        world.create_task("svc1", "t1", "w1", TaskState::Assigned);
        let (mut sent, _) = Sent::first(&world.state, "w1");
        let version = world.state.task("t1").unwrap().meta.as_ref().unwrap();
        let version = version.version.as_ref().unwrap().index;
        world.change_task(task_change::Change::Update(TaskUpdate {
            task_id: "t1".into(),
            expected_version: version,
            desired_state: Some(TaskState::Shutdown.into()),
            ..TaskUpdate::default()
        }));
        let next = sent.next(&world.state, "w1");
        assert_eq!(shown(&next), [["+t1"]], "still running: keeps its secret");
        let (_, other) = Sent::first(&world.state, "w2");
        assert_eq!(shown(&other), [Vec::<String>::new()]);
    }
}
