//! Checks which outcomes count against a version, and what a waiting client is told.

use proptest::prelude::*;

use super::{
    OBJECTS,
    cluster::deploy_file,
    hosts::{Process, Program},
    rollouts::{Event, Simulation, plain},
};
use crate::{
    held_version,
    objects::{command::Op, version_change::Change, *},
    plan::{
        DeliveryState, Exclusion, delivery_state, exclusion, monitoring_left, rollout_status,
        testing::{container, task_spec},
    },
    versions::STACK_LABEL,
};

const GOOD: Event = update(None);

const fn update(fails_after: Option<i64>) -> Event {
    Event::Update {
        object: 0,
        fails_after,
    }
}

/// Runs for this many seconds. `fault` sees each running process of service `a`, with its age.
pub(super) fn run_with(
    simulation: &mut Simulation,
    seconds: i64,
    fault: impl Fn(&mut Process, i64),
) {
    for _ in 0..seconds {
        simulation.run(&Event::Wait(1), false);
        let now = crate::timestamp(simulation.world.now).seconds;
        let all = simulation.hosts.iter_mut();
        for process in all.flat_map(|host| host.processes.values_mut()) {
            if process.state == TaskState::Running && process.task.service_id == "a" {
                let age = process.task.running_since.map_or(0, |at| now - at.seconds);
                fault(process, age);
            }
        }
    }
}

/// Returns what `--wait` reports, or `None` while it keeps waiting.
fn result(simulation: &Simulation) -> Option<Result<(), String>> {
    let (state, now, object) = (&simulation.world.state, simulation.world.now, OBJECTS[0]);
    let status = rollout_status(state, object, now, |_| true);
    if let Some(failure) = status.failure {
        return Some(Err(failure));
    }
    let tasks = state.tasks_with(object);
    let mut tasks = tasks.filter(|task| exclusion(state, task, object, now).is_none());
    let is_waiting = tasks.any(|task| {
        delivery_state(state, task, object).is_pending()
            || monitoring_left(state, task, object, now).is_some()
    });
    (!is_waiting && status.restarting == 0).then_some(Ok(()))
}

pub(super) fn wait(
    simulation: &mut Simulation,
    fault: impl Fn(&mut Process, i64),
) -> Result<(), String> {
    let mut results = (0..300).map(|_| {
        run_with(simulation, 1, &fault);
        result(simulation)
    });
    results
        .find_map(|found| found)
        .expect("the client waits forever")
}

pub(super) fn is_rejected(simulation: &Simulation) -> bool {
    let history = simulation.world.state.history(OBJECTS[0]).unwrap();
    history.is_rejected(history.last)
}

fn holders(simulation: &Simulation, service: &str, version: u64) -> usize {
    let tasks = simulation.world.wanted(service).into_iter();
    tasks
        .filter(|task| held_version(task, "pw") == version)
        .count()
}

