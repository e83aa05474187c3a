//! Tests the number and placement of tasks, and the removal of their records.

use time::Duration;

use crate::{
    is_final,
    objects::{
        Availability, NodeState, RemoveNode, RemoveService, ReplicatedService, Service, TaskState,
        command::Op, service_spec::Mode,
    },
    observed_state,
    plan::{
        MAX_CHANGES, MAX_REPLICAS,
        testing::{World, engine_node, global, native_node, replicated, task_spec},
    },
};

#[test]
fn services_without_possible_tasks_are_left_alone() {
    let mut world = World::with_nodes(1);
    world.add_service(replicated("web", 1));
    let mut service = Service::clone(world.state.services().next().unwrap());
    service.spec.as_mut().unwrap().task = None;
    let id = service.id.clone();
    world.state.set_service(&id, Some(service));
    world.settle();
    assert_eq!(world.state.tasks().count(), 0);
}

#[test]
fn an_absurd_number_of_replicas_is_bounded() {
    let mut world = World::new();
    world.add_service(replicated("web", u64::MAX));
    let planned = world.plan();
    assert_eq!(planned.changes.len(), MAX_CHANGES);
    assert_eq!(planned.wake_at, Some(world.now), "the rest follows at once");
    const { assert!(MAX_REPLICAS < u64::MAX) };
}

#[test]
fn slots_are_filled_from_the_lowest() {
    let mut world = World::with_nodes(2);
    world.add_service(replicated("web", 3));
    world.run();
    let slots =
        |world: &World| -> Vec<u64> { world.wanted("web").iter().map(|task| task.slot).collect() };
    assert_eq!(slots(&world), [1, 2, 3]);
    assert_eq!(world.running("web"), 3);
    world.scale("web", 1);
    world.run();
    assert_eq!(slots(&world), [1]);
    assert_eq!(
        world.state.tasks().count(),
        1,
        "records of the others are gone"
    );
    world.scale("web", 4);
    world.run();
    assert_eq!(slots(&world), [1, 2, 3, 4]);
    world.scale("web", 0);
    world.run();
    assert_eq!(world.state.tasks().count(), 0);
    assert!(world.update_status("web").is_none(), "scaling is no update");
}

#[test]
fn scaling_down_removes_idle_slots_then_those_on_full_nodes() {
    let mut world = World::with_nodes(1);
    world.add_service(replicated("web", 2));
    world.run();
    world.add_node(native_node("n2"));
    world.scale("web", 4);
    world.run();
    assert_eq!(
        world.spread("web").values().copied().collect::<Vec<_>>(),
        [2, 2]
    );
    let first = world.wanted("web")[0].id.clone();
    world.report(&first, TaskState::Failed);
    world.settle();
    world.scale("web", 3);
    world.run();
    let slots: Vec<u64> = world.wanted("web").iter().map(|task| task.slot).collect();
    assert_eq!(slots, [2, 3, 4], "the slot that waited for a restart went");
    world.scale("web", 2);
    world.run();
    assert_eq!(
        world.spread("web").values().copied().collect::<Vec<_>>(),
        [1, 1]
    );
}

#[test]
fn a_slot_that_is_asked_for_again_waits_for_its_old_task() {
    let mut world = World::with_nodes(1);
    world.add_service(replicated("web", 2));
    world.run();
    world.scale("web", 1);
    world.settle();
    world.scale("web", 2);
    world.settle();
    let tasks = world.wanted("web");
    assert_eq!(tasks.len(), 2);
    assert_eq!(tasks[1].desired_state(), TaskState::Ready);
    world.run();
    assert_eq!(world.running("web"), 2);
}

#[test]
fn a_drained_nodes_tasks_move_and_never_run_twice() {
    let mut world = World::with_nodes(2);
    world.add_service(replicated("web", 2));
    world.run();
    world.change_node("n1", |spec| spec.availability = Availability::Drain as i32);
    let wake_at = world.settle();
    let moved = world
        .wanted("web")
        .into_iter()
        .find(|task| task.desired_state() == TaskState::Ready);
    let moved = moved.unwrap().clone();
    assert_eq!(moved.node_id, "n2");
    assert!(wake_at.is_some(), "the old task is not waited for forever");
    world.run();
    assert_eq!(world.spread("web")["n2"], 2);
    assert_eq!(world.running("web"), 2);
    // Once the node is active again, it gets only newly created tasks.
    world.change_node("n1", |spec| spec.availability = Availability::Active as i32);
    world.run();
    assert_eq!(world.spread("web")["n2"], 2);
}

