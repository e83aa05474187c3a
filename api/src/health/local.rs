//! Rules for the node that runs the checks. They need neither a quorum nor the cluster's state.

use waxseal_api_types::{Warning, WarningCode as Code, findings::Finding, managers::Quorum};
use waxseal_cluster::{State, problem::Problem};

use super::{Inputs, Reach, Refine, catalog, finding, next_steps, node_subject, subject};
use crate::cluster::{LocalNode, LocalNodeState, ManagerGroup, NodeControl};

pub(super) fn findings(inputs: &Inputs, cluster: Option<&State>) -> Vec<Finding> {
    let (local, group) = (&inputs.local, inputs.group.as_ref());
    // Without a quorum, no manager has a session.
    let has_cause = (group.is_some() && !inputs.has_leader()) || local.is_rejected();
    let problems = local.problems.iter().filter(|_| inputs.is_admin());
    let problems = problems.filter_map(|problem| {
        let found = describe(local, group, problem)?;
        Some(attribute(inputs, cluster, problem, found))
    });
    let problems = problems.filter(|found| found.code != Code::NoSession || !has_cause);
    state(inputs, cluster).into_iter().chain(problems).collect()
}

/// Returns this node's problems in the form that `/info`, its status, and its health check use.
pub(crate) fn local_warnings(node: &dyn NodeControl, local: &LocalNode) -> Vec<Warning> {
    if local.problems.is_empty() {
        return Vec::new();
    }
    let group = node.managers();
    let warning = |it| Some(to_warning(it, describe(local, group.as_ref(), it)?));
    local.problems.iter().filter_map(warning).collect()
}

/// Converts a problem whose fix doesn't depend on this node's state.
pub(crate) fn warning(problem: &Problem) -> Option<Warning> {
    Some(to_warning(problem, catalog::describe(problem)?))
}

fn to_warning(problem: &Problem, found: Finding) -> Warning {
    Warning {
        code: found.code,
        message: found.explanation,
        fix: found.fix,
        node_id: problem.node_id.clone().unwrap_or_default(),
        severity: (!problem.deadlines.is_empty()).then_some(found.severity),
    }
}

/// Returns the finding for a problem, taking into account that another problem may be its cause.
fn describe(local: &LocalNode, group: Option<&ManagerGroup>, problem: &Problem) -> Option<Finding> {
    let found = catalog::describe(problem)?;
    let first = match found.code {
        Code::NoSession => return Some(with_next_steps(local, group, found)),
        Code::UnlockMethodFailing if local.is_unlocking() => next_steps(local, group).join("; "),
        Code::UnlockMethodFailing if local.state == LocalNodeState::Locked => {
            "unlock this manager with waxseal unlock; repair the method only if this warning \
             remains once a majority of the managers is unlocked"
                .to_owned()
        }
        Code::UnlockMethodFailing if group.is_some_and(|group| group.leader.is_none()) => {
            "start and unlock a majority of the managers; repair the method only if this warning \
             remains after that"
                .to_owned()
        }
        _ => return Some(found),
    };
    let steps = [vec![first], catalog::specific_steps(&problem.cause)];
    Some(found.fix(steps.concat().join("; ")))
}

/// Sets the node that a finding is about, unless it's about the cluster.
fn attribute(
    inputs: &Inputs,
    cluster: Option<&State>,
    problem: &Problem,
    found: Finding,
) -> Finding {
    let is_about_node = matches!(
        found.code,
        Code::NoSession | Code::RejoinPending | Code::RaftDiskFull | Code::RaftLogProblem
    );
    match &problem.node_id {
        Some(id) => {
            let node = cluster.and_then(|state| state.node(id));
            found.about(node.map_or_else(|| subject("node", id, id), |node| node_subject(node)))
        }
        None if is_about_node || catalog::is_about_reporter(found.code) => {
            found.about(inputs.own_subject())
        }
        None => found,
    }
}

fn with_next_steps(local: &LocalNode, group: Option<&ManagerGroup>, finding: Finding) -> Finding {
    match next_steps(local, group).as_slice() {
        [] => finding,
        steps => finding.fix(steps.join("; ")),
    }
}

