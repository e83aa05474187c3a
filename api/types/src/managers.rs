//! The managers, their Raft group, and the limit that they put on native tasks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Warning, docker::Reachability};

/// The cluster-wide limit on native tasks. A node's own setting applies if it is stricter.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NativeTasks {
    /// `off`, `nonroot`, or `any`.
    pub limit: String,
}

/// The Raft group as one manager sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Managers {
    /// The leader's node ID, if there is a leader.
    pub leader: Option<String>,
    pub quorum: Quorum,
    /// The number of log entries that this manager has not applied yet.
    pub lag: Option<u64>,
    pub managers: Vec<Manager>,
    /// Warnings about the managers' Raft logs and disks.
    pub warnings: Vec<String>,
    /// The same warnings, each with a stable code.
    pub warning_details: Vec<Warning>,
}

/// The number of voters, and the number needed to commit a change.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Quorum {
    pub voters: usize,
    pub needed: usize,
}

impl Quorum {
    /// Returns the quorum for this number of voters.
    pub fn of(voters: usize) -> Quorum {
        Quorum {
            voters,
            needed: voters / 2 + 1,
        }
    }

    /// Returns true if a voter is down and the cluster can't lose another one. One or two voters
    /// can never lose any, so they are at risk only if they aren't all up.
    pub fn is_at_risk(&self, up: usize) -> bool {
        up < self.voters && up <= self.needed
    }
}

/// A member of the Raft group.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Manager {
    pub node_id: String,
    pub hostname: String,
    /// In hex, because JSON can't represent all 64-bit integers.
    pub raft_id: String,
    pub addr: String,
    pub voter: bool,
    pub leader: bool,
    /// `reachable`, `unreachable`, or `unknown`.
    pub reachability: Reachability,
    /// True if the manager is known to be unable to store changes, such as when its disk is full.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unwritable: bool,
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
