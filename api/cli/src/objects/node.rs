//! A node in the Docker Engine API.

use serde::Deserialize;

use super::{Labels, Version};

/// The node fields that the CLI displays.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Node {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) version: Version,
    pub(crate) created_at: String,
    pub(crate) spec: Spec,
    pub(crate) description: Description,
    pub(crate) status: Status,
    pub(crate) manager_status: Option<ManagerStatus>,
    pub(crate) clock: Option<Clock>,
}

/// Offset of a node's clock from its manager's clock.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Clock {
    pub(crate) ahead_millis: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Spec {
    pub(crate) labels: Labels,
    pub(crate) role: String,
    pub(crate) availability: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Description {
    pub(crate) hostname: String,
    pub(crate) platform: Platform,
    pub(crate) engine: Engine,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Platform {
    #[serde(rename = "Architecture")]
    pub(crate) architecture: String,
    #[serde(rename = "OS")]
    pub(crate) os: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Engine {
    pub(crate) engine_version: String,
    pub(crate) labels: Labels,
    pub(crate) plugins: Option<Vec<Plugin>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Plugin {
    pub(crate) r#type: String,
    pub(crate) name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Status {
    pub(crate) state: String,
    pub(crate) message: String,
    pub(crate) addr: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ManagerStatus {
    pub(crate) leader: bool,
    pub(crate) reachability: String,
    pub(crate) addr: String,
}
