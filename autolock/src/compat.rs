//! Names from earlier releases.

use crate::{LocalNodeEvent, LocalNodeState, UnlockKey, UnlockState};

/// The name of [`LocalNodeState`] in 0.1.
#[deprecated(
    since = "0.2.0",
    note = "renamed to `LocalNodeState` to match Docker's API"
)]
pub type LockState = LocalNodeState;
/// The name of [`LocalNodeEvent`] in 0.1.
#[deprecated(since = "0.2.0", note = "renamed to `LocalNodeEvent`")]
pub type LockEvent = LocalNodeEvent;
/// The 0.1 name for the cluster's [`UnlockState`].
#[deprecated(since = "0.2.0", note = "renamed to `UnlockState`")]
pub type ClusterKey<'a> = UnlockState<&'a UnlockKey>;
/// The 0.1 name for the [`UnlockState`] that seals a key file.
#[deprecated(since = "0.2.0", note = "renamed to `UnlockState`")]
pub type HeldKey<'a> = UnlockState<&'a UnlockKey>;