fn started(modes: [&'static str; 2], change: impl FnOnce(&mut ServiceSpec)) -> Simulation {
    let mut simulation = Simulation::new(modes.map(plain));
    simulation.world.change_service("a", change);
    simulation.run(&Event::Wait(90), false);
    simulation
}

/// Moves the tasks to the node that can update them in place.
pub(super) fn in_place(spec: &mut ServiceSpec) {
    let placement = task_spec(spec).placement.get_or_insert_default();
    placement.constraints = vec!["node.id==n1".into()];
}

pub(super) fn label(spec: &mut ServiceSpec, key: &str, value: &str) {
    let labels = &mut spec.annotations.as_mut().unwrap().labels;
    labels.insert(key.into(), value.into());
}

fn replace(simulation: &mut Simulation, data: &str) {
    simulation.change(VersionChange {
        object_id: "pw".into(),
        change: Some(Change::Data(data.into())),
        safe: true,
        replace: true,
        ..VersionChange::default()
    });
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: ProptestConfig::default().cases / 16,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow; run tests/run"]
    fn a_service_that_was_already_crashing_neither_rejects_nor_blocks_a_value(
        mode in prop::sample::select(&["", "rolling"][..]),
        lifetime in 0..45_i64,
        phase in 0..30_i64,
        safe in any::<bool>(),
        exit in prop::sample::select(&[TaskState::Failed, TaskState::Complete][..]),
    ) {
        let crash = |process: &mut Process, age| {
            // Exits with 0 count as a crash loop only if they come within a monitoring period.
            if age >= if exit == TaskState::Failed { lifetime } else { lifetime / 2 } {
                process.state = exit;
            }
        };
        let mut simulation = started([mode, ""], |_| ());
        run_with(&mut simulation, 110 + phase, crash);
        simulation.run(&GOOD, safe);
        run_with(&mut simulation, 150, crash);
        prop_assert!(!is_rejected(&simulation));
        prop_assert_eq!(holders(&simulation, "b", 2), 3);
    }

    #[test]
    fn a_bad_value_that_is_read_late_breaks_only_one_replica(
        read_after in 0..40_i64,
        reaction in 0..5_i64,
        is_tracked: bool,
    ) {
        let mut simulation = one_service_in_place();
        let node = |process: &mut Process, age| {
            (process.program, process.is_tracked) = (Program::RereadsAfter(read_after), is_tracked);
            report_checks(process, age, if is_tracked { read_after } else { 0 });
        };
        run_with(&mut simulation, 1, node);
        simulation.run(&update(Some(reaction)), true);
        prop_assert!(wait(&mut simulation, node).is_err());
        run_with(&mut simulation, 5, node);
        prop_assert!(is_rejected(&simulation));
        prop_assert!(simulation.slots.values().all(|slots| slots.len() == 1));
    }
}

/// How long the simulated programs get to react, plus the time for enough checks to pass.
const EARLY_END: i64 = 7;

fn one_service_in_place() -> Simulation {
    let mut simulation = started(["", "pin"], in_place);
    simulation.world.scale("b", 0);
    simulation
}

/// Reports what a node sees if all checks pass, and the program reads its file this many seconds
/// after a change.
fn report_checks(process: &mut Process, age: i64, read_after: i64) {
    let Process { task, report, .. } = process;
    let Some((started, changed)) = task.running_since.zip(report.at) else {
        return;
    };
    let elapsed = started.seconds + age - changed.seconds;
    report.passed = report.versions_to_check(task);
    report
        .passed
        .retain(|_| elapsed >= EARLY_END + if elapsed >= read_after { read_after } else { 0 });
}

#[test]
fn passed_checks_end_the_monitoring_only_after_a_read() {
    for read_after in [0, 12] {
        let mut simulation = one_service_in_place();
        let node = |process: &mut Process, age| {
            process.program = Program::RereadsAfter(read_after);
            report_checks(process, age, read_after);
        };
        run_with(&mut simulation, 1, node);
        let began = simulation.world.now;
        simulation.run(&GOOD, true);
        assert_eq!(wait(&mut simulation, node), Ok(()));
        assert_eq!(holders(&simulation, "a", 2), 3);
        // Each order and report needs a step of the simulation.
        let steps = (simulation.world.now - began).whole_seconds() - 2 * (read_after + EARLY_END);
        assert!((0..=6).contains(&steps), "{read_after}: {steps}");
    }
}

#[test]
fn a_crashing_service_fails_the_command_only_if_no_other_service_runs() {
    for has_other in [true, false] {
        let crash = |process: &mut Process, _| process.state = TaskState::Failed;
        let mut simulation = started(["", ""], |_| ());
        simulation.world.scale("b", has_other.into());
        run_with(&mut simulation, 30, crash);
        simulation.run(&GOOD, true);
        assert_eq!(wait(&mut simulation, crash).is_ok(), has_other);
        let world = &simulation.world;
        let status = rollout_status(&world.state, OBJECTS[0], world.now, |_| true);
        assert!(
            status
                .excluded
                .iter()
                .any(|task| task.1 == Exclusion::Failing)
        );
        assert!(!is_rejected(&simulation));
    }
}

#[test]
fn the_value_that_ends_a_crash_loop_succeeds() {
    for phase in 0..10 {
        let mut simulation = started(["", "pin"], in_place);
        simulation.world.scale("a", 1);
        simulation.world.scale("b", 0);
        // The program reads its file only at startup.
        let crash = |process: &mut Process, age| {
            let order = process.task.contents.as_ref();
            let is_stale =
                order.is_some_and(|versions| versions.changed != 0 && !versions.precedes_start);
            if age >= 3 && (process.files["pw"] == "first" || is_stale) {
                process.state = TaskState::Failed;
            }
        };
        run_with(&mut simulation, 40 + phase, crash);
        simulation.run(&GOOD, true);
        assert_eq!(wait(&mut simulation, crash), Ok(()), "{phase}");
        assert_eq!(simulation.world.running("a"), 1, "{phase}");
    }
}

#[test]
fn a_replica_that_recovered_from_a_crash_loop_rejects_a_bad_value() {
    let mut simulation = started(["", "pin"], in_place);
    run_with(&mut simulation, 30, |it, _| it.state = TaskState::Failed);
    for event in [Event::Wait(15), update(Some(1)), Event::Wait(60)] {
        simulation.run(&event, true);
    }
    assert_eq!(simulation.current(OBJECTS[0]), "first");
    assert!(simulation.slots.values().all(|slots| slots.len() == 1));
}

#[test]
fn the_trial_continues_after_the_engine_loses_its_task() {
    for mode in ["", "rolling"] {
        for (state, code) in [(TaskState::Failed, 0), (TaskState::Rejected, 0)] {
            for fails_after in [None, Some(10)] {
                let mut simulation = started([mode, "pin"], in_place);
                simulation.world.scale("b", 0);
                simulation.run(&update(fails_after), true);
                let is_lost = std::cell::Cell::new(false);
                let lose = |process: &mut Process, _| {
                    if process.files["pw"] != "first" && !is_lost.replace(true) {
                        (process.state, process.exit_code) = (state, code);
                    }
                };
                let (result, case) = (wait(&mut simulation, lose), (mode, state, fails_after));
                assert_eq!(result.is_ok(), fails_after.is_none(), "{case:?}");
                simulation.run(&Event::Wait(60), false);
                assert_eq!(is_rejected(&simulation), fails_after.is_some(), "{case:?}");
                let version = if fails_after.is_some() { 1 } else { 2 };
                assert_eq!(holders(&simulation, "a", version), 3, "{case:?}");
                assert!(simulation.slots.values().all(|slots| slots.len() == 1));
            }
        }
    }
}

#[test]
fn a_missing_image_costs_one_replica_and_fails_the_command_without_a_rollback() {
    let mut simulation = started(["rolling", ""], |spec| {
        let update = spec.update.as_mut().unwrap();
        update.set_failure_action(update_config::FailureAction::Continue);
    });
    simulation.run(&GOOD, true);
    let reject = |process: &mut Process, _| {
        if process.files["pw"] != "first" {
            process.state = TaskState::Rejected;
        }
    };
    let failure = wait(&mut simulation, reject).unwrap_err();
    assert!(failure.contains("no task of service a"), "{failure}");
    run_with(&mut simulation, 150, reject);
    assert!(!is_rejected(&simulation));
    assert_eq!(holders(&simulation, "a", 1), 2);
    assert_eq!(holders(&simulation, "b", 2), 3);
}

#[test]
fn the_trial_moves_on_from_a_replica_that_cant_start_again() {
    let mut simulation = started(["", ""], in_place);
    simulation.run(&GOOD, true);
    let reject = |process: &mut Process, _| {
        if process.task.slot == 1 && process.files["pw"] != "first" {
            process.state = TaskState::Rejected;
        }
    };
    assert_eq!(wait(&mut simulation, reject), Ok(()));
    assert_eq!(holders(&simulation, "a", 1), 0);
}

#[test]
fn tasks_that_cant_get_the_value_dont_keep_a_client_waiting() {
    let mut simulation = started(["", ""], |spec| {
        task_spec(spec)
            .placement
            .get_or_insert_default()
            .max_replicas = 1;
    });
    simulation.world.set_node_state("n3", NodeState::Down);
    let (host, seconds) = (2, 1000);
    for event in [Event::CutOff { host, seconds }, Event::Wait(30), GOOD] {
        simulation.run(&event, true);
    }
    assert_eq!(wait(&mut simulation, |_, _| ()), Ok(()));
    assert_eq!(holders(&simulation, "a", 1), 0);
    let (state, now) = (&simulation.world.state, simulation.world.now);
    let tasks = state.tasks_with(OBJECTS[0]);
    let found: Vec<_> =
        (tasks.filter_map(|task| exclusion(state, task, OBJECTS[0], now))).collect();
    assert!(found.contains(&Exclusion::Stopping) && found.contains(&Exclusion::Unplaceable));
}

#[test]
fn a_global_task_on_a_paused_node_isnt_pending() {
    let mut simulation = Simulation::new([plain("pin"), plain("pin")]);
    let mut spec = super::cluster::spec_for("global", &plain("rolling"));
    spec.mode = Some(service_spec::Mode::Global(Default::default()));
    simulation.world.add_service(spec);
    simulation.run(&Event::Wait(30), true);
    let mut node = Node::clone(simulation.world.state.node("n2").unwrap());
    node.spec
        .as_mut()
        .unwrap()
        .set_availability(Availability::Pause);
    simulation.world.state.set_node("n2", Some(node));
    simulation.run(&GOOD, true);
    assert_eq!(wait(&mut simulation, |_, _| ()), Ok(()));
    let state = &simulation.world.state;
    let mut tasks = state.tasks_of_service("global");
    let task = tasks.find(|task| task.node_id == "n2").unwrap();
    let found = delivery_state(state, task, OBJECTS[0]);
    assert_eq!(found, DeliveryState::NodePaused);
}

#[test]
fn a_replaced_task_is_watched_for_its_services_update_monitor() {
    for (mode, monitor, is_caught) in [
        ("rolling", "", true),
        ("rolling", "5s", false),
        ("", "", false),
    ] {
        let mut simulation = started([mode, "pin"], |spec| {
            in_place(spec);
            spec.update.as_mut().unwrap().monitor = Some(prost_types::Duration {
                seconds: 90,
                nanos: 0,
            });
            if !monitor.is_empty() {
                label(spec, "waxseal.secrets.monitor", monitor);
            }
        });
        simulation.run(&Event::Wait(90), true);
        simulation.run(&update(Some(61)), true);
        simulation.run(&Event::Wait(80), is_caught);
        assert_eq!(is_rejected(&simulation), is_caught, "{mode} {monitor}");
        assert!(!is_caught || simulation.slots.values().all(|slots| slots.len() == 1));
    }
}

#[test]
fn a_deployed_file_follows_the_services_rollback_unless_another_stack_uses_it() {
    for (other_stack, action, is_rolled_back) in [
        ("stack", "", true),
        ("other", "", false),
        ("stack", "pause", false),
    ] {
        let mut simulation = started(["", "pin"], |_| ());
        (simulation.world).apply(Op::SetSecretRollout(SetSecretRollout { safe: false }));
        let deploy = |simulation: &mut Simulation, file: &str| {
            deploy_file(&mut simulation.world, OBJECTS[1], file);
            for (name, stack) in [("a", "stack"), ("b", other_stack)] {
                simulation.world.change_service(name, |spec| {
                    label(spec, STACK_LABEL, stack);
                    let update = spec.update.as_mut().unwrap();
                    update.set_failure_action(update_config::FailureAction::Rollback);
                    if !action.is_empty() {
                        label(spec, "waxseal.secrets.failure-action", action);
                    }
                    if name == "a" {
                        container(spec).args = vec![file.into()];
                    }
                });
            }
            simulation.run(&Event::Wait(60), false);
        };
        deploy(&mut simulation, "first");
        simulation.bad.insert("broken".into(), 1);
        deploy(&mut simulation, "broken");
        assert_eq!(simulation.current(OBJECTS[1]) == "first", is_rolled_back);
        assert!(!is_rolled_back || simulation.world.running("a") == 3);
        // The file wasn't at fault after all, and the next deploy delivers it.
        simulation.bad.clear();
        deploy(&mut simulation, "broken");
        assert_eq!(simulation.current(OBJECTS[1]), "broken");
    }
}

#[test]
fn a_rollback_or_a_deployed_fix_doesnt_wait_for_the_restart_delay() {
    let mut simulation = started(["", "pin"], |spec| {
        let restart = task_spec(spec).restart.get_or_insert_default();
        restart.delay = Some(prost_types::Duration {
            seconds: 3600,
            nanos: 0,
        });
    });
    for event in [update(Some(1)), Event::Wait(30)] {
        simulation.run(&event, true);
    }
    assert!(is_rejected(&simulation));
    assert_eq!(simulation.world.running("a"), 3);
    deploy_file(&mut simulation.world, OBJECTS[1], "first");
    run_with(&mut simulation, 10, |it, _| it.state = TaskState::Failed);
    assert_eq!(simulation.world.running("a"), 0);
    deploy_file(&mut simulation.world, OBJECTS[1], "fixed");
    simulation.run(&Event::Wait(30), false);
    assert_eq!(simulation.world.running("a"), 3);
}

#[test]
fn replace_restarts_the_tasks_whose_policy_allows_it() {
    for (mode, kept) in [("", 0), ("inplace", 3), ("pin", 3)] {
        let mut simulation = started([mode, ""], |spec| {
            in_place(spec);
            label(spec, "waxseal.secrets.signal", "HUP");
        });
        let ids = |simulation: &Simulation| {
            Vec::from_iter(
                simulation
                    .world
                    .wanted("a")
                    .iter()
                    .map(|task| task.id.clone()),
            )
        };
        let before = ids(&simulation);
        replace(&mut simulation, "second");
        simulation.run(&Event::Wait(120), false);
        let after = ids(&simulation);
        assert_eq!(
            before.iter().filter(|task| after.contains(task)).count(),
            kept
        );
        let world = &simulation.world;
        let status = rollout_status(&world.state, OBJECTS[0], world.now, |_| true);
        assert_eq!(status.not_replaced.len(), usize::from(kept > 0));
    }
}

#[test]
fn replace_tests_a_value_that_the_tasks_have_but_never_read() {
    for (wait, expected) in [(60, 1), (4000, 2)] {
        let mut simulation = started(["", "pin"], in_place);
        simulation.run(&GOOD, true);
        simulation.run(&Event::Wait(wait), true);
        let typo = simulation.current(OBJECTS[0]);
        replace(&mut simulation, &typo);
        // Repeating the command doesn't create another version.
        replace(&mut simulation, &typo);
        run_with(&mut simulation, 60, |process, age| {
            if age < 5 && crate::wanted_version(&process.task, "pw") == 3 {
                process.state = TaskState::Failed;
            }
        });
        let history = simulation.world.state.history(OBJECTS[0]).unwrap();
        assert_eq!((history.current, history.last), (expected, 3));
        assert_eq!(holders(&simulation, "a", expected), 3);
        // The next version is delivered in place again.
        let newest = |simulation: &Simulation| {
            simulation
                .world
                .wanted("a")
                .iter()
                .map(|task| task.id.clone())
                .max()
        };
        let before = newest(&simulation);
        simulation.run(&GOOD, false);
        simulation.run(&Event::Wait(30), false);
        assert_eq!(newest(&simulation), before);
    }
}

#[test]
fn nothing_new_is_stored_below_feature_level_17() {
    let mut simulation = started(["", ""], in_place);
    let mut cluster = Cluster::clone(simulation.world.state.cluster().unwrap());
    cluster.feature_level = 16;
    simulation.world.state.set_cluster(cluster);
    simulation.run(&update(Some(1)), true);
    simulation.run(&Event::Wait(30), true);
    run_with(&mut simulation, 20, |it, _| it.state = TaskState::Failed);
    let state = &simulation.world.state;
    let rejected = state.history(OBJECTS[0]).unwrap().version(2).unwrap();
    assert!(rejected.rejection.is_none() && rejected.failed_task().is_some());
    let mut orders = state.tasks().filter_map(|task| task.contents.as_ref());
    assert!(orders.all(|versions| versions.failures.is_none()));
}
