//! Changes a secret in every possible way, for programs that reread it, read it once, and never
//! read it.
//!
//! 1. The waiting client succeeds if and only if the value works, and only once every program that
//!    reads the secret uses the new value.
//! 2. A bad value stops at most one replica of each service. If no program rereads its file, it
//!    stops one replica in the whole cluster, unless the author asked to replace tasks.
//! 3. A task is replaced only if its program wouldn't get the value otherwise, or if the author
//!    asked for that. The replacement runs on the same node.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use proptest::prelude::*;

use super::{
    OBJECTS, SERVICES,
    cluster::deploy_file,
    evidence::{in_place, is_rejected, label, run_with, wait},
    hosts::{Ability, Process, Program},
    rollouts::{Event, Simulation, plain},
};
use crate::{
    objects::{command::Op, version_change::Change, *},
    plan::{
        DeliveryState, RestartBlocker, delivery_state, restart_blocker,
        testing::{container, task_spec},
    },
    sources::StoredValue,
    versions::STACK_LABEL,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    /// `regenerate` and the API send the same command.
    Update,
    Safe,
    Replace,
    Import,
    Source,
    Deploy,
    Immediate,
}

/// Starts services `a` and `b` with these programs, on two nodes that can change files.
fn start(programs: [Program; 2], change: impl Fn(&mut ServiceSpec)) -> Simulation {
    let mut simulation = Simulation::new([plain(""), plain("")]);
    simulation.hosts[1].ability = Ability::ChangesFiles;
    for host in &mut simulation.hosts {
        host.programs = SERVICES.into_iter().zip(programs).collect();
    }
    deploy_file(&mut simulation.world, OBJECTS[1], "first");
    for name in SERVICES {
        simulation.world.change_service(name, |spec| {
            label(spec, STACK_LABEL, "stack");
            task_spec(spec)
                .placement
                .get_or_insert_default()
                .constraints = vec!["node.id!=n3".into()];
            container(spec).healthcheck = None;
            change(spec);
        });
    }
    simulation.run(&Event::Wait(60), false);
    simulation
}

fn send(simulation: &mut Simulation, entry: Entry, value: &str) {
    let change = VersionChange {
        object_id: "pw".into(),
        change: Some(Change::Data(value.into())),
        safe: entry == Entry::Safe,
        replace: entry == Entry::Replace,
        immediate: entry == Entry::Immediate,
        ..VersionChange::default()
    };
    let world = &mut simulation.world;
    match entry {
        Entry::Update | Entry::Safe | Entry::Replace | Entry::Immediate => {
            simulation.change(change)
        }
        Entry::Import => {
            let updated = Some(ChangeVersions {
                changes: vec![change],
                digest_key: vec![1; 32],
            });
            let created = Vec::new();
            world.apply(Op::ImportSecrets(ImportSecrets { created, updated }));
        }
        Entry::Source => {
            let stored = StoredValue::from(zeroize::Zeroizing::new(value.as_bytes().to_vec()));
            let secret = world.state.secret("pw").unwrap();
            let change = world.state.supply(secret, &stored, false).unwrap();
            simulation.change(change);
        }
        Entry::Deploy => {
            deploy_file(world, OBJECTS[0], value);
            for name in SERVICES {
                world.change_service(name, |_| ());
            }
        }
    }
}

/// Returns the ID and node of each slot's task.
fn tasks(simulation: &Simulation, service: &str) -> BTreeMap<u64, (String, String)> {
    let tasks = simulation.world.wanted(service).into_iter();
    tasks
        .map(|task| (task.slot, (task.id.clone(), task.node_id.clone())))
        .collect()
}

fn nodes(tasks: &BTreeMap<u64, (String, String)>) -> Vec<&str> {
    tasks.values().map(|task| task.1.as_str()).collect()
}

/// Returns the values of an object that a service's running programs use.
fn in_use(simulation: &Simulation, service: &str, id: &str) -> BTreeSet<String> {
    let all = simulation.hosts.iter().flat_map(|it| it.processes.values());
    all.filter(|it| it.state == TaskState::Running && it.task.service_id == service)
        .filter_map(|it| it.loaded.get(id).cloned())
        .collect()
}

