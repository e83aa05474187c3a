//! JSON representation of a service in responses.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Serialize;
use time::OffsetDateTime;
use waxseal_cluster::{
    State,
    objects::{
        JobStatus, Service, ServiceSpec, TaskState, UpdateStatus, Version, service_spec,
        update_status,
    },
    observed_state,
    plan::{is_current, is_job, reported_update_status},
};

use super::{
    defaults::insert_defaults,
    from_object,
    spec::{EndpointSpecJson, PortConfigJson, ServiceSpecJson},
};
use crate::{
    http::version::ApiVersion,
    json::common::{Meta, Time, is_default},
};

/// `Service`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "Service")]
pub(crate) struct ServiceJson {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    #[serde(flatten)]
    pub(crate) meta: Meta,
    pub(crate) spec: ServiceSpecJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) previous_spec: Option<Box<ServiceSpecJson>>,
    pub(crate) endpoint: EndpointJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) update_status: Option<UpdateStatusJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) service_status: Option<ServiceStatusJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) job_status: Option<JobStatusJson>,
}

/// `Endpoint`, with the service's ports and virtual IPs. Empty if it has neither.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "Endpoint")]
pub(crate) struct EndpointJson {
    pub(crate) spec: EndpointSpecJson,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) ports: Vec<PortConfigJson>,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "Vec::is_empty")]
    pub(crate) virtual_ips: Vec<VirtualIpJson>,
}

/// `EndpointVirtualIP`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "VirtualIp")]
pub(crate) struct VirtualIpJson {
    #[serde(rename = "NetworkID")]
    network_id: String,
    #[serde(rename = "Addr", skip_serializing_if = "String::is_empty")]
    addr: String,
}

pub(crate) fn virtual_ips(state: &State, service: &Service) -> Vec<VirtualIpJson> {
    let ips = state
        .virtual_ips(service)
        .into_iter()
        .map(|ip| VirtualIpJson {
            network_id: ip.network_id,
            addr: ip.addr,
        });
    ips.collect()
}

/// `UpdateStatus`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "UpdateStatus")]
pub(crate) struct UpdateStatusJson {
    pub(crate) state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) started_at: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) completed_at: Option<Time>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) message: String,
}

/// `ServiceStatus`.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "ServiceStatus")]
pub(crate) struct ServiceStatusJson {
    pub(crate) running_tasks: u64,
    pub(crate) desired_tasks: u64,
    pub(crate) completed_tasks: u64,
}

/// A job's iteration number. As in Docker, it is omitted for the first iteration (0).
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Iteration")]
pub(crate) struct IterationJson {
    #[serde(rename = "Index", skip_serializing_if = "is_default")]
    index: u64,
}

impl From<&Version> for IterationJson {
    fn from(version: &Version) -> IterationJson {
        IterationJson {
            index: version.index,
        }
    }
}

/// `JobStatus`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "JobStatus")]
pub(crate) struct JobStatusJson {
    pub(crate) job_iteration: IterationJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_execution: Option<Time>,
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
    virtual_ips: &[VirtualIpJson],
    fill: bool,
    status: Option<ServiceStatusJson>,
) -> ServiceJson {
    let mut spec = service
        .spec
        .as_ref()
        .map(|spec| spec_for_version(spec, version))
        .unwrap_or_default();
    if fill {
        insert_defaults(&mut spec);
    }
    ServiceJson {
        id: service.id.clone(),
        meta: Meta::from_object(service.meta.as_ref()),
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
fn spec_for_version(spec: &ServiceSpec, version: ApiVersion) -> ServiceSpecJson {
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
fn endpoint(service: &Service, virtual_ips: &[VirtualIpJson]) -> EndpointJson {
    let spec = service.spec.as_ref();
    let networks = spec
        .and_then(|spec| spec.task.as_ref())
        .map_or(&[][..], |task| &task.networks);
    let endpoint = service.endpoint.as_ref();
    let ports = endpoint.map_or(&[][..], |endpoint| &endpoint.ports);
    if ports.is_empty() && networks.is_empty() {
        return EndpointJson::default();
    }
    let asked = spec.and_then(|spec| spec.endpoint.as_ref());
    EndpointJson {
        spec: asked.map(from_object::endpoint_spec).unwrap_or_default(),
        ports: ports.iter().map(from_object::port).collect(),
        virtual_ips: virtual_ips.to_vec(),
    }
}

fn update_status_json(status: &UpdateStatus) -> Option<UpdateStatusJson> {
    use update_status::State;
    let state = match status.state() {
        State::Unknown => return None,
        State::Updating => "updating",
        State::Paused => "paused",
        State::Completed => "completed",
        State::RollbackStarted => "rollback_started",
        State::RollbackPaused => "rollback_paused",
        State::RollbackCompleted => "rollback_completed",
    };
    Some(UpdateStatusJson {
        state,
        started_at: status
            .started_at
            .as_ref()
            .map(|at| Time::from_timestamp(Some(at))),
        completed_at: status
            .completed_at
            .as_ref()
            .map(|at| Time::from_timestamp(Some(at))),
        message: status.message.clone(),
    })
}

fn job_status(status: &JobStatus) -> JobStatusJson {
    JobStatusJson {
        job_iteration: (&status.job_iteration.unwrap_or_default()).into(),
        last_execution: status
            .last_execution
            .as_ref()
            .map(|at| Time::from_timestamp(Some(at))),
    }
}

/// Counts a service's running, desired, and completed tasks.
///
/// Only a task's observed state determines whether it is running, so an update can have more
/// running than desired tasks. For a job, only the current iteration is counted. The desired count
/// is the concurrency limit for a replicated job, or the number of unfinished tasks for a global
/// job.
pub(crate) fn service_status(state: &State, service: &Service) -> ServiceStatusJson {
    let job = is_job(service);
    let (mut running, mut wanted, mut completed) = (0, 0, 0);
    for task in state.tasks_of_service(&service.id) {
        if job && !is_current(service, task, None) {
            continue;
        }
        let observed = observed_state(task);
        running += u64::from(observed == TaskState::Running);
        completed += u64::from(job && observed == TaskState::Complete);
        wanted += u64::from(match task.desired_state() {
            TaskState::Running => true,
            TaskState::Complete => observed < TaskState::Complete,
            _ => false,
        });
    }
    let mode = service.spec.as_ref().and_then(|spec| spec.mode.as_ref());
    ServiceStatusJson {
        running_tasks: running,
        desired_tasks: match mode {
            Some(service_spec::Mode::Replicated(replicated)) => replicated.replicas,
            Some(service_spec::Mode::ReplicatedJob(job)) => job.max_concurrent,
            Some(service_spec::Mode::Global(_) | service_spec::Mode::GlobalJob(_)) | None => wanted,
        },
        completed_tasks: completed,
    }
}
