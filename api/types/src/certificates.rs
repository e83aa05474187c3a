//! Node certificates and their revocation.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::DateTime;

/// A certificate in a response, without unknown times.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Certificate {
    pub serial: String,
    pub node_id: String,
    /// Empty once the node was removed.
    pub hostname: String,
    pub role: String,
    /// `valid`, `revoked`, `superseded`, `expired`, `requested`.
    pub standing: String,
    /// Origin of the request: `join`, `renewal`, `operator`, `rotation`, `return`, `founding`,
    /// `unknown`.
    pub origin: String,
    /// Address that the request came from.
    pub address: Option<String>,
    /// `worker`, `manager`, or the id of a limited token.
    pub token: Option<String>,
    /// SHA-256 of the issuer's SubjectPublicKeyInfo, in hexadecimal.
    pub issuer: Option<String>,
    /// SHA-256 of the certificate's own SubjectPublicKeyInfo.
    pub public_key: String,
    pub requested_at: Option<DateTime>,
    pub not_before: Option<DateTime>,
    pub not_after: Option<DateTime>,
    /// When the node first opened a session with it.
    pub used_at: Option<DateTime>,
    pub superseded_at: Option<DateTime>,
    pub revoked: Option<Revoked>,
}

/// When a certificate was revoked, by whom, and why.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Revoked {
    pub at: Option<DateTime>,
    pub by: String,
    pub reason: String,
}

/// The certificates that match a request, newest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Certificates {
    pub certificates: Vec<Certificate>,
    /// Number of matches; the response has the newest.
    pub total: usize,
}

/// `POST /waxseal/v1/certificates/revoke`: serials (or starts of them), or a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RevokeRequest {
    pub serials: Vec<String>,
    pub node: String,
    pub reason: String,
    /// Also revokes a manager's newest certificate.
    pub force: bool,
}

/// The result of revoking certificates.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Revocation {
    /// Serial numbers of the revoked certificates.
    pub revoked: Vec<String>,
    /// Nodes without a valid certificate after the revocation.
    pub cut_off: Vec<String>,
    /// The managers among them, which have to be demoted before they are removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub managers: Vec<String>,
}

/// The newest certificate of a node, or its request for one.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeCertificate {
    pub node_id: String,
    pub hostname: String,
    /// True if the node has a session.
    pub ready: bool,
    /// `none`, `marked` for renewal, `requested`, `issued`, or `failed`.
    pub state: String,
    pub serial: String,
    pub not_after: DateTime,
    /// True if the node has connected with it. A Docker Engine does so a minute later, which
    /// callers do not wait for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_use: Option<bool>,
    /// The reason why it was not signed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// The obstacle to a renewal, with what helps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standing: Option<String>,
}