#[test]
fn the_wait_for_a_stopping_task_has_a_timeout() {
    let mut world = World::with_nodes(2);
    world.add_service(replicated("web", 1));
    world.run();
    let stuck = world.only("web");
    world.change_node(&stuck.node_id, |spec| {
        spec.availability = Availability::Drain as i32
    });
    let deadline = world.settle().unwrap();
    assert_eq!(world.only("web").desired_state(), TaskState::Ready);
    world.now = deadline;
    world.settle();
    assert_eq!(world.only("web").desired_state(), TaskState::Running);
    assert_eq!(
        observed_state(world.state.task(&stuck.id).unwrap()),
        TaskState::Running
    );
}

#[test]
fn a_paused_node_keeps_its_tasks() {
    let mut world = World::with_nodes(1);
    world.add_service(replicated("web", 1));
    world.add_service(global("everywhere"));
    world.run();
    world.change_node("n1", |spec| spec.availability = Availability::Pause as i32);
    world.scale("web", 2);
    world.run();
    assert_eq!((world.running("web"), world.running("everywhere")), (1, 1));
    let task = world.only("everywhere");
    world.report(&task.id, TaskState::Failed);
    world.run_for(Duration::minutes(1));
    assert_eq!(world.wanted("everywhere").len(), 0, "but takes no new ones");
    world.change_node("n1", |spec| spec.availability = Availability::Active as i32);
    world.run();
    assert_eq!((world.running("web"), world.running("everywhere")), (2, 1));
}

#[test]
fn tasks_of_a_node_that_is_down_are_replaced_at_once() {
    let mut world = World::with_nodes(2);
    world.add_service(replicated("web", 2));
    world.run();
    world.set_node_state("n1", NodeState::Unknown);
    world.run();
    assert_eq!(world.spread("web").len(), 2, "not known is not down");
    world.set_node_state("n1", NodeState::Down);
    world.run();
    assert_eq!(world.spread("web")["n2"], 2);
    assert_eq!(world.running("web"), 2);
    // The node comes back with the old task, which is then stopped.
    world.set_node_state("n1", NodeState::Ready);
    world.run();
    assert_eq!(world.spread("web")["n2"], 2);
    let left: Vec<_> = world.state.tasks_of_node("n1").collect();
    assert!(left.iter().all(|task| is_final(task)), "{left:?}");
}

#[test]
fn tasks_leave_a_node_whose_labels_no_longer_fit() {
    let mut world = World::with_nodes(2);
    let labels = |spec: &mut crate::objects::NodeSpec, value: &str| {
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert("disk".to_owned(), value.to_owned());
    };
    world.change_node("n1", |spec| labels(spec, "ssd"));
    let mut spec = replicated("web", 1);
    let placement = task_spec(&mut spec).placement.get_or_insert_default();
    placement.constraints = vec!["node.labels.disk==ssd".to_owned()];
    world.add_service(spec);
    world.run();
    assert_eq!(world.only("web").node_id, "n1");
    world.change_node("n1", |spec| labels(spec, "hdd"));
    world.run();
    assert_eq!(world.only("web").node_id, "");
    world.change_node("n2", |spec| labels(spec, "ssd"));
    world.run();
    assert_eq!(world.only("web").node_id, "n2");
}

fn label_node(world: &mut World, labels: &[&str]) {
    world.change_node("n1", |spec| {
        let labels = labels.iter().map(|key| ((*key).to_owned(), "x".to_owned()));
        spec.annotations.get_or_insert_default().labels = labels.collect();
    });
    world.run();
}

fn require_label(spec: &mut crate::objects::ServiceSpec, key: &str) {
    let placement = task_spec(spec).placement.get_or_insert_default();
    placement.constraints = vec![format!("node.labels.{key}==x")];
}

#[test]
fn a_constraint_that_the_service_dropped_no_longer_applies() {
    for mut spec in [replicated("web", 1), global("web")] {
        let mut world = World::with_nodes(1);
        label_node(&mut world, &["old", "new"]);
        require_label(&mut spec, "old");
        world.add_service(spec);
        world.run();
        let first = world.only("web").id.clone();
        world.change_service("web", |spec| require_label(spec, "new"));
        world.run();
        label_node(&mut world, &["new"]);
        assert_eq!(world.only("web").id, first);
        // The new constraint applies, even if the node satisfies the old one.
        label_node(&mut world, &["old"]);
        world.run_for(Duration::minutes(1));
        assert_eq!(world.running("web"), 0);
    }
}

#[test]
fn constraints_are_not_enforced_on_a_paused_node() {
    let mut world = World::with_nodes(1);
    label_node(&mut world, &["disk"]);
    let mut spec = replicated("web", 1);
    require_label(&mut spec, "disk");
    world.add_service(spec);
    world.run();
    world.change_node("n1", |spec| spec.availability = Availability::Pause as i32);
    label_node(&mut world, &[]);
    assert_eq!(world.running("web"), 1);
    world.change_node("n1", |spec| spec.availability = Availability::Active as i32);
    world.run();
    assert_eq!(world.running("web"), 0);
}

