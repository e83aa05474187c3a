//! Creating and restoring backups.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Concealed, DateTime};

/// Who can decrypt a new backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupRequest {
    pub recipients: Vec<BackupRecipient>,
    /// Also seals it for the present unlock key.
    pub unlock_key: bool,
}

/// A public key that a backup is encrypted for.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupRecipient {
    /// Type and arguments of its stanza.
    pub words: Vec<String>,
    /// The public key, in hexadecimal.
    pub key: String,
}

/// The first line of the body; the sealed content follows.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreOptions {
    pub listen_addr: String,
    /// If empty, the daemon chooses.
    pub advertise_addr: String,
    /// Keeps the root certificate.
    pub keep_root: bool,
    /// Lets all former workers back in without an operator's approval.
    pub approve_nodes: bool,
    /// The key of the content, in hexadecimal.
    pub file_key: Concealed,
}

/// A cluster that was restored.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Restored {
    /// The new manager.
    pub node_id: String,
    /// When the backup was made.
    pub backup_at: Option<DateTime>,
    /// The host names of the former managers, which have to join again.
    pub former_managers: Vec<String>,
    /// The number of workers on record.
    pub workers: usize,
    /// The number of those that wait for approval.
    pub waiting: usize,
    /// `kept`, `rotating`, or `replaced` by one that no node trusts yet.
    pub root: String,
    /// True if there is a new unlock key.
    pub autolock: bool,
    /// One message for each other difference from the backup.
    pub changes: Vec<String>,
}
