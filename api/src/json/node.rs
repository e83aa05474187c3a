//! JSON representation of nodes.

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use waxseal_cluster::objects::{self, Availability, NodeRole, NodeState, Reachability};

use super::{
    common::{AsBase64, Labels, Meta, Time, annotations, is_default, no_labels},
    enums::JsonName,
    node_text::{node_labels, node_name, node_text},
};
use crate::{
    http::error::ApiError,
    services::{GenericResourceJson, generic},
};

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Node<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    #[serde(flatten)]
    meta: Meta,
    spec: ShownSpec<'a>,
    description: Description<'a>,
    status: Status<'a>,
    /// Clients treat a node as a manager if this field is present.
    #[serde(skip_serializing_if = "Option::is_none")]
    manager_status: Option<ManagerStatus<'a>>,
    /// A Waxseal extension, omitted if the clock offset is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    clock: Option<Clock>,
}

/// The difference between a node's clock and its manager's.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
struct Clock {
    /// Negative if the node's clock is behind.
    ahead_millis: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    measured_at: Option<Time>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "StoredNodeSpec")]
struct ShownSpec<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    labels: &'a Labels,
    role: &'static str,
    availability: &'static str,
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "NodeDescription")]
struct Description<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    hostname: Cow<'a, str>,
    platform: Platform<'a>,
    resources: Resources,
    engine: Engine<'a>,
    #[serde(rename = "TLSInfo")]
    tls_info: TlsInfo<'a>,
}

#[derive(Default, Serialize, JsonSchema)]
#[schemars(rename = "NodePlatform")]
struct Platform<'a> {
    #[serde(rename = "Architecture", skip_serializing_if = "str::is_empty")]
    architecture: Cow<'a, str>,
    #[serde(rename = "OS", skip_serializing_if = "str::is_empty")]
    os: Cow<'a, str>,
}

#[derive(Default, Serialize, JsonSchema)]
#[schemars(rename = "NodeResources")]
struct Resources {
    #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
    nano_cpus: i64,
    #[serde(rename = "MemoryBytes", skip_serializing_if = "is_default")]
    memory_bytes: i64,
    #[serde(rename = "GenericResources", skip_serializing_if = "Vec::is_empty")]
    generic: Vec<GenericResourceJson>,
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "EngineDescription")]
struct Engine<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    engine_version: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    labels: Option<Cow<'a, Labels>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    plugins: Vec<Plugin<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
struct Plugin<'a> {
    r#type: Cow<'a, str>,
    name: Cow<'a, str>,
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "TLSInfo")]
struct TlsInfo<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    trust_root: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cert_issuer_subject: Option<AsBase64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cert_issuer_public_key: Option<AsBase64<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "NodeState")]
struct Status<'a> {
    state: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    message: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    addr: &'a str,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
struct ManagerStatus<'a> {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    leader: bool,
    reachability: &'static str,
    addr: &'a str,
}

impl<'a> From<&'a objects::Node> for Node<'a> {
    fn from(node: &'a objects::Node) -> Node<'a> {
        let manager = node.manager_status.as_ref();
        Node {
            id: &node.id,
            meta: Meta::from_object(node.meta.as_ref()),
            spec: ShownSpec::from(node.spec.as_ref()),
            description: node
                .description
                .as_deref()
                .map(Description::from)
                .unwrap_or_default(),
            status: Status::from(node.status.as_ref()),
            manager_status: manager.map(|status| ManagerStatus {
                leader: status.leader,
                reachability: match status.reachability() {
                    Reachability::Unknown => "unknown",
                    Reachability::Unreachable => "unreachable",
                    Reachability::Reachable => "reachable",
                },
                addr: &status.addr,
            }),
            clock: node.clock.as_ref().map(|clock| Clock {
                ahead_millis: clock.ahead_millis,
                measured_at: clock
                    .measured_at
                    .as_ref()
                    .map(|at| Time::from_timestamp(Some(at))),
            }),
        }
    }
}

