//! Where secrets come from: outside stores, generated values, sealed files, and imports.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Base64, Concealed, DateTime};

/// An outside store that secrets can name as their driver.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Source {
    pub name: String,
    /// `vault` or `exec`.
    pub kind: String,
    pub created_at: DateTime,
    pub updated_at: DateTime,
    /// How often the leader reads each secret again.
    pub refresh_secs: u64,
    /// Absent for an `exec` source.
    pub vault: Option<VaultSource>,
    /// For an `exec` source: the managers whose configuration doesn't name a program for it.
    pub managers_without_program: Vec<String>,
    /// What confined stacks may read.
    pub grants: Vec<SourceGrant>,
    /// The number of secrets that come from this source.
    pub secrets: usize,
    /// The number of secrets whose last refresh failed.
    pub failing: usize,
    /// The most recent success and the most recent error of any of its secrets.
    pub status: RefreshStatus,
}

/// How to reach a Vault server. The AppRole secret ID is never returned.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VaultSource {
    pub addresses: Vec<String>,
    /// The CA certificates that verify the server, in PEM. If empty, the host's are used.
    pub ca_cert: String,
    pub namespace: String,
    /// The path of the KV or database secrets engine.
    pub mount: String,
    /// `jwt` or `approle`.
    pub auth: String,
    /// The path of the auth method.
    pub auth_mount: String,
    /// The JWT role's name, or the AppRole's role ID.
    pub role: String,
    /// The `iss` claim of login tokens. Empty for AppRole.
    pub jwt_issuer: String,
    /// The `aud` claim of login tokens. Empty for AppRole.
    pub jwt_audience: String,
}

/// Lets a confined stack read the references under a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SourceGrant {
    pub stack: String,
    /// Matched by whole path segments.
    pub prefix: String,
}

/// Creates or changes a source. In a change, absent fields keep their values.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SourceRequest {
    /// Only for a new source.
    pub name: Option<String>,
    /// Only for a new source: read secrets by running a program instead of calling Vault.
    pub exec: bool,
    /// The default is 300.
    pub refresh_secs: Option<u64>,
    /// The URLs of the Vault servers.
    pub addresses: Option<Vec<String>>,
    pub ca_cert: Option<String>,
    pub namespace: Option<String>,
    /// The default is `secret`.
    pub mount: Option<String>,
    /// The default is `jwt` or `approle`.
    pub auth_mount: Option<String>,
    /// Log in to this role with a token that the cluster signs.
    pub jwt_role: Option<String>,
    /// Log in with AppRole. Requires `secret_id`.
    pub role_id: Option<String>,
    pub secret_id: Option<Concealed>,
    pub grants_add: Vec<SourceGrant>,
    /// An empty prefix removes all of the stack's grants.
    pub grants_rm: Vec<SourceGrant>,
}

/// The results of refreshes since the current leader was elected.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RefreshStatus {
    pub last_success: Option<DateTime>,
    /// The time of the last failure, even if a refresh has succeeded since.
    pub last_error_at: Option<DateTime>,
    /// Only administrators see a program's standard error.
    pub last_error: String,
    /// True if the most recent refresh failed.
    pub failing: bool,
    /// True if the last refresh found that a rollback or manual update has replaced the store's
    /// value.
    pub overridden: bool,
}

/// The secrets that come from a source or were generated, and the values that are retained.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Origins {
    pub secrets: Vec<SecretOrigin>,
    pub retained: Vec<RetainedValue>,
}

/// Where one secret comes from.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SecretOrigin {
    pub id: String,
    pub name: String,
    /// The name of a source, or `generate`.
    pub driver: String,
    /// The path in the source. Empty for a generated secret.
    pub reference: String,
    pub field: String,
    /// For a generated secret with a schedule: when it gets a new value.
    pub next_rotation: Option<DateTime>,
    pub status: RefreshStatus,
}

/// The value of a removed generated secret. A new generated secret with the same name gets it back.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RetainedValue {
    pub name: String,
    pub removed_at: DateTime,
    /// When the value is erased.
    pub retained_until: DateTime,
}

/// Reads secrets from their sources now.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RefreshRequest {
    /// Up to 256 names or IDs. Other secrets with the same reference are refreshed with them.
    pub names: Vec<String>,
    /// Use the store's value even if it hasn't changed, which undoes a rollback or manual update.
    pub force: bool,
    /// Accept a value older than the last value read. Use this after you restore the store.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_older: bool,
}

/// The result of refreshing or importing one secret.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SecretOutcome {
    /// Empty for a secret that a dry run would create.
    pub id: String,
    pub name: String,
    /// `created`, `updated`, `unchanged`, `failed`, or `overridden`, which means that the secret
    /// keeps a rollback or manual update because the store's value hasn't changed.
    pub outcome: SyncOutcome,
    /// The current version.
    pub version: u64,
    pub error: String,
    /// A possible problem with the value after a successful refresh.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub warning: String,
}

string_enums! {
    enum SyncOutcome {
        Created = "created",
        Updated = "updated",
        Unchanged = "unchanged",
        Overridden = "overridden",
        Failed = "failed",
    }
}

/// Creates or updates secrets atomically.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ImportRequest {
    pub secrets: Vec<ImportedSecret>,
    /// Check everything and report the outcomes, but don't change anything.
    pub dry_run: bool,
}

/// One secret to create or update.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ImportedSecret {
    pub name: String,
    pub data: Base64,
}

/// Removes a secret without retaining its value, and erases any value retained under its name.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PurgeRequest {
    /// The name of a secret or retained value, or the ID of a secret.
    pub name: String,
    /// Erases only the retained value, and keeps a secret that has the same name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub retained_only: bool,
}

/// The public keys for sealing files and for verifying the cluster's logins.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SecretKeys {
    /// The current key first. The others still open the files that were sealed with them.
    pub sealing_keys: Vec<SealingKey>,
    /// The key that verifies login tokens, in PEM.
    pub login_key: String,
    /// During a rotation: the key that will replace it, in PEM.
    pub next_login_key: String,
    /// The `iss` claim of login tokens.
    pub login_issuer: String,
}

/// A key that files can be sealed with.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SealingKey {
    /// An age public key (`age1…`).
    pub public_key: String,
    pub created_at: DateTime,
}

/// A change to the keys. Exactly one field must be set.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KeyChange {
    /// Generates a new current sealing key.
    pub rotate_sealing_key: bool,
    /// Erases a previous sealing key, given its public key.
    pub remove_sealing_key: Option<String>,
    /// Generates the next login key, which doesn't sign yet.
    pub rotate_login_key: bool,
    /// Starts signing with the next login key.
    pub activate_login_key: bool,
    /// Like `rotate_login_key`, but replaces the next login key if there already is one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replace_next_login_key: bool,
}
