//! Keys and the default MTU of overlay networks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::DateTime;

/// The MTU setting. 0 selects the engines' default of 1500.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkMtu {
    /// Required in a request, so that a missing value isn't treated as 0.
    pub mtu: Option<u32>,
}

/// Progress of replacing the network keys on all Docker Engines.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NetworkKeyProgress {
    /// The number of rotations remaining until no retired key is in use.
    pub rotations_left: usize,
    /// Nodes that must confirm the newest keys before the next rotation can start.
    pub waiting: Vec<String>,
    /// Offline nodes that haven't confirmed the newest keys.
    pub offline: Vec<String>,
}

/// The result of a rotation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NetworkKeyRotation {
    pub rotated_at: DateTime,
    /// True if the leader keeps rotating until all keys are replaced.
    pub all: bool,
}
