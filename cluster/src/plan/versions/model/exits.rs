//! Checks how safe rollouts judge exits with 0 and health checks, and which replicas start again.

use super::{
    OBJECTS, Rules,
    cluster::spec_for,
    hosts::Ability,
    rollouts::{Event, Simulation, plain},
};
use crate::{PayloadId, objects::*, plan::testing::container};

#[test]
fn a_failed_trial_gives_its_replica_back_without_a_restart_policy() {
    for mode in ["", "rolling"] {
        let mut simulation = Simulation::new([plain(mode), plain("pin")]);
        simulation.world.change_service("a", |spec| {
            spec.task
                .as_mut()
                .unwrap()
                .restart
                .get_or_insert_default()
                .set_condition(restart_policy::Condition::None)
        });
        for event in [
            Event::Wait(30),
            Event::Update {
                object: 0,
                fails_after: Some(1),
            },
            Event::Wait(60),
        ] {
            simulation.run(&event, true);
        }
        assert_eq!(simulation.world.running("a"), 3);
        assert!(
            mode.is_empty()
                || simulation
                    .world
                    .update_status("a")
                    .unwrap()
                    .message
                    .contains("rolled back")
        );
    }
}

#[test]
fn programs_that_exit_with_0_never_lose_a_second_replica() {
    for mode in ["", "rolling"] {
        for (is_one_off, has_check) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let rules = Rules {
                is_one_off,
                ..plain(mode)
            };
            let mut simulation = Simulation::new([rules, plain("pin")]);
            simulation.world.change_service("a", |spec| {
                container(spec).healthcheck.take_if(|_| !has_check);
            });
            simulation.run(&Event::Wait(60), true);
            // Someone stops all containers, which makes exits with 0 look normal.
            let all = simulation.hosts.iter_mut();
            for process in all.flat_map(|host| host.processes.values_mut()) {
                if process.state == TaskState::Running && !is_one_off {
                    process.state = TaskState::Complete;
                }
            }
            let update = Event::Update {
                object: 0,
                fails_after: Some(3),
            };
            for event in [Event::Wait(30), update, Event::Wait(120)] {
                simulation.run(&event, true);
            }
            let case = format!("{mode:?} {is_one_off} {has_check}");
            let mut slots = simulation.slots.iter().filter(|(it, _)| it.1 == "a");
            assert_eq!(slots.next().unwrap().1.len(), 1, "1: {case}");
            let running = simulation.world.running("a");
            assert!(
                running >= 2 + usize::from(has_check || is_one_off),
                "{case}"
            );
            let history = simulation
                .world
                .state
                .history(PayloadId::secret("pw"))
                .unwrap();
            if is_one_off || has_check {
                assert_eq!(history.current, 1, "2: {case}");
            } else {
                assert!(!history.current().unwrap().trials.is_empty(), "4: {case}");
            }
        }
    }
}

#[test]
fn an_unhealthy_replica_fails_its_trial_even_if_an_earlier_task_completed() {
    // In the case with the short wait, the failure also pauses the service update.
    for (mode, is_stock, wait) in [
        ("", false, 60),
        ("", false, 3),
        ("rolling", false, 60),
        ("", true, 60),
    ] {
        let rules = Rules {
            is_one_off: true,
            ..plain(mode)
        };
        let mut simulation = Simulation::new([rules, plain("pin")]);
        simulation.world.scale("a", 1);
        simulation.run(&Event::Wait(30), true);
        let all = simulation.hosts.iter_mut();
        for process in all.flat_map(|host| host.processes.values_mut()) {
            if process.state == TaskState::Running && process.task.service_id == "a" {
                process.state = TaskState::Complete;
            }
        }
        simulation.run(&Event::Wait(3), true);
        let mut hosts = simulation.hosts.iter();
        let host = hosts.find(|host| (host.ability == Ability::StockEngine) == is_stock);
        let constraint = format!("node.id=={}", host.unwrap().id);
        simulation.world.change_service("a", |spec| {
            let task = spec.task.as_mut().unwrap();
            task.placement.get_or_insert_default().constraints = vec![constraint];
            container(spec).args.push("again".into());
            spec.update.get_or_insert_default().monitor = Some(prost_types::Duration {
                seconds: 30,
                nanos: 0,
            });
        });
        let update = Event::Update {
            object: 0,
            fails_after: Some(6),
        };
        for event in [Event::Wait(wait), update, Event::Wait(120)] {
            simulation.run(&event, true);
        }
        assert_eq!(simulation.current(OBJECTS[0]), "first", "{mode} {is_stock}");
        assert_eq!(simulation.world.running("a"), 1, "{mode} {is_stock}");
    }
}

