//! Users and their certificates.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DateTime, certificates::CertificateStatus};

/// A user and the user's certificates.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct User {
    pub id: String,
    pub name: String,
    /// `admin`, `deployer`, `viewer`, `discovery`, or `auditor`.
    pub role: Role,
    /// The stacks that a deployer or viewer is limited to. A viewer without stacks sees all stacks.
    pub stacks: Vec<String>,
    /// A deployer's stacks that it can't use until they are confined.
    pub unconfined_stacks: Vec<String>,
    pub created_at: DateTime,
    pub updated_at: DateTime,
    /// Oldest first.
    pub certificates: Vec<UserCertificate>,
}

/// The name and role that the client acts with.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClientRole {
    /// The user's name. Empty for a socket or a `--tlscacert` certificate.
    pub user: String,
    /// `admin`, `deployer`, `viewer`, `discovery`, or `auditor`.
    pub role: Role,
    /// The stacks that the client is limited to. Null if it has no such limit.
    pub stacks: Option<Vec<String>>,
}

string_enums! {
    enum Role {
        Admin = "admin",
        Deployer = "deployer",
        Viewer = "viewer",
        Discovery = "discovery",
        Auditor = "auditor",
    }
}

/// The record of a user's certificate.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UserCertificate {
    /// The serial number, in hex.
    pub serial: String,
    /// `valid`, `not yet valid`, `expired`, or `revoked`.
    pub status: CertificateStatus,
    /// The DNS name or IP address that the certificate's context connects to.
    pub host: String,
    pub issued_at: DateTime,
    pub expires_at: DateTime,
    pub revoked_at: Option<DateTime>,
}

impl UserCertificate {
    pub fn is_valid(&self) -> bool {
        self.status == CertificateStatus::Valid
    }
}

/// The name and role of a new user.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UserRequest {
    pub name: String,
    /// `admin`, `deployer`, `viewer`, `discovery`, or `auditor`.
    pub role: String,
    /// Required for a deployer, and optional for a viewer.
    pub stacks: Vec<String>,
}

/// Changes to a user's role and stacks.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UserUpdateRequest {
    /// If empty, the role stays the same. A role that can't have stacks removes the user's stacks.
    pub role: String,
    pub add_stacks: Vec<String>,
    /// Removing a viewer's last stack lets it see all stacks, so that also requires `role`.
    pub remove_stacks: Vec<String>,
}

/// A request for a user certificate.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UserCertificateRequest {
    /// A certificate request in PEM format, for a P-256 or P-384 key. Only the key is used.
    pub csr: String,
    /// The DNS name or IP address that the user connects to. If empty, this manager's address.
    pub host: String,
    /// The port that the user connects to. If 0, the port of this manager's user API.
    pub port: u16,
    /// The certificate's lifetime. The maximum is 365 days.
    pub ttl_secs: i64,
}

/// A new user certificate, and everything else that a Docker context needs except the key.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NewUserCertificate {
    /// The user's name.
    pub user: String,
    /// The serial number, in hex.
    pub serial: String,
    pub expires_at: DateTime,
    /// The user's certificate, in PEM format.
    pub certificate: String,
    /// The CA certificate for verifying the managers, in PEM format.
    pub ca_certificate: String,
    pub host: String,
    pub port: u16,
    /// True if this manager has the `user-api` setting.
    pub serves_users: bool,
}

/// Selects the user certificates to revoke.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UserRevokeRequest {
    /// A serial number in hex, or a unique prefix. If omitted, all of the user's certificates.
    pub serial: Option<String>,
}
