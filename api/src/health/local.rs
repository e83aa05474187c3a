//! Rules for the node that runs the checks. They need neither a quorum nor the cluster's state.

use waxseal_api_types::{WarningCode as Code, findings::Finding};
use waxseal_cluster::State;

use super::{
    Inputs, Reach, Refine, Situation, finding, is_about_reporter, next_steps, node_subject, subject,
};
use crate::cluster::{LocalNodeState, Warning};

pub(super) fn findings(inputs: &Inputs, cluster: Option<&State>) -> Vec<Finding> {
    let warnings = inputs.local.warnings.iter().filter(|_| inputs.is_admin());
    // Without a quorum, no manager has a session.
    let lacks_quorum = inputs.group.is_some() && !inputs.has_leader();
    let has_cause = lacks_quorum || inputs.local.is_rejected;
    let warnings = warnings.filter(|warning| warning.code != Code::NoSession || !has_cause);
    let warnings = warnings.map(|warning| from_warning(inputs, cluster, warning));
    state(inputs, cluster).into_iter().chain(warnings).collect()
}

fn from_warning(inputs: &Inputs, cluster: Option<&State>, warning: &Warning) -> Finding {
    let (local, code) = (&inputs.local, warning.code);
    let mut found = finding(code, &warning.message);
    found.severity = warning.severity.unwrap_or(found.severity);
    let is_about_node = matches!(
        code,
        Code::NoSession | Code::RejoinPending | Code::RaftDiskFull | Code::RaftLogProblem
    );
    if !warning.node_id.is_empty() {
        let (id, node) = (
            &warning.node_id,
            cluster.and_then(|state| state.node(&warning.node_id)),
        );
        found =
            found.about(node.map_or_else(|| subject("node", id, id), |node| node_subject(node)));
    } else if is_about_node || is_about_reporter(code) {
        found = found.about(inputs.own_subject());
    }
    match code {
        _ if !warning.fix.is_empty() => found.fix(&warning.fix),
        Code::NoSession | Code::ManagerLeftBehind | Code::ManagerIdentityInUse => {
            with_next_steps(inputs, found)
        }
        Code::RejoinPending if local.situation == Some(Situation::NeedsRejoin) => {
            with_next_steps(inputs, found)
        }
        Code::UnlockMethodFailing if local.is_unlocking() => with_next_steps(inputs, found),
        Code::UnlockMethodFailing if local.state == LocalNodeState::Locked => found.fix(
            "unlock this manager with waxseal unlock; repair the method only if this warning \
             remains once a majority of the managers is unlocked",
        ),
        Code::UnlockMethodFailing if inputs.group.is_some() && !inputs.has_leader() => found.fix(
            "start and unlock a majority of the managers; repair the method only if this warning \
             remains after that",
        ),
        Code::PeerUnlockUnavailable if local.remote_managers.len() < 3 => found
            .run(&["swarm", "join-token", "manager"])
            .fix("run waxseal swarm join-token manager, and add managers until there are three"),
        _ => found,
    }
}

fn with_next_steps(inputs: &Inputs, finding: Finding) -> Finding {
    match next_steps(&inputs.local, inputs.group.as_ref()).as_slice() {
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
            let cause = warnings.find(|warning| warning.code == Code::NoSession);
            let cause = cause.map_or("no session with a manager", |warning| &warning.message);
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
            let voters = group.members.iter().filter(|member| member.voter).count();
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
        && local.situation.is_none()
        && has_running_majority(inputs, &[])
    {
        found.fix(election_fix(inputs, cluster))
    } else {
        with_next_steps(inputs, found)
    })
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
