//! Applies the leader's task changes and the nodes' task status reports.

use std::sync::Arc;

use super::effect::Effect;
use crate::{
    objects::{
        ChangeTasks, GenericResource, Home, ReportTasks, Service, Task, TaskChange, TaskReport,
        TaskState, TaskStatus, TaskUpdate, generic_resources::GenericResourcePool,
        port_status::MAX_STATUS_PORTS, references, task_change,
    },
    state::{
        State,
        change::Change,
        meta::{Stamp, version_of},
        replay_levels::{SERVICES_LEVEL, VERSIONS_LEVEL},
    },
};

/// Maximum length of a stored status message, which is shown on one line of a table.
const MAX_STATUS_TEXT_BYTES: usize = 1024;
/// Maximum length of a stored container ID. Docker Engine's IDs are 64 bytes.
const MAX_CONTAINER_ID_BYTES: usize = 128;
/// Maximum number of secret and config versions in a report, which lists only changed ones.
const MAX_HELD_VERSIONS: usize = 1024;

impl State {
    /// Applies each change independently, skipping any that another command has made stale. The
    /// leader recomputes its changes after every state change, so skipped work is retried.
    pub(super) fn change_tasks(&mut self, op: ChangeTasks, stamp: &Stamp) -> Effect {
        let mut effect = Effect::default();
        for TaskChange { change } in op.changes {
            let done = match change {
                Some(task_change::Change::Create(task)) => self.create_task(task, stamp),
                Some(task_change::Change::Update(update)) => self.update_task(update, stamp),
                Some(task_change::Change::Remove(id)) => self.remove_task(&id),
                None => Vec::new(),
            };
            effect.record(done);
        }
        effect
    }

    /// Accepts a node's reports only for its own tasks, and only if the state doesn't go backward.
    pub(super) fn report_tasks(&mut self, op: ReportTasks, stamp: &Stamp) -> Effect {
        let mut effect = Effect::default();
        for report in op.reports {
            let done = self.report_task(&op.node_id, report, stamp);
            effect.record(done);
        }
        effect
    }

    /// Skipped if the task already exists, or if its service, its node, or a secret or config in
    /// its spec doesn't exist.
    fn create_task(&mut self, mut task: Task, stamp: &Stamp) -> Vec<Change> {
        if !self.can_create_task(&task) {
            return Vec::new();
        }
        task.status.get_or_insert_default();
        task.meta = stamp.created();
        task.addresses.clear();
        task.home.take_if(|_| !self.enforces_versions());
        task.contents = self.versions().first_order(&task);
        let Some(connected) = self.connect_if_assigned(&mut task) else {
            return Vec::new();
        };
        self.import_task_spec(&mut task);
        let id = task.id.clone();
        let created = self.set_task(&id, Some(task));
        connected.into_iter().chain([created]).collect()
    }

    /// Returns true if everything that a new task refers to exists, and the task may use it.
    fn can_create_task(&self, task: &Task) -> bool {
        let Some(spec) = task.spec.as_ref() else {
            return false;
        };
        let needs_exist = self.services.contains_key(&task.service_id)
            && (task.node_id.is_empty() || self.nodes.contains_key(&task.node_id))
            && references::payloads_of(spec).all(|object| self.payload(object).is_some());
        let is_new = !task.id.is_empty() && !self.tasks.contains_key(&task.id);
        let states = [task.status().state, task.desired_state].map(TaskState::try_from);
        is_new && needs_exist && states.iter().all(Result::is_ok) && self.is_task_allowed(task)
    }

    /// Allocates addresses for a task that is assigned to a node. `None` means a network is full.
    fn connect_if_assigned(&mut self, task: &mut Task) -> Option<Option<Change>> {
        let observed = references::observed_state(task);
        let is_assigned = (TaskState::Assigned..=TaskState::Running).contains(&observed);
        if is_assigned && !task.node_id.is_empty() {
            self.connect(task)
        } else {
            Some(None)
        }
    }