fn only(value: &str) -> BTreeSet<String> {
    [value.to_owned()].into()
}

fn result(simulation: &mut Simulation) -> Result<(), String> {
    let result = wait(simulation, |_, _| ());
    if is_rejected(simulation) {
        return Err("rejected".into());
    }
    result
}

fn program() -> impl Strategy<Value = Program> {
    prop_oneof![
        (0..12_i64).prop_map(Program::RereadsAfter),
        Just(Program::ReadsOnce),
        Just(Program::NeverReads),
    ]
}

fn check(
    entry: Entry,
    programs: [Program; 2],
    fails_after: Option<i64>,
    starts_first: bool,
    disturbance: &[Event],
) {
    let mut simulation = start(programs, |spec| {
        let order = if starts_first {
            update_config::Order::StartFirst
        } else {
            update_config::Order::StopFirst
        };
        spec.update.as_mut().unwrap().set_order(order);
    });
    let before = SERVICES.map(|name| tasks(&simulation, name));
    simulation
        .bad
        .extend(fails_after.map(|it| ("new".into(), it)));
    send(&mut simulation, entry, "new");
    disturbance.iter().for_each(|it| simulation.run(it, false));
    let result = result(&mut simulation);
    let readers = || (SERVICES.into_iter().zip(programs)).filter(|it| it.1 != Program::NeverReads);
    let is_bad = fails_after.is_some() && readers().next().is_some();
    assert_eq!(result.is_err(), is_bad, "1: {result:?}");
    if is_bad && entry == Entry::Immediate {
        simulation.run(&Event::Wait(60), false);
        assert_eq!(simulation.current(OBJECTS[0]), "new");
        return assert!(!is_rejected(&simulation));
    }
    let replaces = matches!(entry, Entry::Replace | Entry::Deploy);
    if is_bad {
        simulation.run(&Event::Wait(90), false);
        let stopped: Vec<_> = simulation.slots.values().map(BTreeSet::len).collect();
        assert!(stopped.iter().all(|count| *count == 1), "2: {stopped:?}");
        if !replaces && readers().all(|it| it.1 == Program::ReadsOnce) {
            assert_eq!(stopped, [1], "2");
        }
    }
    let expected = only(if is_bad { "first" } else { "new" });
    for (name, _) in readers() {
        assert_eq!(in_use(&simulation, name, "pw"), expected, "1: {name}");
    }
    simulation.run(&Event::Wait(60), false);
    for ((name, program), before) in SERVICES.into_iter().zip(programs).zip(before) {
        assert_eq!(simulation.world.running(name), 3);
        let after = tasks(&simulation, name);
        let kept = before.iter().filter(|(slot, task)| after[slot] == **task);
        let least = match program {
            _ if replaces => 0,
            Program::NeverReads => 3,
            _ if is_bad => 2,
            Program::RereadsAfter(_) => 3,
            Program::ReadsOnce | Program::StartsSlowly(_) => 0,
        };
        assert!(kept.count() >= least, "3: {name}");
        assert_eq!(nodes(&after), nodes(&before), "3: {name}");
    }
}

const ENTRIES: [Entry; 7] = [
    Entry::Update,
    Entry::Safe,
    Entry::Replace,
    Entry::Import,
    Entry::Source,
    Entry::Deploy,
    Entry::Immediate,
];

