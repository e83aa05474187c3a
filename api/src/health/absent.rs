//! Rules for nodes that aren't connected.

use time::{Duration, OffsetDateTime};
use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, awaits_approval, date_time, hostname,
    objects::{Availability, Node, NodeRole, NodeState, Reachability},
    plan::is_revoked,
    trust::absence::{Lockout, lockout},
};

use super::{Inputs, Refine, finding, lockout_step, node_subject, time};

/// Maximum time to detect that a node has left. Its host may join again during this delay.
const MAX_DETECTION_DELAY: Duration = Duration::seconds(20);
/// A node's removal can't be undone, so it is suggested only after the node has been down for this
/// long. That leaves time for a reboot or an unlock.
const REMOVAL_DELAY: Duration = Duration::HOUR;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    /// The node has been in a different swarm since `--force-new-cluster`.
    JoinThisSwarm,
    Start,
    /// The node's certificate was revoked.
    JoinAgain,
    /// The node's host has joined again as a new node.
    RemoveRecord,
}

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let members = inputs.group.as_ref().map_or(&[][..], |it| &it.members);
    // While both halves of a split cluster have a leader, don't advise abandoning either one.
    let is_split = inputs.local.has_code(Code::SplitCluster);
    for node in state.nodes().filter(|node| !awaits_approval(node)) {
        let is_member = members.iter().any(|member| member.node_id == node.id);
        let found = match (&inputs.probes, remedy(state, node, inputs.now)) {
            // Without a leader, the recorded state of a manager is outdated.
            (Some(probes), _) if is_member => probes
                .get(&node.id)
                .map(|problem| unresponsive(state, node, problem)),
            (None, _) if is_member && !inputs.has_leader() => None,
            (_, Some(Remedy::JoinThisSwarm)) if is_split => None,
            (_, Some(remedy)) => Some(describe(state, remedy, node, inputs.now)),
            (_, None) => reconnecting(state, node).filter(|_| inputs.has_leader()),
        };
        findings.extend(found.map(|finding| finding.about(node_subject(node))));
    }
}

fn unresponsive(state: &State, node: &Node, cause: &str) -> Finding {
    let name = state.node_label(node);
    let text = format!("manager {name} is not responding to this manager: {cause}");
    let found = finding(Code::NodeDown, text).run(&["manager", "ls"]);
    found.fix(format!(
        "{}; if it is running, check the network and the firewalls",
        start(state, node)
    ))
}

/// The leader waits for such a node, and then marks it as down.
fn reconnecting(state: &State, node: &Node) -> Option<Finding> {
    (node.status().state() != NodeState::Ready).then(|| {
        let name = state.node_label(node);
        let found = finding(
            Code::NodeReconnecting,
            format!("node {name} isn't connected yet"),
        );
        let fix = format!("wait for {name}, or check its daemon");
        found.fix(fix).in_progress()
    })
}

fn remedy(state: &State, node: &Node, now: OffsetDateTime) -> Option<Remedy> {
    let parted = node.parted_at.is_some();
    if !parted && !is_down(node) && !is_unreachable(node) {
        return None;
    }
    let revoked = is_revoked(state, node, now);
    // Unlike an outage, a cluster split or a revocation is recorded without any delay.
    let found_after = if parted || revoked {
        Duration::ZERO
    } else {
        MAX_DETECTION_DELAY
    };
    Some(if was_replaced(state, node, found_after) {
        Remedy::RemoveRecord
    } else if parted {
        Remedy::JoinThisSwarm
    } else if revoked {
        Remedy::JoinAgain
    } else {
        Remedy::Start
    })
}

fn is_down(node: &Node) -> bool {
    node.status().state() == NodeState::Down
}

/// Returns true for a manager that the leader can't reach, which is detected before the node is
/// marked as down.
fn is_unreachable(node: &Node) -> bool {
    let status = node.manager_status.as_ref();
    status
        .is_some_and(|status| !status.leader && status.reachability() == Reachability::Unreachable)
}

