//! Rules for the node that runs the checks. They need neither a quorum nor the cluster's state.

use waxseal_api_types::{WarningCode as Code, findings::Finding};

use super::{Inputs, Reach, Refine, finding, is_about_reporter};
use crate::cluster::{LocalNode, LocalNodeState, ManagerGroup};

pub(super) fn findings(inputs: &Inputs) -> Vec<Finding> {
    let warnings = inputs.local.warnings.iter().filter(|_| inputs.is_admin());
    // Without a quorum, no manager has a session.
    let lacks_quorum = inputs.group.is_some() && !inputs.has_leader();
    let has_cause = lacks_quorum || inputs.local.is_rejected;
    let warnings = warnings.filter(|it| it.code != Code::NoSession || !has_cause);
    let warnings = warnings.map(|warning| {
        let found = finding(warning.code, &warning.message);
        match warning.code {
            Code::NoSession | Code::RejoinPending => found.about(inputs.own_subject()),
            code if is_about_reporter(code) => found.about(inputs.own_subject()),
            _ => found,
        }
    });
    state(inputs).into_iter().chain(warnings).collect()
}

fn state(inputs: &Inputs) -> Option<Finding> {
    let (local, group, name) = (&inputs.local, inputs.group.as_ref(), &inputs.hostname);
    let is_explained = local.has_warning(Code::NoSession) && inputs.is_admin();
    let (code, text) = match (local.state, group) {
        (LocalNodeState::Inactive, _) => (Code::NotInCluster, format!("{name} isn't in a cluster")),
        (LocalNodeState::Locked, _) => (
            Code::ManagerLocked,
            format!("{name} is locked, so it can't vote or manage its tasks"),
        ),
        (LocalNodeState::Error, _) if inputs.is_admin() => (
            Code::NodeFailed,
            format!("{name} isn't running: {}", local.error),
        ),
        (LocalNodeState::Error, _) => (Code::NodeFailed, format!("{name} isn't running")),
        _ if local.is_rejected => {
            let mut warnings = local.warnings.iter().filter(|_| inputs.is_admin());
            let cause = warnings.find(|it| it.code == Code::NoSession);
            let cause = cause.map_or("no session with a manager", |it| &it.message);
            (Code::NodeRejected, format!("{name} has {cause}"))
        }
        (LocalNodeState::Pending, _) => (
            Code::NodeStarting,
            format!("{name} is starting or joining a cluster"),
        ),
        (LocalNodeState::Active, None) if local.entering => (
            Code::NodeStarting,
            format!("the manager on {name} isn't serving requests yet"),
        ),
        (LocalNodeState::Active, None) if inputs.has_session || is_explained => return None,
        (LocalNodeState::Active, None) => (
            Code::NoSession,
            format!("{name} has no session with a manager"),
        ),
        (LocalNodeState::Active, Some(group)) if group.leader.is_none() => {
            let voters = group.members.iter().filter(|it| it.voter).count();
            let text = format!(
                "{name} can't find a leader, so you can't make changes; {} of {voters} managers must \
                 be up",
                voters / 2 + 1
            );
            (Code::NoQuorum, text)
        }
        (LocalNodeState::Active, Some(_)) => {
            let was_asked = inputs.request.reach != Reach::Local;
            let text = "the leader didn't respond, so the findings may be incomplete or outdated";
            return (was_asked && inputs.reports.as_ref().is_none_or(|it| !it.is_complete))
                .then(|| finding(Code::CheckIncomplete, text));
        }
    };
    let found = finding(code, text).about(inputs.own_subject());
    Some(match next_steps(local, group).as_slice() {
        _ if !inputs.is_admin() => found.fix(format!("see waxseal status on {name}")),
        _ if code == Code::NoQuorum && local.next.is_empty() && has_running_majority(inputs) => found.fix(
            "enough managers are running, so check again in a moment; if there is still no leader, \
             run waxseal status on each manager, and check the network between them",
        ),
        [] => found,
        steps => found.fix(steps.join("; ").replace("the problem above", "that problem")),
    })
}

fn has_running_majority(inputs: &Inputs) -> bool {
    (inputs.group.iter().zip(&inputs.probes)).any(|(group, failed)| {
        let voters = group.members.iter().filter(|it| it.voter);
        let running = voters
            .clone()
            .filter(|it| !failed.contains_key(&it.node_id));
        running.count() > voters.count() / 2
    })
}

/// Returns what an operator can do about this node's state, starting with the harmless steps.
pub(crate) fn next_steps<'a>(local: &'a LocalNode, group: Option<&ManagerGroup>) -> Vec<&'a str> {
    match local.state {
        _ if !local.next.is_empty() => local.next.iter().map(String::as_str).collect(),
        LocalNodeState::Inactive => vec![
            "run waxseal swarm init --autolock to create a cluster on this node; without \
             --autolock, a copy of a manager's disk exposes every key and secret",
            "or run the waxseal swarm join command that waxseal swarm join-token worker prints on \
             a manager",
        ],
        LocalNodeState::Pending => vec![
            "wait while the node retries until a manager accepts it; check that the manager is \
             running, and run waxseal ca status there to check for CA problems",
            "or run waxseal swarm leave --force to stop trying",
        ],
        LocalNodeState::Locked => vec![
            "run waxseal unlock and enter the unlock key; to get the key, run waxseal swarm \
             unlock-key on an unlocked manager; if the key was rotated or autolock was turned off \
             while this manager was offline, use the previous key",
        ],
        LocalNodeState::Error => vec![
            "fix the problem above and restart the daemon",
            "or run waxseal swarm leave --force to leave the cluster; the node must then join \
             again",
        ],
        LocalNodeState::Active if local.entering => vec![
            "wait until the other managers add this manager; a warning appears if something is \
             blocking that",
            "if the manager that this node joined through is offline, run waxseal manager peer \
             HOST:PORT with another manager's address",
            "to make this node a worker instead, run waxseal node demote NODE on another manager",
            "if the managers reject this node, run waxseal swarm leave --force, fix the problem \
             in the warning, and join again",
        ],
        LocalNodeState::Active if group.is_some_and(|group| group.leader.is_none()) => vec![
            "start the other managers and unlock any that are locked; more than half of the \
             managers must be online",
            "if the other managers' addresses changed, run waxseal manager peer HOST:PORT with \
             one of the new addresses",
            "if the other managers are permanently lost, run waxseal swarm init \
             --force-new-cluster on one manager only",
        ],
        LocalNodeState::Active
            if local.warnings.iter().any(|it| {
                it.code == Code::NoSession && it.message.contains("waxseal node returns")
            }) =>
        {
            vec!["on a manager, run waxseal node returns to see why this node can't rejoin"]
        }
        LocalNodeState::Active if group.is_none() && local.has_warning(Code::NoSession) => {
            vec![
                "if all of the managers that this node knows were replaced or moved, run waxseal \
                 manager peer HOST:PORT with the address of a current manager",
            ]
        }
        LocalNodeState::Active => Vec::new(),
    }
}
