//! The managers and their Raft group.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Warning;

/// The Raft group as one manager sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Managers {
    /// Node id of the leader, if there is one.
    pub leader: Option<String>,
    pub quorum: Quorum,
    /// Entries of the log that this manager has not applied yet.
    pub lag: Option<u64>,
    pub managers: Vec<Manager>,
    /// Faults of the managers' logs and disks.
    pub warnings: Vec<String>,
    /// The same warnings, each with a stable code.
    pub warning_details: Vec<Warning>,
}

/// The number of voters, and how many of them a change needs.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Quorum {
    pub voters: usize,
    pub needed: usize,
}

/// A member of the Raft group.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Manager {
    pub node_id: String,
    pub hostname: String,
    /// In hexadecimal, as JSON has no 64-bit integers.
    pub raft_id: String,
    pub addr: String,
    pub voter: bool,
    pub leader: bool,
    /// `reachable`, `unreachable`, or `unknown`.
    pub reachability: String,
    /// True for the manager that sent this response.
    #[serde(rename = "self")]
    pub is_self: bool,
}

/// The address of another manager to connect to.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PeerRequest {
    /// `HOST:PORT`. The port is optional.
    pub addr: String,
}
