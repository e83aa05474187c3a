//! The intervals that elections and leases depend on.

use std::time::Duration;

pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(175);
/// How long after a leader's last message a follower won't help elect another leader. Managers of
/// the previous release rely on the same value.
pub(crate) const FOLLOWER_LEASE: Duration = Duration::from_millis(1_000);
/// How long a leader serves reads after it sent a message that a quorum acknowledged. It is shorter
/// than [`FOLLOWER_LEASE`] because clocks run at different speeds.
pub(crate) const READ_LEASE: Duration = Duration::from_millis(850);
/// After its lease expires, a follower waits between this long and [`FOLLOWER_LEASE`] before it
/// campaigns. openraft requires a value above [`HEARTBEAT_INTERVAL`].
pub(crate) const MIN_ELECTION_DELAY: Duration = Duration::from_millis(180);
/// How long after a leader's last message a manager with a full disk or a deleted log may campaign.
/// The delay lets healthy managers campaign first.
pub(crate) const UNFIT_DELAY: Duration = Duration::from_millis(2_500);
/// A leader without a quorum alternately pauses and sends, for this long each. The pause lets its
/// remaining followers elect another manager, even an unfit one.
pub(crate) const QUORUM_LOSS_PAUSE: Duration = UNFIT_DELAY.saturating_add(FOLLOWER_LEASE);
/// Timeout for a call that doesn't wait for the other member's disk.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a possible successor tries to call a quorum, which may require new connections.
pub(crate) const QUORUM_CHECK_TIMEOUT: Duration = Duration::from_millis(800);
