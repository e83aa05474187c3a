//! Rules for local volumes, which stay on their node when a task moves.

use std::collections::{BTreeMap, BTreeSet};

use time::Duration;
use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    PayloadId, State, abridged, identity,
    objects::{Service, Task, TaskState, service_spec::Mode},
    plan::{LEFT_VOLUME_MEMORY, NodeVolumes, home_volumes, is_wanted, left_volumes, satisfies_all},
    service_name, shell_word,
};

use super::{Inputs, Refine, finding};
use crate::json::volumes::{describe, node_label};

/// After this long, someone would probably have noticed that a service's data is missing.
const WARNING_TIME: Duration = Duration::DAY;
const MAX_NAMED: usize = 3;

/// Reports the volumes that a service's tasks have left behind.
pub(super) fn left_behind(inputs: &Inputs, state: &State, service: &Service) -> Option<Finding> {
    let tasks = latest_tasks(state, service);
    let left = tasks.iter().flat_map(|task| {
        let left = left_volumes(state, task).into_iter();
        left.map(move |(volumes, at)| (at, volumes, *task))
    });
    let mut left: Vec<_> = left
        .filter(|(at, ..)| inputs.now - *at < LEFT_VOLUME_MEMORY)
        .collect();
    left.sort_by_key(|(at, ..)| std::cmp::Reverse(*at));
    let (at, latest, task) = left.first()?;
    let (name, node) = (service_name(service), node_label(state, &task.node_id));
    let all = left.iter().map(|(_, volumes, _)| describe(state, volumes));
    let all = abridged(&Vec::from_iter(BTreeSet::from_iter(all)), MAX_NAMED);
    let text =
        format!("a task of service {name} moved to node {node}, and its data stayed behind: {all}");
    let mut found = finding(Code::VolumeLeftBehind, text);
    // The constraint must not move other replicas, or contradict the service's own constraints.
    let constraints = &service.spec().task().placement().constraints;
    let old = state.node(&latest.node_id);
    if tasks.len() == 1 && old.is_some_and(|old| satisfies_all(constraints, old)) {
        let fix = format!(
            "if the service needs that data, save what it has written on {node}, make sure that {} \
             is ready and active, and run waxseal service update --constraint-add node.id=={} {}; \
             otherwise, you don't need to act",
            node_label(state, &latest.node_id),
            latest.node_id,
            shell_word(name)
        );
        found = found.fix(fix);
    }
    if old.is_none() {
        found.explanation += "; that node was removed; if its host rejoined with a new node ID, \
                              such as after a restore, the task may be using the original volume";
    }
    if inputs.now - *at >= WARNING_TIME {
        found = found.severity(Severity::Notice);
    }
    Some(found)
}

/// Returns the volumes that would stay behind if a service's tasks moved.
pub(super) fn at_risk(inputs: &Inputs, state: &State, service: &Service) -> Vec<NodeVolumes> {
    let tasks = latest_tasks(state, service).into_iter();
    let homes = tasks.filter_map(|task| home_volumes(state, task, inputs.now));
    homes.collect()
}

/// Names the volumes in every fix that can move a task. Even a fix that only replaces a task moves
/// it if the update order is `start-first`, or if its node can't start the replacement.
pub(super) fn add_cautions(inputs: &Inputs, state: &State, findings: &mut [Finding]) {
    for found in findings.iter_mut().filter(|it| may_move_tasks(it.code)) {
        let id = found.subject.id.as_str();
        let is_node = found.subject.kind == "node";
        let ids: BTreeSet<&str> = match found.subject.kind.as_str() {
            "secret" => state.services_using(PayloadId::secret(id)).collect(),
            "config" => state.services_using(PayloadId::config(id)).collect(),
            "service" => BTreeSet::from([id]),
            "node" => (state.tasks_of_node(id).map(|it| it.service_id.as_str())).collect(),
            // The other findings that replace tasks are about identities.
            _ => (state.services())
                .filter(|it| identity::settings_of(it.spec()).is_some())
                .map(|it| it.id.as_str())
                .collect(),
        };
        let services = ids.into_iter().filter_map(|id| state.service(id));
        let volumes = services
            .filter(|it| inputs.scope().sees::<Service>(state, it))
            .flat_map(|it| at_risk(inputs, state, it))
            .filter(|volumes| !is_node || volumes.node_id == id)
            .map(|volumes| describe(state, &volumes));
        let volumes = Vec::from_iter(BTreeSet::from_iter(volumes));
        if !volumes.is_empty() {
            let volumes = abridged(&volumes, MAX_NAMED);
            found.fix += &format!("; a task that moves to another node leaves {volumes} behind");
        }
    }
}

/// Returns true if a code's fix updates a service, replaces a task, or moves tasks off a node.
#[rustfmt::skip]
fn may_move_tasks(code: Code) -> bool {
    use Code::*;
    matches!(
        code,
        ServiceBelowReplicas | ServiceUpdatePaused | ServiceUpdateStalled | ServiceUnstable
        | JobFailing | ContainerNotRunning | ClusterPortPublished | VariablesMissing
        | PlaintextPassword | OptionIgnored
        | VersionBlocked | VersionUnread | TaskHasInvalidValue | StoredCertificateExpiring
        | CertificatePending
        | IdentityUnread | IdentitiesExpiring | IdentityRotationWaiting | IdentityRenewalOverdue
        | IdentityMountUnlabeled
        | EngineUnavailable | EngineLiveRestore | NodeDown | NodeRevoked | NodeInOtherCluster
        | ManagerLeftBehind | ManagerNotRunning
    )
}

/// Returns each slot's running task, or its newest task if none is running. A global service's
/// tasks never move.
fn latest_tasks<'a>(state: &'a State, service: &Service) -> Vec<&'a Task> {
    let spec = service.spec();
    let is_replicated = matches!(
        spec.mode,
        Some(Mode::Replicated(_) | Mode::ReplicatedJob(_))
    );
    if !is_replicated || spec.task().container().mounts.is_empty() {
        return Vec::new();
    }
    let rank = |task: &Task| {
        let runs = is_wanted(task) && task.status().state() == TaskState::Running;
        (
            runs,
            task.meta().created_at.map(|at| (at.seconds, at.nanos)),
        )
    };
    let mut latest: BTreeMap<u64, &Task> = BTreeMap::new();
    for task in state.tasks_of_service(&service.id) {
        if task.desired_state() != TaskState::Remove {
            let known = latest.entry(task.slot).or_insert(task);
            if rank(task) > rank(known) {
                *known = task;
            }
        }
    }
    latest.into_values().collect()
}
