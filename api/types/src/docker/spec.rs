//! A service spec and its task template.

use std::collections::BTreeMap;

use serde::Serializer;
use serde_json::Value;

use super::{ContainerSpec, Driver, Labels, is_default, null_as_empty};

objects! {
    /// `ServiceSpec`.
    struct ServiceSpec {
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String,
        #[serde(deserialize_with = "null_as_empty")]
        labels: Labels,
        task_template: TaskSpec,
        mode: ServiceMode,
        #[serde(skip_serializing_if = "Option::is_none")]
        update_config: Option<UpdateConfig>,
        #[serde(skip_serializing_if = "Option::is_none")]
        rollback_config: Option<UpdateConfig>,
        /// Before API 1.44, clients may put networks here instead of in the task template.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        networks: Vec<NetworkAttachmentConfig>,
        #[serde(skip_serializing_if = "Option::is_none")]
        endpoint_spec: Option<EndpointSpec>,
    }

    /// `TaskSpec`.
    struct TaskSpec {
        #[serde(skip_serializing_if = "Option::is_none")]
        container_spec: Option<Box<ContainerSpec>>,
        /// Parsed only so that it can be rejected.
        #[serde(skip_serializing)]
        plugin_spec: Option<Value>,
        /// Parsed only so that it can be rejected.
        #[serde(skip_serializing)]
        network_attachment_spec: Option<Value>,
        #[serde(skip_serializing_if = "Option::is_none")]
        resources: Option<ResourceRequirements>,
        #[serde(skip_serializing_if = "Option::is_none")]
        restart_policy: Option<RestartPolicy>,
        #[serde(skip_serializing_if = "Option::is_none")]
        placement: Option<Placement>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        networks: Vec<NetworkAttachmentConfig>,
        #[serde(skip_serializing_if = "Option::is_none")]
        log_driver: Option<Driver>,
        force_update: u64,
        #[serde(skip_serializing_if = "String::is_empty")]
        runtime: String,
    }

    /// `ServiceMode`. At most one field is set.
    struct ServiceMode {
        #[serde(skip_serializing_if = "Option::is_none")]
        replicated: Option<ReplicatedService>,
        #[serde(skip_serializing_if = "Option::is_none")]
        global: Option<GlobalService>,
        #[serde(skip_serializing_if = "Option::is_none")]
        replicated_job: Option<ReplicatedJob>,
        #[serde(skip_serializing_if = "Option::is_none")]
        global_job: Option<GlobalService>,
    }

    /// `ReplicatedService`.
    struct ReplicatedService {
        #[serde(skip_serializing_if = "Option::is_none")]
        replicas: Option<u64>,
    }

    /// `GlobalService`.
    struct GlobalService {}

    /// `ReplicatedJob`.
    struct ReplicatedJob {
        #[serde(skip_serializing_if = "Option::is_none")]
        max_concurrent: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        total_completions: Option<u64>,
    }

    /// `UpdateConfig`, used for both updates and rollbacks.
    struct UpdateConfig {
        parallelism: u64,
        #[serde(skip_serializing_if = "is_default")]
        delay: i64,
        #[serde(skip_serializing_if = "String::is_empty")]
        failure_action: String,
        #[serde(skip_serializing_if = "is_default")]
        monitor: i64,
        #[serde(serialize_with = "ratio")]
        max_failure_ratio: f32,
        order: String,
    }

    /// `EndpointSpec`.
    struct EndpointSpec {
        #[serde(skip_serializing_if = "String::is_empty")]
        mode: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        ports: Vec<PortConfig>,
    }

    /// `PortConfig`.
    struct PortConfig {
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        protocol: String,
        #[serde(skip_serializing_if = "is_default")]
        target_port: u32,
        #[serde(skip_serializing_if = "is_default")]
        published_port: u32,
        #[serde(skip_serializing_if = "String::is_empty")]
        publish_mode: String,
    }

    /// `ResourceRequirements`.
    struct ResourceRequirements {
        #[serde(skip_serializing_if = "Option::is_none")]
        limits: Option<Limit>,
        #[serde(skip_serializing_if = "Option::is_none")]
        reservations: Option<Resources>,
        #[serde(skip_serializing_if = "Option::is_none")]
        swap_bytes: Option<i64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        memory_swappiness: Option<i64>,
    }

    /// `Limit`.
    struct Limit {
        #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
        nano_cpus: i64,
        #[serde(skip_serializing_if = "is_default")]
        memory_bytes: i64,
        #[serde(skip_serializing_if = "is_default")]
        pids: i64,
    }

    /// `Resources`, used for reservations.
    struct Resources {
        #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
        nano_cpus: i64,
        #[serde(skip_serializing_if = "is_default")]
        memory_bytes: i64,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        generic_resources: Vec<GenericResource>,
    }

    /// `GenericResource`. Exactly one field is set.
    struct GenericResource {
        #[serde(skip_serializing_if = "Option::is_none")]
        named_resource_spec: Option<NamedGenericResource>,
        #[serde(skip_serializing_if = "Option::is_none")]
        discrete_resource_spec: Option<DiscreteGenericResource>,
    }

    /// `NamedGenericResource`.
    struct NamedGenericResource {
        #[serde(skip_serializing_if = "String::is_empty")]
        kind: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        value: String,
    }

    /// `DiscreteGenericResource`.
    struct DiscreteGenericResource {
        #[serde(skip_serializing_if = "String::is_empty")]
        kind: String,
        #[serde(skip_serializing_if = "is_default")]
        value: i64,
    }

    /// `RestartPolicy`.
    struct RestartPolicy {
        #[serde(skip_serializing_if = "String::is_empty")]
        condition: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        delay: Option<i64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        max_attempts: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        window: Option<i64>,
    }

    /// `Placement`.
    struct Placement {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        constraints: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        preferences: Vec<PlacementPreference>,
        #[serde(skip_serializing_if = "is_default")]
        max_replicas: u64,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        platforms: Vec<Platform>,
    }

    /// `PlacementPreference`.
    struct PlacementPreference {
        spread: Option<SpreadOver>,
    }

    /// `SpreadOver`.
    struct SpreadOver {
        spread_descriptor: String,
    }

    /// `Platform`.
    struct Platform {
        #[serde(skip_serializing_if = "String::is_empty")]
        architecture: String,
        #[serde(rename = "OS", skip_serializing_if = "String::is_empty")]
        os: String,
    }

    /// `NetworkAttachmentConfig`.
    struct NetworkAttachmentConfig {
        #[serde(skip_serializing_if = "String::is_empty")]
        target: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        aliases: Vec<String>,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        driver_opts: BTreeMap<String, String>,
    }
}

impl ServiceMode {
    /// Returns true if there is one task for each node.
    pub fn is_global(&self) -> bool {
        self.global.is_some() || self.global_job.is_some()
    }

    /// Returns true if each task runs once.
    pub fn is_job(&self) -> bool {
        self.replicated_job.is_some() || self.global_job.is_some()
    }
}

/// Serializes an integral ratio without a fraction, as `0` rather than `0.0`.
fn ratio<S: Serializer>(ratio: &f32, serializer: S) -> Result<S::Ok, S::Error> {
    match *ratio {
        0.0 => serializer.serialize_u8(0),
        1.0 => serializer.serialize_u8(1),
        other => serializer.serialize_f32(other),
    }
}
