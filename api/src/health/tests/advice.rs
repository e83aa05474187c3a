//! Tests that the fix fits the cause, on the node itself and on the leader.

use proptest::{prelude::*, sample::select};
use waxseal_api_types::WarningCode as Code;
use waxseal_cluster::{
    objects::NodeProblem,
    problem::{Attempt, Cause, Obstacle, StartFailure, StateCopy, UnlockFailure},
};

use crate::{
    cluster::{LocalNode, LocalNodeState, NodeControl},
    health::{encode_problem, fix, next_steps, report::decode_problem},
    testing::FakeCluster,
};

fn link(attempt: Attempt, obstacle: Obstacle) -> Cause {
    Cause::Link {
        attempt,
        obstacle,
        is_manager: false,
    }
}

fn not_listening() -> Obstacle {
    let address = "192.0.2.2:2377".parse().unwrap();
    Obstacle::NotListening { address }
}

/// Returns the next steps for a running worker with these problems.
fn steps(causes: &[Cause]) -> String {
    let worker = LocalNode {
        state: LocalNodeState::Active,
        problems: causes.iter().map(|it| it.clone().problem("text")).collect(),
        ..FakeCluster::inactive().local()
    };
    next_steps(&worker, None).join("; ")
}

#[test]
fn a_worker_without_a_certificate_gets_the_fix_for_its_renewal() {
    let session = link(Attempt::Session, Obstacle::NeedsCertificate);
    for (obstacle, step) in [
        (not_listening(), "--listen-addr 192.0.2.2:2377"),
        (Obstacle::Disk, "repair the disk"),
        (Obstacle::MalformedUnlockKey, "unlock-key --rotate"),
        (Obstacle::Other, "doesn't recognize the error"),
    ] {
        let is_disk = obstacle == Obstacle::Disk;
        let steps = steps(&[session.clone(), link(Attempt::Renewal, obstacle)]);
        assert!(
            steps.contains(step) && steps.contains("disk") == is_disk,
            "{steps}"
        );
    }
    assert_eq!(steps(&[link(Attempt::Renewal, Obstacle::NotSigned)]), "");
}

#[test]
fn only_a_worker_is_told_to_rejoin_with_a_token() {
    for obstacle in [
        Obstacle::Untrusted,
        Obstacle::UntrustedIssuer,
        Obstacle::Rejected,
    ] {
        let session = link(Attempt::Session, Obstacle::WrongServer);
        let steps = steps(&[session, link(Attempt::Rejoin, obstacle.clone())]);
        assert!(
            steps.contains("node rejoin") && !steps.contains("clock"),
            "{steps}"
        );
        let is_final = obstacle != Obstacle::Untrusted;
        let fix = fix(&Cause::Link {
            attempt: Attempt::Rejoin,
            obstacle,
            is_manager: true,
        });
        assert!(
            fix.contains("leave --force") == is_final && !fix.contains("node rejoin"),
            "{fix}"
        );
    }
}

#[test]
fn a_manager_saves_its_data_before_it_leaves() {
    let rejected = Cause::Link {
        attempt: Attempt::Session,
        obstacle: Obstacle::Rejected,
        is_manager: true,
    };
    for fix in [fix(&rejected), fix(&Cause::LeftBehind)] {
        let (save, leave) = (fix.find("export-values"), fix.find("swarm leave"));
        assert!(save.is_some() && save < leave, "{fix}");
    }
}

#[test]
fn the_fix_for_a_failed_start_fits_the_failure() {
    for (failure, step) in [
        (StartFailure::CorruptLog, "--recover-log"),
        (StartFailure::Disk, "check the disk"),
        (StartFailure::NotReachable, "--advertise-addr"),
    ] {
        let copy = StateCopy::Only;
        let fix = fix(&Cause::Failed { failure, copy });
        assert!(fix.contains(step), "{fix}");
    }
}

#[test]
fn the_only_copy_of_the_state_is_never_to_be_removed() {
    let failed = |copy| {
        fix(&Cause::Failed {
            failure: StartFailure::CorruptLog,
            copy,
        })
    };
    assert!(!failed(StateCopy::Only).contains("leave"));
    let node_id = "own".to_owned();
    assert!(failed(StateCopy::OneOfSeveral { node_id }).contains("node demote own"));
    assert!(failed(StateCopy::None).contains("leave --force"));
}

#[test]
fn the_leader_shows_the_fix_for_a_reported_cause() {
    let cause = not_listening().in_promotion();
    let sent = encode_problem(&cause.clone().problem("text")).unwrap();
    let found = decode_problem("w", &sent).unwrap();
    assert_eq!(found.code, Code::RenewalFailed);
    assert_eq!(found.fix, format!("on that node: {}", fix(&cause)));
    // The cause is missing, unknown, or belongs to a code that nodes may not report.
    let usual = crate::health::finding(Code::RenewalFailed, "").fix;
    for cause in [
        String::new(),
        r#""newer""#.to_owned(),
        Cause::RecreatedHere.encode(),
    ] {
        let sent = NodeProblem {
            cause,
            ..sent.clone()
        };
        assert_eq!(decode_problem("w", &sent).unwrap().fix, usual);
    }
}

fn causes() -> impl Strategy<Value = Cause> {
    let attempts = select(vec![Attempt::Session, Attempt::Renewal, Attempt::Rejoin]);
    let obstacles = select(vec![
        Obstacle::Unreachable,
        Obstacle::WrongServer,
        Obstacle::NeedsCertificate,
        Obstacle::Untrusted,
        Obstacle::Rejected,
        Obstacle::AwaitsApproval,
    ]);
    (attempts, obstacles).prop_map(|(attempt, obstacle)| link(attempt, obstacle))
}

proptest! {
    #[test]
    fn the_steps_do_not_depend_on_the_order_of_the_checks(one in causes(), other in causes()) {
        let attempt = |cause: &Cause| match cause {
            Cause::Link { attempt, .. } => Some(*attempt),
            _ => None,
        };
        prop_assume!(attempt(&one) != attempt(&other));
        let mut all = [one, Cause::Tls12Allowed, other];
        let expected = steps(&all);
        all.reverse();
        prop_assert_eq!(steps(&all), expected);
    }

    #[test]
    fn a_reported_detail_cannot_control_the_terminal_or_the_command(path in "[ -~\x1b\n]{0,20}") {
        let cause = Cause::UnlockMethod(UnlockFailure::ForeignFile { path });
        let found = decode_problem("w", &encode_problem(&cause.problem("text")).unwrap()).unwrap();
        prop_assert!(!found.fix.contains(char::is_control) && found.command.is_empty());
    }
}