impl<'a> From<Option<&'a objects::NodeSpec>> for ShownSpec<'a> {
    fn from(spec: Option<&'a objects::NodeSpec>) -> ShownSpec<'a> {
        let annotations = spec.and_then(|spec| spec.annotations.as_ref());
        ShownSpec {
            name: annotations.map_or("", |annotations| &annotations.name),
            labels: annotations.map_or_else(no_labels, |annotations| &annotations.labels),
            role: spec
                .map_or(NodeRole::Worker, objects::NodeSpec::desired_role)
                .json_name(),
            availability: spec
                .map_or(Availability::Active, objects::NodeSpec::availability)
                .json_name(),
        }
    }
}

impl<'a> From<&'a objects::NodeDescription> for Description<'a> {
    fn from(description: &'a objects::NodeDescription) -> Description<'a> {
        let platform = description.platform.as_ref();
        let resources = description.resources.as_ref();
        let engine = description.engine.as_ref();
        let tls = description.tls_info.as_ref();
        let bytes = |bytes: &'a [u8]| (!bytes.is_empty()).then_some(AsBase64(bytes));
        Description {
            hostname: node_name(&description.hostname),
            platform: Platform {
                architecture: node_text(platform.map_or("", |platform| &platform.architecture)),
                os: node_text(platform.map_or("", |platform| &platform.os)),
            },
            resources: Resources {
                nano_cpus: resources.map_or(0, |resources| resources.nano_cpus),
                memory_bytes: resources.map_or(0, |resources| resources.memory_bytes),
                generic: resources.map_or_else(Vec::new, |resources| {
                    resources.generic.iter().map(node_generic).collect()
                }),
            },
            engine: Engine {
                engine_version: node_text(engine.map_or("", |engine| &engine.engine_version)),
                labels: engine
                    .map(|engine| &engine.labels)
                    .filter(|labels| !labels.is_empty())
                    .map(node_labels),
                plugins: engine.map_or_else(Vec::new, |engine| {
                    let plugins = engine.plugins.iter();
                    plugins
                        .map(|plugin| Plugin {
                            r#type: node_text(&plugin.r#type),
                            name: node_text(&plugin.name),
                        })
                        .collect()
                }),
            },
            tls_info: TlsInfo {
                trust_root: tls.map_or("".into(), |tls| String::from_utf8_lossy(&tls.trust_root)),
                cert_issuer_subject: tls.and_then(|tls| bytes(&tls.cert_issuer_subject)),
                cert_issuer_public_key: tls.and_then(|tls| bytes(&tls.cert_issuer_public_key)),
            },
        }
    }
}

/// Converts a generic resource of a node or task, sanitizing the names that the node chose.
pub(crate) fn node_generic(resource: &objects::GenericResource) -> GenericResourceJson {
    let mut shown = generic(resource);
    if let Some(named) = &mut shown.named_resource_spec {
        named.kind = node_text(&named.kind).into_owned();
        named.value = node_text(&named.value).into_owned();
    }
    if let Some(discrete) = &mut shown.discrete_resource_spec {
        discrete.kind = node_text(&discrete.kind).into_owned();
    }
    shown
}

impl<'a> Node<'a> {
    /// Replaces the status message with a message for the operator, if there is one.
    pub(crate) fn with_message(mut self, message: Option<&'a str>) -> Node<'a> {
        if let Some(message) = message {
            self.status.message = message.into();
        }
        self
    }
}

impl<'a> From<Option<&'a objects::NodeStatus>> for Status<'a> {
    fn from(status: Option<&'a objects::NodeStatus>) -> Status<'a> {
        Status {
            state: match status.map(objects::NodeStatus::state) {
                Some(NodeState::Down) => "down",
                Some(NodeState::Ready) => "ready",
                Some(NodeState::Disconnected) => "disconnected",
                Some(NodeState::Unknown) | None => "unknown",
            },
            message: node_text(status.map_or("", |status| &status.message)),
            addr: status.map_or("", |status| &status.addr),
        }
    }
}

/// A node spec as sent by a client, which always sends the complete spec.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NodeSpec {
    /// For display only. It is not used in lookups.
    pub(crate) name: String,
    /// The node labels, which are set through a manager.
    pub(crate) labels: Labels,
    /// `worker` or `manager` (required).
    pub(crate) role: String,
    /// `active`, `pause`, or `drain` (required).
    pub(crate) availability: String,
}

