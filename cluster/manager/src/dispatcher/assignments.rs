//! Reads a node's tasks, secrets, and configs from the cluster state for its assignment stream.

use waxseal_cluster::{
    PayloadId, State,
    objects::{Config, Secret, Task, TaskState, VersionHistory},
    observed_state,
};
use waxseal_secrets::Kind;
use waxseal_wire::{
    assignments::{AssignmentSource, PayloadKey, PayloadRef},
    swarmkit::assignment::Item,
};

/// Returns the tasks that the scheduler has assigned to a node.
pub(super) struct NodeAssignments<'a> {
    pub(super) state: &'a State,
    pub(super) node_id: &'a str,
}

impl AssignmentSource for NodeAssignments<'_> {
    type Version = u64;

    fn tasks(&self) -> Vec<(&Task, TaskState)> {
        let tasks = self.state.tasks_of_node(self.node_id);
        let tasks = tasks.map(|task| (&**task, observed_state(task)));
        let mut tasks: Vec<_> = tasks
            .filter(|(_, state)| *state >= TaskState::Assigned)
            .collect();
        tasks.sort_by_key(|(task, _)| !is_starting(task));
        tasks
    }

    fn has_task(&self, task_id: &str) -> bool {
        self.state.task(task_id).is_some_and(|task| {
            task.node_id == self.node_id && observed_state(task) >= TaskState::Assigned
        })
    }

    fn file_order(&self, task: &Task) -> (u64, u64) {
        self.state.versions().order_for_node(task)
    }

    fn outgoing(&self, task: &Task) -> Task {
        let mut task = self.state.task_for_node(task);
        if self.state.versions().sends_config_copies(self.node_id) {
            task.use_own_configs();
        }
        task
    }

    fn payloads<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = PayloadRef<'a, u64>> {
        [Kind::Secret, Kind::Config]
            .into_iter()
            .flat_map(move |kind| {
                let versions = self.state.versions().versions_of_task(task, kind);
                versions.map(move |sent| PayloadRef {
                    key: (kind, sent.sent_id),
                    source_id: sent.object_id,
                    version: sent.version,
                })
            })
    }

    /// Returns a version of a secret or config with its data, or `None` if it was removed.
    fn load(&self, payload: &PayloadRef<'_, u64>) -> Option<Item> {
        let (state, object_id) = (self.state, payload.source_id);
        let (kind, id) = payload.key.clone();
        let object = PayloadId::new(kind, object_id);
        let data = std::mem::take(&mut *state.version_data(object, payload.version)?);
        let history = state.history(object).map(|_| {
            Box::new(VersionHistory {
                current: payload.version,
                ..VersionHistory::default()
            })
        });
        Some(match kind {
            Kind::Secret => {
                let mut secret = Secret::clone(state.secret(object_id)?);
                secret.is_from_source = state.unsaved().is_from_source(&secret, &data);
                secret.spec.as_mut()?.data = data;
                secret.created_by.clear();
                secret.is_generated = secret.is_generated_version(payload.version);
                (secret.origin, secret.generated_in) = (None, 0);
                secret.internal = id != object_id;
                (secret.id, secret.history, secret.policy) = (id, history, None);
                Item::Secret(secret)
            }
            Kind::Config => {
                let mut config = Config::clone(state.config(object_id)?);
                config.spec.as_mut()?.data = data;
                config.created_by.clear();
                (config.id, config.history, config.policy) = (id, history, None);
                Item::Config(config)
            }
        })
    }

    fn needed_payloads(&self) -> impl Fn(&PayloadKey) -> bool {
        let needed = self.state.versions().assignment_set(self.node_id);
        move |(kind, id)| match kind {
            Kind::Secret => needed.needs_secret(id),
            Kind::Config => needed.needs_config(id),
        }
    }
}