#[test]
fn replicas_that_fail_after_the_trial_start_again() {
    for exit in [
        (TaskState::Complete, ExitHealth::Unhealthy),
        (TaskState::Failed, ExitHealth::Unknown),
    ] {
        let mut simulation = Simulation::new([plain(""), plain("pin")]);
        let update = Event::Update {
            object: 0,
            fails_after: None,
        };
        simulation.world.change_service("a", |spec| {
            let task = spec.task.as_mut().unwrap();
            task.placement.get_or_insert_default().constraints = vec!["node.id==n1".into()];
            let restart = task.restart.get_or_insert_default();
            restart.set_condition(restart_policy::Condition::None);
            container(spec).args.push("moved".into());
        });
        for event in [Event::Wait(60), update, Event::Wait(40)] {
            simulation.run(&event, true);
        }
        for process in simulation.hosts[0].processes.values_mut() {
            if process.state == TaskState::Running && process.task.service_id == "a" {
                (process.state, process.exit_health) = exit;
            }
        }
        simulation.run(&Event::Wait(120), true);
        assert_eq!(simulation.current(OBJECTS[0]), "first", "{exit:?}");
        assert_eq!(simulation.world.running("a"), 3, "{exit:?}");
    }
}

#[test]
fn a_slow_start_on_a_stock_engine_isnt_mistaken_for_a_health_check() {
    for is_one_off in [false, true] {
        let rules = Rules {
            is_one_off,
            ..plain("")
        };
        let mut simulation = Simulation::new([rules, plain("pin")]);
        simulation.world.scale("a", 1);
        simulation.world.change_service("a", |spec| {
            let task = spec.task.as_mut().unwrap();
            task.placement.get_or_insert_default().constraints = vec!["node.id==n3".into()];
            container(spec).healthcheck = None;
        });
        let complete = |simulation: &mut Simulation| {
            let mut all = simulation.hosts[2].processes.values_mut();
            let running = all.find(|process| {
                process.state == TaskState::Running && process.task.service_id == "a"
            });
            let process = running.unwrap();
            // This is the estimate for a task that took two seconds to start.
            (process.state, process.report.health_check_millis) = (TaskState::Complete, 12_000);
        };
        simulation.run(&Event::Wait(60), true);
        if !is_one_off {
            complete(&mut simulation);
            simulation.run(&Event::Wait(1), true);
        }
        let update = Event::Update {
            object: 0,
            fails_after: None,
        };
        simulation.run(&update, true);
        simulation.run(&Event::Wait(if is_one_off { 5 } else { 7 }), true);
        complete(&mut simulation);
        simulation.run(&Event::Wait(60), true);
        let history = simulation
            .world
            .state
            .history(PayloadId::secret("pw"))
            .unwrap();
        // The looping program keeps the value, and the one-off task doesn't run a third time.
        assert_eq!(history.is_rejected(2), is_one_off);
        assert_eq!(simulation.world.running("a"), usize::from(!is_one_off));
    }
}

#[test]
fn a_slow_start_on_a_stock_engine_extends_the_trial() {
    let mut simulation = Simulation::new([plain(""), plain("pin")]);
    simulation.world.change_service("a", |spec| {
        let task = spec.task.as_mut().unwrap();
        task.placement.get_or_insert_default().constraints = vec!["node.id==n3".into()];
        container(spec).healthcheck = None;
    });
    let update = Event::Update {
        object: 0,
        fails_after: None,
    };
    for event in [Event::Wait(60), update, Event::Wait(3)] {
        simulation.run(&event, true);
    }
    let state = &simulation.world.state;
    let mut tasks = state.tasks_of_service("a");
    let mut task = Task::clone(
        tasks
            .find(|task| crate::wanted_version(task, "pw") == 2)
            .unwrap(),
    );
    let status = |state: TaskState, millis: i32| TaskStatus {
        state: state.into(),
        timestamp: Some(prost_types::Timestamp {
            seconds: (millis / 1000).into(),
            nanos: millis % 1000 * 1_000_000,
        }),
        ..TaskStatus::default()
    };
    task.status = Some(status(TaskState::Starting, 0));
    for (delay, expected) in [(300, 0), (2000, 12_000), (5200, 180_000), (60_000, 360_000)] {
        let mut running = status(TaskState::Running, delay);
        state.versions().estimate_health_check(&task, &mut running);
        assert_eq!(
            running
                .contents
                .map_or(0, |report| report.health_check_millis),
            expected
        );
    }
}

