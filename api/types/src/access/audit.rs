//! The audit log.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::DateTime;

/// The current size of the audit log, and the key that verifies it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditStatus {
    /// The log's name. It changes after a recovery or a key rotation.
    pub origin: String,
    /// The public key that verifies checkpoints, as a C2SP verifier key.
    pub key: String,
    /// The sequence number of the oldest record that hasn't been deleted.
    pub first: u64,
    /// The number of records, including the deleted ones.
    pub size: u64,
    /// A signed C2SP checkpoint that covers all records.
    pub checkpoint: String,
    /// When the cluster was last restored or recovered. Sequence numbers from before that time may
    /// have been used again for other records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovered_at: Option<DateTime>,
}

/// One page of a query.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditPage {
    /// The matching records, newest first. A page can be short or empty even if older records
    /// match, because each request searches only part of a large log.
    pub records: Vec<AuditRecord>,
    /// The `before` parameter for the next page. Absent if the search reached the oldest record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<u64>,
    /// The number of records that weren't searched, because this manager doesn't have them.
    pub missing: u64,
}

/// Returns true if a search for denied requests can miss some when it also has this filter. A
/// denial names a request instead of an object.
pub fn misses_denials(filter: &str) -> bool {
    ["secret", "config", "service", "network", "node"].contains(&filter)
}

/// A record in the audit log.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditRecord {
    /// The record's position in the log, starting at 0.
    pub seq: u64,
    /// When the record was committed, by the leader's clock.
    pub time: String,
    /// What happened, such as `secret.update`.
    pub action: String,
    /// Who did it.
    pub actor: BTreeMap<String, Value>,
    /// The fields that depend on the action, such as `secret`, `version`, or `denied`.
    #[serde(flatten)]
    pub details: BTreeMap<String, Value>,
}
