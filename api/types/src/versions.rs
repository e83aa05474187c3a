//! Versions of secrets and configs, and the tasks that use them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Base64, DateTime};

/// Changes that are made together.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VersionsRequest {
    pub changes: Vec<VersionUpdate>,
}

/// One change; exactly one of `data`, `rollback` and `keep` is given.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VersionUpdate {
    /// Name or id.
    pub name: String,
    /// The data of a new version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Base64>,
    /// The version that becomes current again; 0 means the last one that wasn't rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<u64>,
    /// The number of versions to keep.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<u32>,
}

/// The present version after a change.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CurrentVersion {
    pub id: String,
    pub name: String,
    pub version: u64,
}

/// The versions of a secret or config.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Versions {
    pub id: String,
    pub name: String,
    /// The present version.
    pub version: u64,
    /// All that are kept, the newest first.
    pub versions: Vec<StoredVersion>,
    /// The tasks that use it and have not ended.
    pub tasks: Vec<TaskVersion>,
}

/// One version of a secret or config.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StoredVersion {
    pub version: u64,
    pub created_at: DateTime,
    pub bytes: usize,
    /// The number of tasks that have it.
    pub tasks: usize,
    /// Why it was rejected; empty if it wasn't.
    pub problem: String,
}

/// What one task holds of one secret or config.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TaskVersion {
    pub id: String,
    pub name: String,
    pub service: String,
    pub node_id: String,
    pub node: String,
    /// The version in its files; 0 if the managers don't have that data.
    pub version: u64,
    /// When its files last changed, or else when it started or was created.
    pub since: DateTime,
    /// True if it will run with the current version, or end, without any action by an operator.
    pub pending: bool,
    /// Whether the reload signal was sent.
    pub signal: String,
    /// Why it lacks the current version.
    pub problem: String,
    /// True if it holds newer data than the managers, which it keeps until an operator decides.
    pub newer: bool,
}

/// One secret or config of a task that may hold newer data than the restored backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestoredTask {
    pub id: String,
    pub name: String,
    pub node_id: String,
    pub node: String,
    /// `secret` or `config`.
    pub kind: String,
    /// The name of the secret or config.
    pub object: String,
    /// Its current version on the managers.
    pub version: u64,
    /// True if the node has compared the file and found different data.
    pub checked: bool,
    /// False while the node waits for `waxseal node approve`.
    pub approved: bool,
}

/// A secret or config that nobody uses.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Unused {
    pub id: String,
    pub name: String,
    pub created_at: DateTime,
    /// When it was last in use, if that is on record.
    pub last_used: Option<DateTime>,
    /// The service that used it last.
    pub service: String,
}
