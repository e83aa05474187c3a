//! Swarms that import although they have irregularities.

use prost::Message;
use time::Duration;
use waxseal_cluster::{
    network_name,
    objects::{
        Network, Node, NodeState, Service, Task, TaskState, Version, container_spec::PullOptions,
    },
    plan::check_nodes,
};
use waxseal_takeover::{convert::export, stock::Kind};

use super::{Swarm, web};

/// Gives the service a newer spec than its tasks have.
fn update(web: &mut Service, image: Option<&str>, registry_auth: &str) {
    web.spec_version = Some(Version { index: 1 });
    let task = web.spec.as_mut().unwrap().task.as_mut().unwrap();
    let container = task.container.as_mut().unwrap();
    container.image = image.unwrap_or(&container.image).to_owned();
    let registry_auth = registry_auth.to_owned();
    container.pull_options = Some(PullOptions { registry_auth });
}

#[test]
fn an_unfinished_update_lists_every_outdated_task() {
    let mut swarm = Swarm::new();
    swarm.edit_web(|web| update(web, Some("busybox:2"), ""));
    swarm.state(&["task-replaced", "task-replaced"]);
}

#[test]
fn new_registry_credentials_are_kept_and_replace_nothing() {
    let mut swarm = Swarm::new();
    swarm.edit_web(|web| update(web, None, "token"));
    let state = swarm.state(&[]);
    let spec = web(&state).spec.unwrap().task.unwrap();
    assert_eq!(*state.registry_auth(&spec).unwrap(), "token");
}

#[test]
fn a_node_that_has_been_down_for_years_is_kept() {
    let mut swarm = Swarm::new();
    let mut node = swarm.all::<Node>(Kind::Node).remove(0);
    node.id = "dead".into();
    node.attachments.clear();
    node.spec.as_mut().unwrap().membership = 0;
    node.status.as_mut().unwrap().set_state(NodeState::Down);
    let engine = node.description.as_mut().unwrap().engine.as_mut().unwrap();
    engine.engine_version = "17.06.0-ce".into();
    swarm.put(Kind::Node, "dead", &node);
    swarm.now += Duration::days(1000);
    let state = swarm.state(&["engine-version", "node-certificate"]);
    let plan = check_nodes(&state, &|_| None, Duration::ZERO, swarm.now);
    assert!(plan.removals.is_empty() && plan.demotions.is_empty());
}

#[test]
fn tasks_keep_the_networks_and_secrets_that_were_removed() {
    let mut swarm = Swarm::new();
    let networks = swarm.all::<Network>(Kind::Network);
    let backend = networks
        .iter()
        .find(|network| network_name(network) == "backend");
    let id = &backend.unwrap().id;
    swarm.store.remove(Kind::Network, id);
    drop(swarm.store.take(Kind::Secret));
    let state = swarm.state(&["missing-reference"]);
    for task in state.tasks_of_service(&web(&state).id) {
        let sent = state.task_for_node(task);
        assert_eq!(sent.networks[1].network.as_ref().unwrap().id, *id);
        assert!(sent.networks[1].addresses[0].starts_with("10.20.0."));
    }
}

#[test]
fn an_unassigned_task_gets_its_addresses_when_it_is_assigned() {
    let mut swarm = Swarm::new();
    swarm.edit_web_tasks(|task| {
        task.node_id.clear();
        task.status.as_mut().unwrap().set_state(TaskState::Pending);
    });
    let state = swarm.state(&[]);
    let id = web(&state).id;
    assert!(
        state
            .tasks_of_service(&id)
            .all(|task| task.addresses.is_empty())
    );
    swarm.store = export(&state).unwrap().store;
    let tasks = swarm.all::<Task>(Kind::Task);
    let tasks = tasks.iter().filter(|task| task.service_id == id);
    let states: Vec<_> = tasks.map(waxseal_cluster::observed_state).collect();
    assert_eq!(states, [TaskState::New; 2]);
}

#[test]
fn service_level_networks_move_into_the_template_and_back() {
    let mut swarm = Swarm::new();
    let before = swarm.state(&[]);
    let asked = web(&before).spec.unwrap().task.unwrap().networks[0].clone();
    swarm.store.take(Kind::Service).for_each(drop);
    let mut service = web(&before);
    let spec = service.spec.as_mut().unwrap();
    spec.task.as_mut().unwrap().networks.clear();
    swarm.put(Kind::Service, &service.id, &service);
    swarm.merge(Kind::Service, &[3, 7], &asked.encode_to_vec());
    swarm.edit_web_tasks(|task| task.spec.as_mut().unwrap().networks.clear());
    for _ in 0..2 {
        // The task of the global service has lost its service.
        let state = swarm.state(&["task-replaced"]);
        assert!(web(&state).spec.unwrap().networks_beside_task);
        for task in state.tasks_of_service(&service.id) {
            let expected = before.task_for_node(before.task(&task.id).unwrap());
            assert_eq!(state.task_for_node(task), expected);
        }
        swarm.store = export(&state).unwrap().store;
    }
}

#[test]
fn unknown_fields_outside_of_specs_are_notices() {
    let mut swarm = Swarm::new();
    swarm.merge(Kind::Node, &[4, 7, 1], b"csi");
    swarm.merge(Kind::Secret, &[55], b"");
    swarm.state(&["unknown-field"]);
    let problem = &swarm.import().findings[0].problem;
    assert_eq!(problem, "Waxseal can't store Description.CSIInfo");
}
