//! Chooses the version of a secret or config that a service gets. [`choose`] owns that rule.
//!
//! Most services get the current version. There are two exceptions:
//!
//! - A deploy sends a stack's files first and its services afterward, and can fail in between. A
//!   service therefore doesn't get a deployed version until the deploy has updated it too.
//! - If a rejected version stays current, the tasks that have it keep it, but new tasks start with
//!   the last usable version.

use waxseal_secrets::OnFailure;

use super::{Versions, policy_of, stack_of, wanted_version};
use crate::{
    PayloadId,
    objects::{
        ObjectVersion, Service, ServiceSpec, Task, TaskState, VersionHistory, VersionRecord,
        references::payloads_of, version_record::Rollout,
    },
    observed_state,
    state::history::FIRST_VERSION,
};

/// The versions of one secret or config that a service's tasks get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    /// The version that is rolled out to running tasks.
    pub(crate) running: u64,
    /// The version that new tasks start with. It differs only while `running` is rejected.
    pub(crate) new: u64,
}

impl Choice {
    fn both(version: u64) -> Choice {
        Choice {
            running: version,
            new: version,
        }
    }
}

/// `deployed` is the highest version that existed when the service's spec was deployed, if a later
/// deploy has changed the file.
fn choose(history: &VersionHistory, service: &Service, deployed: Option<u64>) -> Choice {
    let Some(current) = history.current() else {
        return Choice::both(history.current);
    };
    if deployed.is_none() && !current.is_rejected() {
        return Choice::both(current.number);
    }
    let awaits_deploy = |version: &VersionRecord| {
        version.deployed
            && !version.is_selected
            && deployed.is_some_and(|last| version.number > last.max(history.valid_from))
    };
    let usable = history.by_usefulness().into_iter().find(|version| {
        history.is_usable(version)
            && version.number >= history.valid_from
            && !awaits_deploy(version)
    });
    let usable = usable.unwrap_or(current).number;
    if awaits_deploy(current) {
        return Choice::both(usable);
    }
    let ignores_failures =
        current.rollout() != Rollout::Safe && policy_of(service).on_failure == OnFailure::Continue;
    let is_withheld =
        current.is_rejected() && current.is_enforced && !current.is_selected && !ignores_failures;
    Choice {
        running: current.number,
        new: if is_withheld { usable } else { current.number },
    }
}

/// Returns an object's entry in `Service.deployed` or `Service.previous_deployed`.
pub(crate) fn deployed_version(deployed: &[ObjectVersion], object_id: &str) -> Option<u64> {
    let entry = deployed.iter().find(|entry| entry.object_id == object_id);
    entry.map(|entry| entry.version)
}

impl Versions<'_> {
    /// Returns the versions of an object that a service's tasks get.
    pub(crate) fn choice(self, service: &Service, object: PayloadId<'_>) -> Choice {
        match self.state.history(object) {
            Some(history) => choose(
                history,
                service,
                deployed_version(&service.deployed, object.id),
            ),
            None => Choice::both(FIRST_VERSION),
        }
    }

    /// Returns the versions of an object that a task's service gets.
    pub(crate) fn choice_for(self, task: &Task, object: PayloadId<'_>) -> Choice {
        match self.state.service(&task.service_id) {
            Some(service) => self.choice(service, object),
            None => Choice::both(self.state.current_version(object)),
        }
    }

    /// Returns the version of an object that a task should have.
    pub(crate) fn target(self, task: &Task, object: PayloadId<'_>) -> u64 {
        let choice = self.choice_for(task, object);
        if observed_state(task) >= TaskState::Starting {
            choice.running
        } else {
            choice.new
        }
    }

    /// Like [`Versions::target`], but never gives a withheld version to a task that lacks it.
    pub(super) fn version_to_order(self, task: &Task, object: PayloadId<'_>) -> u64 {
        match self.target(task, object) {
            target if target == wanted_version(task, object.id) => target,
            _ => self.choice_for(task, object).new,
        }
    }

    /// Returns the versions in `history` that services use, or would use after a service rollback.
    pub(crate) fn chosen_versions(
        self,
        object: PayloadId<'_>,
        history: &VersionHistory,
    ) -> Vec<u64> {
        let uses = |spec: &ServiceSpec| payloads_of(spec.task()).any(|other| other == object);
        let mut versions = Vec::new();
        for service in self.state.distinct_services_using(object) {
            for (spec, deployed) in [
                (&service.spec, &service.deployed),
                (&service.previous_spec, &service.previous_deployed),
            ] {
                if spec.as_ref().is_some_and(uses) {
                    let deployed = deployed_version(deployed, object.id);
                    versions.push(choose(history, service, deployed).running);
                }
            }
        }
        versions
    }

    /// Returns true if a service belongs to the stack that deploys a secret or config.
    pub(crate) fn is_in_stack(self, service: &Service, object: PayloadId<'_>) -> bool {
        stack_of(service.spec().annotations.as_ref())
            == stack_of(self.state.payload_annotations(object))
    }
}
