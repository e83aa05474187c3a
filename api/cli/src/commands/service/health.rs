//! Reads the findings about one service, so that a command doesn't report success for tasks that
//! `waxseal doctor` considers broken.

use std::collections::BTreeSet;

use waxseal_api_types::{
    WarningCode as Code,
    docker::{ServiceSpec, TaskState, TaskSummary},
    findings::{Coverage, Finding, Severity},
};
use waxseal_client::Client;

use super::{WaitArgs, replicas};
use crate::{
    failure::Failure,
    output::{note, shown},
};

/// The findings about a service, worst first. Empty if a Docker Engine manages the swarm.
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
        let is_leftover = |finding: &Finding| {
            finding.code == Code::ContainerUnmanaged && finding.subject.kind == "node"
        };
        diagnosis
            .findings
            .retain(|finding| finding.subject.id == service_id || is_leftover(finding));
        Ok(Health(diagnosis.findings))
    }

    /// Reads the findings if the command will wait for a scale-down. Once a task is deleted, the
    /// managers can't always confirm which service owned its container.
    pub(super) async fn before_scale_down(
        client: &Client,
        id: &str,
        before: &ServiceSpec,
        after: &ServiceSpec,
        args: &WaitArgs,
    ) -> Result<Health, Failure> {
        if args.flags.detach || replicas(&after.mode) >= replicas(&before.mode) {
            return Ok(Health::default());
        }
        Health::read(client, id).await
    }

    /// Fails if these findings name a container that its engine can't stop, and the container's
    /// replica has since been removed.
    pub(super) fn check_removed(
        &self,
        up_to_date: &[TaskSummary],
        all: &[TaskSummary],
    ) -> Result<(), Failure> {
        let slots: BTreeSet<u64> = (up_to_date.iter())
            .filter(|task| task.desired_state != TaskState::Remove)
            .map(|task| task.slot)
            .collect();
        let lost = self.problems().find(|finding| {
            finding.code == Code::ContainerUnmanaged
                && finding.subject.kind == "service"
                && !all.iter().any(|task| {
                    slots.contains(&task.slot) && finding.explanation.contains(&task.id)
                })
        });
        lost.map_or(Ok(()), |finding| {
            let text = format!(
                "a removed task may still be running: {}",
                shown(&finding.explanation)
            );
            Err(Failure::refused(text).hint("stop the container with `docker stop` on that node"))
        })
    }

    /// Returns the finding that explains why the service lacks a working task, or runs one twice.
    pub(super) fn outage(&self) -> Option<&Finding> {
        let codes = [
            Code::ServiceBelowReplicas,
            Code::JobFailing,
            Code::ServiceUpdateStalled,
            Code::ContainerNotRunning,
        ];
        let is_duplicate = |finding: &Finding| {
            (finding.code, finding.severity, &*finding.subject.kind)
                == (Code::ContainerUnmanaged, Severity::Critical, "service")
        };
        self.problems()
            .find(|finding| codes.contains(&finding.code) || is_duplicate(finding))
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
        self.0
            .iter()
            .filter(|finding| finding.severity != Severity::Notice)
    }
}
