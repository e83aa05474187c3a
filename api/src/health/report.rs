//! Sends a node's problems to the leader, and turns them back into findings.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    Refusal, State, escape_for_display,
    objects::{Node, NodeProblem},
    problem::{Cause, Problem},
    trust::unlock_key::name_or_id,
};

use super::{catalog, finding, gather::should_report};
use crate::cluster::{ClusterError, Store};

/// A node reports with each heartbeat, so an operator's change normally shows within this time.
const REPORT_DELAY: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the problems that only this node knows about, for its report.
pub fn reportable(problems: &[Problem]) -> Vec<NodeProblem> {
    let is_own = |it: &&Problem| catalog::code(&it.cause).is_some_and(catalog::is_about_reporter);
    problems
        .iter()
        .filter(is_own)
        .filter_map(encode_problem)
        .collect()
}

/// Converts a problem for a report. The code and severity let a leader that doesn't know the cause
/// show the problem too.
pub fn encode_problem(problem: &Problem) -> Option<NodeProblem> {
    let found = catalog::describe(problem)?;
    Some(NodeProblem {
        code: found.code.name(),
        message: found.explanation,
        severity: found.severity.name().to_owned(),
        cause: problem.cause.encode(),
    })
}

/// Returns the finding for a problem that a node reported, or `None` if nodes aren't allowed to
/// report that code. The node controls its report, so the finding keeps the code's usual command.
pub(super) fn decode_problem(name: &str, problem: &NodeProblem) -> Option<Finding> {
    let code = Code::from_name(&problem.code);
    let mut found = finding(code, format!("node {name} reports: {}", problem.message));
    found.severity = Severity::from_name(&problem.severity).unwrap_or(found.severity);
    let cause = Cause::decode(&problem.cause).filter(|it| catalog::code(it) == Some(code));
    let steps = cause.iter().flat_map(catalog::specific_steps);
    let steps = Vec::from_iter(steps).join("; ");
    if !steps.is_empty() {
        let place = if cause.as_ref().is_some_and(catalog::is_fixed_elsewhere) {
            ""
        } else {
            "on that node: "
        };
        found.fix = format!("{place}{}", escape_for_display(&steps, &[]));
    }
    catalog::is_about_reporter(code).then_some(found)
}

/// Rejects a promotion if the worker has reported that it can't become a manager. Otherwise, the
/// worker would lose its session and its tasks.
pub(crate) async fn check_promotion(store: &dyn Store, node: &Node) -> Result<(), ClusterError> {
    let deadline = Instant::now() + REPORT_DELAY;
    loop {
        let reports = store.node_reports().await?;
        let report = reports.iter().find(|report| report.node_id == node.id);
        let problem = report.and_then(|report| report.promotion_problem.as_ref());
        let found = problem.and_then(|it| decode_problem(name_or_id(node), it));
        // A node that has just joined sends its first report in a moment.
        let is_due = |state: &State| {
            (state.node(&node.id)).is_some_and(|it| it.description.is_none() || should_report(it))
        };
        let is_awaited = report.is_none() && !reports.is_empty() && store.read(is_due).await?;
        if (found.is_none() && !is_awaited) || Instant::now() >= deadline {
            let reject = |it: Finding| Refusal::precondition(it.explanation).hint(it.fix);
            return found.map_or(Ok(()), |found| Err(reject(found).into()));
        }
        sleep(POLL_INTERVAL).await;
    }
}
