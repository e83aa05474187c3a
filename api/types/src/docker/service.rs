//! A service and its status.

use super::{EndpointSpec, PortConfig, ServiceSpec, UpdateState, Version, is_default};
use crate::DateTime;

objects! {
    /// `Service`.
    #[schemars(rename = "Service", bound = "Spec: Default + schemars::JsonSchema")]
    struct Service<Spec = ServiceSpec> {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: DateTime,
        updated_at: DateTime,
        spec: Spec,
        #[serde(skip_serializing_if = "Option::is_none")]
        previous_spec: Option<Box<Spec>>,
        endpoint: Endpoint,
        #[serde(skip_serializing_if = "Option::is_none")]
        update_status: Option<UpdateStatus>,
        #[serde(skip_serializing_if = "Option::is_none")]
        service_status: Option<ServiceStatus>,
        #[serde(skip_serializing_if = "Option::is_none")]
        job_status: Option<JobStatus>,
    }

    /// `Endpoint`, with the service's ports and virtual IPs. Empty if it has neither.
    struct Endpoint {
        spec: EndpointSpec,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        ports: Vec<PortConfig>,
        #[serde(rename = "VirtualIPs", skip_serializing_if = "Vec::is_empty")]
        virtual_ips: Vec<VirtualIp>,
    }

    /// `EndpointVirtualIP`.
    struct VirtualIp {
        #[serde(rename = "NetworkID")]
        network_id: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        addr: String,
    }

    /// `UpdateStatus`.
    struct UpdateStatus {
        state: UpdateState,
        #[serde(skip_serializing_if = "Option::is_none")]
        started_at: Option<DateTime>,
        #[serde(skip_serializing_if = "Option::is_none")]
        completed_at: Option<DateTime>,
        #[serde(skip_serializing_if = "String::is_empty")]
        message: String,
    }

    /// `ServiceStatus`.
    #[derive(Copy)]
    struct ServiceStatus {
        running_tasks: u64,
        desired_tasks: u64,
        completed_tasks: u64,
    }

    /// A job's iteration number. As in Docker, it is omitted for the first iteration (0).
    #[derive(Copy)]
    struct Iteration {
        #[serde(skip_serializing_if = "is_default")]
        index: u64,
    }

    /// `JobStatus`.
    struct JobStatus {
        job_iteration: Iteration,
        #[serde(skip_serializing_if = "Option::is_none")]
        last_execution: Option<DateTime>,
    }

    /// `ServiceCreateResponse`. Before API 1.42, `Warnings` is omitted if there are none.
    struct ServiceCreated {
        #[serde(rename = "ID")]
        id: String,
        #[serde(flatten)]
        warnings: Option<Warnings>,
    }

    /// A list of warnings, serialized as `null` if it is empty.
    struct Warnings {
        warnings: Option<Vec<String>>,
    }
}
