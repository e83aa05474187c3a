//! The swarm objects of the Docker Engine API.
//!
//! Field names, field order, and the omission of empty fields match Docker's. Durations are integer
//! nanoseconds. The server's decoding errors and the OpenAPI document use the names of these types,
//! so add `#[serde(rename)]` if you rename one.

/// Declares public structs with Docker's field names, in which every field is optional.
macro_rules! objects {
    ($(
        $(#[$meta:meta])*
        struct $name:ident $(<$param:ident = $default:ty>)? {
            $($(#[$field_meta:meta])* $field:ident: $kind:ty,)*
        }
    )*) => {$(
        #[derive(Clone, Debug, Default, PartialEq)]
        #[derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        #[serde(default, rename_all = "PascalCase")]
        $(#[$meta])*
        pub struct $name $(<$param = $default>)? {
            $($(#[$field_meta])* pub $field: $kind,)*
        }
    )*};
}

mod container;
mod node;
mod service;
mod spec;
mod states;
mod summaries;
mod task;

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

pub use self::{container::*, node::*, service::*, spec::*, states::*, summaries::*, task::*};

pub type Labels = BTreeMap<String, String>;

objects! {
    /// `{"Index":n}`.
    #[derive(Copy, Eq)]
    struct Version {
        /// The value of the cluster-wide version counter when the object last changed.
        index: u64,
    }

    /// `{"Name","Options"}`.
    #[derive(Eq)]
    struct Driver {
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        options: BTreeMap<String, String>,
    }
}

/// Returns true if a value is its type's default. Used to omit fields when serializing.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Decodes labels that Docker Engine never omits, and sends as `null` if there are none.
pub fn null_as_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Labels, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn a_node_update_keeps_unknown_fields_and_values() {
        let spec = json!({"Labels": null, "Role": "manager", "Availability": "later", "New": [1]});
        let mut node: Node = from_value(json!({"Spec": spec})).unwrap();
        assert_eq!(node.spec.role, NodeRole::Manager);
        assert_eq!(node.spec.availability.to_string(), "later");
        node.spec.role = NodeRole::Worker;
        assert_eq!(
            to_value(node.spec).unwrap(),
            json!({"Labels": {}, "Role": "worker", "Availability": "later", "New": [1]})
        );
    }

    #[test]
    fn summaries_have_no_environment_variables_or_commands() {
        let task = json!({
            "ContainerSpec": {
                "Image": "web", "Env": ["A=hunter2"], "Command": ["hunter2"], "Args": ["hunter2"],
            },
            "LogDriver": {"Options": {"splunk-token": "hunter2"}},
        });
        let spec = json!({"Labels": null, "TaskTemplate": task});
        let service: ServiceSummary =
            from_value(json!({"Spec": spec, "PreviousSpec": spec})).unwrap();
        let task: TaskSummary =
            from_value(json!({"Spec": task, "Labels": null, "Volumes": [{}]})).unwrap();
        assert_eq!(service.spec.task_template.container_spec.image, "web");
        assert!(!format!("{service:?} {task:?}").contains("hunter2"));
    }
}
