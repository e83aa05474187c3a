//! The next steps for a node that isn't working normally, which may have several problems.

use waxseal_cluster::problem::{Attempt, Cause, Obstacle, StartFailure, StateCopy};

use super::{
    membership::{MAKE_WORKER, UNLOCK, failed_node},
    problems::steps,
};
use crate::cluster::{LocalNode, LocalNodeState, ManagerGroup};

const AWAIT_UNLOCK: &str = "wait about 30 seconds if this manager has just restarted, because it \
    is trying to unlock automatically";

/// Returns what an operator can do about this node's state, starting with the harmless steps.
pub(crate) fn next_steps(local: &LocalNode, group: Option<&ManagerGroup>) -> Vec<String> {
    let blocker = blocker(local);
    let mut steps = blocker.map_or_else(|| for_state(local, group), steps);
    if matches!(blocker, None | Some(Cause::Locked { .. })) && local.is_unlocking() {
        let fallback = format!("{UNLOCK} only if the manager stays locked");
        steps.splice(..1, [AWAIT_UNLOCK.to_owned(), fallback]);
    }
    steps
}

/// Returns the cause to fix first, among those that keep the node from working.
pub(crate) fn blocker(local: &LocalNode) -> Option<&Cause> {
    let causes = local.problems.iter().map(|problem| &problem.cause);
    let ranked = causes.filter_map(|cause| Some((rank(cause)?, cause)));
    Some(ranked.min()?.1)
}

/// A cause with a lower rank can explain those with a higher one.
fn rank(cause: &Cause) -> Option<u8> {
    Some(match cause {
        Cause::Failed { .. } | Cause::WrongClock | Cause::ClockBehindLog => 0,
        Cause::Takeover => 1,
        Cause::Locked { .. } | Cause::Loading | Cause::StateAppearedLate => 2,
        Cause::DiskNotMounted { .. } => 3,
        Cause::InDockerSwarm | Cause::AddressMissing { .. } => 4,
        Cause::IdentityInUse => 5,
        Cause::LeftInTakeover | Cause::LeftBehind => 6,
        _ if cause.is_rejection() => 7,
        Cause::Link {
            attempt: Attempt::Session | Attempt::Rejoin,
            obstacle,
            is_manager: false,
        } => match obstacle {
            Obstacle::AwaitsApproval => 8,
            Obstacle::Untrusted | Obstacle::UntrustedIssuer => 9,
            _ => return None,
        },
        Cause::MissedDemotion => 10,
        Cause::JoiningVoter => 11,
        Cause::ManagerNotRunning(failure) if *failure != StartFailure::Other => 12,
        Cause::OverdueManagers(_) => 13,
        _ => return None,
    })
}

/// Returns the steps for a node without a session. If that node needs a certificate or doesn't
/// trust the manager, the failure to get a certificate is the one to fix.
fn for_link(local: &LocalNode) -> Vec<String> {
    let link = |wanted: Attempt| {
        let is_wanted =
            |it: &Cause| matches!(it, Cause::Link { attempt, .. } if *attempt == wanted);
        local.problems.iter().find(|it| is_wanted(&it.cause))
    };
    let (session, rejoin) = (link(Attempt::Session), link(Attempt::Rejoin));
    let first = match session.and_then(|it| it.obstacle()) {
        None => rejoin,
        Some(Obstacle::NeedsCertificate) => rejoin.or(link(Attempt::Renewal)).or(session),
        Some(Obstacle::WrongServer) => rejoin.or(session),
        Some(_) => session,
    };
    first.map(|it| steps(&it.cause)).unwrap_or_default()
}

fn for_state(local: &LocalNode, group: Option<&ManagerGroup>) -> Vec<String> {
    match local.state {
        LocalNodeState::Inactive => steps![
            "run waxseal swarm init --autolock to create a cluster on this node; without \
             --autolock, a copy of a manager's disk exposes every key and secret",
            "or run the waxseal swarm join command that waxseal swarm join-token worker prints on \
             a manager",
            "or run waxseal backup restore FILE if you have lost all of a cluster's managers",
        ],
        LocalNodeState::Pending => steps![
            "wait while the node retries until a manager accepts it; check that the manager is \
             running, and run waxseal ca status there to check for CA problems",
            "or run waxseal swarm leave --force to stop trying",
        ],
        LocalNodeState::Locked => steps![UNLOCK],
        LocalNodeState::Error => failed_node(StartFailure::Other, &StateCopy::None),
        LocalNodeState::Active if local.entering => steps![
            "wait until the other managers add this manager; a warning appears if something is \
             blocking that",
            "if the manager that this node joined through is offline, run waxseal manager peer \
             HOST:PORT with another manager's address",
            MAKE_WORKER,
            "if the managers reject this node, run waxseal swarm leave --force, fix the problem \
             in the warning, and join again",
        ],
        LocalNodeState::Active if group.is_some_and(|group| group.leader.is_none()) => steps![
            "run waxseal status on another manager, because this manager may be cut off while the \
             others still work; if the other manager has a leader, use it, and repair this \
             manager's network",
            "otherwise, start the other managers, unlock any that are locked, and check the \
             network; more than half of the managers must be online and able to reach each other",
            "if the other managers' addresses changed, or the cluster was restored, run waxseal \
             manager peer HOST:PORT with a current manager's address",
            "if the other managers are permanently lost, run waxseal swarm init \
             --force-new-cluster on one manager only",
        ],
        LocalNodeState::Active => for_link(local),
    }
}