/// Returns true if the node has received the task but isn't running it yet. A worker fails such a
/// task if a COMPLETE message includes it without its secrets and configs.
fn is_starting(task: &Task) -> bool {
    let observed = observed_state(task);
    observed > TaskState::Assigned && observed < TaskState::Running
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use waxseal_cluster::objects::{TaskUpdate, task_change};
    use waxseal_wire::{
        assignments::AssignmentTracker,
        limits::ASSIGNMENTS_LIMIT,
        swarmkit::{AssignmentChange, AssignmentsMessage, assignment, assignment_change},
    };

    use super::*;
    use crate::testing::World;

    fn assignments<'a>(world: &'a World, node_id: &'a str) -> NodeAssignments<'a> {
        NodeAssignments {
            state: &world.state,
            node_id,
        }
    }

    /// Formats the changes in each message: `+t1` is an update of task t1, and `-s1` is a removal.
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

    /// Returns a payload so large that nothing else fits in the COMPLETE message with it.
    fn large() -> Vec<u8> {
        vec![7; 400_000]
    }

    #[test]
    fn a_starting_task_has_its_secret_in_complete_whatever_runs_beside_it() {
        for (running, starting) in [("t1", "t2"), ("t2", "t1")] {
            let mut world = World::with_secret(&large());
            world.create_task("svc1", running, "w1", TaskState::Running);
            world.create_task("svc1", starting, "w1", TaskState::Preparing);
            // These would fill the rest of the COMPLETE message if they were added first.
            for n in 0..8 {
                let (secret, service) = (format!("a{n}"), format!("b{n}"));
                world.create_secret(&secret, &large());
                world.create_service(&service, &[&secret]);
                world.create_task(&service, &format!("a-{n}"), "w1", TaskState::Assigned);
            }
            let (_, messages) = AssignmentTracker::first(&assignments(&world, "w1"));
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
        let (_, messages) = AssignmentTracker::first(&assignments(&world, "w1"));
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
        let (mut sent, first) = AssignmentTracker::first(&assignments(&world, "w1"));
        assert_eq!(shown(&first), [Vec::<String>::new()]);
        world.create_task("svc1", "t1", "w1", TaskState::Assigned);
        let next = sent.next(&assignments(&world, "w1"));
        assert_eq!(shown(&next), [["+s1", "+t1"]]);
        assert_eq!(next[0].applies_to, first[0].results_in);
        assert!(sent.next(&assignments(&world, "w1")).is_empty());
    }

    #[test]
    fn a_payload_is_sent_once() {
        let mut world = World::new();
        world.create_task("svc1", "t1", "w1", TaskState::Assigned);
        let (mut sent, first) = AssignmentTracker::first(&assignments(&world, "w1"));
        assert_eq!(shown(&first), [["+s1", "+t1"]]);
        world.create_task("svc1", "t2", "w1", TaskState::Assigned);
        let next = sent.next(&assignments(&world, "w1"));
        assert_eq!(shown(&next), [["+t2"]], "the payload is there already");
        assert_eq!(next[0].applies_to, first[0].results_in);
        assert!(sent.next(&assignments(&world, "w1")).is_empty());
    }

    #[test]
    fn unneeded_payloads_are_removed_after_their_task() {
        let mut world = World::new();
        world.create_task("svc1", "t1", "w1", TaskState::Assigned);
        let (mut sent, _) = AssignmentTracker::first(&assignments(&world, "w1"));
        let version = world.state.task("t1").unwrap().meta.as_ref().unwrap();
        let version = version.version.as_ref().unwrap().index;
        world.change_task(task_change::Change::Update(TaskUpdate {
            task_id: "t1".into(),
            expected_version: version,
            desired_state: Some(TaskState::Shutdown.into()),
            ..TaskUpdate::default()
        }));
        let next = sent.next(&assignments(&world, "w1"));
        assert_eq!(shown(&next), [["+t1"]], "still running: keeps its secret");
        let (_, other) = AssignmentTracker::first(&assignments(&world, "w2"));
        assert_eq!(shown(&other), [Vec::<String>::new()]);
    }
}