fn state(inputs: &Inputs, cluster: Option<&State>) -> Option<Finding> {
    let (local, group, name) = (
        &inputs.local,
        inputs.group.as_ref(),
        inputs.own_name(cluster),
    );
    let is_explained = local.has_code(Code::NoSession) && inputs.is_admin();
    let (code, text) = match (local.state, group) {
        (LocalNodeState::Inactive, _) => (Code::NotInCluster, format!("{name} isn't in a cluster")),
        (LocalNodeState::Locked, _) => (
            Code::ManagerLocked,
            format!("{name} is locked, so it can't vote or manage its tasks"),
        ),
        (LocalNodeState::Error, _) if inputs.is_admin() => (
            Code::NodeFailed,
            format!("{name} isn't running: {}", local.cause_of_error()),
        ),
        (LocalNodeState::Error, _) => (Code::NodeFailed, format!("{name} isn't running")),
        _ if local.is_rejected() => {
            let mut problems = local.problems.iter().filter(|_| inputs.is_admin());
            let text = match problems.find(|problem| problem.cause.is_rejection()) {
                Some(problem) => format!("{name} can't work with the managers: {problem}"),
                None => format!("the managers reject {name}"),
            };
            (Code::NodeRejected, text)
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
            (Code::NoQuorum, no_leader(inputs, group, &name))
        }
        (LocalNodeState::Active, Some(_)) => {
            let was_asked = inputs.request.reach != Reach::Local;
            let text = "the leader didn't respond, so the findings may be incomplete or outdated";
            return (was_asked && inputs.reports.as_ref().is_none_or(|it| !it.is_complete))
                .then(|| finding(Code::CheckIncomplete, text));
        }
    };
    let mut found = finding(code, text).about(inputs.own_subject());
    // A worker that is being promoted keeps working, and the quorum doesn't depend on it yet.
    let is_manager = (local.remote_managers.iter()).any(|(id, _)| *id == local.node_id);
    if local.state == LocalNodeState::Active && local.entering && inputs.has_session && !is_manager
    {
        found = found.in_progress();
    }
    Some(if !inputs.is_admin() {
        found.fix(format!(
            "ask an administrator to run waxseal doctor on {name}"
        ))
    } else if code == Code::NoQuorum
        && catalog::blocker(local).is_none()
        && has_running_majority(inputs, &[])
    {
        found.fix(election_fix(inputs, cluster))
    } else {
        with_next_steps(local, group, found)
    })
}

/// A manager that is cut off sees the same thing as one whose peers are all down, so this makes no
/// claim about the rest of the cluster.
fn no_leader(inputs: &Inputs, group: &ManagerGroup, name: &str) -> String {
    let voters = group.members.iter().filter(|member| member.voter).count();
    let majority = Quorum::of(voters).needed;
    let what = if inputs.probes.is_none() || has_running_majority(inputs, &[]) {
        "can't find a leader"
    } else {
        "can't reach enough of the other managers"
    };
    let others = if voters > majority {
        ", but the other managers may still work"
    } else {
        ""
    };
    format!(
        "{name} {what}, so you can't make changes through it{others}; {majority} of {voters} \
         managers must be up and connected"
    )
}

/// Returns the fix for managers that are running but have no leader.
fn election_fix(inputs: &Inputs, cluster: Option<&State>) -> String {
    let name = |id: &String| {
        let label = cluster.and_then(|state| Some(state.node_label(state.node(id)?)));
        label.unwrap_or_else(|| id.clone())
    };
    let is_running = |id: &String| inputs.probes.iter().all(|failed| !failed.contains_key(id));
    let slow = inputs.group.iter().flat_map(|group| &group.slow_disks);
    let slow: Vec<_> = slow.filter(|id| is_running(id)).collect();
    if has_running_majority(inputs, &slow) {
        return "enough managers are running, so check again in a moment; if there is still no \
                leader, run waxseal status on each manager, and check the network between them"
            .to_owned();
    }
    let mut slow: Vec<_> = slow.into_iter().map(name).collect();
    slow.sort();
    format!(
        "enough managers are running, but slow disks on {} delay the election; reduce the load on \
         those disks, or use faster ones",
        slow.join(", ")
    )
}

fn has_running_majority(inputs: &Inputs, except: &[&String]) -> bool {
    (inputs.group.iter().zip(&inputs.probes)).any(|(group, failed)| {
        let voters = group.members.iter().filter(|member| member.voter);
        let running = voters
            .clone()
            .filter(|it| !failed.contains_key(&it.node_id) && !except.contains(&&it.node_id));
        running.count() > voters.count() / 2
    })
}
