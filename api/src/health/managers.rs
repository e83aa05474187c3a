//! Rules for the managers: the quorum, promotions, and what would happen after a restart.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, counted,
    objects::{Node, NodeRole, NodeState},
    timestamp,
    trust::{
        peer_unlock,
        unlock_key::{self, is_reachable, name_or_id},
    },
};

use super::{Inputs, Refine, absent::node_state, finding, node_subject};

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let managers = state.nodes().filter(|it| it.manager_status.is_some());
    let managers: Vec<&Node> = managers.map(|it| &**it).collect();
    let (total, up) = (
        managers.len(),
        managers.iter().filter(|it| is_reachable(it)).count(),
    );
    let has_spare = up > total / 2 + 1;
    if total == 2 {
        let text = "the cluster has only two managers, so losing either one blocks all changes";
        findings.push(finding(Code::TwoManagers, text));
    }
    if !inputs.has_leader() {
        return;
    }
    if up < total && !has_spare {
        let text = format!(
            "only {up} of {} are reachable, so losing another one blocks all changes",
            counted(total, "manager")
        );
        findings.push(finding(Code::QuorumAtRisk, text));
    }
    findings.extend(state.nodes().filter_map(|it| promotion(it)));
    if state.cluster().is_some_and(|it| unlock_key::is_on(it)) {
        let reports = managers.iter().filter_map(|it| inputs.report(&it.id));
        let mut problems = reports.flat_map(|it| &it.problems);
        let has_spare =
            has_spare && !problems.any(|it| Code::from_name(&it.code) == Code::ManagerLinkDown);
        // This manager is running, even if the leader hasn't recorded that yet.
        let running = managers
            .iter()
            .filter(|it| is_reachable(it) || it.id == inputs.local.node_id);
        findings.extend(running.filter_map(|it| restart(inputs, state, it, has_spare)));
    }
}

fn promotion(node: &Node) -> Option<Finding> {
    let is_waiting = node.spec.as_ref()?.desired_role() == NodeRole::Manager
        && node.manager_status.is_none()
        && node_state(node) == Some(NodeState::Ready);
    is_waiting.then(|| {
        let name = name_or_id(node);
        let text =
            format!("node {name} has the manager role, but hasn't joined the other managers yet");
        let fix = format!("wait a moment, and then see waxseal status on {name}");
        let found = finding(Code::PromotionWaiting, text);
        found.about(node_subject(node)).fix(fix)
    })
}

/// Reports a manager that would need an operator if it restarted at this moment. `has_spare` means
/// that the others would keep the quorum.
fn restart(inputs: &Inputs, state: &State, node: &Node, has_spare: bool) -> Option<Finding> {
    let report = inputs.report(&node.id)?;
    if report.unlock_method_works {
        return None;
    }
    let name = name_or_id(node);
    let (reason, fix) = if peer_unlock::policy(state).is_some() {
        match peer_refusal(inputs, state, node) {
            Some(refusal) => (refusal, "check the policy with waxseal unlock-key peers"),
            None if has_spare => return None,
            None => (
                "the other managers would have no quorum to unlock it".to_owned(),
                "start or add managers, and check that they can reach each other, before you \
                 restart this one",
            ),
        }
    } else if report.has_unlock_method {
        let reason = "its unlock method doesn't provide the current key".to_owned();
        (reason, "see waxseal status on that manager")
    } else {
        let text =
            format!("manager {name} has no unlock method, so a restart needs the unlock key");
        let fix = "set unlock-key-file or unlock-key-command on that manager, or with three or more \
                   managers, run waxseal unlock-key peers --enable";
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

/// Runs the check that the leader would run for this manager's unlock request.
fn peer_refusal(inputs: &Inputs, state: &State, node: &Node) -> Option<String> {
    let key = node.machine.as_ref().map_or(&[][..], |it| &it.public_key);
    let check = |addr| peer_unlock::check(state, &node.id, key, addr, &timestamp(inputs.now));
    let results = peer_unlock::known_addresses(node).map(check);
    let best = results.reduce(|one, other| one.or(other))?;
    best.err().map(|refusal| refusal.to_string())
}
