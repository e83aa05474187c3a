//! The root certificate and its rotation.

use std::ops::Not;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Concealed, DateTime};

/// The status of the root CA.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RootStatus {
    /// True during a root rotation. The deadline and other options also apply to `open_issuers`.
    pub rotating: bool,
    /// The current issuer: `root`, `intermediate`, or `external CA`.
    pub signer: String,
    /// The external CA's error, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signer_trouble: Option<SignerError>,
    /// SHA-256 of the trusted root's PEM.
    pub root_digest: String,
    /// SHA-256 of the next root's PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_digest: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root_expires_at: Option<DateTime>,
    /// The earliest expiration among the CA certificates for nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<DateTime>,
    /// The CA certificates for nodes, users, and services.
    pub certificates: Vec<CaCertificate>,
    /// Programs that reject the signing CA, and other risks that come with it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<DateTime>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline: Option<DateTime>,
    /// The policy for nodes that miss the deadline: `wait`, `quarantine`, or `evict`.
    pub laggards: String,
    /// Maximum number of concurrent renewals. Omitted if the leader chooses the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pace: Option<u32>,
    pub compromised: bool,
    pub nodes_total: usize,
    pub nodes_done: usize,
    /// The condition that the rotation is waiting for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    /// The same as `waits_for`, but without the advice or the deadline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_cause: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub estimated_end: Option<DateTime>,
    pub past_roots: Vec<PastRoot>,
    /// Previous issuers under this root. Certificates that they signed are still accepted.
    pub open_issuers: Vec<OpenIssuer>,
    pub nodes: Vec<NodeProgress>,
}

impl RootStatus {
    /// Returns true if the CA is changing, or if some nodes haven't renewed since it changed.
    pub fn is_changing(&self) -> bool {
        self.target_digest.is_some()
            || !self.open_issuers.is_empty()
            || self.nodes_done != self.nodes_total
    }
}

/// A CA certificate that is in use, or that a rotation is about to use.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CaCertificate {
    /// `nodes`, `users`, or `services`.
    pub signs_for: String,
    /// `root`, `intermediate`, or `cross-signed`.
    pub kind: String,
    pub subject: String,
    pub expires_at: DateTime,
    /// Explains how to replace the certificate, if it has expired or expires soon.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// A previous issuer under the current root. Certificates that it signed are still accepted.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OpenIssuer {
    /// SHA-256 of the issuer's PEM.
    pub digest: String,
    /// True if this issuer is the new root from a rotation that was aborted.
    pub was_target: bool,
    pub compromised: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retired_at: Option<DateTime>,
    /// The time when the issuer's certificates become invalid, even for nodes that haven't renewed.
    /// Omitted if they stay valid until every node has renewed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closes_at: Option<DateTime>,
    /// IDs of the nodes that must renew before this issuer stops being trusted.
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
    /// True if nodes that trust only this root can still verify the current root.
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
    /// The node's connection status: `here`, `away`, or `never seen`.
    pub contact: NodeContact,
    /// `done`, `queued`, `asked`, `renewing`, `silent`, `failed`, `away`, `never seen`, or
    /// `quarantined`.
    pub progress: RotationState,
    /// The reason that the node hasn't renewed its certificate.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<DateTime>,
}

string_enums! {
    enum NodeContact {
        Here = "here",
        Away = "away",
        NeverSeen = "never seen",
    }

    enum RotationState {
        Done = "done",
        Queued = "queued",
        Asked = "asked",
        Renewing = "renewing",
        Silent = "silent",
        Failed = "failed",
        Away = "away",
        NeverSeen = "never seen",
        Quarantined = "quarantined",
    }
}

/// Starts a root rotation, or changes the one in progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RotateRequest {
    /// True to change only the options of the change in progress.
    pub running: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_secs: Option<u64>,
    /// `wait`, `quarantine`, or `evict`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub laggards: Option<String>,
    /// Maximum number of nodes that renew at the same time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pace: Option<u32>,
    /// True if the key of the current root or issuer has leaked.
    pub compromised: bool,
    /// True to switch to a generated root, even if your intermediate signs now.
    #[serde(skip_serializing_if = "Not::not")]
    pub generate: bool,
    /// True to start even if some nodes can't follow and must join again.
    #[serde(skip_serializing_if = "Not::not")]
    pub leave_behind: bool,
    /// The URLs of the external CA that has the key for `cert`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub external_ca_urls: Vec<Concealed>,
    /// Your own root, or your intermediate with its chain, as PEM.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cert: String,
    #[serde(skip_serializing_if = "Concealed::is_empty")]
    pub key: Concealed,
}

/// The result of starting a rotation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RotateResponse {
    /// The reason that the new root isn't cross-signed. Omitted if it is, or if the root stays.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method_reason: Option<String>,
}

/// What a rotation would do.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RotationPlan {
    /// How the nodes would follow. Omitted if the CA itself is rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<RotationMethod>,
    /// The reason that the new root wouldn't be cross-signed, if the method is `announced` or
    /// `immediate`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method_reason: Option<String>,
    /// Whether each program would accept the new CA's certificates.
    pub verdicts: Vec<CaVerdict>,
    /// The IDs and names of the nodes that would have to join again.
    pub must_rejoin: Vec<String>,
    /// How the change would end. Omitted if it wouldn't wait for any nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<ChangeOptions>,
    pub warnings: Vec<String>,
    /// The reason that the request would be rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The options of a change. They have the same meaning as in the status of the root CA.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChangeOptions {
    pub deadline: Option<DateTime>,
    pub laggards: String,
    pub pace: Option<u32>,
    pub compromised: bool,
}

/// One program's verdict on a CA.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CaVerdict {
    pub program: String,
    /// The reasons that the program would reject the CA. Empty if it would accept it.
    pub problems: Vec<String>,
}

string_enums! {
    enum RotationMethod {
        SameRoot = "same root",
        CrossSigned = "cross-signed",
        Announced = "announced",
        Immediate = "immediate",
    }
}
