//! Keeps a task from running twice while its node's daemon is locked or has failed.
//!
//! Such a daemon has no session, so its tasks are rescheduled although they are still running. It
//! therefore sends a list of them to the leader, which tells it to stop each task that is being
//! replaced. The leader assigns the replacement only once that task has stopped. A host that is
//! actually down doesn't send a list, so its failover isn't delayed.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::task::stop_grace_period;
use crate::{
    State, is_final,
    objects::{
        NodeState, Task, TaskChange, TaskState, TaskUpdate,
        names::node_name,
        nodes::{is_manager, node_state},
        service_spec::Mode,
        task_change::Change,
        tasks::is_wanted,
    },
    trust::peer_unlock::known_addresses,
};

/// How often a daemon without a session lists its running tasks.
pub const FENCE_INTERVAL: Duration = Duration::from_secs(1);
/// A task counts as stopped once its node hasn't listed it for this long.
const LISTING_LIFETIME: Duration = Duration::from_secs(4);
/// How much longer than its grace period a task can delay its replacement.
const STOP_MARGIN: Duration = Duration::from_secs(10);
/// Maximum length of the node name in a waiting task's status.
const MAX_NAME_CHARS: usize = 64;

/// The tasks that are running on nodes without a session. Times are measured from the leader's
/// election.
#[derive(Debug, Default)]
pub struct Fence(BTreeMap<String, Listed>);

#[derive(Clone, Copy, Debug)]
struct Listed {
    at: Duration,
    /// The node's address, which is still needed after the node is removed.
    from: IpAddr,
    /// Kept here, because the task may be deleted before it has stopped.
    grace: Duration,
    /// When the task first delayed its replacement.
    blocking_since: Option<Duration>,
    /// True once another node could take the task over.
    must_stop: bool,
}

/// The leader's response to a list of running tasks.
#[derive(Debug, Default)]
pub struct FenceOrders {
    /// The tasks to stop, with their grace periods.
    pub stop: BTreeMap<String, Duration>,
    /// Tasks that were deleted before the node listed them, if they ever belonged to this cluster.
    pub unknown: Vec<String>,
}

impl Listed {
    fn is_fresh(&self, now: Duration) -> bool {
        now < self.at + LISTING_LIFETIME
    }
}

impl Fence {
    /// Records the tasks that a node is running, and returns those that it must stop. Returns `None`
    /// if the node is in the other half of a split cluster, because that half decides which tasks
    /// it must stop.
    ///
    /// The caller can't authenticate, because its key is locked. For that reason, a listing delays
    /// a replacement only if it comes from the node's own address. The delay also has a time limit,
    /// unless the task belongs to a job.
    pub fn list(
        &mut self,
        state: &State,
        (node_id, caller): (&str, IpAddr),
        task_ids: &[String],
        now: Duration,
    ) -> Option<FenceOrders> {
        let node = state.node(node_id);
        let is_own = match node {
            Some(node) if node.parted_at.is_some() => return None,
            Some(node) => {
                known_addresses(node).any(|ip| ip.to_canonical() == caller.to_canonical())
            }
            None => (task_ids.iter().filter_map(|id| self.0.get(id)))
                .any(|listed| listed.from == caller),
        };
        // After a recovery, an unknown task may be newer than the state, and a removed node may be
        // in the other half of a split cluster.
        let has_history =
            state.history_gap().is_none() && node.is_none_or(|node| node.unsaved_values.is_none());
        let knows_all = match node {
            Some(node) => has_history && is_own && node_state(node) == NodeState::Down,
            None if state.is_banned(node_id) && (is_own || has_history) => has_history,
            None => return None,
        };
        let mut orders = FenceOrders::default();
        for id in task_ids {
            let task = state.task(id);
            if task.is_some_and(|task| task.node_id != node_id) {
                continue;
            }
            let mut listed = self.0.get(id).copied().or(task.map(|task| Listed {
                at: now,
                from: caller,
                grace: stop_grace_period(task).try_into().unwrap_or_default(),
                blocking_since: None,
                must_stop: false,
            }));
            let Some(listed) = &mut listed else {
                orders.unknown.extend(knows_all.then(|| id.clone()));
                continue;
            };
            if is_own {
                listed.at = now;
                self.0.insert(id.clone(), *listed);
            }
            if listed.must_stop || task.is_none_or(|task| is_superseded(state, task)) {
                orders.stop.insert(id.clone(), listed.grace);
            }
        }
        Some(orders)
    }

