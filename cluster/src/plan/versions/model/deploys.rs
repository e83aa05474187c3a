//! Deploys good, bad, unchanged, and reverted files with safe rollouts, and waits as
//! `docker stack deploy --detach=false` does. The deploy must succeed if and only if all of its
//! files are good, and only once the tasks have them.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::{
    OBJECTS, Rules, SERVICES,
    cluster::deploy_file,
    rollouts::{Event, Simulation, plain},
    rules,
};
use crate::{
    objects::{
        ServiceSpec, TaskState, UpdateService, VersionChange, command::Op, update_status::State,
        version_change::Change,
    },
    observed_state,
    plan::{is_replaced, reported_update_status, testing::container, unverified_tasks},
    versions::{STACK_LABEL, wanted_version},
};

#[derive(Clone, Copy, Debug)]
enum Edit {
    Keep,
    Revert,
    Good,
    FailsAfter(i64),
}

fn edit() -> impl Strategy<Value = Edit> {
    prop_oneof![
        Just(Edit::Keep),
        Just(Edit::Revert),
        Just(Edit::Good),
        (0..22_i64).prop_map(Edit::FailsAfter)
    ]
}

fn deploy(simulation: &mut Simulation, files: &[String; 2]) -> bool {
    send(simulation, files, |_| ());
    SERVICES.map(|name| converges(simulation, name)) == [true; 2]
}

fn send(simulation: &mut Simulation, files: &[String; 2], change: fn(&mut ServiceSpec)) {
    for (object, file) in OBJECTS.into_iter().zip(files) {
        deploy_file(&mut simulation.world, object, file);
    }
    for name in SERVICES {
        simulation.world.change_service(name, |spec| {
            let labels = &mut spec.annotations.as_mut().unwrap().labels;
            labels.insert(STACK_LABEL.into(), "stack".into());
            change(spec);
        });
    }
}

fn converges(simulation: &mut Simulation, name: &str) -> bool {
    let mut stable_secs = 0;
    for _ in 0..600 {
        let (world, state) = (&simulation.world, &simulation.world.state);
        let service = state.service(name).unwrap();
        let status =
            reported_update_status(state, service, world.now).or(service.update_status.clone());
        match status.unwrap_or_default().state() {
            State::Paused | State::RollbackPaused => return false,
            State::Completed if stable_secs == 0 => return true,
            _ if stable_secs >= 5 => return true,
            _ => {}
        }
        let hidden = unverified_tasks(state, service, world.now);
        let running = world.wanted(name).into_iter().filter(|task| {
            observed_state(task) == TaskState::Running
                && !is_replaced(state, service, task)
                && !hidden.contains(task.id.as_str())
        });
        let slots: BTreeSet<_> = running.map(|task| task.slot).collect();
        stable_secs = if slots.len() == 3 { stable_secs + 1 } else { 0 };
        simulation.run(&Event::Wait(1), false);
    }
    panic!("the CLI waits forever for {name}");
}

fn start(simulation: &mut Simulation) -> [String; 2] {
    let files = ["first".to_owned(), "first".to_owned()];
    assert!(deploy(simulation, &files));
    files
}

/// Changes files in place where that is possible, and replaces the other tasks.
fn signaled() -> Rules {
    Rules {
        signal: "HUP",
        ..plain("")
    }
}

/// Starts a deploy whose secret is good and whose config is bad.
fn failing_deploy() -> (Simulation, [String; 2]) {
    let mut simulation = Simulation::new([signaled(), plain("")]);
    start(&mut simulation);
    simulation.bad.insert("bad".into(), 15);
    let files = ["good".into(), "bad".into()];
    send(&mut simulation, &files, |_| ());
    simulation.run(&Event::Wait(4), false);
    (simulation, files)
}

#[test]
fn only_updates_after_the_failure_have_their_own_result() {
    let (mut simulation, files) = failing_deploy();
    simulation.world.scale("a", 3);
    assert!(!converges(&mut simulation, "a"));
    assert!(!deploy(&mut simulation, &files));
    simulation.world.apply(Op::UpdateService(UpdateService {
        service_id: "a".into(),
        rollback: true,
        ..UpdateService::default()
    }));
    assert!(converges(&mut simulation, "a"));
    simulation.world.scale("a", 3);
    assert!(converges(&mut simulation, "a"));
    assert!(!deploy(&mut simulation, &files));
}

