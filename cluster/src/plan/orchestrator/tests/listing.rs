//! Tests the desired states that the API shows.

use time::Duration;

use crate::{
    objects::{
        Availability, RestartPolicy, ServiceSpec,
        TaskState::{self, Complete, Failed, Ready, Rejected, Remove, Running, Shutdown},
        restart_policy::Condition,
    },
    observed_state,
    plan::{
        TaskListing,
        testing::{World, global, replicated, replicated_job, task_spec},
    },
};

/// Returns the desired and observed states of all tasks, oldest first.
fn listed(world: &World) -> Vec<(TaskState, TaskState)> {
    let mut listing = TaskListing::new(&world.state);
    (world.state.tasks())
        .map(|task| (listing.desired_state(task), observed_state(task)))
        .collect()
}

/// Runs a service with one task, and then ends that task.
fn after_exit(mut spec: ServiceSpec, policy: RestartPolicy, end: TaskState) -> World {
    let mut world = World::with_nodes(1);
    task_spec(&mut spec).restart = Some(policy);
    world.add_service(spec);
    world.run();
    world.report(&world.only("web").id, end);
    world.run();
    world
}

fn policy(condition: Condition, max_attempts: u64) -> RestartPolicy {
    RestartPolicy {
        condition: condition as i32,
        max_attempts,
        ..RestartPolicy::default()
    }
}

#[test]
fn a_replica_is_desired_during_its_restart_delay() {
    for spec in [replicated("web", 1), global("web")] {
        for end in [Failed, Rejected, Complete, Shutdown] {
            let mut world = after_exit(spec.clone(), policy(Condition::Any, 0), end);
            assert_eq!(listed(&world), [(Ready, end)]);
            world.run_for(Duration::seconds(6));
            assert_eq!(listed(&world), [(Shutdown, end), (Running, Running)]);
        }
    }
}

#[test]
fn a_task_that_is_not_restarted_is_shut_down() {
    let web = || replicated("web", 1);
    let world = after_exit(web(), policy(Condition::None, 0), Failed);
    assert_eq!(listed(&world), [(Shutdown, Failed)]);
    let world = after_exit(web(), policy(Condition::OnFailure, 0), Complete);
    assert_eq!(listed(&world), [(Shutdown, Complete)]);

    let mut world = after_exit(web(), policy(Condition::Any, 1), Failed);
    world.run_for(Duration::seconds(6));
    world.report(&world.only("web").id, Failed);
    world.run();
    assert_eq!(listed(&world), [(Shutdown, Failed); 2]);

    let mut world = after_exit(global("web"), policy(Condition::Any, 0), Failed);
    world.change_service("web", |spec| {
        let placement = task_spec(spec).placement.get_or_insert_default();
        placement.constraints = vec!["node.id!=n1".to_owned()];
    });
    world.run();
    assert_eq!(listed(&world), [(Shutdown, Failed)]);

    for availability in [Availability::Pause, Availability::Drain] {
        let mut world = after_exit(global("web"), policy(Condition::Any, 0), Failed);
        world.change_node("n1", |spec| spec.availability = availability as i32);
        world.run();
        assert_eq!(listed(&world), [(Shutdown, Failed)], "{availability:?}");
    }
}

#[test]
fn a_removed_replica_is_shut_down_once_it_has_exited() {
    let mut world = after_exit(replicated("web", 1), policy(Condition::Any, 0), Failed);
    world.run_for(Duration::seconds(6));
    world.scale("web", 0);
    world.settle();
    assert_eq!(listed(&world), [(Shutdown, Failed), (Remove, Running)]);
    world.run();
    assert_eq!(listed(&world), [(Shutdown, Failed)]);
}

#[test]
fn jobs_keep_their_stored_states() {
    let job = || replicated_job("web", 1, 1);
    let world = after_exit(job(), policy(Condition::OnFailure, 0), Failed);
    assert_eq!(listed(&world), [(Shutdown, Failed)]);
    let world = after_exit(job(), policy(Condition::OnFailure, 0), Complete);
    assert_eq!(listed(&world), [(Complete, Complete)]);
}