/// Returns true if the same host has joined again with a different ID since this node was lost. The
/// loss may have been detected up to `found_after` late.
fn was_replaced(state: &State, node: &Node, found_after: Duration) -> bool {
    let addr = |node: &Node| node.status.as_ref().map(|status| status.addr.clone());
    // Several daemons may run on one host with different ports.
    let port = |node: &Node| {
        node.manager_status
            .as_ref()
            .map(|status| status.addr.clone())
    };
    let is_other =
        |other: &Node| port(node).is_some_and(|own| port(other).is_some_and(|port| port != own));
    let lost = node.parted_at.as_ref().or(node.state_since.as_ref());
    let Some(lost) = lost.and_then(date_time) else {
        return false;
    };
    let joined = |other: &Node| other.meta().created_at.as_ref().and_then(date_time);
    !hostname(node).is_empty()
        && state.nodes().any(|other| {
            other.id != node.id
                && hostname(other) == hostname(node)
                && addr(other) == addr(node)
                && !is_other(other)
                && other.status().state() == NodeState::Ready
                && joined(other).is_some_and(|joined| joined > lost - found_after)
        })
}

fn start(state: &State, node: &Node) -> String {
    let name = state.node_label(node);
    match node.manager_status {
        Some(_) => format!("start {name}, or run waxseal unlock on it if it is locked"),
        // The field is set from a recovery until the node's next session.
        None if node.unsaved_values.is_some() => format!(
            "start {name}; if it is running, run waxseal status on it, because it hasn't connected \
             since the recovery and may need waxseal node rejoin"
        ),
        // A node that can't finish its promotion loses its session.
        None if node.spec().desired_role() == NodeRole::Manager => format!(
            "start {name}; if it is running, run waxseal status on it, because it hasn't finished \
             its promotion; to make it a worker again, demote it"
        ),
        None => format!("start {name}"),
    }
}

fn describe(state: &State, remedy: Remedy, node: &Node, now: OffsetDateTime) -> Finding {
    let (name, id) = (state.node_label(node), &*node.id);
    // A manager that was left behind isn't marked as down right away.
    let remove: &[&str] = if is_down(node) {
        &["node", "rm", id]
    } else {
        &["node", "rm", "--force", id]
    };
    let removal = match node.role() {
        NodeRole::Manager => format!(
            "waxseal node demote {id}, then waxseal {}",
            remove.join(" ")
        ),
        NodeRole::Worker => format!("waxseal {}", remove.join(" ")),
    };
    let rejoin = format!("run waxseal swarm leave --force on {name}, then join it");
    match remedy {
        Remedy::JoinThisSwarm => {
            let text =
                format!("node {name} has been in a different swarm since --force-new-cluster");
            let fix = format!("{rejoin} to this swarm; if it is permanently gone, run {removal}");
            finding(Code::NodeInOtherCluster, text).fix(fix)
        }
        Remedy::JoinAgain => {
            let text = format!("the certificate of {name} was revoked");
            let fix = format!("{rejoin} again; to remove the old record, run {removal}");
            finding(Code::NodeRevoked, text).fix(fix)
        }
        Remedy::RemoveRecord => {
            let text =
                format!("node {name} joined again with a new ID, and its old record remains");
            let found = finding(Code::NodeReplaced, text);
            match node.role() {
                NodeRole::Manager => found.run(&["node", "demote", id]),
                NodeRole::Worker => found.run(remove),
            }
            .fix(format!("run {removal}"))
        }
        Remedy::Start => down(state, node, &removal, now),
    }
}

fn down(state: &State, node: &Node, removal: &str, now: OffsetDateTime) -> Finding {
    let name = state.node_label(node);
    let since = node.state_since.as_ref().and_then(date_time);
    let mut fix = start(state, node);
    let mut text = match since.filter(|_| is_down(node)) {
        Some(since) => {
            if now - since >= REMOVAL_DELAY {
                fix = format!("{fix}; if it is permanently gone, run {removal}");
            }
            format!("node {name} has been down since {}", time(since))
        }
        None => format!("node {name} is not responding"),
    };
    if let Some(Lockout { reason, way_back }) = lockout(state, node, now)
        && let Some(step) = lockout_step(node, way_back)
    {
        (text, fix) = (format!("{text}, and {reason}"), step.replace('`', ""));
    }
    let found = finding(Code::NodeDown, text).fix(fix);
    // A drained worker is down for maintenance.
    let is_drained = node.spec().availability() == Availability::Drain;
    if is_drained && node.manager_status.is_none() {
        let is_recent = since.is_some_and(|since| now - since < REMOVAL_DELAY);
        found.severity(if is_recent {
            Severity::Notice
        } else {
            Severity::Warning
        })
    } else {
        found
    }
}
