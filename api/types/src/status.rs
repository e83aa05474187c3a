//! The status and health of the local node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DateTime, Warning, docker::LocalNodeState, findings::Finding, managers::Quorum};

/// The status of the local node, with the next steps for an operator.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeStatus {
    /// The daemon's version.
    pub version: String,
    /// The daemon's data directory.
    pub data_root: String,
    /// `inactive`, `pending`, `active`, `locked`, or `error`.
    pub state: LocalNodeState,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    pub node_id: Option<String>,
    pub node_addr: Option<String>,
    /// `manager`, `worker`, or `becoming a manager`.
    pub role: Option<LocalRole>,
    /// True if this node has a session with a manager, so that it can receive tasks.
    pub has_session: Option<bool>,
    pub certificate_expires_at: Option<DateTime>,
    pub certificate_renews_at: Option<DateTime>,
    pub managers: Vec<ManagerAddress>,
    /// The leader, the quorum, and this manager's lag. Only set on a manager.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupStatus>,
    /// This host's Docker Engine, if the daemon has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<HostEngine>,
    /// The enabled methods for unlocking this manager.
    #[serde(skip_serializing_if = "Vec::is_empty", rename = "unlock_ways")]
    pub unlock_methods: Vec<UnlockMethod>,
    /// True if this manager is locked, and is trying a method that may unlock it automatically.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unlocking: bool,
    /// The shares entered so far. Only set on a locked manager.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unlock_shares: Option<CollectedShares>,
    pub warnings: Vec<String>,
    /// The same warnings, each with a stable code.
    pub warning_details: Vec<Warning>,
    /// Recommended next steps, most urgent first.
    pub next: Vec<String>,
    /// The steps in `next` that address a problem in the cluster, each with a stable code. Only a
    /// manager that has a leader reports them.
    pub concerns: Vec<Warning>,
    /// The same problems as `concerns`, with the explanation and the fix in separate fields.
    pub findings: Vec<Finding>,
}

string_enums! {
    enum LocalRole {
        Manager = "manager",
        Worker = "worker",
        BecomingManager = "becoming a manager",
    }
}

/// The state of the Raft group, as seen by this manager.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GroupStatus {
    pub leader: Option<String>,
    pub quorum: Quorum,
    /// Number of log entries that this manager hasn't applied yet.
    pub lag: Option<u64>,
    /// The number of managers that the leader can reach. This field and `autolock` are omitted if
    /// there is no leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managers_up: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autolock: Option<bool>,
    /// The number of services. Omitted if there is no leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub services: Option<usize>,
    /// The cluster's feature level. Omitted if there is no leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<u32>,
    /// The highest feature level that this manager's version supports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub supported_feature_level: Option<u32>,
    /// The creation time of the backup that the cluster was restored from, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_at: Option<DateTime>,
    /// The time when the last complete backup that can still be decrypted was stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backup_at: Option<DateTime>,
    /// Why the last backup is out of date.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outdated_backup: Option<String>,
    /// The names of the secrets with a generated value that no backup contains.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unsaved_secrets: Vec<String>,
    /// Like `unsaved_secrets`, but ignores piped backups. The last manager doesn't leave while there
    /// are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets_not_in_a_file: Vec<String>,
    /// The text that identifies this cluster in the header of its backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_mark: Option<String>,
    /// The time of the last change that this manager has applied. Omitted if there is a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_change_at: Option<DateTime>,
}

/// This host's Docker Engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HostEngine {
    /// The path of the engine's socket.
    pub socket: String,
    /// The engine version, or `None` if the engine isn't running this node's containers.
    pub version: Option<String>,
    /// True if the engine is connected.
    pub connected: bool,
    /// True until the daemon has checked the tasks' statuses against the engine's containers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub catching_up: bool,
    /// The reason that the engine isn't running this node's containers, if any.
    pub problem: Option<String>,
    /// The names of the engine's authorization plugins.
    pub authorization_plugins: Vec<String>,
}

/// The shares that a locked manager has collected so far.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CollectedShares {
    pub collected: u8,
    pub threshold: u8,
}

/// A method for unlocking the manager automatically.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnlockMethod {
    /// The method name: `key file`, `command`, `shares`, or `managers`.
    pub way: String,
    /// The source of the key, such as `the key in /FILE`.
    pub from: String,
    /// A description of what this method does and doesn't protect against.
    pub protection: String,
    /// False if the method would fail after a restart right now, or if that is unknown.
    pub works: bool,
}

/// A manager that this node knows about.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ManagerAddress {
    pub node_id: String,
    pub addr: String,
    /// Only set on a running manager.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hostname: String,
}

/// The result of a health check. An error response has the same fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Health {
    /// `healthy`, `starting`, `inactive`, `locked`, `log-unwritable`, `no-leader`, `no-session`, or
    /// `error`.
    pub state: String,
    /// The reason that the node is unhealthy.
    pub detail: String,
    pub warnings: Vec<String>,
    /// The same warnings, each with a stable code.
    pub warning_details: Vec<Warning>,
    /// The findings that this node can determine without contacting others, worst first.
    pub findings: Vec<Finding>,
}