    /// Removes the changes that must wait for a task to stop: assigning its replacement, and
    /// marking the task as orphaned. A replacement gets a status that identifies the task it is
    /// waiting for. Returns true if any change must wait.
    pub fn withhold(
        &mut self,
        state: &State,
        changes: &mut Vec<TaskChange>,
        now: Duration,
    ) -> bool {
        let is_stopping = |id: &str| {
            state
                .task(id)
                .is_some_and(|task| !is_wanted(task) && !is_final(task))
        };
        self.0
            .retain(|id, listed| listed.is_fresh(now) || is_stopping(id));
        if self.0.is_empty() && now >= LISTING_LIFETIME {
            return false;
        }
        let mut is_waiting = false;
        let mut stopped = StoppedTasks::default();
        changes.retain_mut(|change| {
            let Some(Change::Update(update)) = &mut change.change else {
                return true;
            };
            let Some(task) = state.task(&update.task_id) else {
                return true;
            };
            let is_orphaned =
                (update.status.iter()).any(|status| status.state() == TaskState::Orphaned);
            if is_orphaned && self.may_be_running(state, task, now) {
                is_waiting = true;
                return false;
            }
            let target = update.node_id.as_deref();
            let blocker = |target| self.blocker(state, stopped.in_slot(state, task), target, now);
            let Some(old) = target.and_then(blocker) else {
                return true;
            };
            is_waiting = true;
            self.0.contains_key(&old.id) && explain_wait(state, task, old, update)
        });
        is_waiting
    }

    fn may_be_running(&self, state: &State, task: &Task, now: Duration) -> bool {
        let Some(node) = state.node(&task.node_id) else {
            return self.0.get(&task.id).is_some_and(|it| it.is_fresh(now));
        };
        let is_down = node_state(node) == NodeState::Down;
        match self.0.get(&task.id) {
            // Once the node is unlocked, it stops the task itself and reports that.
            Some(listed) => listed.is_fresh(now) || !is_down && !is_final(task),
            // A locked manager may not have found this leader yet.
            None => now < LISTING_LIFETIME && is_down && is_manager(node) && !is_final(task),
        }
    }

    /// Returns one of a slot's `stopped` tasks that must exit before its replacement can be assigned
    /// to the node `target`.
    fn blocker<'a>(
        &mut self,
        state: &'a State,
        stopped: &[&'a Task],
        target: &str,
        now: Duration,
    ) -> Option<&'a Task> {
        let mut blocker = None;
        for &old in stopped {
            let blocks = self.may_be_running(state, old, now)
                && self.0.get_mut(&old.id).is_none_or(|listed| {
                    listed.must_stop |=
                        state.node(&old.node_id).is_none() || old.node_id != target && !is_job(old);
                    if !listed.must_stop && listed.is_fresh(now) {
                        // Wait without a time limit in two cases. A job's task must be allowed to
                        // finish, and a replacement on the same locked node can't start yet anyway.
                        return true;
                    }
                    let since = *listed.blocking_since.get_or_insert(now);
                    now.saturating_sub(since) < listed.grace.saturating_add(STOP_MARGIN)
                });
            blocker = blocker.or(blocks.then_some(old));
        }
        blocker
    }
}

/// Replaces the assignment in `update` with a status that explains why `task` must wait for `old`.
/// Returns false if the task already has that status.
fn explain_wait(state: &State, task: &Task, old: &Task, update: &mut TaskUpdate) -> bool {
    let node = state
        .node(&old.node_id)
        .map_or(&*old.node_id, |node| node_name(node));
    // A node chooses its own name, and a long name could make the Raft log entry too large to
    // commit.
    let node: String = node.chars().take(MAX_NAME_CHARS).collect();
    let mut status = update.status.take().unwrap_or_default();
    status.set_state(TaskState::Pending);
    "pending task scheduling".clone_into(&mut status.message);
    status.err = format!(
        "waiting for task {} to exit on node {node}, whose daemon was locked or has failed",
        old.id
    );
    let is_new = task.status().err != status.err;
    (update.node_id, update.status) = (None, Some(status));
    update.assigned_generic_resources.clear();
    is_new
}

/// Returns true if the task was removed, or if its replacement is assigned to another node. A task
/// that no other node can take over keeps running.
fn is_superseded(state: &State, task: &Task) -> bool {
    let is_elsewhere = |other: &Task| !other.node_id.is_empty() && other.node_id != task.node_id;
    task.desired_state() == TaskState::Remove
        || !is_wanted(task)
            && (!is_job(task) || state.node(&task.node_id).is_none())
            && slot_of(state, task).any(|task| is_wanted(task) && is_elsewhere(task))
}

