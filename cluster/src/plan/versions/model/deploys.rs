//! Deploys good, bad, unchanged, and reverted files with safe rollouts, and waits as
//! `docker stack deploy --detach=false` does. The deploy must succeed if and only if all of its
//! files are good, and only once the tasks have them.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::{
    OBJECTS, SERVICES,
    cluster::deploy_file,
    rollouts::{Event, Simulation, plain},
    rules,
};
use crate::{
    objects::{
        ServiceSpec, SetSecretRollout, TaskState, UpdateService, VersionChange, command::Op,
        update_status::State, version_change::Change,
    },
    observed_state,
    plan::{is_replaced, reported_update_status, testing::container, unverified_tasks},
    versions::STACK_LABEL,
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
        let running = world.wanted(name).into_iter().filter(|it| {
            observed_state(it) == TaskState::Running
                && !is_replaced(state, service, it)
                && !hidden.contains(it.id.as_str())
        });
        let slots: BTreeSet<_> = running.map(|it| it.slot).collect();
        stable_secs = if slots.len() == 3 { stable_secs + 1 } else { 0 };
        simulation.run(&Event::Wait(1), false);
    }
    panic!("the CLI waits forever for {name}");
}

fn start(simulation: &mut Simulation) -> [String; 2] {
    let files = ["first".to_owned(), "first".to_owned()];
    assert!(deploy(simulation, &files));
    simulation
        .world
        .apply(Op::SetSecretRollout(SetSecretRollout { safe: true }));
    files
}

/// Starts a deploy whose secret is good and whose config is bad.
fn failing_deploy() -> (Simulation, [String; 2]) {
    let mut simulation = Simulation::new([plain("inplace"), plain("")]);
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
    assert_eq!(SERVICES.map(|it| converges(&mut simulation, it)), [true; 2]);
    assert_eq!(simulation.current(OBJECTS[0]), "good");
}

#[test]
fn a_deploy_fails_if_another_paused_rollout_holds_it_back() {
    let mut simulation = Simulation::new([plain("inplace"), plain("")]);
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
    files = OBJECTS.map(|it| simulation.current(it));
    assert_eq!(files[1], "bad");
    assert!(!deploy(&mut simulation, &files));
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: ProptestConfig::default().cases / 4,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_deploy_succeeds_only_if_its_files_work(
        mut rules in [rules(), rules()],
        deploys in prop::collection::vec(([edit(), edit()], 0..40_i64), 1..6),
    ) {
        if rules[0].mode == "pin" {
            rules[0].mode = "";
        }
        rules.iter_mut().for_each(|it| it.on_failure = "");
        let mut simulation = Simulation::new(rules);
        let mut files = start(&mut simulation);
        for (round, (edits, pause)) in deploys.into_iter().enumerate() {
            for ((file, edit), object) in files.iter_mut().zip(edits).zip(OBJECTS) {
                match edit {
                    Edit::Keep => {}
                    Edit::Revert => *file = simulation.current(object),
                    _ => *file = format!("{} {round}", object.1),
                }
                if let Edit::FailsAfter(seconds) = edit {
                    simulation.bad.insert(file.clone(), seconds);
                }
            }
            let is_good = files.iter().all(|it| !simulation.bad.contains_key(it));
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