#[test]
fn a_manual_rollback_fails_only_the_deploy_that_it_interrupts() {
    let (mut simulation, files) = failing_deploy();
    simulation.change(VersionChange {
        object_id: "conf".into(),
        is_config: true,
        change: Some(Change::Rollback(0)),
        ..VersionChange::default()
    });
    assert!(!converges(&mut simulation, "a"));
    assert!(deploy(&mut simulation, &files));
}

#[test]
fn removing_the_bad_file_delivers_the_good_one() {
    let (mut simulation, files) = failing_deploy();
    simulation.run(&Event::Wait(60), false);
    send(&mut simulation, &files, |spec| {
        container(spec).configs.clear()
    });
    assert_eq!(
        SERVICES.map(|name| converges(&mut simulation, name)),
        [true; 2]
    );
    assert_eq!(simulation.current(OBJECTS[0]), "good");
}

#[test]
fn a_deploy_fails_if_another_paused_rollout_holds_it_back() {
    let mut simulation = Simulation::new([signaled(), plain("")]);
    let mut files = start(&mut simulation);
    for change in [Change::Data("manual".into()), Change::Pause(true)] {
        simulation.change(VersionChange {
            object_id: "pw".into(),
            change: Some(change),
            problem: "task failed".into(),
            ..VersionChange::default()
        });
    }
    files[1] = "good".into();
    assert!(!deploy(&mut simulation, &files));
}

#[test]
fn a_revert_to_an_untested_version_can_fail() {
    let mut simulation = Simulation::new([plain(""), plain("")]);
    let mut files = start(&mut simulation);
    for (object, data, fails_after, pause) in
        [(0, "typo", 0, 0), (1, "bad", 11, 4), (1, "worse", 10, 15)]
    {
        simulation.bad.insert(data.into(), fails_after);
        files[object] = data.into();
        assert!(!deploy(&mut simulation, &files));
        simulation.run(&Event::LeaderChange, false);
        simulation.run(&Event::Wait(pause), false);
    }
    files = OBJECTS.map(|object| simulation.current(object));
    assert_eq!(files[1], "bad");
    assert!(!deploy(&mut simulation, &files));
}

#[test]
fn a_deploy_fails_if_a_task_can_neither_get_its_file_nor_be_replaced() {
    let mut simulation = Simulation::new([plain("inplace"), plain("")]);
    let mut files = start(&mut simulation);
    files[0] = "good".into();
    assert!(!deploy(&mut simulation, &files));
    send(&mut simulation, &files, |spec| {
        container(spec).args = vec!["new".into()];
    });
    assert_eq!(
        SERVICES.map(|name| converges(&mut simulation, name)),
        [true; 2]
    );
}

#[test]
fn deploying_a_bad_file_again_with_a_new_spec_risks_only_one_replica() {
    for rules in [plain(""), signaled()] {
        // Programs exit with 0 if their time to fail is a multiple of three.
        for (pause, fails_after) in [(0, 1), (2, 1), (4, 1), (8, 1), (0, 3), (2, 3)] {
            let mut simulation = Simulation::new([rules.clone(), rules.clone()]);
            start(&mut simulation);
            simulation.bad.insert("bad".into(), fails_after);
            for _ in 0..3 {
                send(&mut simulation, &["first".into(), "bad".into()], |spec| {
                    container(spec).args.push("again".into());
                });
                // The two plans run concurrently, so the update can get ahead of the retry.
                let planned = simulation.world.plan();
                simulation.world.carry_out(planned);
                let planned = simulation.world.plan();
                simulation.world.carry_out(planned);
                assert!(!converges(&mut simulation, "a"));
                let slots = std::mem::take(&mut simulation.slots);
                assert!(
                    slots.values().all(|slots| slots.len() == 1),
                    "{pause}: {slots:?}"
                );
                simulation.run(&Event::Wait(pause), false);
            }
        }
    }
}