    /// Skipped if the update is stale or one of the task's networks is full.
    fn update_task(&mut self, mut update: TaskUpdate, stamp: &Stamp) -> Vec<Change> {
        let home = update.saved_home.take();
        let Some((old, mut new)) = self.updated_task(update) else {
            return Vec::new();
        };
        let Some(connected) = self.connect_if_assigned(&mut new) else {
            return Vec::new();
        };
        if let Some(home) = home.filter(|_| self.enforces_versions()) {
            self.save_home(&old, *home);
        }
        new.meta = stamp.updated(old.meta.as_ref());
        let updated = self.set_task(&old.id, Some(new));
        let mut changes: Vec<Change> = connected.into_iter().chain([updated]).collect();
        changes.extend(self.release_if_ended(&old));
        changes
    }

    /// Clients don't see this change, so the service keeps its version, and there is no event.
    fn save_home(&mut self, task: &Task, home: Home) {
        let Some(service) = self.service(&task.service_id) else {
            return;
        };
        let mut service = Service::clone(service);
        if home.site.is_some() {
            service.saved_homes.insert(task.slot, home);
        } else {
            service.saved_homes.remove(&task.slot);
        }
        self.set_service(&task.service_id, Some(service));
    }

    /// Releases virtual IPs that are no longer needed if a change just made the task final.
    fn release_if_ended(&mut self, old: &Task) -> Option<Change> {
        let is_over = self
            .task(&old.id)
            .is_none_or(|task| references::is_final(task));
        if is_over && !references::is_final(old) && !old.addresses.is_empty() {
            self.release_virtual_ips(&old.service_id)
        } else {
            None
        }
    }

    /// Returns a task before and after an update, or `None` if the update is stale.
    fn updated_task(&self, update: TaskUpdate) -> Option<(Arc<Task>, Task)> {
        let old = self.task(&update.task_id).map(Arc::clone)?;
        if update.expected_version != version_of(old.meta.as_ref()) {
            return None;
        }
        let mut new = Task::clone(&old);
        if let Some(desired) = update.desired_state {
            let desired = TaskState::try_from(desired).ok()?;
            new.set_desired_state(desired.max(old.desired_state()));
        }
        if let Some(node_id) = update.node_id {
            // A task is assigned only once. Moving to another node requires a new task.
            let free = old.node_id.is_empty() || old.node_id == node_id;
            let given = update.assigned_generic_resources;
            if !free
                || !self.nodes.contains_key(&node_id)
                || !self.can_assign_resources(&old, &node_id, &given)
            {
                return None;
            }
            new.node_id = node_id;
            new.assigned_generic_resources = given;
        }
        if let Some(status) = update.status {
            let state = TaskState::try_from(status.state).ok()?;
            if references::is_final(&old) || state < references::observed_state(&old) {
                return None;
            }
            new.status = Some(status);
        }
        (new != *old).then_some((old, new))
    }

    /// Returns true if the node has these resources and no other live task on it holds them.
    fn can_assign_resources(&self, task: &Task, node_id: &str, given: &[GenericResource]) -> bool {
        if given.is_empty() {
            return true;
        }
        let Some(node) = self.node(node_id) else {
            return false;
        };
        let mut stock = GenericResourcePool::from_node(node);
        let others = self.tasks_of_node(node_id);
        for other in others.filter(|other| other.id != task.id && !references::is_final(other)) {
            stock.take(&other.assigned_generic_resources);
        }
        stock.take(given)
    }

    /// Removes a task unless it may still be running on a node.
    fn remove_task(&mut self, id: &str) -> Vec<Change> {
        let Some(task) = self.task(id).map(Arc::clone) else {
            return Vec::new();
        };
        let on_a_node = (TaskState::Assigned..=TaskState::Running)
            .contains(&references::observed_state(&task))
            && !task.node_id.is_empty();
        if on_a_node {
            Vec::new()
        } else {
            self.delete_task(&task)
        }
    }

    /// Deletes a task's record and releases the addresses that its node no longer needs.
    pub(super) fn delete_task(&mut self, task: &Task) -> Vec<Change> {
        let deleted = self.set_task(&task.id, None);
        let mut changes = vec![deleted];
        changes.extend(self.disconnect_node(task));
        if !task.addresses.is_empty() {
            changes.extend(self.release_virtual_ips(&task.service_id));
        }
        changes
    }