#[test]
fn a_global_service_runs_on_every_node_that_can() {
    let mut world = World::with_nodes(2);
    world.add_node(engine_node("e1"));
    let mut unready = native_node("n3");
    unready.status.as_mut().unwrap().state = NodeState::Unknown as i32;
    world.add_node(unready);
    let mut spec = global("web");
    let placement = task_spec(&mut spec).placement.get_or_insert_default();
    placement.constraints = vec!["node.id!=n2".to_owned()];
    world.add_service(spec);
    world.run();
    assert_eq!(world.spread("web").into_keys().collect::<Vec<_>>(), ["n1"]);
    assert_eq!(world.running("web"), 1);
    world.set_node_state("n3", NodeState::Ready);
    world.run();
    assert_eq!(world.spread("web").len(), 2);
    // Each available node ends up with one task, even after being drained.
    world.change_node("n1", |spec| spec.availability = Availability::Drain as i32);
    world.run();
    assert_eq!(world.spread("web").into_keys().collect::<Vec<_>>(), ["n3"]);
    world.change_node("n1", |spec| spec.availability = Availability::Active as i32);
    world.run_for(Duration::seconds(10));
    assert_eq!(
        world.spread("web").into_keys().collect::<Vec<_>>(),
        ["n1", "n3"]
    );
    assert_eq!(world.running("web"), 2);
}

#[test]
fn tasks_of_a_removed_node_move_and_their_records_are_removed() {
    let mut world = World::with_nodes(2);
    world.add_service(global("everywhere"));
    world.add_service(replicated("web", 2));
    world.run();
    world.apply(Op::RemoveNode(RemoveNode {
        node_id: "n1".to_owned(),
        force: true,
        ban_expires_at: None,
        is_failed_join: false,
    }));
    world.run();
    assert_eq!(
        world.spread("everywhere").into_keys().collect::<Vec<_>>(),
        ["n2"]
    );
    assert_eq!(world.running("web"), 2);
    let records = world.state.tasks_of_service("everywhere").count();
    assert_eq!(records, 1, "no history of a place that is no more");
}

fn remove(world: &mut World, service: &str) {
    world.apply(Op::RemoveService(RemoveService {
        service_id: service.to_owned(),
        ..Default::default()
    }));
}

#[test]
fn a_removed_services_records_go_when_its_tasks_have_stopped() {
    let mut world = World::with_nodes(1);
    world.add_service(replicated("web", 2));
    world.add_service(replicated("waiting", 2));
    world.run();
    remove(&mut world, "web");
    world.settle();
    assert_eq!(
        world.state.tasks_of_service("web").count(),
        2,
        "still running"
    );
    world.run();
    assert_eq!(world.state.tasks_of_service("web").count(), 0);
}

#[test]
fn a_removed_services_records_on_dead_nodes_go_too() {
    let mut world = World::with_nodes(1);
    world.add_service(replicated("web", 1));
    world.run();
    world.set_node_state("n1", NodeState::Down);
    world.settle();
    remove(&mut world, "web");
    world.settle();
    assert_eq!(world.state.tasks().count(), 0);
}

#[test]
fn the_history_of_a_slot_is_limited() {
    let mut world = World::with_nodes(1);
    world.add_service(replicated("web", 1));
    world.run();
    for _ in 0..8 {
        let task = world.only("web");
        world.report(&task.id, TaskState::Failed);
        world.run_for(Duration::seconds(6));
    }
    let tasks: Vec<_> = world.state.tasks_of_service("web").collect();
    assert_eq!(tasks.len(), 5, "the running one and four before it");
    assert_eq!(world.running("web"), 1);
}

#[test]
fn without_history_the_last_task_of_an_ended_slot_stays() {
    let mut world = World::with_nodes(1);
    world.keep_history(0);
    let mut spec = replicated("web", 1);
    task_spec(&mut spec).restart = Some(crate::objects::RestartPolicy::default());
    world.add_service(spec);
    world.run();
    let task = world.only("web");
    world.report(&task.id, TaskState::Complete);
    world.run_for(Duration::hours(1));
    assert_eq!(world.state.tasks().count(), 1);
    assert_eq!(world.wanted("web").len(), 0);
    world.change_service("web", |spec| {
        spec.mode = Some(Mode::Replicated(ReplicatedService { replicas: 2 }));
    });
    world.run();
    assert_eq!(world.running("web"), 1, "only the new slot");
}