#[test]
fn an_update_waits_for_the_replica_that_a_trial_stopped() {
    let mut simulation = Simulation::new([plain(""), plain("")]);
    start(&mut simulation);
    simulation.bad.insert("bad".into(), 1);
    send(&mut simulation, &["first".into(), "bad".into()], |_| ());
    let replica_fails = (0..10).any(|_| {
        simulation.run(&Event::Wait(1), false);
        let mut tasks = simulation.world.state.tasks_of_service("a");
        tasks.any(|task| observed_state(task) == TaskState::Failed)
    });
    assert!(replica_fails);
    assert_eq!(simulation.world.running("a"), 2);
    let update = |spec: &mut ServiceSpec| container(spec).args = vec!["new".into()];
    simulation.world.change_service("a", update);
    for _ in 0..40 {
        simulation.run(&Event::Wait(1), false);
        assert!(simulation.world.running("a") >= 2);
    }
    assert_eq!(simulation.world.running("a"), 3);
}

#[test]
fn an_exit_with_an_earlier_version_doesnt_pass_the_next_trial() {
    let mut simulation = Simulation::new([plain(""), plain("")]);
    start(&mut simulation);
    for name in SERVICES {
        simulation.world.scale(name, 1);
    }
    for file in ["bad", "worse"] {
        simulation.bad.insert(file.into(), 3);
        send(&mut simulation, &["first".into(), file.into()], |spec| {
            container(spec).args.push("again".into());
        });
        assert!(!converges(&mut simulation, "a"), "{file}");
    }
    simulation.run(&Event::Wait(60), false);
    assert_eq!(simulation.current(OBJECTS[1]), "first");
}

#[test]
fn a_pinned_services_new_task_rolls_a_bad_file_back() {
    let mut simulation = Simulation::new([plain("pin"), plain("pin")]);
    start(&mut simulation);
    simulation.bad.insert("bad".into(), 1);
    send(&mut simulation, &["first".into(), "bad".into()], |spec| {
        container(spec).args = vec!["new".into()];
    });
    assert!(!converges(&mut simulation, "a"));
    simulation.run(&Event::Wait(60), false);
    assert_eq!(simulation.current(OBJECTS[1]), "first");
    assert_eq!(SERVICES.map(|name| simulation.world.running(name)), [3, 3]);
}

#[test]
fn a_slow_deploy_doesnt_give_the_new_file_to_the_old_program() {
    let mut simulation = Simulation::new([plain(""), signaled()]);
    start(&mut simulation);
    deploy_file(&mut simulation.world, OBJECTS[1], "new");
    simulation.run(&Event::Crash(0), false);
    simulation.run(&Event::Wait(300), false);
    let tasks = simulation.world.state.tasks();
    assert_eq!(
        tasks.map(|task| wanted_version(task, "conf")).max(),
        Some(1)
    );
    assert!(deploy(&mut simulation, &["first".into(), "new".into()]));
    simulation.check_delivered(OBJECTS[1]);
}

#[test]
fn repeating_a_failed_deploy_doesnt_roll_out_its_spec_without_its_file() {
    use crate::objects::update_config::FailureAction::{Pause, Rollback};
    for action in [Pause, Rollback] {
        let mut simulation = Simulation::new([plain(""), plain("")]);
        for name in SERVICES {
            simulation.world.change_service(name, |spec| {
                spec.update.as_mut().unwrap().set_failure_action(action);
            });
        }
        start(&mut simulation);
        simulation.bad.insert("bad".into(), 1);
        for _ in 0..3 {
            send(&mut simulation, &["first".into(), "bad".into()], |spec| {
                container(spec).args = vec!["new".into()];
            });
            assert!(!converges(&mut simulation, "a"));
            simulation.run(&Event::Wait(90), false);
            let tasks = simulation.world.wanted("a").into_iter();
            let old = tasks.filter(|task| task.spec().container().args != ["new"]);
            assert!(old.count() >= 2, "{action:?}");
        }
    }
}

