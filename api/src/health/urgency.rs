//! Decides how serious it is that work is unfinished, or is being retried.
//!
//! A finding is critical if something is broken now, and Waxseal won't repair it in time. It is a
//! warning if the operator must act before long. Work that is going as planned is at most a notice,
//! and so is a retry with plenty of time left.

use prost_types::Timestamp;
use time::Duration;
use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, date_time, is_final,
    objects::{Availability, NodeRole},
    plan::is_engine_joining,
    trust::{
        change_policy,
        unlock_key::{is_reachable, pending},
    },
};

use super::{Inputs, Refine};

/// A step that involves one running node, such as a promotion, normally takes a few seconds.
pub(super) const STEP_TIME: Duration = Duration::seconds(30);
/// A rotation, a certificate order, or a store's restart that takes longer probably needs help.
pub(super) const WORK_TIME: Duration = Duration::minutes(10);
/// With this much time left, a retry doesn't need attention yet.
const PLENTY_OF_TIME: Duration = Duration::WEEK;

/// Returns the severity of a failed renewal that is being retried. `left` is the time until the
/// certificate or token expires.
pub(crate) fn retry_severity(left: Duration, lifetime: Duration) -> Severity {
    if left >= PLENTY_OF_TIME {
        Severity::Notice
    } else if left >= Duration::DAY.min(lifetime / 4) {
        Severity::Warning
    } else {
        Severity::Critical
    }
}

impl Inputs<'_> {
    /// Turns a finding about unfinished work into a notice, until the work has taken too long.
    pub(super) fn unless_overdue(
        &self,
        since: Option<Timestamp>,
        usual_time: Duration,
        finding: Finding,
    ) -> Finding {
        if self.is_within(since, usual_time) {
            finding.in_progress()
        } else {
            finding
        }
    }

    pub(super) fn is_within(&self, since: Option<Timestamp>, limit: Duration) -> bool {
        (since.as_ref().and_then(date_time)).is_some_and(|since| (self.now - since).abs() <= limit)
    }
}

/// Adjusts a finding whose severity depends on what the cluster is doing, which the node or rule
/// that produced it may not know.
pub(super) fn in_context(inputs: &Inputs, state: &State, finding: Finding) -> Finding {
    let (cluster, node) = (state.cluster(), state.node(&finding.subject.id));
    let (Some(cluster), Some(node)) = (cluster, node) else {
        return finding;
    };
    let step = |since, finding| inputs.unless_overdue(since, STEP_TIME, finding);
    match finding.code {
        Code::PromotionWaiting | Code::DemotionWaiting => step(node.meta().updated_at, finding),
        Code::EngineUnavailable if is_engine_joining(node, inputs.now) => finding.in_progress(),
        // The operator has drained the node, such as to upgrade its engine.
        Code::EngineUnavailable
            if node.spec().availability() == Availability::Drain
                && state.tasks_of_node(&node.id).all(|task| is_final(task)) =>
        {
            let finding = finding.severity(Severity::Warning);
            inputs.unless_overdue(node.meta().updated_at, WORK_TIME, finding)
        }
        Code::ManagerWouldStayLocked if node.spec().desired_role() == NodeRole::Worker => {
            step(node.meta().updated_at, finding)
        }
        // The manager confirmed the key after this warning was produced.
        Code::UnlockKeyOutdated if pending(state, node).is_none() => finding.in_progress(),
        // A running manager picks up a new key, and enrolls, on its own.
        Code::UnlockKeyOutdated | Code::PeerUnlockUnavailable | Code::ManagerWouldStayLocked
            if is_reachable(node) && pending(state, node).is_some() =>
        {
            let finding = step(node.meta().updated_at, finding);
            step(cluster.meta().updated_at, finding)
        }
        // The node is going to be locked out long before its certificate expires.
        Code::RenewalFailed
            if change_policy::running(cluster).is_some_and(|it| it.options.compromised) =>
        {
            finding.severity(Severity::Critical)
        }
        _ => finding,
    }
}
