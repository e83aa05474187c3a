//! Creates and updates services and nodes.
//!
//! An update replaces the whole spec, so it must send back the fields that only a newer daemon
//! knows. Otherwise, an old client would silently reset them.

use std::mem;

use http::HeaderValue;
use serde::Deserialize;
use serde_json::{Value, json};
use waxseal_api_types::docker::{Node, Service, ServiceCreated, ServiceSpec, Warnings};

use crate::{Client, Error, segment};

/// A service that was read in order to update it. Its spec can contain credentials.
pub struct EditableService {
    /// The service. Change its spec, and then call [`Client::update_service`].
    pub service: Service,
    /// The spec as the daemon sent it.
    stored: Value,
    /// The known fields of `stored`.
    known: Value,
}

impl EditableService {
    fn from_response(mut response: Value) -> serde_json::Result<EditableService> {
        let service: Service = Service::deserialize(&response)?;
        Ok(EditableService {
            stored: response.get_mut("Spec").map_or(Value::Null, Value::take),
            known: json!(service.spec),
            service,
        })
    }

    fn changed_spec(&self) -> Value {
        merged(self.stored.clone(), &self.known, json!(self.service.spec))
    }
}

impl Client {
    /// Sends a node's changed spec. This fails if the node has changed since it was read.
    pub async fn update_node(&self, node: &Node) -> Result<(), Error> {
        let (id, version) = (segment(&node.id), node.version.index);
        let path = format!("/nodes/{id}/update?version={version}");
        self.post(&path, &node.spec).await
    }

    /// Creates a service, with optional registry credentials.
    pub async fn create_service(
        &self,
        spec: &ServiceSpec,
        credentials: Option<HeaderValue>,
    ) -> Result<ServiceCreated, Error> {
        let request = self.post("/services/create", spec);
        request.credentials(credentials).returning().await
    }

    /// Reads a service with its complete spec.
    pub async fn editable_service(&self, name: &str) -> Result<EditableService, Error> {
        EditableService::from_response(self.service(name).raw().await?)
            .map_err(|error| Error::InvalidResponse(format!("/services/{}", segment(name)), error))
    }

    /// Sends a service's changed spec, or restores its previous spec if `rollback` is set. Without
    /// `credentials`, the service keeps the ones that it has.
    pub async fn update_service(
        &self,
        edited: &EditableService,
        rollback: bool,
        credentials: Option<HeaderValue>,
    ) -> Result<Warnings, Error> {
        let (id, version) = (segment(&edited.service.id), edited.service.version.index);
        let suffix = if rollback { "&rollback=previous" } else { "" };
        let path = format!("/services/{id}/update?registryAuthFrom=spec&version={version}{suffix}");
        let request = self.post(&path, &edited.changed_spec());
        request.credentials(credentials).returning().await
    }
}

/// Applies the differences between `known` and `changed` to `stored`. An item in a list keeps its
/// unknown fields unless the item itself was changed.
fn merged(stored: Value, known: &Value, changed: Value) -> Value {
    match (stored, known, changed) {
        (Value::Object(mut stored), Value::Object(known), Value::Object(changed)) => {
            stored.retain(|key, _| changed.contains_key(key) || !known.contains_key(key));
            for (key, new) in changed {
                let old = known.get(&key).unwrap_or(&Value::Null);
                if *old != new {
                    let field = stored.entry(key).or_insert(Value::Null);
                    *field = merged(mem::take(field), old, new);
                }
            }
            stored.into()
        }
        (Value::Array(stored), Value::Array(known), Value::Array(changed)) => {
            let mut unused: Vec<_> = known.iter().zip(stored).collect();
            let restore = |new: Value| match unused.iter().position(|(old, _)| **old == new) {
                Some(index) => unused.remove(index).1,
                None => new,
            };
            changed.into_iter().map(restore).collect()
        }
        (_, _, changed) => changed,
    }
}

#[cfg(test)]
mod tests {
    use waxseal_api_types::docker::SecretReference;

    use super::*;

    #[test]
    fn an_update_sends_back_everything_that_it_does_not_change() {
        let mut spec = json!({
            "Name": "web", "Labels": null, "New": 1,
            "UpdateConfig": {"MaxFailureRatio": 0.1},
            "TaskTemplate": {
                "PluginSpec": {"Name": "p"},
                "ContainerSpec": {
                    "Image": "a", "User": "root", "New": {"Deep": 2},
                    "Secrets": [{"SecretName": "x", "New": 3}, {"SecretName": "y", "New": 4}],
                },
            },
        });
        let mut edited = EditableService::from_response(json!({"Spec": spec})).unwrap();
        assert_eq!(edited.changed_spec(), spec);

        let task = &mut edited.service.spec.task_template;
        task.force_update += 1;
        task.placement.get_or_insert_default().max_replicas = 5;
        let container = task.container_spec.as_mut().unwrap();
        container.image = "b".to_owned();
        container.user.clear();
        container.secrets.remove(0);
        container.secrets.push(SecretReference::default());
        spec["TaskTemplate"] = json!({
            "PluginSpec": {"Name": "p"},
            "ContainerSpec": {
                "Image": "b", "New": {"Deep": 2},
                "Secrets": [{"SecretName": "y", "New": 4}, SecretReference::default()],
            },
            "Placement": {"MaxReplicas": 5},
            "ForceUpdate": 1,
        });
        assert_eq!(edited.changed_spec(), spec);
    }
}
