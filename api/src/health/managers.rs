//! Rules for the managers: the quorum, promotions, and what would happen after a restart.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
    managers::Quorum,
};
use waxseal_cluster::{
    State, counted,
    objects::{Node, NodeRole, NodeState},
    timestamp,
    trust::{
        peer_unlock::{self, PeerUnlockRefusal},
        unlock_key::{self, is_reachable},
    },
};

use super::{Inputs, Refine, finding, node_subject};

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let (total, up) = count(state);
    if total == 2 {
        let text = "the cluster has only two managers, so losing either one blocks all changes";
        findings.push(finding(Code::TwoManagers, text));
    }
    if !inputs.has_leader() {
        return;
    }
    if Quorum::of(total).is_at_risk(up) {
        let text = format!(
            "only {up} of {} are reachable, so losing another one blocks all changes",
            counted(total, "manager")
        );
        findings.push(finding(Code::QuorumAtRisk, text));
    }
    findings.extend(state.nodes().filter_map(|it| promotion(state, it)));
    if state.cluster().is_some_and(|it| unlock_key::is_on(it)) {
        // This manager is running, even if the leader hasn't recorded that yet.
        let running =
            managers(state).filter(|node| is_reachable(node) || node.id == inputs.local.node_id);
        findings.extend(running.filter_map(|node| restart(inputs, state, node)));
    }
}

fn managers(state: &State) -> impl Iterator<Item = &Node> {
    let nodes = state.nodes().map(|node| &**node);
    nodes.filter(|node| node.manager_status.is_some())
}

/// Returns the number of managers, and how many of them are reachable.
fn count(state: &State) -> (usize, usize) {
    let up = managers(state).filter(|node| is_reachable(node));
    (managers(state).count(), up.count())
}

fn promotion(state: &State, node: &Node) -> Option<Finding> {
    let is_waiting = node.spec().desired_role() == NodeRole::Manager
        && node.manager_status.is_none()
        && node.status().state() == NodeState::Ready;
    is_waiting.then(|| {
        let name = state.node_label(node);
        let text =
            format!("node {name} has the manager role, but hasn't joined the other managers yet");
        finding(Code::PromotionWaiting, text).about(node_subject(node))
    })
}

/// Reports a manager that would need an operator if it restarted at this moment. This is the result
/// of `waxseal unlock --check`.
fn restart(inputs: &Inputs, state: &State, node: &Node) -> Option<Finding> {
    let report = inputs.report(&node.id)?;
    if report.unlock_method_works {
        return None;
    }
    let name = state.node_label(node);
    let (reason, fix) = if peer_unlock::policy(state).is_some() {
        peer_obstacle(inputs, state, node)?
    } else if report.has_unlock_method {
        let reason = "its unlock method doesn't provide the current key".to_owned();
        (
            reason,
            "repair its key file or key command before you restart it",
        )
    } else {
        let text =
            format!("manager {name} has no unlock method, so a restart needs the unlock key");
        let fix = if count(state).0 < 3 {
            "set unlock-key-file or unlock-key-command on that manager, or add managers until \
             there are three and run waxseal unlock-key peers --enable"
        } else {
            "run waxseal unlock-key peers --enable, or set unlock-key-file or unlock-key-command \
             on that manager"
        };
        let severity = if inputs.request.production {
            Severity::Warning
        } else {
            Severity::Notice
        };
        let found = finding(Code::ManagerWouldStayLocked, text).about(node_subject(node));
        return Some(found.severity(severity).fix(fix));
    };
    let text = format!("manager {name} would stay locked after a restart: {reason}");
    let found = finding(Code::ManagerWouldStayLocked, text);
    Some(found.about(node_subject(node)).fix(fix))
}

/// Returns true if the other managers would unlock this one if it restarted at this moment.
pub(super) fn peers_would_unlock(inputs: &Inputs, state: &State) -> bool {
    let node = state.node(&inputs.local.node_id);
    peer_unlock::policy(state).is_some()
        && node.is_some_and(|node| peer_obstacle(inputs, state, node).is_none())
}

/// Returns the reason why the other managers wouldn't unlock a manager, and the fix.
fn peer_obstacle(inputs: &Inputs, state: &State, node: &Node) -> Option<(String, &'static str)> {
    if let Some(refusal) = peer_refusal(inputs, state, node) {
        let fix = match refusal {
            PeerUnlockRefusal::TooOften(_) => {
                "wait a day before you restart it, or raise the limit with waxseal unlock-key \
                 peers --enable --per-day COUNT"
            }
            _ => {
                "keep that manager running until it has enrolled; if the policy excludes it, \
                 change the policy with waxseal unlock-key peers --enable"
            }
        };
        return Some((refusal.to_string(), fix));
    }
    let reports = managers(state).filter_map(|node| inputs.report(&node.id));
    let mut problems = reports.flat_map(|report| &report.problems);
    let has_broken_link =
        problems.any(|problem| Code::from_name(&problem.code) == Code::ManagerLinkDown);
    let (total, up) = count(state);
    (has_broken_link || up <= Quorum::of(total).needed).then(|| {
        let reason = "the other managers would have no quorum to unlock it";
        let fix = "start or add managers, and check that they can reach each other, before you \
                   restart this one";
        (reason.to_owned(), fix)
    })
}

/// Runs the check that the leader would run for this manager's unlock request.
fn peer_refusal(inputs: &Inputs, state: &State, node: &Node) -> Option<PeerUnlockRefusal> {
    let key = node.machine.as_ref().map_or(&[][..], |it| &it.public_key);
    let check = |addr| peer_unlock::check(state, &node.id, key, addr, &timestamp(inputs.now));
    let results = peer_unlock::known_addresses(node).map(check);
    let best = results.reduce(|one, other| one.or(other))?;
    best.err()
}
