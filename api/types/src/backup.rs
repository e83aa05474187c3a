//! Creating and restoring backups.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Concealed, DateTime};

/// The recipients that can decrypt a new backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupRequest {
    pub recipients: Vec<BackupRecipient>,
    /// Whether to also encrypt the backup for the current unlock key.
    pub unlock_key: bool,
}

/// A public key that a backup is encrypted for.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupRecipient {
    /// The recipient's type and arguments, as written in the backup's header.
    pub words: Vec<String>,
    /// The public key, in hex.
    pub key: String,
}

/// The first line of a restore request's body. The encrypted content follows it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreOptions {
    pub listen_addr: String,
    /// If empty, the daemon chooses an address.
    pub advertise_addr: String,
    /// Whether to keep the root certificate.
    pub keep_root: bool,
    /// Whether all previous workers may rejoin without an operator's approval.
    pub approve_nodes: bool,
    /// The backup's file key, in hex.
    pub file_key: Concealed,
}

/// The result of restoring a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Restored {
    /// The node ID of the new manager.
    pub node_id: String,
    /// When the backup was created.
    pub backup_at: Option<DateTime>,
    /// The hostnames of the previous managers, which must join again.
    pub former_managers: Vec<String>,
    /// The number of workers in the restored state.
    pub workers: usize,
    /// The number of workers that are waiting for approval.
    pub waiting: usize,
    /// The root CA's status: `kept`, `rotating`, or `replaced` (by a root that no node trusts yet).
    pub root: RootOutcome,
    /// True if the restore generated a new unlock key.
    pub autolock: bool,
    /// The new unlock key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unlock_key: Option<Concealed>,
    /// The new manager's address, unless a previous manager had the same one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_address: Option<String>,
    /// Descriptions of any other changes that the restore made to the backed-up state.
    pub changes: Vec<String>,
}

string_enums! {
    enum RootOutcome {
        Kept = "kept",
        Rotating = "rotating",
        Replaced = "replaced",
    }
}
