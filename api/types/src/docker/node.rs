//! A node, with its description and status.

use std::time::Duration;

use serde_json::{Map, Value};

use super::{
    Availability, GenericResource, Labels, NodeRole, NodeState, Reachability, Version, is_default,
    null_as_empty,
};
use crate::{Base64, DateTime};

objects! {
    struct Node {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: DateTime,
        updated_at: DateTime,
        spec: NodeSpec,
        description: NodeDescription,
        status: NodeStatus,
        /// Clients treat a node as a manager if this field is present.
        #[serde(skip_serializing_if = "Option::is_none")]
        manager_status: Option<ManagerStatus>,
        /// A Waxseal extension, omitted if the clock offset is unknown.
        #[serde(skip_serializing_if = "Option::is_none")]
        clock: Option<Clock>,
        /// A Waxseal extension: the IP address that the node advertises, if it reports one.
        #[serde(skip_serializing_if = "Option::is_none")]
        advertise_addr: Option<String>,
    }

    /// The difference between a node's clock and its manager's.
    struct Clock {
        /// Negative if the node's clock is behind.
        ahead_millis: i64,
        #[serde(skip_serializing_if = "Option::is_none")]
        measured_at: Option<DateTime>,
    }

    #[schemars(rename = "StoredNodeSpec")]
    struct NodeSpec {
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String,
        #[serde(deserialize_with = "null_as_empty")]
        labels: Labels,
        role: NodeRole,
        availability: Availability,
        /// The fields that this version doesn't know. An update must send them back.
        #[serde(flatten)]
        #[schemars(skip)]
        unknown_fields: Map<String, Value>,
    }

    struct NodeDescription {
        #[serde(skip_serializing_if = "String::is_empty")]
        hostname: String,
        platform: NodePlatform,
        resources: NodeResources,
        engine: EngineDescription,
        #[serde(rename = "TLSInfo")]
        tls_info: TlsInfo,
    }

    struct NodePlatform {
        #[serde(skip_serializing_if = "String::is_empty")]
        architecture: String,
        #[serde(rename = "OS", skip_serializing_if = "String::is_empty")]
        os: String,
    }

    struct NodeResources {
        #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
        nano_cpus: i64,
        #[serde(skip_serializing_if = "is_default")]
        memory_bytes: i64,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        generic_resources: Vec<GenericResource>,
    }

    struct EngineDescription {
        #[serde(skip_serializing_if = "String::is_empty")]
        engine_version: String,
        #[serde(deserialize_with = "null_as_empty", skip_serializing_if = "Labels::is_empty")]
        #[schemars(with = "Option<Labels>")]
        labels: Labels,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        plugins: Vec<Plugin>,
    }

    struct Plugin {
        r#type: String,
        name: String,
    }

    #[schemars(rename = "TLSInfo")]
    struct TlsInfo {
        #[serde(skip_serializing_if = "String::is_empty")]
        trust_root: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        cert_issuer_subject: Option<Base64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        cert_issuer_public_key: Option<Base64>,
    }

    #[schemars(rename = "NodeState")]
    struct NodeStatus {
        state: NodeState,
        #[serde(skip_serializing_if = "String::is_empty")]
        message: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        addr: String,
    }

    struct ManagerStatus {
        #[serde(skip_serializing_if = "is_default")]
        leader: bool,
        reachability: Reachability,
        addr: String,
    }
}

impl Clock {
    /// A smaller offset can't be measured on a node that runs Docker Engine.
    const MIN_OFFSET: Duration = Duration::from_secs(10);

    /// Returns the size of the offset, or `None` if the clock counts as synchronized.
    pub fn offset(&self) -> Option<Duration> {
        let offset = Duration::from_secs(self.ahead_millis.unsigned_abs() / 1000);
        (offset >= Clock::MIN_OFFSET).then_some(offset)
    }
}

impl Node {
    /// Returns the hostname, or the ID of a node that has never connected.
    pub fn name(&self) -> &str {
        match self.description.hostname.as_str() {
            "" => &self.id,
            hostname => hostname,
        }
    }

    /// Returns the versions of Waxseal and of Docker Engine, for those that the node is running.
    pub fn versions(&self) -> (Option<&str>, Option<&str>) {
        let engine = &self.description.engine;
        let reported = Some(engine.engine_version.as_str()).filter(|version| !version.is_empty());
        let has = |name: &str| {
            let mut plugins = engine.plugins.iter();
            plugins.any(|plugin| plugin.r#type == "Waxseal" && plugin.name == name)
        };
        // A node without an engine reports Waxseal's version as the engine's.
        match engine.labels.get("waxseal.version").map(String::as_str) {
            Some(own) => (Some(own), reported.filter(|version| *version != own)),
            None if has("engine") => (Some("unknown"), reported),
            None if has("host") => (reported, None),
            None => (None, reported),
        }
    }

    /// Returns true for a manager, including a node that is being promoted or demoted.
    pub fn is_manager(&self) -> bool {
        self.spec.role == NodeRole::Manager || self.manager_status.is_some()
    }

    /// Returns true for a manager that the leader can reach.
    pub fn is_reachable(&self) -> bool {
        let manager = self.manager_status.as_ref();
        manager.is_some_and(|status| status.reachability == Reachability::Reachable)
    }

    /// Returns true if the node is ready and isn't an unreachable manager.
    pub fn is_up(&self) -> bool {
        let manager = self.manager_status.as_ref();
        self.status.state == NodeState::Ready
            && manager.is_none_or(|status| status.reachability != Reachability::Unreachable)
    }
}