#[test]
fn a_file_is_retried_after_the_failed_spec_was_rolled_back() {
    let mut simulation = Simulation::new([plain(""), plain("")]);
    start(&mut simulation);
    let files = ["first".into(), "good".into()];
    // The new command is at fault, which only makes the file look bad.
    simulation.bad.insert("good".into(), 1);
    send(&mut simulation, &files, |spec| {
        container(spec).args = vec!["broken".into()];
    });
    assert!(!converges(&mut simulation, "a"));
    simulation.bad.clear();
    for name in SERVICES {
        simulation.world.apply(Op::UpdateService(UpdateService {
            service_id: name.into(),
            rollback: true,
            ..UpdateService::default()
        }));
    }
    simulation.run(&Event::Wait(60), false);
    assert_eq!(simulation.current(OBJECTS[1]), "first");
    assert!(deploy(&mut simulation, &files));
    assert_eq!(simulation.current(OBJECTS[1]), "good");
}

#[test]
fn a_deploy_reports_a_file_that_only_another_stack_uses() {
    let mut simulation = Simulation::new([plain(""), plain("")]);
    start(&mut simulation);
    let world = &mut simulation.world;
    world.change_service("a", |spec| container(spec).configs.clear());
    world.change_service("b", |spec| {
        spec.annotations.as_mut().unwrap().labels.clear();
    });
    simulation.run(&Event::Wait(60), false);
    simulation.bad.insert("bad".into(), 15);
    for file in ["bad", "bad", "first", "good"] {
        deploy_file(&mut simulation.world, OBJECTS[1], file);
        simulation.world.change_service("a", |_| ());
        assert_eq!(converges(&mut simulation, "a"), file != "bad", "{file}");
    }
    let current = simulation.world.state.current_version(OBJECTS[1]);
    let tasks = simulation.world.wanted("b");
    assert!(
        tasks
            .iter()
            .all(|task| wanted_version(task, "conf") == current)
    );
    assert_eq!(simulation.current(OBJECTS[1]), "good");
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: ProptestConfig::default().cases / 4,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow; run tests/run"]
    fn a_deploy_succeeds_only_if_its_files_work(
        mut rules in [rules(), rules()],
        deploys in prop::collection::vec(([edit(), edit()], 0..40_i64), 1..6),
    ) {
        if rules[0].mode == "pin" {
            rules[0].mode = "";
        }
        for rules in &mut rules {
            rules.on_failure = "";
            // Two of the nodes can't change files, which fails every deploy under this policy.
            if rules.mode == "inplace" {
                (rules.mode, rules.signal) = ("", "HUP");
            }
        }
        let mut simulation = Simulation::new(rules);
        let mut files = start(&mut simulation);
        for (round, (edits, pause)) in deploys.into_iter().enumerate() {
            for ((file, edit), object) in files.iter_mut().zip(edits).zip(OBJECTS) {
                match edit {
                    Edit::Keep => {}
                    Edit::Revert => *file = simulation.current(object),
                    _ => *file = format!("{} {round}", object.id),
                }
                if let Edit::FailsAfter(seconds) = edit {
                    simulation.bad.insert(file.clone(), seconds);
                }
            }
            let is_good = files.iter().all(|value| !simulation.bad.contains_key(value));
            assert_eq!(deploy(&mut simulation, &files), is_good, "round {round}");
            for (object, file) in OBJECTS.into_iter().zip(&files).filter(|_| is_good) {
                assert_eq!(simulation.current(object), *file);
                simulation.check_delivered(object);
            }
            simulation.run(&Event::LeaderChange, false);
            simulation.run(&Event::Wait(pause), false);
        }
    }
}

#[test]
fn a_deploy_waits_for_the_rollback_of_its_only_task() {
    let mut simulation = Simulation::new([plain(""), plain("")]);
    start(&mut simulation);
    for name in SERVICES {
        simulation.world.scale(name, 1);
    }
    simulation.run(&Event::Wait(5), false);
    simulation.bad.insert("bad".into(), 4);
    send(&mut simulation, &["bad".into(), "first".into()], |_| ());
    assert!(!converges(&mut simulation, "a"));
    assert_eq!(simulation.current(OBJECTS[0]), "first");
}
