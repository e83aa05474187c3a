//! A task, with its status and networks.

use serde_json::Value;

use super::{
    Driver, GenericResource, Iteration, Labels, PortConfig, TaskSpec, TaskState, Version,
    is_default, null_as_empty,
};
use crate::DateTime;

objects! {
    /// `Task`.
    #[schemars(rename = "Task", bound = "Spec: Default + schemars::JsonSchema")]
    struct Task<Spec = TaskSpec> {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: DateTime,
        updated_at: DateTime,
        #[serde(deserialize_with = "null_as_empty")]
        labels: Labels,
        spec: Spec,
        #[serde(rename = "ServiceID", skip_serializing_if = "String::is_empty")]
        service_id: String,
        #[serde(skip_serializing_if = "is_default")]
        slot: u64,
        #[serde(rename = "NodeID", skip_serializing_if = "String::is_empty")]
        node_id: String,
        status: TaskStatus,
        desired_state: TaskState,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        networks_attachments: Vec<NetworkAttachment>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        generic_resources: Vec<GenericResource>,
        #[serde(skip_serializing_if = "Option::is_none")]
        job_iteration: Option<Iteration>,
        /// Present since API 1.42. Always `null`, because there are no cluster volumes.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(with = "Option<Vec<Value>>")]
        volumes: Option<Value>,
    }

    /// `TaskStatus`.
    struct TaskStatus {
        timestamp: DateTime,
        state: TaskState,
        #[serde(skip_serializing_if = "String::is_empty")]
        message: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        err: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        container_status: Option<ContainerStatus>,
        port_status: PortStatus,
    }

    /// `ContainerStatus`.
    struct ContainerStatus {
        #[serde(rename = "ContainerID")]
        container_id: String,
        #[serde(rename = "PID")]
        pid: i32,
        exit_code: i32,
    }

    /// `PortStatus`.
    struct PortStatus {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        ports: Vec<PortConfig>,
    }

    /// `NetworkAttachment`.
    struct NetworkAttachment {
        network: TaskNetwork,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        addresses: Vec<String>,
    }

    /// `Network` within a task.
    struct TaskNetwork {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: DateTime,
        updated_at: DateTime,
        spec: NetworkSpec,
        driver_state: Driver,
        #[serde(rename = "IPAMOptions", skip_serializing_if = "Option::is_none")]
        ipam: Option<IpamOptions>,
    }

    /// `NetworkSpec` within a task.
    struct NetworkSpec {
        name: String,
        #[serde(deserialize_with = "null_as_empty")]
        labels: Labels,
        driver_configuration: Driver,
        #[serde(rename = "IPv6Enabled", skip_serializing_if = "is_default")]
        ipv6_enabled: bool,
        #[serde(skip_serializing_if = "is_default")]
        internal: bool,
        #[serde(skip_serializing_if = "is_default")]
        attachable: bool,
        #[serde(skip_serializing_if = "is_default")]
        ingress: bool,
        #[serde(rename = "IPAMOptions", skip_serializing_if = "Option::is_none")]
        ipam: Option<IpamOptions>,
        scope: String,
    }

    /// `IPAMOptions`.
    struct IpamOptions {
        driver: Driver,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        configs: Vec<TaskIpamConfig>,
    }

    /// `IPAMConfig`.
    struct TaskIpamConfig {
        #[serde(skip_serializing_if = "String::is_empty")]
        subnet: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        range: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        gateway: String,
    }
}
