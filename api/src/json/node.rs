//! Converts nodes to and from JSON.

use schemars::JsonSchema;
use serde::Deserialize;
use waxseal_api_types::docker;
use waxseal_cluster::{
    objects::{self, Availability, NodeRole},
    plan::shown_state,
};

use super::{
    common::{Base64, Labels, Meta, annotations, timestamp_text},
    enums::SharedEnum,
    node_text::{node_labels, node_name, node_text},
};
use crate::{http::error::ApiError, services::generic};

/// Converts a node to JSON. A `message` for the operator replaces the node's own status message.
pub(crate) fn node_json(node: &objects::Node, message: Option<&str>) -> docker::Node {
    let meta = Meta::from_object(node.meta());
    let manager = node.manager_status.as_ref();
    let (state, own_message) = shown_state(node);
    docker::Node {
        id: node.id.clone(),
        version: meta.version,
        created_at: meta.created_at.into(),
        updated_at: meta.updated_at.into(),
        spec: spec(node.spec()),
        description: description(node.description()),
        status: docker::NodeStatus {
            state: state.to_json(),
            message: message.map_or_else(|| text(own_message), str::to_owned),
            addr: node.status().addr.clone(),
        },
        manager_status: manager.map(|status| docker::ManagerStatus {
            leader: status.leader,
            reachability: status.reachability().to_json(),
            addr: status.addr.clone(),
        }),
        advertise_addr: node.advertised.as_ref().map(|it| it.node.clone()),
        clock: node.clock.as_ref().map(|clock| docker::Clock {
            ahead_millis: clock.ahead_millis,
            measured_at: clock.measured_at.map(|at| timestamp_text(Some(&at))),
        }),
    }
}

fn text(text: &str) -> String {
    node_text(text).into_owned()
}

fn spec(spec: &objects::NodeSpec) -> docker::NodeSpec {
    docker::NodeSpec {
        name: spec.annotations().name.clone(),
        labels: spec.annotations().labels.clone(),
        role: spec.desired_role().to_json(),
        availability: spec.availability().to_json(),
        ..docker::NodeSpec::default()
    }
}

fn description(description: &objects::NodeDescription) -> docker::NodeDescription {
    let (platform, resources) = (description.platform(), description.resources());
    let engine = description.engine();
    let plugin = |plugin: &objects::PluginDescription| docker::Plugin {
        r#type: text(&plugin.r#type),
        name: text(&plugin.name),
    };
    let bytes = |bytes: &[u8]| (!bytes.is_empty()).then(|| Base64(bytes.to_vec().into()));
    let tls_info = description.tls_info.as_ref().map(|tls| docker::TlsInfo {
        trust_root: String::from_utf8_lossy(&tls.trust_root).into_owned(),
        cert_issuer_subject: bytes(&tls.cert_issuer_subject),
        cert_issuer_public_key: bytes(&tls.cert_issuer_public_key),
    });
    docker::NodeDescription {
        hostname: node_name(&description.hostname).into_owned(),
        platform: docker::NodePlatform {
            architecture: text(&platform.architecture),
            os: text(&platform.os),
        },
        resources: docker::NodeResources {
            nano_cpus: resources.nano_cpus,
            memory_bytes: resources.memory_bytes,
            generic_resources: resources.generic.iter().map(node_generic).collect(),
        },
        engine: docker::EngineDescription {
            engine_version: text(&engine.engine_version),
            labels: node_labels(&engine.labels).into_owned(),
            plugins: engine.plugins.iter().map(plugin).collect(),
        },
        tls_info: tls_info.unwrap_or_default(),
    }
}

/// Converts a generic resource of a node or task, sanitizing the names that the node chose.
pub(crate) fn node_generic(resource: &objects::GenericResource) -> docker::GenericResource {
    let mut shown = generic(resource);
    if let Some(named) = &mut shown.named_resource_spec {
        named.kind = text(&named.kind);
        named.value = text(&named.value);
    }
    if let Some(discrete) = &mut shown.discrete_resource_spec {
        discrete.kind = text(&discrete.kind);
    }
    shown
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
    pub(crate) role: docker::NodeRole,
    /// `active`, `pause`, or `drain` (required).
    pub(crate) availability: docker::Availability,
}

impl NodeSpec {
    /// Converts the spec to a cluster object, omitting the membership, which clients don't set.
    ///
    /// # Errors
    /// Returns 400 for an unknown role or availability.
    pub(crate) fn into_object(self) -> Result<objects::NodeSpec, ApiError> {
        let invalid =
            |what, name: &str| ApiError::bad_request(format!("invalid {what}: \"{name}\""));
        let role =
            NodeRole::from_json(&self.role).ok_or_else(|| invalid("Role", self.role.as_str()))?;
        let availability = Availability::from_json(&self.availability)
            .ok_or_else(|| invalid("Availability", self.availability.as_str()))?;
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
        let shown = serde_json::to_value(node_json(&node, None)).unwrap();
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
