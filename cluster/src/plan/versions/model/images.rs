//! Safe rollouts of services whose health check is defined in the image.

use time::Duration;

use super::{
    OBJECTS,
    rollouts::{Event, Simulation, plain},
};
use crate::{
    State,
    access::LocalRegistries,
    objects::{
        Confinement, HealthConfig, Service, SetSecretRollout, StackGrant, TaskState, command::Op,
    },
    observed_state,
    plan::{
        image_check_problem, monitoring_left, pending_rejection, plan_versions, rollout_status,
        testing::container,
    },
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
    let mut simulation = deployed(registry, own);
    start(&mut simulation, fails_after);
    simulation
}

fn deployed(registry: Registry, own: Option<HealthConfig>) -> Simulation {
    let mut simulation = Simulation::with_registry([plain(""), plain("pin")], Some(registry));
    simulation.world.change_service("a", |spec| {
        let task = spec.task.as_mut().unwrap();
        task.placement.get_or_insert_default().constraints = vec!["node.id==n3".into()];
        container(spec).healthcheck = own;
    });
    simulation.run(&Event::Wait(60), true);
    simulation
}

fn start(simulation: &mut Simulation, fails_after: Option<i64>) {
    let update = Event::Update {
        object: 0,
        fails_after,
    };
    for event in [update, Event::Wait(4)] {
        simulation.run(&event, true);
    }
}

/// Returns the trial task's total monitoring period in seconds, and any error reading its image.
fn trial(simulation: &Simulation) -> (i64, Option<&str>) {
    let (state, now) = (&simulation.world.state, simulation.world.now);
    let mut tasks = state.tasks_of_service("a");
    let task = tasks.find(|task| wanted_version(task, "pw") == 2).unwrap();
    assert_eq!(observed_state(task), TaskState::Running);
    let left = monitoring_left(state, task, OBJECTS[0], now).unwrap();
    let running = now - crate::plan::task::running_since(task).unwrap();
    let period: Duration = left + running;
    (
        period.whole_seconds(),
        image_check_problem(state, task, OBJECTS[0]),
    )
}

