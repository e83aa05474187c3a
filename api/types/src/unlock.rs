//! Unlocking managers with shares of the unlock key, or with the help of other managers.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Concealed, DateTime};

/// An entry in this manager's unlock history.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Unlocked {
    pub at: DateTime,
    /// The method: `operator`, `key file`, `command`, `shares`, or `managers`.
    pub way: String,
    /// The source of the key.
    pub from: String,
}

/// An unlock key that a client has stored or printed.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeliveredKey {
    pub unlock_key: Concealed,
}

/// One share of the unlock key.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ShareRequest {
    pub share: Concealed,
}

/// The result of entering a share of the unlock key.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ShareProgress {
    /// The number that identifies the share.
    pub number: u8,
    /// The number of shares entered so far.
    pub collected: u8,
    /// The number of shares required.
    pub threshold: u8,
    /// True if the shares unlocked the manager.
    pub unlocked: bool,
}

/// How many shares to create, and how many of them are needed to unlock a manager.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SplitRequest {
    pub shares: u8,
    pub threshold: u8,
}

/// The only response that contains the shares.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnlockShares {
    pub threshold: u8,
    pub shares: Vec<Concealed>,
}

/// The peer unlock policy, and the managers that are enrolled.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PeerUnlock {
    pub enabled: bool,
    pub max_absence_secs: u64,
    pub per_day: u32,
    pub networks: Vec<String>,
    pub managers: Vec<EnrolledManager>,
}

/// A manager that is enrolled for peer unlock.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EnrolledManager {
    pub node_id: String,
    pub hostname: String,
    pub enrolled_at: DateTime,
    /// The unlocks in the last 24 hours.
    pub unlocks: Vec<PeerUnlocked>,
}

/// A record of a manager being unlocked by its peers.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PeerUnlocked {
    pub at: DateTime,
    pub addr: String,
}

/// A new peer unlock policy.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PeerUnlockRequest {
    pub enabled: bool,
    /// How long a manager can be offline and still be unlocked.
    pub max_absence_secs: i64,
    /// Maximum number of times that a manager can be unlocked in 24 hours.
    pub per_day: u32,
    /// Networks where a manager can be unlocked. If empty, only its previous address is allowed.
    pub networks: Vec<String>,
}
