//! Join tokens with limits.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Concealed, DateTime, docker::NodeRole};

/// A token in a response. It omits the secret, which is never stored.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct JoinToken {
    pub id: String,
    pub role: NodeRole,
    /// `open`, `reserved`, `spent`, `expired`, `revoked`, or `replaced root`.
    pub standing: TokenStatus,
    pub created_at: DateTime,
    pub created_by: String,
    pub expires_at: DateTime,
    /// Number of nodes that may join.
    pub uses: u32,
    /// Number of nodes that have joined.
    pub spent: u32,
    /// Uses reserved for joins in progress.
    pub reserved: Vec<Reservation>,
    pub cidrs: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

string_enums! {
    enum TokenStatus {
        Open = "open",
        Reserved = "reserved",
        Spent = "spent",
        Expired = "expired",
        Revoked = "revoked",
        ReplacedRoot = "replaced root",
    }
}

/// A join in progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Reservation {
    pub node_id: String,
    pub address: String,
    pub reserved_at: DateTime,
}

/// The limits of a new join token.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct JoinTokenRequest {
    /// `worker` or `manager`.
    pub role: String,
    pub ttl_secs: i64,
    /// Number of nodes that may join.
    pub uses: u32,
    /// Networks that nodes may join from. An empty list allows any address.
    pub cidrs: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

/// The only response that contains the token itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NewJoinToken {
    pub id: String,
    pub token: Concealed,
    pub expires_at: DateTime,
}