#[test]
fn a_one_off_task_that_a_deploy_starts_again_may_complete() {
    let one_off = Rules {
        is_one_off: true,
        ..plain("")
    };
    let mut simulation = Simulation::new([one_off, plain("")]);
    let complete = |simulation: &mut Simulation| {
        let all = simulation.hosts.iter_mut();
        for process in all.flat_map(|host| host.processes.values_mut()) {
            if process.state == TaskState::Running && process.task.service_id == "a" {
                process.state = TaskState::Complete;
            }
        }
        simulation.run(&Event::Wait(3), true);
    };
    simulation.world.scale("a", 1);
    complete(&mut simulation);
    let update = Event::Update {
        object: 0,
        fails_after: None,
    };
    // The second time, the task is already running because it waits for the right password.
    for (version, wait) in [(2, 0), (3, 10)] {
        let rerun = |spec: &mut ServiceSpec| container(spec).args.push("again".into());
        simulation.world.change_service("a", rerun);
        simulation.run(&Event::Wait(wait), true);
        simulation.run(&update, true);
        simulation.run(&Event::Wait(5), true);
        for _ in 0..40 {
            complete(&mut simulation);
        }
        let history = simulation
            .world
            .state
            .history(PayloadId::secret("pw"))
            .unwrap();
        assert_eq!(history.current, version);
        assert!(!history.is_rejected(version));
        assert_eq!(simulation.world.running("a"), 0);
        simulation.check_delivered(OBJECTS[0]);
    }
}

#[test]
fn a_new_task_in_a_pinned_service_triggers_a_rollback_only_within_an_hour() {
    for (wait, is_rolled_back) in [(3000, true), (4000, false)] {
        let mut simulation = Simulation::new([plain("pin"), plain("pin")]);
        let update = Event::Update {
            object: 0,
            fails_after: Some(1),
        };
        for event in [update, Event::Wait(wait), Event::Crash(0), Event::Wait(30)] {
            simulation.run(&event, true);
        }
        assert_eq!(simulation.slots.len(), 1, "one new task got the value");
        let history = simulation
            .world
            .state
            .history(PayloadId::secret("pw"))
            .unwrap();
        assert_eq!(history.is_rejected(2), is_rolled_back, "{wait}");
        assert_eq!(history.current == 1, is_rolled_back, "{wait}");
    }
}

#[test]
fn a_job_whose_trial_task_finishes_continues_with_another_task() {
    let mut simulation = Simulation::new([plain("pin"), plain("pin")]);
    let mut spec = spec_for("job", &plain(""));
    spec.mode = Some(service_spec::Mode::ReplicatedJob(ReplicatedJob {
        max_concurrent: 3,
        total_completions: 3,
    }));
    spec.update = None;
    let task = spec.task.as_mut().unwrap();
    task.placement.get_or_insert_default().constraints = vec!["node.id==n1".into()];
    simulation.world.add_service(spec);
    let update = Event::Update {
        object: 0,
        fails_after: None,
    };
    for event in [Event::Wait(10), update, Event::Wait(3)] {
        simulation.run(&event, true);
    }
    let value = simulation.current(OBJECTS[0]);
    let processes = simulation.hosts[0].processes.values_mut();
    let mut trying: Vec<_> = processes
        .filter(|process| process.files["pw"] == value)
        .collect();
    assert_eq!(trying.len(), 1);
    trying[0].state = TaskState::Complete;
    simulation.run(&Event::Wait(60), true);
    let processes = simulation.hosts[0].processes.values();
    let running = processes.filter(|process| process.state == TaskState::Running);
    assert_eq!(
        running
            .filter(|process| process.files["pw"] == value)
            .count(),
        2
    );
}