#[test]
fn every_entry_point_keeps_the_promise_for_every_program() {
    for entry in ENTRIES {
        for program in [
            Program::RereadsAfter(1),
            Program::ReadsOnce,
            Program::NeverReads,
        ] {
            for fails_after in [None, Some(1)] {
                println!("{entry:?} {program:?} {fails_after:?}");
                check(entry, [program; 2], fails_after, false, &[]);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: ProptestConfig::default().cases / 2,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow; run tests/run"]
    fn a_program_gets_a_good_value_and_survives_a_bad_one(
        entry in prop::sample::select(&ENTRIES[..]),
        programs in [program(), program()],
        fails_after in prop::option::of(prop::sample::select(&[1_i64, 2, 4][..])),
        starts_first: bool,
        disturbance in prop::collection::vec(prop_oneof![
            3 => (1..12_i64).prop_map(Event::Wait),
            1 => Just(Event::LeaderChange),
            1 => (0..2_usize, 1..30_i64).prop_map(|(host, seconds)| Event::CutOff { host, seconds }),
        ], 0..5),
    ) {
        // Without a trial, a failure can go unnoticed while its node is cut off.
        let disturbance = if entry == Entry::Immediate { &[][..] } else { &disturbance };
        check(entry, programs, fails_after, starts_first, disturbance);
    }
}

/// Starts service `a` with a program that reads its files once, and stops service `b`.
fn read_once(change: impl Fn(&mut ServiceSpec)) -> Simulation {
    let mut simulation = start([Program::ReadsOnce; 2], change);
    simulation.world.scale("b", 0);
    simulation
}

#[test]
fn only_the_first_task_of_a_service_waits_for_a_read() {
    let mut simulation = read_once(|_| ());
    let (began, before) = (simulation.world.now, tasks(&simulation, "a"));
    send(&mut simulation, Entry::Update, "new");
    simulation.run(&Event::Wait(15), false);
    assert_eq!(tasks(&simulation, "a"), before);
    assert_eq!(result(&mut simulation), Ok(()));
    let seconds = (simulation.world.now - began).whole_seconds();
    assert!(seconds < 15 + 5 + 15 + 5, "{seconds}");
}

#[test]
fn the_monitor_label_gives_a_program_longer_to_read() {
    let mut simulation = start([Program::RereadsAfter(25); 2], |spec| {
        label(spec, "waxseal.secrets.monitor", "30s");
    });
    let before = tasks(&simulation, "a");
    send(&mut simulation, Entry::Update, "new");
    assert_eq!(result(&mut simulation), Ok(()));
    assert_eq!(tasks(&simulation, "a"), before);
    assert_eq!(in_use(&simulation, "a", "pw"), only("new"));
}

#[test]
fn a_trial_waits_for_a_program_that_starts_slowly() {
    for entry in [Entry::Update, Entry::Replace, Entry::Deploy] {
        for (seconds, is_bad) in [(10, false), (10, true), (45, false), (45, true)] {
            let mut simulation = start([Program::StartsSlowly(seconds); 2], |_| ());
            simulation.world.scale("b", 0);
            simulation.run(&Event::Wait(120), false);
            let before = tasks(&simulation, "a");
            send(&mut simulation, entry, "new");
            let crash = |process: &mut Process, _| {
                if is_bad && process.loaded.get("pw").is_some_and(|it| it == "new") {
                    process.state = TaskState::Failed;
                }
            };
            let result = wait(&mut simulation, crash);
            run_with(&mut simulation, 120, crash);
            let case = format!("{entry:?} {seconds} {is_bad} {result:?}");
            assert_eq!(is_rejected(&simulation), is_bad, "{case}");
            assert!(is_bad || result.is_ok(), "{case}");
            let expected = only(if is_bad { "first" } else { "new" });
            assert_eq!(in_use(&simulation, "a", "pw"), expected, "{case}");
            let after = tasks(&simulation, "a");
            let kept = after.iter().filter(|(slot, task)| before[slot] == **task);
            assert_eq!(kept.count(), if is_bad { 2 } else { 0 }, "{case}");
        }
    }
}

#[test]
fn exempt_tasks_are_neither_replaced_nor_awaited() {
    for mode in ["inplace", "pin"] {
        let mut simulation = read_once(|spec| label(spec, "waxseal.secrets", mode));
        let before = tasks(&simulation, "a");
        send(&mut simulation, Entry::Update, "new");
        assert_eq!(result(&mut simulation), Ok(()));
        simulation.run(&Event::Wait(60), false);
        assert_eq!(tasks(&simulation, "a"), before);
    }
}

#[test]
fn a_task_that_cant_be_replaced_on_its_node_stays_and_fails_the_command() {
    let never_restarts: fn(&mut ServiceSpec) = |spec| {
        let restart = task_spec(spec).restart.get_or_insert_default();
        restart.set_condition(restart_policy::Condition::None);
    };
    let overlaps: fn(&mut ServiceSpec) = |spec| {
        in_place(spec);
        task_spec(spec).placement.as_mut().unwrap().max_replicas = 3;
        (spec.update.as_mut().unwrap()).set_order(update_config::Order::StartFirst);
    };
    for (change, blocker) in [
        (never_restarts, RestartBlocker::NeverRestarts),
        (overlaps, RestartBlocker::Overlap),
        (in_place, RestartBlocker::Node),
    ] {
        let mut simulation = start([Program::ReadsOnce, Program::RereadsAfter(0)], |_| ());
        simulation.world.scale("a", 0);
        simulation.run(&Event::Wait(5), false);
        simulation.world.change_service("a", change);
        simulation.world.scale("a", 3);
        simulation.run(&Event::Wait(30), false);
        if blocker == RestartBlocker::Node {
            let pause = |spec: &mut NodeSpec| spec.set_availability(Availability::Pause);
            simulation.world.change_node("n1", pause);
        }
        let before = tasks(&simulation, "a");
        send(&mut simulation, Entry::Update, "new");
        let failure = result(&mut simulation).unwrap_err();
        assert!(failure.contains(&blocker.to_string()), "{failure}");
        simulation.run(&Event::Wait(30), false);
        assert_eq!(tasks(&simulation, "a"), before);
        assert_eq!(in_use(&simulation, "b", "pw"), only("new"));
        // The suggested command finishes the rollout.
        let resume = |spec: &mut NodeSpec| spec.set_availability(Availability::Active);
        simulation.world.change_node("n1", resume);
        simulation.world.change_service("a", |spec| {
            task_spec(spec).force_update += 1;
            (spec.update.as_mut().unwrap()).set_order(update_config::Order::StopFirst);
        });
        simulation.run(&Event::Wait(60), false);
        assert_eq!(in_use(&simulation, "a", "pw"), only("new"), "{blocker:?}");
    }
}

#[test]
fn a_task_that_fails_with_the_old_value_doesnt_reject_the_new_one() {
    for is_bad in [false, true] {
        let mut simulation = read_once(|_| ());
        let before = tasks(&simulation, "a");
        simulation.bad.extend(is_bad.then(|| ("new".into(), 1)));
        send(&mut simulation, Entry::Update, "new");
        simulation.run(&Event::Wait(3), false);
        let all = simulation.hosts.iter_mut();
        let mut all = all.flat_map(|host| host.processes.values_mut());
        let trial = all.find(|it| it.files.get("pw").is_some_and(|it| it == "new"));
        trial.unwrap().state = TaskState::Failed;
        simulation.run(&Event::Wait(3), false);
        assert!(!is_rejected(&simulation));
        assert_eq!(result(&mut simulation).is_err(), is_bad);
        simulation.run(&Event::Wait(30), false);
        assert!(simulation.slots.values().all(|slots| slots.len() == 1));
        assert_eq!(nodes(&tasks(&simulation, "a")), nodes(&before));
    }
}

#[test]
fn a_replacement_that_fails_before_reading_stops_the_rollout_only_if_it_keeps_failing() {
    for (crashes, exit_code) in [(1, 1), (1, 0), (usize::MAX, 1), (usize::MAX, 0)] {
        let mut simulation = read_once(|_| ());
        let (before, left) = (tasks(&simulation, "a"), Cell::new(crashes));
        for host in &mut simulation.hosts {
            host.programs.insert("a", Program::NeverReads);
        }
        send(&mut simulation, Entry::Update, "new");
        let crash = |process: &mut Process, _| {
            if process.loaded.is_empty() && left.get() > 0 {
                left.set(left.get() - 1);
                (process.state, process.exit_code) = (TaskState::Failed, exit_code);
            } else if process.loaded.is_empty() {
                process.loaded.clone_from(&process.files);
            }
        };
        assert_eq!(wait(&mut simulation, crash).is_ok(), crashes == 1);
        run_with(&mut simulation, 90, crash);
        assert!(!is_rejected(&simulation));
        let after = tasks(&simulation, "a");
        let kept = after.iter().filter(|(slot, task)| before[slot] == **task);
        assert_eq!(kept.count(), if crashes == 1 { 0 } else { 2 });
    }
}

#[test]
fn services_take_turns_unless_one_has_longer_to_read() {
    for monitor in ["5s", "1h"] {
        let mut simulation = start([Program::ReadsOnce; 2], |_| ());
        simulation.world.scale("a", 1);
        let slow = |spec: &mut ServiceSpec| label(spec, "waxseal.secrets.monitor", monitor);
        simulation.world.change_service("b", slow);
        send(&mut simulation, Entry::Update, "new");
        simulation.run(&Event::Wait(21), false);
        let has_new = SERVICES.map(|name| in_use(&simulation, name, "pw").contains("new"));
        assert_eq!(has_new, [monitor == "1h", monitor == "5s"]);
    }
}

#[test]
fn forcing_an_update_doesnt_deliver_the_file_of_a_failed_deploy() {
    let mut simulation = stack("");
    deploy_file(&mut simulation.world, OBJECTS[1], "new");
    (simulation.world).change_service("a", |spec| task_spec(spec).force_update += 1);
    simulation.run(&Event::Wait(30), false);
    assert_eq!(in_use(&simulation, "a", "conf"), only("first"));
}

#[test]
fn a_manual_rollback_reaches_a_program_that_reads_once() {
    let mut simulation = read_once(|_| ());
    send(&mut simulation, Entry::Update, "new");
    assert_eq!(result(&mut simulation), Ok(()));
    simulation.change(VersionChange {
        object_id: "pw".into(),
        change: Some(Change::Rollback(0)),
        ..VersionChange::default()
    });
    assert_eq!(wait(&mut simulation, |_, _| ()), Ok(()));
    assert_eq!(in_use(&simulation, "a", "pw"), only("first"));
}

#[test]
fn a_version_from_before_level_19_never_causes_a_replacement() {
    let mut simulation = read_once(|_| ());
    let set_level = |simulation: &mut Simulation, feature_level| {
        let cluster = Cluster::clone(simulation.world.state.cluster().unwrap());
        (simulation.world.state).set_cluster(Cluster {
            feature_level,
            ..cluster
        });
    };
    let before = tasks(&simulation, "a");
    set_level(&mut simulation, 18);
    assert!(!simulation.world.state.has_safe_rollouts());
    send(&mut simulation, Entry::Update, "old");
    set_level(&mut simulation, 19);
    assert!(simulation.world.state.has_safe_rollouts());
    assert_eq!(result(&mut simulation), Ok(()));
    // Neither does a return to that version, if the tasks never read the one after it.
    send(&mut simulation, Entry::Update, "new");
    simulation.run(&Event::Wait(5), false);
    simulation.change(VersionChange {
        object_id: "pw".into(),
        change: Some(Change::Rollback(2)),
        problem: "a task in another service failed".into(),
        ..VersionChange::default()
    });
    simulation.run(&Event::Wait(90), false);
    assert_eq!(tasks(&simulation, "a"), before);
}

#[test]
fn a_rejected_version_goes_to_new_tasks_only_on_request() {
    for (action, is_selected, expected) in [
        ("pause", false, "first"),
        ("pause", true, "new"),
        ("continue", false, "new"),
    ] {
        let mut simulation = start([Program::RereadsAfter(0); 2], |spec| {
            let is_a = spec.annotations().name == "a";
            label(
                spec,
                "waxseal.secrets.failure-action",
                if is_a { action } else { "pause" },
            );
        });
        simulation.bad.insert("new".into(), 1);
        send(&mut simulation, Entry::Update, "new");
        simulation.run(&Event::Wait(10), false);
        if is_selected {
            simulation.change(VersionChange {
                object_id: "pw".into(),
                change: Some(Change::Rollback(2)),
                ..VersionChange::default()
            });
        }
        simulation.run(&Event::Wait(30), false);
        assert!(is_rejected(&simulation));
        assert_eq!(simulation.current(OBJECTS[0]), "new");
        simulation.bad.clear();
        simulation.world.scale("a", 4);
        simulation.run(&Event::Wait(30), false);
        assert_eq!(simulation.world.running("a"), 4);
        assert_eq!(in_use(&simulation, "a", "pw"), only(expected), "{action}");
    }
}

#[test]
fn a_stale_identity_replaces_a_task_on_its_node_unless_the_policy_forbids_it() {
    for (mode, blocker) in [("rolling", None), ("inplace", Some(RestartBlocker::Policy))] {
        let mut simulation = read_once(|spec| label(spec, "waxseal.secrets", mode));
        let before = tasks(&simulation, "a");
        let expiry = crate::timestamp(simulation.world.now);
        let process = simulation.process_mut(&before[&2].0);
        process.stale_identity_expiry = Some(expiry);
        simulation.run(&Event::Wait(1), false);
        let state = &simulation.world.state;
        assert_eq!(
            restart_blocker(state, state.task(&before[&2].0).unwrap()),
            blocker
        );
        simulation.run(&Event::Wait(30), false);
        let after = tasks(&simulation, "a");
        let replaced = before.keys().filter(|slot| before[slot] != after[slot]);
        assert_eq!(
            Vec::from_iter(replaced),
            Vec::from_iter(blocker.is_none().then_some(&2))
        );
        assert_eq!(nodes(&after), nodes(&before));
    }
}

/// Runs a stack whose programs read their files once. Service `b` is outside the stack.
fn stack(signal: &str) -> Simulation {
    let mut simulation = start([Program::ReadsOnce; 2], |spec| {
        if !signal.is_empty() {
            label(spec, "waxseal.secrets.signal", signal);
        }
    });
    (simulation.world).change_service("b", |spec| label(spec, STACK_LABEL, "other"));
    // The previous spec must belong to the stack too.
    simulation.world.scale("a", 3);
    simulation
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A deploy, which may change the file, and may fail before it updates the service.
    Deploy {
        changes: bool,
        fails: bool,
    },
    Update,
    RollBackService,
    Scale,
    Prune,
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: ProptestConfig::default().cases / 8,
        ..ProptestConfig::default()
    })]

    /// The model stores a value with each spec, as stock Swarm does, and overwrites both of those
    /// values on a manual update.
    #[test]
    #[ignore = "slow; run tests/run"]
    fn a_service_has_the_files_that_its_spec_was_deployed_with(
        signal in prop::sample::select(&["", "HUP"][..]),
        steps in prop::collection::vec(prop_oneof![
            4 => any::<(bool, bool)>().prop_map(|(changes, fails)| Step::Deploy { changes, fails }),
            1 => Just(Step::Update),
            2 => Just(Step::RollBackService),
            1 => Just(Step::Scale),
            1 => Just(Step::Prune),
        ], 1..8),
    ) {
        let mut simulation = stack(signal);
        let [mut file, mut latest, mut own, mut previous] = ["first"; 4].map(str::to_owned);
        let mut is_supplied = false;
        for (number, step) in steps.into_iter().enumerate() {
            let value = format!("value {number}");
            let change = |change| VersionChange {
                object_id: "conf".into(),
                is_config: true,
                change: Some(change),
                ..VersionChange::default()
            };
            if let Step::Deploy { changes, .. } = step {
                if changes {
                    (file, latest) = (value.clone(), value.clone());
                }
                deploy_file(&mut simulation.world, OBJECTS[1], &file);
                is_supplied = true;
            }
            match step {
                Step::Deploy { fails: true, .. } => {}
                Step::Deploy { .. } | Step::Scale => {
                    simulation.world.scale("a", 3);
                    previous.clone_from(&own);
                    if std::mem::take(&mut is_supplied) {
                        own.clone_from(&latest);
                    }
                }
                Step::Update => {
                    simulation.change(change(Change::Data(value.clone().into())));
                    (latest, own, previous) = (value.clone(), value.clone(), value);
                }
                Step::RollBackService => {
                    simulation.world.apply(Op::UpdateService(UpdateService {
                        service_id: "a".into(),
                        rollback: true,
                        ..UpdateService::default()
                    }));
                    std::mem::swap(&mut own, &mut previous);
                    is_supplied = false;
                }
                Step::Prune => simulation.change(change(Change::Keep(1))),
            }
            simulation.run(&Event::LeaderChange, false);
            simulation.run(&Event::Wait(70), false);
            prop_assert_eq!(in_use(&simulation, "a", "conf"), only(&own), "step {}", number);
            prop_assert_eq!(in_use(&simulation, "b", "conf"), only(&latest), "step {}", number);
            let state = &simulation.world.state;
            let found = delivery_state(state, simulation.world.wanted("a")[0], OBJECTS[1]);
            prop_assert_eq!(found == DeliveryState::Undeployed, own != latest);
        }
    }
}
