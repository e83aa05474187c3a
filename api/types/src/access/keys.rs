//! Replacing all of the cluster's keys.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The credentials that the managers hold, and who is affected if they are replaced.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterKeys {
    /// In the order in which they must be replaced.
    pub keys: Vec<ClusterKey>,
    /// True if a rotation request would continue an unfinished rotation.
    pub continues: bool,
    /// True if that rotation treats the keys as leaked.
    pub compromised: bool,
    /// True if the CA for nodes is marked as compromised. Even a routine rotation then applies the
    /// deadline to offline nodes.
    pub node_ca_compromised: bool,
    /// Why a rotation request would be rejected.
    pub blocker: Option<String>,
    /// Describes the keys that a revoked or forcibly removed manager had, while they are in use.
    pub exposure: Option<String>,
    /// Why the last backup is out of date.
    pub outdated_backup: Option<String>,
    /// The names of the workers that used to be managers.
    pub former_managers: Vec<String>,
    /// Increases whenever a removal or revocation replaces the manager join token.
    pub manager_token_version: u64,
    /// The names of the nodes that aren't ready.
    pub offline_nodes: Vec<String>,
    /// The names of all users.
    pub users: Vec<String>,
}

/// A kind of key, token, or password.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterKey {
    /// A stable name, such as `node_ca`.
    pub name: String,
    /// `due`, `staged`, `manual`, or `replaced`, since the last complete rotation started or a
    /// manager lost trust.
    pub state: ClusterKeyState,
    /// True if only the operator can supply a replacement.
    pub imported: bool,
}

string_enums! {
    /// How far the replacement of a key has come.
    enum ClusterKeyState {
        Due = "due",
        Staged = "staged",
        Manual = "manual",
        Replaced = "replaced",
    }
}

/// Starts or continues a complete rotation. The client then replaces each key that is `due`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterKeysRequest {
    /// True if the keys have leaked.
    pub compromised: bool,
}
