//! Reads the findings about one service, so that a command doesn't report success for tasks that
//! `waxseal doctor` considers broken.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Coverage, Finding, Severity},
};
use waxseal_client::Client;

use crate::{
    failure::Failure,
    output::{note, shown},
};

/// The findings about a service, worst first. Empty if the daemon is too old to have findings.
#[derive(Debug, Default)]
pub(super) struct Health(Vec<Finding>);

impl Health {
    pub(super) async fn read(client: &Client, service_id: &str) -> Result<Health, Failure> {
        let mut diagnosis = match client.findings().await {
            Err(error) if error.is_unsupported() => return Ok(Health::default()),
            result => result?,
        };
        if diagnosis.coverage == Coverage::Node {
            return Err(Failure::refused("this node's manager isn't running").transient());
        }
        // If the managers can't confirm who owns a leftover container, it may be this service's.
        let is_leftover =
            |it: &Finding| it.code == Code::ContainerUnmanaged && it.subject.kind == "node";
        diagnosis
            .findings
            .retain(|it| it.subject.id == service_id || is_leftover(it));
        Ok(Health(diagnosis.findings))
    }

    /// Returns the finding that explains why the service lacks a working task, or runs one twice.
    pub(super) fn outage(&self) -> Option<&Finding> {
        let codes = [
            Code::ServiceBelowReplicas,
            Code::JobFailing,
            Code::ServiceUpdateStalled,
            Code::ContainerNotRunning,
        ];
        let is_duplicate = |it: &Finding| {
            (it.code, it.severity, &*it.subject.kind)
                == (Code::ContainerUnmanaged, Severity::Critical, "service")
        };
        self.problems()
            .find(|it| codes.contains(&it.code) || is_duplicate(it))
    }

    /// Returns true if the only missing tasks are ones that were meant to exit, and exited with 0.
    pub(super) fn has_finished(&self) -> bool {
        let mut notices = self.0.iter().filter(|it| it.severity == Severity::Notice);
        notices.any(|it| it.code == Code::ServiceBelowReplicas)
    }

    /// Returns the error for [`Health::outage`].
    pub(super) fn failure(&self) -> Option<Failure> {
        let outage = self.outage()?;
        Some(Failure::refused(shown(&outage.explanation)).hint(shown(&outage.fix)))
    }

    /// Prints a warning for each problem.
    pub(super) fn warn(&self) {
        for problem in self.problems() {
            note(shown(&format!(
                "warning: {}; {}",
                problem.explanation, problem.fix
            )));
        }
    }

    fn problems(&self) -> impl Iterator<Item = &Finding> {
        self.0.iter().filter(|it| it.severity != Severity::Notice)
    }
}
