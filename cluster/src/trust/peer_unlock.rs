//! Decides which locked managers their peers will unlock.
//!
//! For each manager, the state holds a secret that decrypts the unlock key on that manager's disk.
//! The policy decides who gets the secret. `waxseal_manager` first checks that the caller has the
//! machine's key and that no other process is running as the node.
//!
//! A new unlock key erases every secret, because a manager that was offline is indistinguishable
//! from a copy of its disk. Running managers then enroll again. They also confirm their presence
//! periodically, because nodes aren't recorded as down while the cluster has no leader.

use std::{net::IpAddr, time::Duration};

use prost_types::Timestamp;

use crate::{
    objects::{
        Cluster, MachineRecord, MachineUnlock, Membership, Node, NodeRole, NodeState,
        PeerUnlockPolicy, cidr::Cidr, nodes::node_state, timestamps::date_time,
    },
    state::{State, replay_levels::UNLOCK_LEVEL},
    trust::{rejoin::is_revoked, unlock_key},
};

/// Interval at which a running manager re-enrolls its machine.
pub const ENROLLMENT_INTERVAL: Duration = Duration::from_hours(24);
/// Maximum offline time that a policy can allow.
pub const MAX_ABSENCE: Duration = Duration::from_hours(365 * 24);
/// Maximum number of unlocks per day that a policy can allow.
pub const MAX_PER_DAY: u32 = 100;
/// Maximum number of networks in a policy.
pub const MAX_NETWORKS: usize = 32;

/// How many times per `max_absence` a manager confirms that it is running. Offline time is measured
/// from the last confirmation, so it can be overestimated by up to one interval.
const CONFIRMATIONS_PER_ABSENCE: u32 = 20;
const MIN_CONFIRMATION_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CONFIRMATION_INTERVAL: Duration = Duration::from_hours(1);

/// Reasons why a manager's peers won't unlock it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerUnlockRefusal {
    /// Peer unlock is disabled.
    #[error("peer unlock is disabled in this cluster")]
    Off,
    /// Autolock was turned off, which suspends the policy.
    #[error(
        "autolock was turned off while this manager was offline, so it needs the previous unlock key"
    )]
    AutolockOff,
    /// The node is not a manager, was removed, or never ran while the policy was in effect.
    #[error("this machine is not enrolled as a manager")]
    Unknown,
    /// The unlock key changed after the manager enrolled.
    #[error(
        "the unlock key changed while this manager was offline, so it needs the previous unlock key"
    )]
    KeyChanged,
    /// The node has been or is being demoted.
    #[error("this node is no longer a manager of the cluster")]
    Demoted,
    /// An operator revoked the node's certificate.
    #[error("this node's certificate was revoked")]
    Revoked,
    /// The manager was offline for too long.
    #[error("this manager was offline for longer than {}", crate::exact_duration(*.0))]
    Away(Duration),
    /// The manager has been unlocked too often.
    #[error("this manager has reached the limit on unlocks per day ({0})")]
    TooOften(u32),
    /// The address is not allowed.
    #[error("unlock requests from {0} are not allowed for this manager")]
    Address(IpAddr),
}

/// What a running manager must do so that the others can unlock it after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnrollmentStep {
    /// Peer unlock is disabled, so the manager removes its machine file.
    Forget,
    /// The manager registers a new secret.
    Enroll,
    /// The manager confirms that it is running.
    Confirm,
    /// The enrollment is up to date.
    Nothing,
}

/// A running manager's view of its own enrollment. The ages come from its monotonic clock, because
/// its wall clock may differ from the leader's.
#[derive(Clone, Copy, Debug)]
pub struct OwnEnrollment {
    /// Time since this process enrolled.
    pub enrolled_ago: Duration,
    /// Time since this process last enrolled or confirmed its presence.
    pub confirmed_ago: Duration,
}

/// Returns the next step for a running manager. `own` is set only if this process enrolled and the
/// recorded secret decrypts the current unlock key on its disk.
pub fn next_step(state: &State, node_id: &str, own: Option<OwnEnrollment>) -> EnrollmentStep {
    let Some(policy) = policy(state) else {
        return EnrollmentStep::Forget;
    };
    let machine = state.node(node_id).and_then(|node| enrollment(node));
    let (Some(machine), Some(own)) = (machine, own) else {
        return EnrollmentStep::Enroll;
    };
    let instant = |time: Option<Timestamp>| time.map(|time| (time.seconds, time.nanos));
    let last_unlock = machine.unlocks.last().and_then(|unlock| unlock.at);
    let was_disclosed = instant(last_unlock) > instant(machine.enrolled_at);
    if was_disclosed || own.enrolled_ago >= ENROLLMENT_INTERVAL {
        return EnrollmentStep::Enroll;
    }
    let interval = confirmation_interval(policy);
    if own.confirmed_ago >= interval || is_unseen_for(state, machine, interval) {
        EnrollmentStep::Confirm
    } else {
        EnrollmentStep::Nothing
    }
}

/// Returns the policy if peer unlock is enabled.
pub fn policy(state: &State) -> Option<&PeerUnlockPolicy> {
    let cluster = state.cluster().filter(|cluster| is_on(cluster))?;
    cluster.peer_unlock.as_ref()
}

/// Returns the node's machine record, unless a new unlock key invalidated it.
pub fn enrollment(node: &Node) -> Option<&MachineRecord> {
    node.machine
        .as_ref()
        .filter(|machine| !machine.secret.is_empty())
}

/// Returns how often a manager confirms that it is still running.
pub fn confirmation_interval(policy: &PeerUnlockPolicy) -> Duration {
    (max_absence(policy) / CONFIRMATIONS_PER_ABSENCE)
        .clamp(MIN_CONFIRMATION_INTERVAL, MAX_CONFIRMATION_INTERVAL)
}

