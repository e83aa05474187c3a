//! Runs random sequences of events against the real state machine and plans, with simulated nodes,
//! and compares the results with an independent record of what really happened.
//!
//! The assertions refer to these invariants by number:
//!
//! 1. A rollback returns to the last version that was current and not rejected. The leader rejects
//!    a version if, and only if, a task failed soon after receiving it.
//! 2. A version number never refers to two different values, even across restores.
//! 3. The status reports what tasks really hold.
//! 4. Every running task gets the current versions, unless its service or an operator prevents it.
//! 5. A secret change doesn't make a completed task run again, unless the task exited during a
//!    trial, the trial failed, and another replica of the service kept running.
//! 6. An idle cluster proposes nothing, and its nodes have nothing to do.
//! 7. Pruning keeps the requested number of versions and those in use, and erases the rest.
//! 8. A command either takes effect and reports success, or is rejected and changes nothing.
//! 9. After a restore, a task keeps newer data until an operator decides.
//! 10. Deploying a changed file creates a version. Deploying an unchanged file changes nothing.
//! 11. A previous spec doesn't prevent a removal. A service rollback then works or is rejected.
//! 12. A file that a running program has as an environment variable never changes.
//!
//! [`rollouts`] adds programs that take time to fail, and checks safe rollouts and invalid values.
//! [`reads`] adds programs that read their files only once, or never.

mod cluster;
mod deploys;
mod evidence;
mod exits;
mod hosts;
mod images;
mod reads;
mod record;
mod rollouts;

use proptest::{prelude::*, test_runner::FileFailurePersistence};

use self::cluster::Simulation;
use crate::PayloadId;

/// The secret and the config that the services use.
const OBJECTS: [PayloadId<'_>; 2] = [PayloadId::secret("pw"), PayloadId::config("conf")];
const SERVICES: [&str; 2] = ["a", "b"];

/// The settings of a service. The strings are label values, and an empty string omits the label.
#[derive(Clone, Debug)]
struct Rules {
    mode: &'static str,
    on_failure: &'static str,
    signal: &'static str,
    parallelism: &'static str,
    starts_first: bool,
    /// True if tasks are restarted only after a failure.
    is_one_off: bool,
    /// True if the program reads the secret from an environment variable.
    has_variable: bool,
}

/// Indexes refer to [`OBJECTS`], to [`SERVICES`], or to whichever tasks or versions exist.
#[derive(Clone, Debug)]
enum Event {
    /// New data. Programs crash when they receive `bad` data.
    Update {
        object: usize,
        safe: bool,
        bad: bool,
    },
    Deploy {
        object: usize,
        changed: bool,
        bad: bool,
    },
    Rollback {
        object: usize,
    },
    RollbackTo {
        object: usize,
        version: usize,
    },
    Prune {
        object: usize,
        keep: u32,
    },
    /// A new spec, which adds or removes the secret if `toggles_secret` is set.
    UpdateService {
        service: usize,
        toggles_secret: bool,
    },
    Fail {
        task: usize,
    },
    Complete {
        task: usize,
    },
    /// The task ignores its stop signal for a while.
    SlowStop {
        task: usize,
    },
    /// One node does any combination of receiving assignments, advancing its tasks, and reporting.
    Host {
        host: usize,
        receives: bool,
        works: bool,
        reports: bool,
    },
    Plan,
    /// The leader plans, and is replaced before or after its commands commit.
    LeaderChange {
        commits: bool,
    },
    Wait {
        seconds: i64,
    },
    SafeByDefault(bool),
    /// Tries to remove the secret, and then to roll back a service, on a copy of the state.
    RemoveSecret,
    Snapshot,
    Backup,
    Restore,
    Approve,
    /// Everything runs until nothing is left to do.
    Settle,
}

fn rules() -> impl Strategy<Value = Rules> {
    let one_of = |values: &'static [&'static str]| prop::sample::select(values);
    let labels = (
        one_of(&["", "", "", "inplace", "rolling", "pin"]),
        one_of(&["", "rollback", "rollback", "continue"]),
        one_of(&["", "HUP"]),
        one_of(&["", "1"]),
    );
    let sometimes = || prop::bool::weighted(0.3);
    (labels, any::<bool>(), sometimes(), sometimes()).prop_map(
        |((mode, on_failure, signal, parallelism), starts_first, is_one_off, has_variable)| Rules {
            has_variable,
            mode,
            on_failure,
            signal,
            parallelism,
            starts_first,
            is_one_off,
        },
    )
}

