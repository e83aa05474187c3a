//! The root certificate and its rotation.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Concealed, DateTime};

/// Status of the root.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RootStatus {
    pub rotating: bool,
    /// The present issuer: `root`, `intermediate`, or an `external CA`.
    pub signer: String,
    /// The error of that external CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signer_trouble: Option<SignerError>,
    /// SHA-256 of the trusted root's PEM.
    pub root_digest: String,
    /// SHA-256 of the next root's PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_digest: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root_expires_at: Option<DateTime>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<DateTime>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline: Option<DateTime>,
    /// What happens to nodes that miss the deadline: `wait`, `quarantine`, or `evict`.
    pub laggards: String,
    /// Limit on simultaneous renewals; missing if the leader decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pace: Option<u32>,
    pub compromised: bool,
    pub nodes_total: usize,
    pub nodes_done: usize,
    /// The condition that the rotation waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub estimated_end: Option<DateTime>,
    pub past_roots: Vec<PastRoot>,
    /// Former issuers below the root whose certificates are still valid.
    pub open_issuers: Vec<OpenIssuer>,
    pub nodes: Vec<NodeProgress>,
}

/// A former issuer below the root whose certificates are still valid.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OpenIssuer {
    /// SHA-256 of its PEM.
    pub digest: String,
    /// True if it should have become the root, and its rotation was aborted.
    pub was_target: bool,
    pub compromised: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retired_at: Option<DateTime>,
    /// Time at which they become invalid, even for nodes that have not renewed; missing if that
    /// only happens once all have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closes_at: Option<DateTime>,
    /// Ids of the nodes that keep them valid.
    pub kept_open_by: Vec<String>,
}

/// The error that keeps an external CA from signing certificates.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SignerError {
    pub since: DateTime,
    pub error: String,
}

/// A root certificate that was replaced.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PastRoot {
    pub digest: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retired_at: Option<DateTime>,
    pub compromised: bool,
    /// True if nodes that only trust that root can still verify the present one.
    pub way_kept: bool,
}

/// One node's progress in a rotation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeProgress {
    pub id: String,
    pub hostname: String,
    pub role: String,
    /// `waxseal`, `docker engine`, or `unknown`.
    pub kind: String,
    /// Contact with the node: `here`, `away`, `never seen`.
    pub contact: String,
    /// `done`, `queued`, `asked`, `renewing`, `silent`, `failed`, `away`, `never seen`, or
    /// `quarantined`.
    pub progress: String,
    /// Why the node hasn't renewed its certificate.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<DateTime>,
}

/// Starts a root rotation, or changes the one in progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RotateRequest {
    /// True to change the deadline or limits of the running rotation without a new one.
    pub running: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_secs: Option<u64>,
    /// `wait`, `quarantine` or `evict`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub laggards: Option<String>,
    /// Maximum number of nodes that renew at the same time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pace: Option<u32>,
    /// True if the key of the current root or issuer has leaked.
    pub compromised: bool,
    /// A root of the operator in PEM, with `key`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cert: String,
    #[serde(skip_serializing_if = "Concealed::is_empty")]
    pub key: Concealed,
}
