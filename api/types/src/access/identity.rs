//! Certificates and tokens for services.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Concealed, DateTime, Warning};

/// The settings, keys, and health of service identities.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct IdentityStatus {
    pub trust_domain: String,
    /// The lifetime of a certificate, unless its service sets another.
    pub lifetime_secs: u64,
    pub jwt_lifetime_secs: u64,
    /// The `iss` claim in tokens.
    pub issuer: String,
    /// The domains under which services may have additional DNS names.
    pub dns_suffixes: Vec<String>,
    /// Empty until identities are first used.
    pub roots: Vec<IdentityRoot>,
    pub jwt_keys: Vec<JwtKey>,
    /// The step of the root rotation, if one is in progress: `publishing` or `renewing`.
    pub rotation: Option<RotationStep>,
    /// The number of tasks that the rotation is waiting for.
    pub blocking_tasks: usize,
    /// The first 20 of those tasks.
    pub waiting_for: Vec<TaskIdentity>,
    /// The number of tasks with an identity that are assigned to a node and should run.
    pub tasks: usize,
    /// How many of those haven't confirmed the latest certificate and bundle.
    pub pending_tasks: usize,
    /// The number of tasks on nodes that are down. They may still be running with outdated files.
    pub offline_tasks: usize,
    /// When the first certificate of a task that should run expires.
    pub earliest_expiration: Option<DateTime>,
    pub warnings: Vec<Warning>,
}

/// A root in the trust bundle.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct IdentityRoot {
    /// The certificate's SHA-256 hash, in hexadecimal.
    pub fingerprint: String,
    pub not_after: DateTime,
    /// `signing`, `next`, or `previous`.
    pub state: KeyState,
}

/// A published key that verifies tokens.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct JwtKey {
    pub key_id: String,
    /// `ES256` or `RS256`.
    pub algorithm: String,
    /// `signing`, `next`, or `previous`.
    pub state: KeyState,
}

/// A task's identity, as its node last reported it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TaskIdentity {
    pub task_id: String,
    /// The task's name.
    pub task: String,
    /// Empty if the task isn't assigned to a node yet.
    pub node_id: String,
    /// The node's hostname.
    pub node: String,
    pub spiffe_id: String,
    /// The DNS names that the task's next certificate will have.
    pub dns_names: Vec<String>,
    /// The certificate's serial number, in hexadecimal.
    pub serial: String,
    pub not_after: Option<DateTime>,
    /// `current`, `renewing`, `waiting`, `expired`, or `stopping`.
    pub state: IdentityState,
    /// Why the task lacks a current identity, if that is known.
    pub error: String,
}

string_enums! {
    enum RotationStep {
        Publishing = "publishing",
        Renewing = "renewing",
    }

    enum KeyState {
        Signing = "signing",
        Next = "next",
        Previous = "previous",
    }

    enum IdentityState {
        Current = "current",
        Renewing = "renewing",
        Waiting = "waiting",
        Expired = "expired",
        Stopping = "stopping",
    }
}

/// What verifiers need, as the contents of files.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct IdentityBundle {
    /// The roots in PEM format, as in a task's `ca.crt`.
    pub pem: String,
    /// The roots and token keys as a SPIFFE bundle.
    pub spiffe: String,
    /// The token keys as a JSON Web Key Set.
    pub jwks: String,
    /// The token keys in PEM format.
    pub jwt_pem: String,
    /// The issuer URL. Empty unless one was set.
    pub issuer: String,
    /// The OpenID Connect discovery document. Empty unless an issuer URL was set.
    pub discovery: String,
}

/// Changes settings, and creates the root if it doesn't exist. Omitted settings stay as they are.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct IdentityUpdateRequest {
    pub trust_domain: Option<String>,
    pub lifetime_secs: Option<u64>,
    pub jwt_lifetime_secs: Option<u64>,
    /// An empty string restores the default.
    pub issuer: Option<String>,
    pub add_dns_suffixes: Vec<String>,
    pub remove_dns_suffixes: Vec<String>,
}

/// Replaces the root for services.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct IdentityRotateRequest {
    /// A self-signed root in PEM format. If empty, the cluster generates one.
    pub cert: String,
    /// That root's private key in PEM format.
    pub key: Concealed,
    /// Stops trusting the current root and all token keys immediately.
    pub compromised: bool,
}

/// Publishes a new token key, or starts signing with it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct JwtRotateRequest {
    /// A P-256 or RSA private key in PEM format. If empty, the cluster generates one.
    pub key: Concealed,
    /// Signs with the key that was published earlier, instead of publishing one.
    pub activate: bool,
}
