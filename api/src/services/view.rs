//! JSON representation of a service in responses.

use std::sync::Arc;

use time::OffsetDateTime;
use waxseal_api_types::docker;
use waxseal_cluster::{
    State,
    objects::{
        JobStatus, NodeState, Service, ServiceSpec, TaskState, UpdateStatus, service_spec,
        update_status,
    },
    observed_state,
    plan::{is_current, is_job, reported_update_status},
};

use super::{defaults::insert_defaults, from_object};
use crate::{
    http::version::ApiVersion,
    json::common::{Meta, timestamp_text},
};

pub(crate) fn virtual_ips(state: &State, service: &Service) -> Vec<docker::VirtualIp> {
    let ips = state
        .virtual_ips(service)
        .into_iter()
        .map(|ip| docker::VirtualIp {
            network_id: ip.network_id,
            addr: ip.addr,
        });
    ips.collect()
}

/// Returns the service with an update status that includes the safe rollout of its stack's files.
fn with_update_status(state: &State, service: &Arc<Service>, now: OffsetDateTime) -> Arc<Service> {
    let mut service = Arc::clone(service);
    if let Some(status) = reported_update_status(state, &service, now) {
        Arc::make_mut(&mut service).update_status = Some(status);
    }
    service
}

/// Returns a service as clients see it, with its update status and a label on its effective specs.
pub(crate) fn as_reported(
    state: &State,
    service: &Arc<Service>,
    now: OffsetDateTime,
) -> Arc<Service> {
    let mut reported = with_update_status(state, service, now);
    let labeled = |spec: &Option<ServiceSpec>| state.labeled_spec(spec.as_ref()?);
    if let Some(spec) = labeled(&service.spec) {
        Arc::make_mut(&mut reported).spec = Some(spec);
    }
    if let Some(spec) = labeled(&service.previous_spec) {
        Arc::make_mut(&mut reported).previous_spec = Some(spec);
    }
    reported
}

/// Converts `service` to JSON. If `fill` is set, missing spec fields get their defaults.
pub(crate) fn service(
    service: &Service,
    version: ApiVersion,
    virtual_ips: &[docker::VirtualIp],
    fill: bool,
    status: Option<docker::ServiceStatus>,
) -> docker::Service {
    let mut spec = service
        .spec
        .as_ref()
        .map(|spec| spec_for_version(spec, version))
        .unwrap_or_default();
    if fill {
        insert_defaults(&mut spec);
    }
    let meta = Meta::from_object(service.meta());
    docker::Service {
        id: service.id.clone(),
        version: meta.version,
        created_at: meta.created_at.into(),
        updated_at: meta.updated_at.into(),
        spec,
        previous_spec: service
            .previous_spec
            .as_ref()
            .map(|spec| Box::new(spec_for_version(spec, version))),
        endpoint: endpoint(service, virtual_ips),
        update_status: service.update_status.as_ref().and_then(update_status_json),
        service_status: status,
        job_status: service.job_status.as_ref().map(job_status),
    }
}

/// Returns networks in the field where the client put them, as Docker Engine 28 does. Docker 29's
/// client doesn't have that field and would drop the networks in its next update. It negotiates API
/// 1.44 to 1.51 with older engines, so those versions get the networks in both places.
fn spec_for_version(spec: &ServiceSpec, version: ApiVersion) -> docker::ServiceSpec {
    let mut json = from_object::service_spec(spec);
    if spec.networks_beside_task && !version.is_engine_29() {
        json.networks.clone_from(&json.task_template.networks);
        if !has_networks_in_both_places(version) {
            json.task_template.networks.clear();
        }
    }
    json
}

pub(super) fn has_networks_in_both_places(version: ApiVersion) -> bool {
    version >= ApiVersion::new(44) && !version.is_engine_29()
}

/// As in Docker Engine, the endpoint is empty if the service has no ports or networks.
fn endpoint(service: &Service, virtual_ips: &[docker::VirtualIp]) -> docker::Endpoint {
    let ports = &service.endpoint().ports;
    if ports.is_empty() && service.spec().task().networks.is_empty() {
        return docker::Endpoint::default();
    }
    let asked = service.spec().endpoint.as_ref();
    docker::Endpoint {
        spec: asked.map(from_object::endpoint_spec).unwrap_or_default(),
        ports: ports.iter().map(from_object::port).collect(),
        virtual_ips: virtual_ips.to_vec(),
    }
}

fn update_status_json(status: &UpdateStatus) -> Option<docker::UpdateStatus> {
    use update_status::State;
    let state = match status.state() {
        State::Unknown => return None,
        State::Updating => docker::UpdateState::Updating,
        State::Paused => docker::UpdateState::Paused,
        State::Completed => docker::UpdateState::Completed,
        State::RollbackStarted => docker::UpdateState::RollbackStarted,
        State::RollbackPaused => docker::UpdateState::RollbackPaused,
        State::RollbackCompleted => docker::UpdateState::RollbackCompleted,
    };
    Some(docker::UpdateStatus {
        state,
        started_at: status
            .started_at
            .as_ref()
            .map(|at| timestamp_text(Some(at))),
        completed_at: status
            .completed_at
            .as_ref()
            .map(|at| timestamp_text(Some(at))),
        message: status.message.clone(),
    })
}

fn job_status(status: &JobStatus) -> docker::JobStatus {
    docker::JobStatus {
        job_iteration: docker::Iteration {
            index: status.job_iteration.unwrap_or_default().index,
        },
        last_execution: status
            .last_execution
            .as_ref()
            .map(|at| timestamp_text(Some(at))),
    }
}

/// Counts a service's running, desired, and completed tasks.
///
/// A task counts as running until it stops or its node is down, so an update can have more running
/// than desired tasks. For a job, only the current iteration is counted. The desired count is the
/// concurrency limit for a replicated job, or the number of unfinished tasks for a global job.
pub(crate) fn service_status(state: &State, service: &Service) -> docker::ServiceStatus {
    let job = is_job(service);
    let (mut running, mut wanted, mut completed) = (0, 0, 0);
    for task in state.tasks_of_service(&service.id) {
        if job && !is_current(service, task, None) {
            continue;
        }
        let observed = observed_state(task);
        let node = state.node(&task.node_id);
        let is_down = node.is_some_and(|node| node.status().state() == NodeState::Down);
        running += u64::from(observed == TaskState::Running && !is_down);
        completed += u64::from(job && observed == TaskState::Complete);
        wanted += u64::from(match task.desired_state() {
            TaskState::Running => true,
            TaskState::Complete => observed < TaskState::Complete,
            _ => false,
        });
    }
    docker::ServiceStatus {
        running_tasks: running,
        desired_tasks: match &service.spec().mode {
            Some(service_spec::Mode::Replicated(replicated)) => replicated.replicas,
            Some(service_spec::Mode::ReplicatedJob(job)) => job.max_concurrent,
            Some(service_spec::Mode::Global(_) | service_spec::Mode::GlobalJob(_)) | None => wanted,
        },
        completed_tasks: completed,
    }
}
