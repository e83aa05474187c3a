//! Where secrets come from: outside stores, generated values, sealed files, and imports.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Base64, Concealed, DateTime};

/// An outside store that secrets can name as their driver.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Source {
    pub name: String,
    /// `vault`, `acme`, or `exec`.
    pub kind: String,
    pub created_at: DateTime,
    pub updated_at: DateTime,
    /// How often the leader reads each secret again, or asks an ACME CA when to renew it.
    pub refresh_secs: u64,
    /// Only for a `vault` source.
    pub vault: Option<VaultSource>,
    /// Only for an `acme` source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme: Option<AcmeSource>,
    /// The managers whose configuration lacks the program that this source needs.
    pub managers_without_program: Vec<String>,
    /// What confined stacks may read.
    pub grants: Vec<SourceGrant>,
    /// The number of secrets that come from this source.
    pub secrets: usize,
    /// The number of secrets whose last refresh failed.
    pub failing: usize,
    /// The most recent success and the most recent error of any of its secrets.
    pub status: RefreshStatus,
    /// In the response to a change: a step that failed although the change was saved.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub warning: String,
}

/// How to get certificates from an ACME CA. The account's key is never returned.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AcmeSource {
    /// The URL of the CA's directory.
    pub directory: String,
    /// The CA certificates that verify the server, in PEM. If empty, the host's are used.
    pub ca_cert: String,
    pub email: String,
    /// The ID of the external account that the account is bound to, if any.
    pub eab_id: String,
    /// The program that publishes DNS challenges. If empty, the source uses HTTP challenges.
    pub dns_program: String,
    pub dns_wait_secs: u64,
    /// The maximum number of certificates for the same names in a week.
    pub weekly_limit: u32,
    /// The account's URL.
    pub account: String,
    /// The response to an HTTP challenge is its token, a period, and this text.
    pub thumbprint: String,
    /// The thumbprint that the next account will have, if its key is staged.
    pub next_thumbprint: String,
}

/// The settings of an ACME source. In a change, absent fields keep their values.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AcmeRequest {
    /// Only for a new source: the URL of the CA's directory.
    pub directory: Option<String>,
    /// Accepts the CA's terms of service, which a new source requires.
    pub agree_tos: bool,
    /// Only for a new account: the address to which the CA sends notices.
    pub email: Option<String>,
    /// Only for a new account: the ID of an external account. Requires `eab_key`.
    pub eab_id: Option<String>,
    /// The external account's HMAC key, in base64. It isn't stored.
    pub eab_key: Option<Concealed>,
    /// The name of a program under `secret-commands`, or an empty string for HTTP challenges.
    pub dns_program: Option<String>,
    /// How long to wait for new DNS records. The default is 60.
    pub dns_wait_secs: Option<u64>,
    /// The maximum number of certificates for the same names in a week. The default is 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weekly_limit: Option<u32>,
    /// Generates the key for the next account, without using it yet.
    pub stage_key: bool,
    /// Registers a new account, and deactivates the previous one.
    pub new_account: bool,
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

/// Lets a confined stack read the references under a prefix, or get certificates in a domain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SourceGrant {
    pub stack: String,
    /// Matched by whole path segments.
    pub prefix: String,
    /// Used instead of `prefix` for an ACME source. It covers its subdomains.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
}

/// Creates or changes a source. In a change, absent fields keep their values.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SourceRequest {
    /// Only for a new source.
    pub name: Option<String>,
    /// Only for a new source: read secrets by running a program instead of calling Vault.
    pub exec: bool,
    /// The default is 300, or 6 hours for an ACME source.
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme: Option<AcmeRequest>,
    pub grants_add: Vec<SourceGrant>,
    /// A grant without a prefix or a domain removes all of the stack's grants.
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

/// The value of a removed secret or config. A generated value or a certificate goes to a new secret
/// with the same name and the same kind of driver. Any other value goes back to its stack.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RetainedValue {
    pub name: String,
    pub is_config: bool,
    /// The stack that the object belonged to. Empty if it had none.
    pub stack: String,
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
    /// For an ACME source, order a certificate even if none is due.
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
    /// keeps a rollback or manual update because the store's value hasn't changed. After its wait,
    /// the CLI can also report `rolled_back`.
    pub outcome: SyncOutcome,
    /// The current version.
    pub version: u64,
    pub error: String,
    /// A possible problem with the value after a successful refresh.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub warning: String,
    /// True if the outcome is `failed` only because a certificate order is still running. To wait
    /// for its result, refresh the secret again without `force`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_ordering: bool,
}

string_enums! {
    enum SyncOutcome {
        Created = "created",
        Updated = "updated",
        Unchanged = "unchanged",
        Overridden = "overridden",
        Failed = "failed",
        RolledBack = "rolled_back",
    }
}

/// Creates or updates secrets atomically.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ImportRequest {
    pub secrets: Vec<ImportedSecret>,
    /// Check everything and report the outcomes, but don't change anything.
    pub dry_run: bool,
    /// Tries the new data on one task of each service first and rolls it back if a task fails, even
    /// if the cluster's default or a service's labels say otherwise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub safe: bool,
    /// Delivers the new data by replacing tasks, except for jobs and services with the `inplace` or
    /// `pin` policy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// States that the previous data no longer works, so there is no trial and no automatic
    /// rollback. Conflicts with `safe`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub immediate: bool,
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
    /// Erases the retained values of a config instead. It never removes a config.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_config: bool,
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