    fn report_task(&mut self, node_id: &str, report: TaskReport, stamp: &Stamp) -> Vec<Change> {
        let Some((old, new)) = self.reported_task(node_id, report, stamp) else {
            return Vec::new();
        };
        let reported = self.set_task(&old.id, Some(new));
        [reported]
            .into_iter()
            .chain(self.release_if_ended(&old))
            .collect()
    }

    /// Returns a task before and after a report, or `None` if it is rejected or changes nothing.
    fn reported_task(
        &self,
        node_id: &str,
        report: TaskReport,
        stamp: &Stamp,
    ) -> Option<(Arc<Task>, Task)> {
        let old = self.task(&report.task_id).map(Arc::clone)?;
        let mut status = report.status?;
        let state = TaskState::try_from(status.state).ok()?;
        let backwards = state < references::observed_state(&old);
        if old.node_id != node_id || node_id.is_empty() || references::is_final(&old) || backwards {
            return None;
        }
        bound_task_status(&mut status);
        let level = self.feature_level();
        if level < VERSIONS_LEVEL {
            status.contents = None;
        } else if status.contents.is_none() {
            // A daemon that has just started reports no versions, so keep the stored ones.
            status.contents.clone_from(&old.status().contents);
        }
        self.versions().estimate_health_check(&old, &mut status);
        self.versions().sanitize_report(&old, &mut status);
        // This time comes from the manager, not from the node.
        status.applied_at = Some(stamp.time);
        status.applied_by.clone_from(&old.status().applied_by);
        let mut known = old.status().clone();
        known.applied_at = status.applied_at;
        if known == status {
            return None;
        }
        let mut new = Task::clone(&old);
        if self.versions().differs_only_in_reads(&known, &status) {
            // The planner uses the times of the task's last change, so a read must not move them.
            new.status.get_or_insert_default().contents = status.contents;
            self.versions().record_reads(&old, &mut new, stamp);
            return Some((old, new));
        }
        if state == TaskState::Running && old.running_since.is_none() && level >= SERVICES_LEVEL {
            new.running_since = Some(stamp.time);
        }
        new.status = Some(status);
        self.versions().record_received(&old, &mut new, stamp);
        self.versions().record_reads(&old, &mut new, stamp);
        new.meta = stamp.updated(old.meta.as_ref());
        Some((old, new))
    }
}

/// Truncates text that a node could make arbitrarily long, since every manager would store it. Runs
/// both before reports are queued and when they are applied.
pub fn bound_task_status(status: &mut TaskStatus) {
    truncate_text(&mut status.message, MAX_STATUS_TEXT_BYTES);
    truncate_text(&mut status.err, MAX_STATUS_TEXT_BYTES);
    if let Some(container) = &mut status.container {
        truncate_text(&mut container.container_id, MAX_CONTAINER_ID_BYTES);
    }
    if let Some(ports) = &mut status.port_status {
        ports.ports.truncate(MAX_STATUS_PORTS);
        for port in &mut ports.ports {
            truncate_text(&mut port.name, MAX_CONTAINER_ID_BYTES);
        }
    }
    if let Some(contents) = &mut status.contents {
        truncate_text(&mut contents.signal, MAX_STATUS_TEXT_BYTES);
        truncate_text(&mut contents.problem, MAX_STATUS_TEXT_BYTES);
        contents.reads.truncate(MAX_HELD_VERSIONS);
        for read in &mut contents.reads {
            truncate_text(&mut read.object_id, MAX_CONTAINER_ID_BYTES);
        }
        contents.unopened.truncate(MAX_HELD_VERSIONS);
        for id in &mut contents.unopened {
            truncate_text(id, MAX_CONTAINER_ID_BYTES);
        }
        for held in [&mut contents.held, &mut contents.arriving]
            .into_iter()
            .flatten()
        {
            held.versions.truncate(MAX_HELD_VERSIONS);
            for version in &mut held.versions {
                truncate_text(&mut version.object_id, MAX_CONTAINER_ID_BYTES);
            }
        }
    }
}