#[test]
fn the_monitoring_period_covers_the_check_that_the_engine_runs() {
    let image = || vec![check("CMD", 30, 1, 10)];
    // The period adds 5 seconds, and 10 more to stop an unhealthy container.
    for (checks, own, period) in [
        (image(), None, 332),
        (image(), Some(check("CMD", 0, 0, 0)), 332),
        (image(), Some(check("", 2, 0, 0)), 52),
        (image(), Some(check("CMD", 0, 2, 2)), 79),
        (image(), Some(check("CMD", 2, 2, 2)), 23),
        (image(), Some(check("NONE", 0, 0, 0)), 5),
        (vec![check("CMD", 0, 0, 0)], None, 195),
        (vec![check("NONE", 9, 9, 9)], None, 5),
        (
            vec![check("NONE", 9, 1, 9)],
            Some(check("CMD", 0, 0, 0)),
            111,
        ),
        (vec![HealthConfig::default()], Some(check("", 2, 0, 0)), 5),
        (
            vec![check("CMD", 1, 1, 1), check("CMD", 9, 1, 9)],
            None,
            111,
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
    let mut simulation = rollout(Registry { checks, delay: 100 }, None, Some(299));
    for event in [Event::Wait(20), Event::LeaderChange, Event::Wait(500)] {
        simulation.run(&event, true);
    }
    assert_eq!(simulation.current(OBJECTS[0]), "first");
    assert_eq!(
        simulation.slots.values().map(|slots| slots.len()).max(),
        Some(1)
    );
}

#[test]
fn the_monitor_label_doesnt_remove_the_health_check_from_a_trial() {
    for (is_requested, delay) in [(true, 0), (false, 0), (false, 200)] {
        let checks = Ok(vec![check("CMD", 30, 1, 10)]);
        let mut simulation = deployed(Registry { checks, delay }, None);
        let world = &mut simulation.world;
        world.apply(Op::SetSecretRollout(SetSecretRollout { safe: true }));
        world.change_service("a", |spec| {
            let labels = &mut spec.annotations.as_mut().unwrap().labels;
            labels.insert("waxseal.secrets.monitor".into(), "6s".into());
        });
        let bad = Event::Update {
            object: 0,
            fails_after: Some(299),
        };
        simulation.run(&bad, is_requested);
        simulation.run(&Event::Wait(500), true);
        let case = format!("{is_requested} {delay}");
        assert_eq!(simulation.current(OBJECTS[0]), "first", "{case}");
        let broken = simulation.slots.values().map(|slots| slots.len());
        assert_eq!(broken.max(), Some(1), "{case}");
    }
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
    assert_eq!(trial(&simulation), (332, None));
}

#[test]
fn a_long_error_is_truncated() {
    let registry = Registry {
        checks: Err("é".repeat(50_000)),
        delay: 0,
    };
    assert_eq!(trial(&rollout(registry, None, None)).1.unwrap().len(), 512);
}

#[test]
fn a_tag_that_has_moved_doesnt_shorten_the_estimate() {
    let digest = format!("app:1@sha256:{}", "0".repeat(64));
    for (image, period) in [("app:1", 195), (digest.as_str(), 5)] {
        let registry = Registry {
            checks: Ok(vec![HealthConfig::default()]),
            delay: 0,
        };
        let mut simulation = rollout(registry, None, None);
        let state = &mut simulation.world.state;
        let mut tasks = state.tasks_of_service("a");
        let mut task = (**tasks.find(|task| wanted_version(task, "pw") == 2).unwrap()).clone();
        drop(tasks);
        task.spec
            .as_mut()
            .unwrap()
            .container
            .as_mut()
            .unwrap()
            .image = image.into();
        let status = task.status.as_mut().unwrap();
        status.contents.get_or_insert_default().health_check_millis = 180_000;
        state.set_task(&task.id.clone(), Some(task));
        assert_eq!(trial(&simulation), (period, None), "{image}");
    }
}

/// Starts a simulation in which only one replica of `a` runs on the stock engine.
fn spread(delay: i64) -> Simulation {
    let registry = Registry {
        checks: Ok(vec![check("CMD", 30, 30, 3)]),
        delay,
    };
    Simulation::with_registry([plain(""), plain("pin")], Some(registry))
}

/// Runs until the stock engine's replica has had the new value for this long, and then fails it.
fn fail_on_the_stock_engine(simulation: &mut Simulation, seconds: i64) {
    for step in [0, 1] {
        let found = (0..100).any(|_| {
            simulation.run(&Event::Wait(1), false);
            let mut all = simulation.hosts[2].processes.values_mut();
            let new = all.find(|process| {
                process.state == TaskState::Running && wanted_version(&process.task, "pw") == 2
            });
            new.map(|process| process.state = [TaskState::Running, TaskState::Failed][step])
                .is_some()
        });
        assert!(found);
        simulation.run(&Event::Wait([seconds, 2][step]), false);
    }
}

const GOOD: Event = Event::Update {
    object: 0,
    fails_after: None,
};

#[test]
fn a_failure_before_the_lookup_ends_keeps_the_rollout_open() {
    let mut simulation = spread(75);
    simulation.run(&GOOD, true);
    fail_on_the_stock_engine(&mut simulation, 10);
    let mut seconds = 0;
    while simulation.current(OBJECTS[0]) != "first" {
        let state = &simulation.world.state;
        let status = rollout_status(state, OBJECTS[0], simulation.world.now, |_| true);
        let is_open = status.restarting > 0;
        assert!(is_open || pending_rejection(state, OBJECTS[0]).is_some());
        assert!(seconds < 40);
        simulation.run(&Event::Wait(1), false);
        seconds += 1;
    }
    assert!(seconds > 10);
}

#[test]
fn a_late_lookup_doesnt_revive_a_failure_that_was_handled() {
    let mut simulation = spread(0);
    let label = "waxseal.secrets.monitor";
    simulation
        .world
        .apply(Op::SetSecretRollout(SetSecretRollout { safe: true }));
    simulation.world.change_service("a", |spec| {
        spec.annotations
            .as_mut()
            .unwrap()
            .labels
            .insert(label.into(), "5s".into());
    });
    simulation.run(&GOOD, false);
    fail_on_the_stock_engine(&mut simulation, 60);
    simulation.run(&Event::Wait(30), false);
    simulation.world.change_service("a", |spec| {
        spec.annotations.as_mut().unwrap().labels.remove(label);
    });
    simulation.run(&Event::Wait(30), false);
    assert_ne!(simulation.current(OBJECTS[0]), "first");
}

#[test]
fn a_deployers_image_is_looked_up_with_its_stacks_grants() {
    let (checks, delay) = (Ok(Vec::new()), i64::MAX);
    let mut world = deployed(Registry { checks, delay }, None).world;
    let local = |state: &State| {
        let mut lookups = plan_versions(state, &|_| None, world.now)
            .lookups
            .into_iter();
        let lookup = lookups.find(|lookup| lookup.service_id == "a");
        let image = lookup.unwrap().image;
        let stack = (image.local != LocalRegistries::Any).then_some("shop");
        assert_eq!(image.confining_stack.as_deref(), stack);
        image.local
    };
    let state = &mut world.state;
    assert_eq!(local(state), LocalRegistries::Any);
    // A released stack has no grants, but its deployers wrote the spec.
    let mut service = Service::clone(state.service("a").unwrap());
    let spec = service.spec.as_mut().unwrap();
    spec.request.get_or_insert_default().stack = "shop".into();
    state.set_service("a", Some(service));
    assert_eq!(local(state), LocalRegistries::Granted(Vec::new()));
    let mut confinement = Confinement::default();
    confinement.add(StackGrant::parse("image", "localhost:5000/shop/*").unwrap());
    let confinements = &mut state.access.confinements;
    confinements.insert("shop".into(), confinement.into());
    let granted = vec!["localhost:5000".into()];
    assert_eq!(local(state), LocalRegistries::Granted(granted));
}

#[test]
fn a_pinned_image_is_remembered_from_the_deploy() {
    let checks = Ok(vec![check("CMD", 30, 1, 10)]);
    let mut simulation = deployed(Registry { checks, delay: 0 }, None);
    simulation.registry.as_mut().unwrap().checks = Err("the token has expired".into());
    // Delete every task whose image was looked up.
    simulation.world.scale("a", 0);
    simulation.run(&Event::Wait(60), true);
    assert_eq!(simulation.world.state.tasks_of_service("a").count(), 0);
    simulation.world.scale("a", 3);
    for event in [Event::Wait(60), Event::LeaderChange, Event::Wait(10)] {
        simulation.run(&event, true);
    }
    start(&mut simulation, None);
    assert_eq!(trial(&simulation), (332, None));
}

#[test]
fn a_result_isnt_copied_to_another_image_or_check() {
    for is_new_image in [false, true] {
        let checks = Ok(vec![check("CMD", 1, 1, 1)]);
        let mut simulation = deployed(Registry { checks, delay: 0 }, None);
        simulation.registry.as_mut().unwrap().checks = Err("it is down".into());
        simulation.world.change_service("a", |spec| {
            if is_new_image {
                container(spec).image = format!("app@sha256:{:064}", 1);
            } else {
                container(spec).healthcheck = Some(check("", 0, 0, 9));
            }
        });
        simulation.run(&Event::Wait(60), true);
        start(&mut simulation, None);
        assert_eq!(trial(&simulation).1, Some("it is down"));
    }
}

#[test]
fn a_lookup_that_failed_during_the_deploy_is_repeated_before_a_rollout() {
    let down = Registry {
        checks: Err("it is down".into()),
        delay: 0,
    };
    let mut simulation = deployed(down, None);
    for checks in [
        Ok(vec![check("CMD", 30, 1, 10)]),
        Err("the token has expired".into()),
    ] {
        simulation.registry.as_mut().unwrap().checks = checks;
        simulation.run(&Event::Wait(5), true);
    }
    start(&mut simulation, None);
    assert_eq!(trial(&simulation), (332, None));
}
