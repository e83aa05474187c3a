//! Rules for connected nodes: their own reports, engines, clocks, and versions.

use std::collections::BTreeSet;

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    FEATURE_LEVEL, PREVIOUS_RELEASE, State, counted, is_outdated, is_waxseal_node,
    objects::{Node, NodeState},
    oldest_level,
    plan::{
        LABEL_VERSION, PLUGIN_ENGINE_LOST, PLUGIN_ENGINE_OFFLINE, PLUGIN_ISOLATED,
        PLUGIN_NO_OVERLAY, has_limitation,
    },
    reported_feature_level,
};

use super::{Inputs, Refine, expirations, finding, node_subject, report::decode_problem};

/// A clock offset from this many seconds is a warning.
const CLOCK_WARNING_SECS: u64 = 10;
/// A node whose clock is this far behind rejects new certificates for services.
const CLOCK_CRITICAL_SECS: u64 = 5 * 60;

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    for node in state.nodes() {
        if node.status().state() != NodeState::Ready {
            continue;
        }
        let report = inputs.report(&node.id).filter(|_| inputs.is_admin());
        let has = |code: Code| {
            let mut problems = report.iter().flat_map(|report| &report.problems);
            problems.any(|problem| Code::from_name(&problem.code) == code)
        };
        let (name, mut found) = (state.node_label(node), Vec::new());
        if let Some(report) = report.filter(|_| node.id != inputs.local.node_id) {
            found.extend(
                report
                    .problems
                    .iter()
                    .filter_map(|it| decode_problem(&name, it)),
            );
            found.extend(expirations::api_certificate(inputs, report, &name));
        }
        let is_explained = has(Code::EngineUnavailable) || has(Code::EngineLiveRestore);
        found.extend(engine(node, &name).filter(|_| !is_explained));
        // Nodes can't report a new version until the cluster accepts changes.
        if state.feature_level() >= oldest_level(FEATURE_LEVEL) {
            found.extend(outdated(node, &name));
        }
        if !has(Code::ClockSkew) {
            found.extend(clock(inputs, node, &name));
        }
        findings.extend(found.into_iter().map(|it| it.about(node_subject(node))));
    }
    findings.extend(versions(state));
}

fn engine(node: &Node, name: &str) -> Option<Finding> {
    let (_, problem) = [
        (
            PLUGIN_ENGINE_LOST,
            "is not responding, and its containers may still be running",
        ),
        (PLUGIN_ENGINE_OFFLINE, "isn't connected to its daemon"),
        (PLUGIN_NO_OVERLAY, "can't create overlay networks"),
        (
            PLUGIN_ISOLATED,
            "can't reach other hosts over overlay networks",
        ),
    ]
    .into_iter()
    .find(|(plugin, _)| has_limitation(node, plugin))?;
    let text = format!("the Docker Engine on {name} {problem}");
    Some(finding(Code::EngineUnavailable, text))
}

fn clock(inputs: &Inputs, node: &Node, name: &str) -> Option<Finding> {
    let reports = inputs.reports.as_ref()?;
    let ahead_millis = match reports.nodes.get(&node.id) {
        Some(report) => report.ahead_millis,
        None if is_waxseal_node(node) => return None,
        // A stock engine's reports can arrive late, which looks like a clock that is behind.
        None => node.clock.as_ref()?.ahead_millis.max(0),
    };
    let mut found = skew(ahead_millis, name)?;
    if !is_waxseal_node(node) {
        found.fix += "; to update this result, restart the engine and run a task on it";
    }
    Some(found)
}

/// Checks a worker's own clock, using the offset that the leader last measured.
pub(super) fn own_clock(inputs: &Inputs) -> Option<Finding> {
    let found = skew(inputs.own_report.ahead_millis, &inputs.hostname)?;
    inputs
        .has_session
        .then(|| found.about(inputs.own_subject()))
}

fn skew(ahead_millis: i64, name: &str) -> Option<Finding> {
    let seconds = ahead_millis.unsigned_abs() / 1000;
    let severity = match seconds {
        ..CLOCK_WARNING_SECS => return None,
        CLOCK_WARNING_SECS..CLOCK_CRITICAL_SECS => Severity::Warning,
        _ => Severity::Critical,
    };
    let direction = if ahead_millis > 0 {
        "ahead of"
    } else {
        "behind"
    };
    let offset = counted(seconds, "second");
    let text = format!("the clock on {name} is {offset} {direction} the leader's");
    let fix = format!("synchronize the clocks on {name} and the leader");
    Some(finding(Code::ClockSkew, text).severity(severity).fix(fix))
}

fn outdated(node: &Node, name: &str) -> Option<Finding> {
    is_outdated(node).then(|| {
        let text = format!(
            "{name} runs a version of Waxseal from before {PREVIOUS_RELEASE}, so it keeps its tasks \
             but gets no new or changed ones"
        );
        finding(Code::MixedVersions, text).fix(format!("upgrade Waxseal on {name}"))
    })
}

/// Managers of different versions hold back features. An older worker is only worth a notice.
fn versions(state: &State) -> Option<Finding> {
    let version = |node: &Node| {
        let level = reported_feature_level(node)?;
        let labels = &node.description.as_ref()?.engine.as_ref()?.labels;
        let version = labels
            .get(LABEL_VERSION)
            .map_or("an earlier version", |version| version);
        Some(format!("{version} (feature level {level})"))
    };
    let nodes = || {
        state
            .nodes()
            .filter(|node| node.status().state() != NodeState::Down)
    };
    // An outdated node has its own finding.
    let supported = nodes().filter(|node| !is_outdated(node));
    let all: BTreeSet<_> = supported.filter_map(|node| version(node)).collect();
    let managers = state.nodes().filter(|node| node.manager_status.is_some());
    let of_managers: BTreeSet<_> = managers.filter_map(|node| version(node)).collect();
    let (who, versions, severity) = match (of_managers.len(), all.len()) {
        (2.., _) => ("managers", of_managers, Severity::Warning),
        (_, 2..) => ("nodes", all, Severity::Notice),
        _ => return None,
    };
    let versions = match Vec::from_iter(versions) {
        many if many.len() > 4 => format!("{} different versions", many.len()),
        few => few.join(" and "),
    };
    Some(finding(Code::MixedVersions, format!("the {who} run {versions}")).severity(severity))
}