fn truncate_text(text: &mut String, max_bytes: usize) {
    if text.len() > max_bytes {
        text.truncate(text.floor_char_boundary(max_bytes));
        text.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{
            Cluster, Node, UpdateService,
            command::Op,
            generic_resources::{discrete, named},
            task_change::Change as Wanted,
        },
        state::change::Applied,
        testing::{
            change_tasks, create_secret, create_service, create_worker, report, run, service_spec,
            status, task_of, with_running_service,
        },
    };

    fn version(state: &State) -> u64 {
        version_of(state.task("t1").unwrap().meta.as_ref())
    }

    fn update(state: &mut State, change: TaskUpdate) -> Applied {
        let update = TaskUpdate {
            task_id: "t1".into(),
            expected_version: version(state),
            ..change
        };
        run(state, change_tasks([Wanted::Update(update)])).unwrap()
    }

    fn assert_skipped(applied: &Applied) {
        assert_eq!((applied.changes.len(), applied.skipped), (0, 1));
    }

    #[test]
    fn invalid_tasks_are_skipped() {
        let mut state = with_running_service();
        let task = |state: &State| task_of(state, "svc1", "t2", "w1");
        let bad = [
            Task {
                id: String::new(),
                ..task(&state)
            },
            Task {
                id: "t1".into(),
                ..task(&state)
            },
            Task {
                service_id: "none".into(),
                ..task(&state)
            },
            Task {
                node_id: "none".into(),
                ..task(&state)
            },
            Task {
                spec: service_spec("a", &[("gone", "x")], &[]).task,
                ..task(&state)
            },
            Task {
                spec: service_spec("a", &[], &[("gone", "x")]).task,
                ..task(&state)
            },
            Task {
                spec: None,
                ..task(&state)
            },
            Task {
                desired_state: 7,
                ..task(&state)
            },
        ];
        for (index, task) in bad.into_iter().enumerate() {
            let applied = run(&mut state, change_tasks([Wanted::Create(task)])).unwrap();
            assert_eq!(
                (applied.changes.len(), applied.skipped),
                (0, 1),
                "case {index}"
            );
        }
    }

    #[test]
    fn an_overtaken_change_is_skipped_and_the_others_applied() {
        let mut state = with_running_service();
        let second = task_of(&state, "svc1", "t2", "");
        let stale = TaskUpdate {
            task_id: "t1".into(),
            expected_version: version(&state) - 1,
            desired_state: Some(TaskState::Shutdown.into()),
            ..TaskUpdate::default()
        };
        let changes = [Wanted::Update(stale), Wanted::Create(second)];
        let applied = run(&mut state, change_tasks(changes)).unwrap();
        assert_eq!((applied.changes.len(), applied.skipped), (1, 1));
        assert_eq!(
            state.task("t1").unwrap().desired_state(),
            TaskState::Running
        );
        assert!(state.task("t2").is_some());
    }

    #[test]
    fn a_desired_state_only_grows() {
        let mut state = with_running_service();
        let desire = |desired: TaskState| TaskUpdate {
            desired_state: Some(desired.into()),
            ..TaskUpdate::default()
        };
        update(&mut state, desire(TaskState::Shutdown));
        assert_skipped(&update(&mut state, desire(TaskState::Running)));
        assert_eq!(
            state.task("t1").unwrap().desired_state(),
            TaskState::Shutdown
        );
        update(&mut state, desire(TaskState::Remove));
        assert_eq!(state.task("t1").unwrap().desired_state(), TaskState::Remove);
    }

    #[test]
    fn a_task_is_assigned_once() {
        let mut state = with_running_service();
        run(&mut state, create_worker("w2")).unwrap();
        let assign = |node: &str| TaskUpdate {
            node_id: Some(node.into()),
            ..TaskUpdate::default()
        };
        assert_skipped(&update(&mut state, assign("w2")));
        assert_skipped(&update(&mut state, assign("")));
        let mut pending = task_of(&state, "svc1", "t2", "");
        pending.status = Some(status(TaskState::Pending));
        run(&mut state, change_tasks([Wanted::Create(pending)])).unwrap();
        let place = TaskUpdate {
            task_id: "t2".into(),
            expected_version: state.version(),
            node_id: Some("w2".into()),
            status: Some(status(TaskState::Assigned)),
            ..TaskUpdate::default()
        };
        run(&mut state, change_tasks([Wanted::Update(place)])).unwrap();
        let on_w2: Vec<_> = state
            .tasks_of_node("w2")
            .map(|task| task.id.as_str())
            .collect();
        assert_eq!(on_w2, ["t2"]);
        assert!(state.versions().assignment_set("w2").needs_secret("s1"));
    }

    /// Returns a state in which `t1` runs on `w1`, which offers two named resources and a discrete
    /// one. Another `waiting` tasks are pending.
    fn with_resources(waiting: usize) -> State {
        let mut state = with_running_service();
        let mut node = Node::clone(state.node("w1").unwrap());
        let description = node.description.get_or_insert_default();
        description.resources.get_or_insert_default().generic =
            vec![named("gpu", "a"), named("gpu", "b"), discrete("fpga", 3)];
        state.set_node("w1", Some(node));
        for index in 0..waiting {
            let mut task = task_of(&state, "svc1", &format!("p{index}"), "");
            task.status = Some(status(TaskState::Pending));
            run(&mut state, change_tasks([Wanted::Create(task)])).unwrap();
        }
        state
    }

    fn give(state: &mut State, index: usize, given: Vec<GenericResource>) -> Applied {
        let id = format!("p{index}");
        let place = TaskUpdate {
            expected_version: version_of(state.task(&id).unwrap().meta.as_ref()),
            task_id: id,
            node_id: Some("w1".into()),
            status: Some(status(TaskState::Assigned)),
            assigned_generic_resources: given,
            ..TaskUpdate::default()
        };
        run(state, change_tasks([Wanted::Update(place)])).unwrap()
    }

    #[test]
    fn generic_resources_are_assigned_once() {
        let mut state = with_resources(4);
        give(&mut state, 0, vec![named("gpu", "a"), discrete("fpga", 2)]);
        let first = vec![named("gpu", "a"), discrete("fpga", 2)];
        assert_eq!(
            state.task("p0").unwrap().assigned_generic_resources,
            first,
            "the assignment must be stored for the next leader"
        );
        for bad in [
            vec![named("gpu", "a")],
            vec![named("gpu", "b"), named("gpu", "b")],
            vec![named("gpu", "c")],
            vec![named("fpga", "b")],
            vec![discrete("gpu", 1)],
            vec![discrete("fpga", 2)],
            vec![discrete("fpga", 1), discrete("fpga", 1)],
            vec![discrete("tpu", 1)],
        ] {
            assert_skipped(&give(&mut state, 1, bad));
        }
        give(&mut state, 1, vec![named("gpu", "b"), discrete("fpga", 1)]);
        assert_eq!(state.tasks_of_node("w1").count(), 3);
        // A task that was told to stop keeps its resources until it has stopped.
        let stop = TaskUpdate {
            task_id: "p0".into(),
            expected_version: version_of(state.task("p0").unwrap().meta.as_ref()),
            desired_state: Some(TaskState::Shutdown.into()),
            ..TaskUpdate::default()
        };
        run(&mut state, change_tasks([Wanted::Update(stop)])).unwrap();
        assert_skipped(&give(&mut state, 2, first.clone()));
        run(&mut state, report("w1", "p0", TaskState::Shutdown)).unwrap();
        give(&mut state, 2, first.clone());
        assert_eq!(state.task("p2").unwrap().assigned_generic_resources, first);
    }

    #[test]
    fn a_task_with_a_node_stays_until_it_is_final() {
        let mut state = with_running_service();
        let remove = || change_tasks([Wanted::Remove("t1".into())]);
        assert_skipped(&run(&mut state, remove()).unwrap());
        run(&mut state, report("w1", "t1", TaskState::Complete)).unwrap();
        run(&mut state, remove()).unwrap();
        assert!(state.task("t1").is_none());
        assert_eq!(state.tasks_of_node("w1").count(), 0);
        assert_eq!(state.tasks_of_service("svc1").count(), 0);
        assert_skipped(&run(&mut state, remove()).unwrap());
    }

    #[test]
    fn reports_of_others_and_of_unknown_tasks_are_ignored() {
        let mut state = with_running_service();
        run(&mut state, create_worker("w2")).unwrap();
        for (node, task) in [("w2", "t1"), ("", "t1"), ("w1", "none"), ("none", "t1")] {
            let applied = run(&mut state, report(node, task, TaskState::Running)).unwrap();
            assert_skipped(&applied);
        }
        let mut unassigned = task_of(&state, "svc1", "t2", "");
        unassigned.status = Some(status(TaskState::Pending));
        run(&mut state, change_tasks([Wanted::Create(unassigned)])).unwrap();
        assert_skipped(&run(&mut state, report("", "t2", TaskState::Running)).unwrap());
    }

    #[test]
    fn a_state_never_goes_back_and_a_final_one_stays() {
        let mut state = with_running_service();
        let observed = |state: &State| references::observed_state(state.task("t1").unwrap());
        run(&mut state, report("w1", "t1", TaskState::Running)).unwrap();
        assert_skipped(&run(&mut state, report("w1", "t1", TaskState::Ready)).unwrap());
        assert_eq!(observed(&state), TaskState::Running);
        // A repeated report changes nothing.
        assert_skipped(&run(&mut state, report("w1", "t1", TaskState::Running)).unwrap());
        run(&mut state, report("w1", "t1", TaskState::Complete)).unwrap();
        assert!(state.versions().assignment_set("w1").is_empty());
        assert_skipped(&run(&mut state, report("w1", "t1", TaskState::Failed)).unwrap());
        assert_eq!(observed(&state), TaskState::Complete);
        let revive = TaskUpdate {
            status: Some(status(TaskState::Orphaned)),
            ..TaskUpdate::default()
        };
        assert_skipped(&update(&mut state, revive));
    }

    #[test]
    fn the_start_time_of_a_task_is_kept() {
        let mut state = with_running_service();
        let since = |state: &State| state.task("t1").unwrap().running_since;
        let mut before = state.clone();
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.feature_level = SERVICES_LEVEL - 1;
        before.set_cluster(cluster.clone());
        cluster.feature_level = SERVICES_LEVEL;
        state.set_cluster(cluster);
        run(&mut before, report("w1", "t1", TaskState::Running)).unwrap();
        assert_eq!(since(&before), None, "managers of before do not write it");
        run(&mut state, report("w1", "t1", TaskState::Ready)).unwrap();
        assert_eq!(since(&state), None);
        run(&mut state, report("w1", "t1", TaskState::Running)).unwrap();
        let began = since(&state);
        assert!(began.is_some());
        run(&mut state, report("w1", "t1", TaskState::Failed)).unwrap();
        assert_eq!(since(&state), began);
    }

    #[test]
    fn long_texts_of_a_node_are_truncated() {
        let mut state = with_running_service();
        let mut op = report("w1", "t1", TaskState::Failed);
        if let Op::ReportTasks(reports) = &mut op {
            let status = reports.reports[0].status.as_mut().unwrap();
            status.err = "ä".repeat(1_000_000) + "x";
            status.message = format!("a{}", "ä".repeat(1_000_000));
            status.port_status.get_or_insert_default().ports = vec![Default::default(); 10_000];
        }
        run(&mut state, op).unwrap();
        let status = state.task("t1").unwrap().status.clone().unwrap();
        assert_eq!((status.err.len(), status.message.len()), (1024, 1023));
        assert_eq!(status.port_status.unwrap().ports.len(), MAX_STATUS_PORTS);
    }

    #[test]
    fn an_unknown_state_is_ignored() {
        let mut state = with_running_service();
        let mut op = report("w1", "t1", TaskState::Running);
        if let Op::ReportTasks(reports) = &mut op {
            reports.reports[0].status.as_mut().unwrap().state = 513;
        }
        assert_skipped(&run(&mut state, op).unwrap());
    }

    #[test]
    fn a_task_keeps_its_spec() {
        let mut state = with_running_service();
        run(&mut state, create_secret("s2", "db2", b"x")).unwrap();
        let op = Op::UpdateService(UpdateService {
            service_id: "svc1".into(),
            spec: Some(service_spec("web", &[("s2", "db2")], &[])),
            ..UpdateService::default()
        });
        run(&mut state, op).unwrap();
        let set = state.versions().assignment_set("w1");
        assert_eq!(set.secrets().collect::<Vec<_>>(), ["s1"]);
        let other = service_spec("other", &[("s2", "db2")], &[]);
        run(&mut state, create_service("svc2", other)).unwrap();
        assert!(!state.versions().assignment_set("w1").needs_secret("s2"));
    }
}
