//! Rejoining nodes, and switching a Docker Engine to the Waxseal daemon on its host.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Concealed, DateTime};

/// The nodes that are waiting to rejoin or may have been copied.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Returns {
    /// How long after its certificate expires a node can rejoin without approval.
    pub window_secs: u64,
    pub nodes: Vec<ReturningNode>,
    /// IDs of the nodes that were approved after a restore, but haven't contacted the managers yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reconnecting: Vec<String>,
}

/// A node that is waiting for approval or may have been cloned.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReturningNode {
    pub node_id: String,
    pub hostname: String,
    pub waiting: Option<Waiting>,
    pub possible_clone: Option<PossibleClone>,
    /// True if the node needs approval because its record was restored from a backup.
    pub restored: bool,
    /// True if the node awaits approval after a restore, and can't report its tasks' values.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cannot_report_values: bool,
    /// The secret and config values that must be saved or discarded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unsaved_values: Vec<UnsavedValue>,
    /// True if `unsaved_values` may be incomplete.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unlisted_values: bool,
    /// True if `unsaved_values` doesn't keep the node waiting, because no running task is at risk.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_rejoin: bool,
}

impl ReturningNode {
    /// Returns true if the node's values prevent it from rejoining.
    pub fn is_blocked(&self) -> bool {
        self.has_values() && !self.may_rejoin
    }

    /// Returns true if the node has reported values that the managers lost in a recovery.
    pub fn has_values(&self) -> bool {
        !self.unsaved_values.is_empty() || self.has_unlisted_values
    }

    /// Returns true if the node can rejoin without losing any values that it reported.
    pub fn is_saved(&self) -> bool {
        !self.has_unlisted_values && self.unsaved_values.iter().all(|value| value.is_saved)
    }
}

/// A secret or config value that the managers lost in a recovery, and that a node had.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnsavedValue {
    /// The name of the secret or config.
    pub name: String,
    /// The ID that the secret or config had when the task received it.
    pub object_id: String,
    pub is_config: bool,
    pub version: u64,
    /// True if the cluster has a secret or config with this name.
    pub exists: bool,
    /// True if the cluster generated the value.
    pub is_generated: bool,
    /// True if the secret's source supplied the value.
    pub is_from_source: bool,
    /// True if the value is a template, so that the task's file has the template's output.
    pub is_template: bool,
    /// True if the cluster retains the values of a removed secret with this name.
    pub has_retained_values: bool,
    /// True if the cluster can recognize the value once it is saved.
    pub is_verifiable: bool,
    /// True if the cluster now has the value. It stays in the list until the node is approved.
    pub is_saved: bool,
    /// True if neither the task nor the node's daemon has the value, so that it can't be copied.
    pub is_gone: bool,
    /// True if the node's daemon has the value in memory, even if the task has exited.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_kept: bool,
    /// If the value is saved but isn't current, the number of the version that has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub earlier_version: Option<u64>,
    /// The stack that the secret or config belongs to, or empty.
    pub stack: String,
    /// The task's name, which is also its container's name.
    pub task: String,
    /// The file's path inside the task.
    pub path: String,
    /// The process ID of a native task, or 0 for a container.
    pub pid: u32,
}

/// The secret and config files of the tasks that are running on this node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TaskFiles {
    pub node_id: String,
    pub files: Vec<TaskFile>,
    /// True if `files` may be incomplete.
    pub is_partial: bool,
}

/// The location of a secret or config in a running task. It never includes the data.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TaskFile {
    /// The name of the secret or config.
    pub name: String,
    pub object_id: String,
    pub is_config: bool,
    /// The version that was last assigned to the task.
    pub version: u64,
    /// True if the file has a template's output.
    pub is_template: bool,
    /// The task's name.
    pub task: String,
    /// The file's path inside the task.
    pub path: String,
    /// The ID of the task's main process, or 0 if its container is paused.
    pub pid: u32,
    /// The process's start time, in clock ticks since boot.
    pub started: u64,
    /// The ID of the file check that the managers ordered after a recovery, or 0.
    pub check: u64,
    /// Present if the daemon has kept the value since a recovery. `pid` is then the daemon's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_memory: Option<DaemonFile>,
}

/// A file in the daemon's memory, which only root on the same host can read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DaemonFile {
    /// The number of the daemon's file descriptor.
    pub descriptor: u32,
    /// The file's inode number.
    pub inode: u64,
}

/// A node's request to rejoin.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Waiting {
    /// SHA-256 of the public key that the node proved possession of, in hex.
    pub key: String,
    pub addr: String,
    pub since: DateTime,
    /// Time of the most recent request.
    pub asked_at: DateTime,
    pub reason: String,
    pub approved: bool,
    /// True if the cluster can't verify the key, so that an approval must specify it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unverified: bool,
}

/// Makes this worker rejoin a cluster that was recovered from an older state.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RejoinRequest {
    /// A manager's address. The port is optional.
    pub addr: String,
    /// The recovered cluster's join token.
    pub token: Concealed,
}

/// The progress of this worker's last request to rejoin since its daemon started.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RejoinProgress {
    pub node_id: String,
    /// True while the node repeats its request, usually because its key needs approval.
    pub is_pending: bool,
    /// True once a manager has accepted the request.
    pub is_accepted: bool,
    pub has_session: bool,
    /// What the node is waiting for, if anything.
    pub waits_for: Option<String>,
    /// The reason that the node can't rejoin.
    pub error: Option<String>,
}

/// Evidence that a second host is using a node's identity.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PossibleClone {
    pub serial: String,
    pub addr: String,
    pub at: DateTime,
    /// Number of times that the certificate was presented.
    pub count: u32,
    /// True if the presented certificate has been replaced. False if another host is using the
    /// node's current certificate.
    pub replaced: Option<bool>,
}

/// How long after its certificate expires a node can rejoin without approval.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReturnWindowRequest {
    /// Required, so that a missing value does not set the window to 0.
    pub secs: Option<u64>,
}

/// Approves a node that is waiting to rejoin.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ApproveRequest {
    /// The key digest from `/waxseal/v1/returns`, or a prefix. An empty string accepts any key,
    /// unless the cluster can't verify that key.
    pub key: String,
    /// Lets the node rejoin after a recovery even if that erases values that the managers lack.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub discard_unsaved: bool,
}

/// A node that may now rejoin.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Approval {
    pub node_id: String,
    /// SHA-256 of the approved key. Empty if the node was waiting because of a restore.
    pub key: String,
    pub addr: String,
}

/// The nodes that may now rejoin after a restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Approvals {
    pub node_ids: Vec<String>,
}

/// The Waxseal node that takes over the Docker Engine on its host.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EngineHost {
    pub node_id: String,
    /// The service constraints that the adoption affects, such as those with the engine's node ID.
    pub warnings: Vec<String>,
}