/// Returns true if the manager last confirmed it was running over `limit` before the latest
/// command.
pub(super) fn is_unseen_for(state: &State, machine: &MachineRecord, limit: Duration) -> bool {
    let now = state.last_time();
    now.is_some_and(|now| is_older(machine.seen_at.as_ref(), limit, now))
}

/// Returns true if the policy's networks exclude every known address of the node.
pub(super) fn is_outside_networks(policy: &PeerUnlockPolicy, node: &Node) -> bool {
    !policy.cidrs.is_empty()
        && !known_addresses(node).any(|addr| is_allowed_address(policy, node, addr))
}

/// Returns true if peer unlock is enabled.
pub fn is_on(cluster: &Cluster) -> bool {
    cluster.feature_level >= UNLOCK_LEVEL
        && cluster.peer_unlock.is_some()
        && unlock_key::is_on(cluster)
}

/// Checks whether a manager's peers will unlock it at `now` for a caller with this machine key.
///
/// # Errors
/// Returns a [`PeerUnlockRefusal`] with the reason if they won't.
pub fn check(
    state: &State,
    node_id: &str,
    public_key: &[u8],
    addr: IpAddr,
    now: &Timestamp,
) -> Result<(), PeerUnlockRefusal> {
    if state.cluster().is_some_and(|it| !unlock_key::is_on(it)) {
        return Err(PeerUnlockRefusal::AutolockOff);
    }
    let policy = policy(state).ok_or(PeerUnlockRefusal::Off)?;
    let node = state.node(node_id).ok_or(PeerUnlockRefusal::Unknown)?;
    let machine = node.machine.as_ref();
    let machine = machine.filter(|machine| machine.public_key == public_key);
    let machine = machine.ok_or(PeerUnlockRefusal::Unknown)?;
    if !is_current_manager(node) {
        return Err(PeerUnlockRefusal::Demoted);
    }
    if date_time(now).is_none_or(|now| is_revoked(state, node, now)) {
        return Err(PeerUnlockRefusal::Revoked);
    }
    if enrollment(node).is_none() {
        return Err(PeerUnlockRefusal::KeyChanged);
    }
    let max_absence = max_absence(policy);
    if exceeds_max_absence(node, machine, max_absence, now) {
        return Err(PeerUnlockRefusal::Away(max_absence));
    }
    let unlocks = recent_unlocks(machine, now).count();
    if unlocks >= usize::try_from(policy.per_day).unwrap_or(usize::MAX) {
        return Err(PeerUnlockRefusal::TooOften(policy.per_day));
    }
    if is_allowed_address(policy, node, addr) {
        Ok(())
    } else {
        Err(PeerUnlockRefusal::Address(addr))
    }
}

/// Returns true if the node is a manager that isn't being demoted and wasn't left behind by
/// `--force-new-cluster`.
pub fn is_current_manager(node: &Node) -> bool {
    let spec = node.spec();
    let stays =
        spec.desired_role() == NodeRole::Manager && spec.membership() == Membership::Accepted;
    node.role() == NodeRole::Manager && stays && node.parted_at.is_none()
}

/// Returns the machine's unlocks in the last 24 hours.
pub fn recent_unlocks<'m>(
    machine: &'m MachineRecord,
    now: &Timestamp,
) -> impl Iterator<Item = &'m MachineUnlock> {
    let since = now.seconds.saturating_sub(seconds(ENROLLMENT_INTERVAL));
    let unlocks = machine.unlocks.iter();
    unlocks.filter(move |unlock| unlock.at.is_some_and(|at| at.seconds > since))
}

fn max_absence(policy: &PeerUnlockPolicy) -> Duration {
    let limit = policy
        .max_absence
        .and_then(|time| Duration::try_from(time).ok());
    limit.unwrap_or_default()
}

/// Returns true if the manager may have been offline for longer than `max_absence`.
fn exceeds_max_absence(
    node: &Node,
    machine: &MachineRecord,
    max_absence: Duration,
    now: &Timestamp,
) -> bool {
    if machine.seen_at.is_some() {
        return is_older(machine.seen_at.as_ref(), max_absence, now);
    }
    // Without confirmations, the only evidence is the node's state and its daily enrollment, which
    // may be a few minutes late.
    let is_down = node_state(node) == NodeState::Down;
    let unseen = max_absence + ENROLLMENT_INTERVAL + ENROLLMENT_INTERVAL / 24;
    (is_down && is_older(node.state_since.as_ref(), max_absence, now))
        || is_older(machine.enrolled_at.as_ref(), unseen, now)
}

fn is_older(time: Option<&Timestamp>, limit: Duration, now: &Timestamp) -> bool {
    time.is_none_or(|time| now.seconds.saturating_sub(time.seconds) > seconds(limit))
}

fn is_allowed_address(policy: &PeerUnlockPolicy, node: &Node, addr: IpAddr) -> bool {
    if !policy.cidrs.is_empty() {
        let networks = policy.cidrs.iter().filter_map(|text| text.parse().ok());
        return networks
            .into_iter()
            .any(|network: Cidr| network.contains(addr));
    }
    known_addresses(node).any(|known| known.to_canonical() == addr.to_canonical())
}

/// Returns the address that a node connects from, and the address that its manager advertises.
pub fn known_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let seen = node.status.as_ref().map(|status| status.addr.as_str());
    let advertised = node.manager_status.as_ref();
    let advertised = advertised.and_then(|status| status.addr.rsplit_once(':'));
    let advertised = advertised.map(|(host, _port)| host.trim_matches(['[', ']']));
    let known = [seen, advertised].into_iter().flatten();
    known.filter_map(|text| text.parse().ok())
}

fn seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}