fn event() -> impl Strategy<Value = Event> {
    let (two, index, flag) = (|| 0..2_usize, || 0..12_usize, any::<bool>);
    let mostly = || prop::bool::weighted(0.75);
    prop_oneof![
        6 => (two(), flag(), prop::bool::weighted(0.3)).prop_map(|(object, bad, safe)| Event::Update { object, safe, bad }),
        1 => flag().prop_map(Event::SafeByDefault),
        2 => Just(Event::RemoveSecret),
        3 => (two(), flag(), flag()).prop_map(|(object, changed, bad)| Event::Deploy { object, changed, bad }),
        2 => two().prop_map(|object| Event::Rollback { object }),
        1 => (two(), index()).prop_map(|(object, version)| Event::RollbackTo { object, version }),
        2 => (two(), 0..3_u32).prop_map(|(object, keep)| Event::Prune { object, keep }),
        2 => (two(), flag()).prop_map(|(service, toggles_secret)| Event::UpdateService { service, toggles_secret }),
        2 => index().prop_map(|task| Event::Fail { task }),
        2 => index().prop_map(|task| Event::Complete { task }),
        2 => index().prop_map(|task| Event::SlowStop { task }),
        14 => (0..3_usize, mostly(), mostly(), mostly())
            .prop_map(|(host, receives, works, reports)| Event::Host { host, receives, works, reports }),
        10 => Just(Event::Plan),
        1 => flag().prop_map(|commits| Event::LeaderChange { commits }),
        3 => (1..8_i64).prop_map(|seconds| Event::Wait { seconds }),
        1 => Just(Event::Snapshot),
        2 => Just(Event::Backup),
        2 => Just(Event::Restore),
        2 => Just(Event::Approve),
        5 => Just(Event::Settle),
    ]
}

#[test]
fn a_safe_update_is_rolled_back_although_a_choice_after_a_restore_cant_be() {
    let rules = [
        Rules {
            parallelism: "1",
            ..rollouts::plain("")
        },
        rollouts::plain("inplace"),
    ];
    let mut simulation = Simulation::new(rules, 1);
    let update = |object, safe| Event::Update {
        object,
        safe,
        bad: true,
    };
    for event in [
        update(1, false),
        Event::Plan,
        Event::Backup,
        Event::Rollback { object: 1 },
        Event::Settle,
        Event::Restore,
        Event::Approve,
        update(0, true),
        Event::Rollback { object: 1 },
        Event::Host {
            host: 0,
            receives: false,
            works: true,
            reports: true,
        },
        Event::Settle,
    ] {
        simulation.run(&event);
    }
    assert_eq!(simulation.record("pw").current(), 1);
}

#[test]
fn a_task_that_started_during_an_update_isnt_current_after_a_rollback() {
    use Event::*;
    let rules = || Rules {
        on_failure: "continue",
        ..rollouts::plain("")
    };
    let host = |works| Host {
        host: 1,
        receives: true,
        works,
        reports: true,
    };
    let mut simulation = Simulation::new([rules(), rules()], 1);
    // This node can't update files, so its new task keeps the files that it started with.
    let update = |object, bad| Update {
        object,
        safe: false,
        bad,
    };
    for event in [
        Fail { task: 11 },
        Complete { task: 7 },
        host(true),
        Deploy {
            object: 1,
            changed: true,
            bad: true,
        },
        Wait { seconds: 5 },
        update(1, false),
        host(true),
        Plan,
        update(0, false),
        host(false),
        Plan,
        Host {
            host: 0,
            receives: false,
            works: true,
            reports: false,
        },
        host(true),
        update(1, true),
        Fail { task: 7 },
        Wait { seconds: 6 },
        Rollback { object: 0 },
        Settle,
    ] {
        simulation.run(&event);
    }
}

#[test]
fn a_replica_may_complete_during_its_trial() {
    use Event::*;
    let rules = [true, false].map(|is_one_off| Rules {
        is_one_off,
        ..rollouts::plain("")
    });
    let mut simulation = Simulation::new(rules, 1);
    for event in [
        Fail { task: 1 },
        Update {
            object: 0,
            safe: true,
            bad: false,
        },
        Plan,
        Host {
            host: 0,
            receives: true,
            works: true,
            reports: false,
        },
        Complete { task: 5 },
        Settle,
    ] {
        simulation.run(&event);
    }
}

#[test]
fn a_failed_task_is_kept_until_each_of_its_versions_is_judged() {
    use Event::*;
    let rules = [("continue", false), ("", true)].map(|(on_failure, starts_first)| Rules {
        on_failure,
        starts_first,
        ..rollouts::plain("")
    });
    let mut simulation = Simulation::new(rules, 1);
    let update = |object, safe| Update {
        object,
        safe,
        bad: !safe,
    };
    for event in [
        update(1, true),
        update(0, false),
        UpdateService {
            service: 1,
            toggles_secret: false,
        },
        Plan,
        Complete { task: 2 },
        Settle,
    ] {
        simulation.run(&event);
    }
}

#[test]
fn a_replica_that_starts_later_doesnt_make_a_completed_task_run_again() {
    use Event::*;
    let rules = [true, false].map(|is_one_off| Rules {
        is_one_off,
        ..rollouts::plain("")
    });
    let mut simulation = Simulation::new(rules, 1);
    let update = |safe| Update {
        object: 0,
        safe,
        bad: false,
    };
    for event in [
        Complete { task: 1 },
        update(true),
        Complete { task: 11 },
        Plan,
        update(false),
        Host {
            host: 0,
            receives: true,
            works: true,
            reports: false,
        },
        Complete { task: 0 },
        Wait { seconds: 1 },
        Settle,
    ] {
        simulation.run(&event);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::Off)),
        cases: 2 * ProptestConfig::default().cases,
        max_shrink_iters: 2_000,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow; run tests/run"]
    fn versions_keep_their_invariants(
        rules in [rules(), rules()],
        task_history in prop::sample::select(&[1_i64, 5][..]),
        events in prop::collection::vec(event(), 1..80),
    ) {
        let mut simulation = Simulation::new(rules, task_history);
        for event in events.into_iter().chain([Event::Settle]) {
            simulation.run(&event);
        }
    }
}