impl NodeSpec {
    /// Converts the spec to a cluster object, omitting the membership, which clients don't set.
    ///
    /// # Errors
    /// Returns 400 for an unknown role or availability.
    pub(crate) fn into_object(self) -> Result<objects::NodeSpec, ApiError> {
        let invalid = |what, name| ApiError::bad_request(format!("invalid {what}: \"{name}\""));
        let role =
            NodeRole::from_json_name(&self.role).ok_or_else(|| invalid("Role", &self.role))?;
        let availability = Availability::from_json_name(&self.availability)
            .ok_or_else(|| invalid("Availability", &self.availability))?;
        let mut spec = objects::NodeSpec {
            annotations: Some(annotations(self.name, self.labels)),
            ..objects::NodeSpec::default()
        };
        spec.set_desired_role(role);
        spec.set_availability(availability);
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::generic_resources::{discrete, named};

    use super::*;

    const EVIL: &str = "h\x1b]0;owned\x07\u{202e}";
    const SHOWN: &str = r"h\u{1b}]0;owned\u{7}\u{202e}";

    fn evil() -> objects::Node {
        let evil = || EVIL.to_owned();
        objects::Node {
            description: Some(
                objects::NodeDescription {
                    hostname: evil().repeat(1_000),
                    platform: Some(objects::Platform {
                        architecture: evil(),
                        os: evil(),
                    }),
                    resources: Some(objects::Resources {
                        generic: vec![named(EVIL, EVIL), discrete(EVIL, 4)],
                        ..objects::Resources::default()
                    }),
                    engine: Some(objects::EngineDescription {
                        engine_version: evil(),
                        labels: Labels::from([(evil(), evil())]),
                        plugins: vec![objects::PluginDescription {
                            r#type: evil(),
                            name: evil(),
                        }],
                    }),
                    ..objects::NodeDescription::default()
                }
                .into(),
            ),
            status: Some(objects::NodeStatus {
                message: evil(),
                ..objects::NodeStatus::default()
            }),
            ..objects::Node::default()
        }
    }

    #[test]
    fn text_from_nodes_is_escaped() {
        let node = evil();
        let shown = serde_json::to_value(Node::from(&node)).unwrap();
        let description = &shown["Description"];
        let hostname = description["Hostname"].as_str().unwrap();
        assert!(hostname.starts_with(SHOWN), "{hostname}");
        assert!(hostname.len() < 1_000, "{} bytes", hostname.len());
        for (text, what) in [
            (&shown["Status"]["Message"], "message"),
            (&description["Platform"]["Architecture"], "architecture"),
            (&description["Platform"]["OS"], "system"),
            (
                &description["Resources"]["GenericResources"][0]["NamedResourceSpec"]["Kind"],
                "kind",
            ),
            (
                &description["Resources"]["GenericResources"][0]["NamedResourceSpec"]["Value"],
                "value",
            ),
            (
                &description["Resources"]["GenericResources"][1]["DiscreteResourceSpec"]["Kind"],
                "kind",
            ),
            (&description["Engine"]["EngineVersion"], "version"),
            (&description["Engine"]["Labels"][SHOWN], "label"),
            (&description["Engine"]["Plugins"][0]["Type"], "type"),
            (&description["Engine"]["Plugins"][0]["Name"], "plugin"),
        ] {
            assert_eq!(text, SHOWN, "{what}");
        }
    }
}
