//! The status and health of the local node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DateTime, Warning, managers::Quorum};

/// The status of the local node, with the next steps for an operator.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeStatus {
    /// The daemon's version.
    pub version: String,
    /// `inactive`, `pending`, `active`, `locked`, or `error`.
    pub state: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    pub node_id: Option<String>,
    pub node_addr: Option<String>,
    /// `manager`, `worker`, or `becoming a manager`.
    pub role: Option<String>,
    pub certificate_expires_at: Option<DateTime>,
    pub certificate_renews_at: Option<DateTime>,
    pub managers: Vec<ManagerAddress>,
    /// On a manager: the leader, the quorum, and how far behind this manager is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupStatus>,
    /// The Docker Engine of this host, if the daemon has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<HostEngine>,
    /// The ways in which this manager is unlocked without a human.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unlock_ways: Vec<UnlockMethod>,
    /// On a locked manager: the shares that were entered so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unlock_shares: Option<CollectedShares>,
    pub warnings: Vec<String>,
    /// The same warnings, each with a stable code.
    pub warning_details: Vec<Warning>,
    /// What to do next, most urgent first.
    pub next: Vec<String>,
    /// The steps in `next` that address a problem in the cluster, each with a stable code. Only a
    /// manager that has a leader reports them.
    pub concerns: Vec<Warning>,
}

/// The state of the Raft group, as seen by this manager.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GroupStatus {
    pub leader: Option<String>,
    pub quorum: Quorum,
    /// Number of log entries that this manager hasn't applied yet.
    pub lag: Option<u64>,
    /// The number of managers that the leader reaches, and whether they are sealed with an unlock
    /// key; missing without a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managers_up: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autolock: Option<bool>,
    /// When the backup was made that the cluster was restored from, if it was.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_at: Option<DateTime>,
    /// When the last complete backup was stored, if one is recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backup_at: Option<DateTime>,
}

/// The Docker Engine of this host.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HostEngine {
    /// Path of its socket.
    pub socket: String,
    /// Its version; `None` while it runs no containers of this node.
    pub version: Option<String>,
    /// True while it is connected.
    pub connected: bool,
    /// Why it runs no containers of this node.
    pub problem: Option<String>,
    /// Names of its authorization plugins.
    pub authorization_plugins: Vec<String>,
}

/// The shares that a locked manager has so far.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CollectedShares {
    pub collected: u8,
    pub threshold: u8,
}

/// A way in which the manager is unlocked without a human.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnlockMethod {
    /// Its kind: `key file`, `command`, `shares`, `managers`.
    pub way: String,
    /// What unlocks the manager, as in `the key in /FILE`.
    pub from: String,
    /// What it protects from, and what not.
    pub protection: String,
    pub works: bool,
}

/// A manager that this node knows about.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ManagerAddress {
    pub node_id: String,
    pub addr: String,
}

/// The result of a health check. An error response has the same fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Health {
    /// `healthy`, `starting`, `inactive`, `locked`, `no-leader`, `no-session`, or `error`.
    pub state: String,
    /// Why the node is unhealthy.
    pub detail: String,
    pub warnings: Vec<String>,
    /// The same warnings, each with a stable code.
    pub warning_details: Vec<Warning>,
}
