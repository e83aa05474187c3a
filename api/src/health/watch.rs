//! Decides which services a repeated check can skip until they change.

use std::collections::BTreeSet;

use waxseal_api_types::findings::Finding;
use waxseal_cluster::{
    State, Watchlist, is_final,
    objects::{Service, Task, service_spec::Mode, update_status},
    plan::is_wanted,
};

/// Returns the services with these IDs that the rules apply to.
pub(super) fn services<'a>(
    state: &'a State,
    ids: &'a [String],
) -> impl Iterator<Item = &'a Service> {
    let services = ids.iter().filter_map(|id| state.service(id));
    (services.map(AsRef::as_ref)).filter(|service| !service.pending_delete)
}

/// Marks the checked services as resting, so that later checks skip them. A service stays due if it
/// has a finding, or could get a finding without changing.
pub(super) fn rest_healthy(
    state: &State,
    checked: &[String],
    findings: &[Finding],
    watchlist: &mut Watchlist,
) {
    let subjects = BTreeSet::from_iter(findings.iter().map(|finding| &finding.subject.id));
    for id in checked {
        if (id.is_empty() || !subjects.contains(id))
            && (state.service(id)).is_none_or(|service| is_steady(state, service))
            && !(state.tasks_of_service(id)).any(|task| has_outdated_data(state, task))
        {
            watchlist.rest(id, None);
        }
    }
}

/// An update can stall as time passes, and other services can keep a global service off every node.
fn is_steady(state: &State, service: &Service) -> bool {
    use update_status::State::{RollbackStarted, Updating};
    let status = service.update_status.as_ref();
    let is_global = matches!(service.spec().mode, Some(Mode::Global(_)));
    !status.is_some_and(|status| matches!(status.state(), Updating | RollbackStarted))
        && (!is_global || state.tasks_of_service(&service.id).any(|it| is_wanted(it)))
}

/// Returns true if a task's identity is going to expire, or its files may differ from the managers'.
fn has_outdated_data(state: &State, task: &Task) -> bool {
    !is_final(task)
        && (task.status().stale_identity_expiry.is_some()
            || !state.versions().overwrite_blockers(task).is_empty())
}