/// A job's task is left to finish, because stopping it could look like a successful completion.
/// That doesn't apply once its node is removed, because the node can't report anything.
fn is_job(task: &Task) -> bool {
    task.job_iteration.is_some()
}

/// The tasks that were ordered to stop, by service ID and slot. Each service is read once, because
/// a plan can assign thousands of its tasks.
#[derive(Default)]
struct StoppedTasks<'a>(BTreeMap<&'a str, BTreeMap<u64, Vec<&'a Task>>>);

impl<'a> StoppedTasks<'a> {
    fn in_slot(&mut self, state: &'a State, task: &'a Task) -> &[&'a Task] {
        let slots = self.0.entry(&task.service_id).or_insert_with(|| {
            let mut slots: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for other in replicas(state, task).filter(|other| !is_wanted(other)) {
                slots.entry(other.slot).or_default().push(other);
            }
            slots
        });
        slots.get(&task.slot).map_or(&[], Vec::as_slice)
    }
}

/// Returns the other tasks in a replica's slot.
fn slot_of<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = &'a Task> {
    replicas(state, task).filter(|other| other.slot == task.slot && other.id != task.id)
}

/// Returns the tasks of a replica's service. A global task can't move.
fn replicas<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = &'a Task> {
    let service = state.service(&task.service_id);
    let mode = service.and_then(|service| service.spec().mode.as_ref());
    let is_replica = matches!(mode, Some(Mode::Replicated(_) | Mode::ReplicatedJob(_)));
    let tasks = state.tasks_of_service(&task.service_id).map(|task| &**task);
    tasks.take_while(move |_| is_replica)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        objects::{ChangeTasks, command::Op},
        plan::{
            check_nodes, schedule,
            testing::{
                World, description, global, native_node, replicated, replicated_job, task_spec,
            },
        },
    };

    const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    /// A cluster in which node n1 runs one task and has just been marked as down.
    struct Scene {
        world: World,
        fence: Fence,
        service: String,
        task: String,
        now: Duration,
    }

    impl Scene {
        fn new(spec: crate::objects::ServiceSpec) -> Scene {
            let mut world = World::new();
            let mut node = native_node("n1");
            node.status.as_mut().unwrap().addr = OWN.to_string();
            description(&mut node).hostname = "long".repeat(100);
            world.add_node(node);
            let service = world.add_service(spec);
            world.run();
            let task = world.only(&service).id;
            world.set_node_state("n1", NodeState::Down);
            Scene {
                world,
                fence: Fence::default(),
                service,
                task,
                now: LISTING_LIFETIME,
            }
        }

        fn must_stop(&mut self, caller: IpAddr) -> bool {
            let (state, tasks) = (&self.world.state, [self.task.clone()]);
            let to_stop = self.fence.list(state, ("n1", caller), &tasks, self.now);
            to_stop.unwrap().stop.contains_key(&self.task)
        }

        /// Plans for one second, and returns true if the replacement is assigned.
        fn tick(&mut self) -> bool {
            self.now += FENCE_INTERVAL;
            let planned = self.world.plan();
            self.world.carry_out(planned);
            let mut changes = schedule(&self.world.state, self.world.now);
            (self.fence).withhold(&self.world.state, &mut changes, self.now);
            if !changes.is_empty() {
                self.world.apply(Op::ChangeTasks(ChangeTasks { changes }));
            }
            let wanted = self.world.wanted(&self.service);
            (wanted.iter()).any(|task| task.id != self.task && !task.node_id.is_empty())
        }
    }

    #[test]
    fn a_task_keeps_running_unless_another_node_takes_it_over() {
        let mut alone = Scene::new(replicated("db", 1));
        let mut everywhere = Scene::new(global("agent"));
        everywhere.world.add_node(native_node("n2"));
        for _ in 0..30 {
            for scene in [&mut alone, &mut everywhere] {
                assert!(!scene.must_stop(OWN));
                scene.tick();
            }
        }
    }

    #[test]
    fn a_job_is_left_to_finish_before_its_replacement_starts() {
        let mut scene = Scene::new(replicated_job("migrate", 1, 1));
        scene.world.add_node(native_node("n2"));
        for _ in 0..60 {
            scene.world.pass(time::Duration::SECOND);
            assert!(!scene.must_stop(OWN) && !scene.tick());
        }
        let waiting = scene.world.only(&scene.service);
        let reason = &waiting.status.as_ref().unwrap().err;
        assert!(reason.contains(&scene.task), "{reason}");
        assert!(
            reason.contains("node long") && reason.len() < 200,
            "{reason}"
        );
        assert!(!scene.tick() && scene.world.only(&scene.service) == waiting);
        assert!((0..5).any(|_| scene.tick()));
        assert_eq!(scene.world.only(&scene.service).status.unwrap().err, "");
    }

    #[test]
    fn running_a_job_again_stops_its_task_and_ends_the_wait() {
        let mut scene = Scene::new(replicated_job("migrate", 1, 1));
        scene.world.add_node(native_node("n2"));
        assert!(!scene.must_stop(OWN) && !scene.tick());
        (scene.world).change_service(&scene.service, |spec| task_spec(spec).force_update += 1);
        scene.tick();
        assert!((0..5).any(|_| scene.must_stop(OWN) && scene.tick()));
    }

    #[test]
    fn only_the_nodes_own_address_delays_a_failover() {
        let mut scene = Scene::new(replicated("db", 1));
        scene.world.add_node(native_node("n2"));
        let other = IpAddr::from([192, 0, 2, 9]);
        assert!(!scene.must_stop(other));
        assert!(scene.tick());
        assert!(scene.must_stop(other));
    }

    #[test]
    fn a_node_cannot_list_another_nodes_task() {
        let mut scene = Scene::new(replicated("db", 1));
        let mut other = native_node("n2");
        other.status.as_mut().unwrap().addr = OWN.to_string();
        scene.world.add_node(other);
        let (state, tasks) = (&scene.world.state, [scene.task.clone()]);
        let to_stop = scene.fence.list(state, ("n2", OWN), &tasks, scene.now);
        assert!(to_stop.unwrap().stop.is_empty() && scene.tick());
    }

    #[test]
    fn a_pinned_task_stops_before_it_starts_again_after_the_unlock() {
        let mut scene = Scene::new(replicated("db", 1));
        assert!(!scene.must_stop(OWN) && !scene.tick());
        scene.world.set_node_state("n1", NodeState::Ready);
        assert!((0..9).all(|_| !scene.tick()));
        scene.world.report(&scene.task, TaskState::Shutdown);
        assert!(scene.tick());
    }

    #[test]
    fn an_update_does_not_stop_a_pinned_task_while_its_node_still_looks_ready() {
        let mut scene = Scene::new(replicated("db", 1));
        scene.world.set_node_state("n1", NodeState::Ready);
        (scene.world).change_service(&scene.service, |spec| task_spec(spec).force_update += 1);
        assert!((0..30).all(|_| !scene.must_stop(OWN) && !scene.tick()));
        assert_ne!(scene.world.only(&scene.service).id, scene.task);
    }

    #[test]
    fn a_running_task_is_not_orphaned_but_a_removed_one_is_stopped() {
        let mut scene = Scene::new(replicated("db", 1));
        scene.world.pass(time::Duration::days(2));
        assert!(!scene.must_stop(OWN) && !scene.tick());
        let (state, now) = (&scene.world.state, scene.world.now);
        let mut changes = check_nodes(state, &|_| None, time::Duration::DAY, now).task_changes;
        assert!(scene.fence.withhold(state, &mut changes, scene.now) && changes.is_empty());
        scene.world.scale(&scene.service, 0);
        scene.world.settle();
        assert!(scene.world.state.task(&scene.task).is_none() && scene.must_stop(OWN));
    }

    proptest! {
        /// The default grace period is 10 seconds, so a slower task has ignored its kill signal.
        #[test]
        fn a_replacement_waits_for_the_task_but_not_forever(
            new_node_at in 0..5_u64,
            stop_takes in 0..40_u64,
        ) {
            let mut scene = Scene::new(replicated("db", 1));
            let mut stops_at = u64::MAX;
            for second in 0.. {
                let is_running = second < stops_at;
                if is_running && scene.must_stop(OWN) {
                    stops_at = stops_at.min(second + stop_takes);
                }
                if second == new_node_at {
                    scene.world.add_node(native_node("n2"));
                }
                if scene.tick() {
                    prop_assert!(!is_running || stop_takes > 10);
                    break;
                }
                prop_assert!(second < new_node_at + stop_takes.min(20) + 5);
            }
        }
    }
}
