//! Safe rollouts of services whose health check is defined in the image.

use time::Duration;
use waxseal_secrets::Kind;

use super::{
    OBJECTS,
    rollouts::{Event, Simulation, plain},
};
use crate::{
    objects::{HealthConfig, TaskState},
    observed_state,
    plan::{image_check_problem, monitoring_left, testing::container},
    wanted_version,
};

/// A registry that serves the same image under every name.
#[derive(Clone, Debug)]
pub(super) struct Registry {
    pub(super) checks: Result<Vec<HealthConfig>, String>,
    /// How many seconds the leader needs for its first lookup.
    pub(super) delay: i64,
}

pub(super) fn check(test: &str, interval: i64, timeout: i64, retries: i32) -> HealthConfig {
    let time = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
    HealthConfig {
        test: test.split_whitespace().map(str::to_owned).collect(),
        interval: time(interval),
        timeout: time(timeout),
        retries,
        ..HealthConfig::default()
    }
}

/// Starts a safe rollout of a value to a service whose tasks all run on the stock engine.
fn rollout(registry: Registry, own: Option<HealthConfig>, fails_after: Option<i64>) -> Simulation {
    let mut simulation = Simulation::with_registry([plain(""), plain("pin")], Some(registry));
    simulation.world.change_service("a", |spec| {
        let task = spec.task.as_mut().unwrap();
        task.placement.get_or_insert_default().constraints = vec!["node.id==n3".into()];
        container(spec).healthcheck = own;
    });
    let update = Event::Update {
        object: 0,
        fails_after,
    };
    for event in [Event::Wait(60), update, Event::Wait(4)] {
        simulation.run(&event, true);
    }
    simulation
}

/// Returns the monitoring time that the task on trial has left, and the problem with its image.
fn trial(simulation: &Simulation) -> (i64, Option<&str>) {
    let (state, now) = (&simulation.world.state, simulation.world.now);
    let mut tasks = state.tasks_of_service("a");
    let task = tasks.find(|it| wanted_version(it, "pw") == 2).unwrap();
    assert_eq!(observed_state(task), TaskState::Running);
    let left = monitoring_left(state, task, (Kind::Secret, "pw"), now).unwrap();
    let running = now - crate::plan::task::running_since(task).unwrap();
    let period: Duration = left + running;
    (period.whole_seconds(), image_check_problem(state, task))
}

#[test]
fn the_monitoring_period_covers_the_check_that_the_engine_runs() {
    let image = || vec![check("CMD", 30, 1, 10)];
    // The period adds 5 seconds, and 10 more to stop an unhealthy container.
    for (checks, own, period) in [
        (image(), None, 325),
        (image(), Some(check("CMD", 0, 0, 0)), 325),
        (image(), Some(check("", 2, 0, 0)), 45),
        (image(), Some(check("CMD", 0, 2, 2)), 79),
        (image(), Some(check("CMD", 2, 2, 2)), 23),
        (image(), Some(check("NONE", 0, 0, 0)), 5),
        (vec![check("CMD", 0, 0, 0)], None, 195),
        (vec![check("NONE", 9, 9, 9)], None, 5),
        (
            vec![check("NONE", 9, 1, 9)],
            Some(check("CMD", 0, 0, 0)),
            105,
        ),
        (vec![HealthConfig::default()], Some(check("", 2, 0, 0)), 5),
        (
            vec![check("CMD", 1, 1, 1), check("CMD", 9, 1, 9)],
            None,
            105,
        ),
    ] {
        let case = format!("{checks:?} {own:?}");
        let registry = Registry {
            checks: Ok(checks),
            delay: 0,
        };
        assert_eq!(
            trial(&rollout(registry, own, None)),
            (period, None),
            "{case}"
        );
    }
}

#[test]
fn a_slow_registry_and_a_slow_check_dont_let_a_bad_value_pass() {
    let checks = Ok(vec![check("CMD", 30, 1, 10)]);
    let mut simulation = rollout(Registry { checks, delay: 40 }, None, Some(299));
    for event in [Event::Wait(20), Event::LeaderChange, Event::Wait(400)] {
        simulation.run(&event, true);
    }
    assert_eq!(simulation.current(OBJECTS[0]), "first");
    assert_eq!(simulation.slots.values().map(|it| it.len()).max(), Some(1));
}

#[test]
fn an_unreadable_image_is_reported_and_looked_up_again() {
    let down = || Registry {
        checks: Err("it is down".into()),
        delay: 0,
    };
    let mut simulation = rollout(down(), None, None);
    assert_eq!(trial(&simulation), (5, Some("it is down")));
    simulation.run(&Event::Wait(60), true);
    simulation.check_delivered(OBJECTS[0]);

    let mut simulation = rollout(down(), None, None);
    simulation.registry.as_mut().unwrap().checks = Ok(vec![check("CMD", 30, 1, 10)]);
    simulation.run(&Event::Wait(1), true);
    assert_eq!(trial(&simulation), (325, None));
}
