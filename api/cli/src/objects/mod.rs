//! API response types that several commands share.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use waxseal_api_types::sources::SecretOrigin;
use waxseal_client::Client;

use crate::{
    failure::Failure,
    output::{self, Format},
};

/// The fields of `GET /info` that the commands use.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Info {
    pub(crate) swarm: SwarmInfo,
}

/// The local node's swarm state.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub(crate) node_id: String,
    #[serde(rename = "LocalNodeState")]
    pub(crate) state: String,
    #[serde(rename = "ControlAvailable")]
    pub(crate) control_available: bool,
}

impl SwarmInfo {
    pub(crate) async fn read(client: &Client) -> Result<SwarmInfo, Failure> {
        Ok(client.get::<Info>("/info").await?.swarm)
    }
}

/// An object's version, which an update must include.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Version {
    pub(crate) index: u64,
}

/// A secret or config in a list response.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Named {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) created_at: String,
    pub(crate) updated_at: String,
    pub(crate) spec: NamedSpec,
    /// The CLI adds this field to secrets that have a driver.
    pub(crate) origin: Option<SecretOrigin>,
}

/// Name and labels. Responses never include secret data.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NamedSpec {
    pub(crate) name: String,
    pub(crate) labels: Labels,
}

/// A label map. Engines sometimes send `null` instead of an empty map.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Option<BTreeMap<String, String>>")]
pub(crate) struct Labels(pub(crate) BTreeMap<String, String>);

impl From<Option<BTreeMap<String, String>>> for Labels {
    fn from(labels: Option<BTreeMap<String, String>>) -> Labels {
        Labels(labels.unwrap_or_default())
    }
}

/// Returns the nested object at `path` in a spec, creating it if necessary.
pub(crate) fn part<'a>(spec: &'a mut Value, path: &[&str]) -> &'a mut Value {
    path.iter().fold(spec, |value, key| {
        if !value.is_object() {
            *value = json!({});
        }
        let inner = &mut value[*key];
        if !inner.is_object() {
            *inner = json!({});
        }
        inner
    })
}

/// Response to a create request.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Created {
    #[serde(rename = "ID", default)]
    pub(crate) id: String,
}

impl Created {
    pub(crate) fn print(&self, format: Format) -> Result<(), Failure> {
        format.print(&json!({"ID": self.id}), || output::line(&self.id))
    }
}
