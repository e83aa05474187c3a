//! Node certificates and their revocation.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DateTime, docker::NodeRole};

/// A certificate in a response. Unknown times are `None`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Certificate {
    pub serial: String,
    pub node_id: String,
    /// Empty if the node has been removed.
    pub hostname: String,
    pub role: NodeRole,
    /// `valid`, `not yet valid`, `revoked`, `superseded`, `expired`, or `requested`.
    pub standing: CertificateStatus,
    /// The request's origin: `join`, `renewal`, `operator`, `rotation`, `return`, `founding`, or
    /// `unknown`.
    pub origin: String,
    /// Address that the request came from.
    pub address: Option<String>,
    /// The join token that was used: `worker`, `manager`, or the ID of a limited token.
    pub token: Option<String>,
    /// SHA-256 of the issuer's SubjectPublicKeyInfo, in hex.
    pub issuer: Option<String>,
    /// SHA-256 of the certificate's own SubjectPublicKeyInfo.
    pub public_key: String,
    pub requested_at: Option<DateTime>,
    pub not_before: Option<DateTime>,
    pub not_after: Option<DateTime>,
    /// When the node first opened a session with this certificate.
    pub used_at: Option<DateTime>,
    pub superseded_at: Option<DateTime>,
    pub revoked: Option<Revoked>,
}

/// When and why a certificate was revoked, and who revoked it.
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
    /// The total number of matches. The response may include only the newest.
    pub total: usize,
}

/// The body of `POST /waxseal/v1/certificates/revoke`: serials, serial prefixes, or a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RevokeRequest {
    pub serials: Vec<String>,
    pub node: String,
    pub reason: String,
    /// Whether to allow revoking a manager's newest certificate.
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
    /// The managers in `cut_off`. They must be demoted before they are removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub managers: Vec<String>,
}

/// A node's newest certificate or pending certificate request.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeCertificate {
    pub node_id: String,
    pub hostname: String,
    /// True if the node has a session.
    pub ready: bool,
    /// `none`, `marked` for renewal, `requested`, `issued`, or `failed`.
    pub state: RenewalState,
    pub serial: String,
    pub not_after: DateTime,
    /// True if the node has connected with this certificate. Omitted for a Docker Engine so that
    /// callers don't wait for it, because an engine takes a minute to start using a certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_use: Option<bool>,
    /// The reason that the certificate was not signed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// The problem that blocks renewal, and how to fix it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standing: Option<String>,
}

string_enums! {
    enum CertificateStatus {
        Requested = "requested",
        NotYetValid = "not yet valid",
        Valid = "valid",
        Superseded = "superseded",
        Revoked = "revoked",
        Expired = "expired",
    }

    enum RenewalState {
        None = "none",
        Marked = "marked",
        Requested = "requested",
        Issued = "issued",
        Failed = "failed",
    }
}

impl CertificateStatus {
    /// Returns true if the certificate is valid, or will become valid unless it is revoked.
    pub fn is_live(&self) -> bool {
        matches!(self, Self::Valid | Self::NotYetValid)
    }
}
