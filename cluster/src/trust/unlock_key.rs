//! Tracks which managers have the current unlock key, and warns the operator after it changes.

use std::sync::Arc;

pub use crate::objects::nodes::is_reachable;
use crate::{
    objects::{Cluster, Node, NodeRole, UnlockShares, names::node_name},
    state::{
        State,
        feature_level::{RELEASE_0_4_LEVEL, UNLOCK_ROTATION_LEVEL},
    },
    trust::peer_unlock,
};

/// The fewest managers that still have a quorum while one of them restarts.
const MIN_MANAGERS_FOR_PEER_UNLOCK: usize = 3;

/// The reason why a manager that restarts now would not be unlocked as configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pending {
    /// The manager confirmed an earlier unlock key, but not the current one.
    PreviousKey,
    /// Peer unlock is enabled, but the manager is not enrolled.
    Enrollment,
    /// The manager hasn't confirmed any unlock key, or hasn't confirmed its presence recently.
    Confirmation,
}

/// Returns the unlock key's epoch, or 0 if autolock was never enabled.
pub fn epoch(cluster: &Cluster) -> u64 {
    cluster.unlock_key.as_ref().map_or(0, |record| record.epoch)
}

/// Returns true if all managers support confirming their unlock key and that they are running.
pub fn is_tracked(cluster: &Cluster) -> bool {
    cluster.feature_level >= UNLOCK_ROTATION_LEVEL
}

/// Returns true if autolock is enabled.
pub fn is_on(cluster: &Cluster) -> bool {
    let key = cluster.unlock_key.as_ref();
    key.is_some_and(|record| !record.key.is_empty())
}

/// Returns `Cluster.key_change_unacknowledged` for a cluster object that replaces `old`.
pub(crate) fn is_unacknowledged(old: Option<&Cluster>, new: &Cluster) -> bool {
    match old {
        _ if new.feature_level < RELEASE_0_4_LEVEL => false,
        None => is_on(new),
        Some(old) if epoch(old) != epoch(new) => true,
        // The lower levels don't record deliveries, but they show that autolock was on.
        Some(old) if old.feature_level < RELEASE_0_4_LEVEL => !is_on(new) && epoch(new) > 0,
        Some(old) => old.key_change_unacknowledged,
    }
}

impl State {
    /// Returns true if no client has received the current unlock key or its shares. Always false
    /// for a key that was generated below feature level 17.
    pub fn is_unlock_key_undelivered(&self) -> bool {
        (self.cluster()).is_some_and(|cluster| cluster.key_change_unacknowledged && is_on(cluster))
    }

    /// Returns true if autolock was turned off, and no operator has acknowledged that since. Always
    /// false below feature level 17.
    pub fn has_lost_autolock(&self) -> bool {
        (self.cluster()).is_some_and(|cluster| cluster.key_change_unacknowledged && !is_on(cluster))
    }
}

/// Returns the managers in the Raft group.
pub fn managers(state: &State) -> impl Iterator<Item = &Arc<Node>> {
    let nodes = state.nodes();
    nodes.filter(|node| node.role() == NodeRole::Manager && node.manager_status.is_some())
}

/// Returns what a manager still has to do before a restart is safe, if anything.
pub fn pending(state: &State, node: &Node) -> Option<Pending> {
    let cluster = state.cluster()?;
    let is_tracked = is_tracked(cluster);
    let lacks_key = is_tracked && node.unlock_key_epoch != epoch(cluster);
    if lacks_key && node.unlock_key_epoch != 0 {
        return Some(Pending::PreviousKey);
    }
    if let Some(policy) = peer_unlock::policy(state) {
        let Some(machine) = peer_unlock::enrollment(node) else {
            return Some(Pending::Enrollment);
        };
        let overdue = 2 * peer_unlock::confirmation_interval(policy);
        if is_tracked && peer_unlock::is_unseen_for(state, machine, overdue) {
            return Some(Pending::Confirmation);
        }
    }
    lacks_key.then_some(Pending::Confirmation)
}

/// Returns true if a manager other than `node_id` may still need an older unlock key: any key
/// except the current key and the key for `held_epoch`.
pub fn others_need_older_keys(state: &State, node_id: &str, held_epoch: u64) -> bool {
    let Some(cluster) = state.cluster() else {
        return true;
    };
    let is_covered = |node: &Arc<Node>| {
        let confirmed = node.unlock_key_epoch;
        confirmed != 0 && (confirmed == epoch(cluster) || confirmed == held_epoch)
    };
    !managers(state)
        .filter(|node| node.id != node_id)
        .all(is_covered)
}

/// Returns the shares for the current unlock key, if it was split.
pub fn valid_shares(cluster: &Cluster) -> Option<&UnlockShares> {
    // A restore generates a new key, whose epoch can repeat an earlier one.
    let restored_at = cluster
        .restoration
        .as_ref()
        .and_then(|restoration| restoration.at);
    let instant = |time: Option<prost_types::Timestamp>| time.map(|at| (at.seconds, at.nanos));
    cluster.unlock_shares.as_ref().filter(|shares| {
        shares.epoch == epoch(cluster) && instant(shares.made_at) >= instant(restored_at)
    })
}

/// The category of an unlock warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WarningKind {
    /// The shares belong to a previous unlock key.
    InvalidShares,
    /// A manager still needs the previous unlock key.
    PreviousKey,
    /// A manager failed to save the current unlock key.
    NotSaved,
    /// Peer unlock won't work for at least one manager.
    NoPeerUnlock,
    /// Peer unlock is weaker until all managers are upgraded.
    OldManagers,
}

/// The messages of [`warnings_with_kinds`].
pub fn warnings(state: &State) -> Vec<String> {
    let warnings = warnings_with_kinds(state).into_iter();
    warnings.map(|(_, message, _)| message).collect()
}

/// Returns warnings about invalid shares and about managers that won't be unlocked as expected.
/// A warning about one manager includes that manager.
pub fn warnings_with_kinds(state: &State) -> Vec<(WarningKind, String, Option<&Node>)> {
    let Some(cluster) = state.cluster() else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    if let Some(shares) = &cluster.unlock_shares
        && is_on(cluster)
        && valid_shares(cluster).is_none()
    {
        let message = format!(
            "the unlock key changed, so its {0} shares are invalid; create new shares with \
             `waxseal unlock-key split --shares {0} --threshold {1}`",
            shares.shares, shares.threshold
        );
        warnings.push((WarningKind::InvalidShares, message, None));
    }
    for node in managers(state) {
        let found = [manager_warning(state, node), unsaved_warning(state, node)];
        let found = found.into_iter().flatten();
        warnings.extend(found.map(|(kind, message)| (kind, message, Some(&**node))));
    }
    if peer_unlock::is_on(cluster) {
        if managers(state).count() < MIN_MANAGERS_FOR_PEER_UNLOCK {
            let message = "peer unlock can't work with fewer than three managers, because a majority must \
                 keep running; add managers with `waxseal swarm join-token manager`";
            warnings.push((WarningKind::NoPeerUnlock, message.to_owned(), None));
        }
        if !is_tracked(cluster) {
            let message = "until all managers are upgraded, peer unlock may accept a disk that was copied \
                 before a key rotation; upgrade them, then rotate the unlock key";
            warnings.push((WarningKind::OldManagers, message.to_owned(), None));
        }
    }
    warnings
}

/// Returns the name to use for a manager in messages.
pub fn name_or_id(node: &Node) -> &str {
    match node_name(node) {
        "" => &node.id,
        name => name,
    }
}

fn unsaved_warning(state: &State, node: &Node) -> Option<(WarningKind, String)> {
    (node.unlock_key_unsaved && node.unlock_key_epoch == epoch(state.cluster()?)).then(|| {
        let message = format!(
            "manager {} could not save the unlock key, so it may stay locked after a restart; run \
             `waxseal status` on that manager to see the cause",
            state.node_label(node)
        );
        (WarningKind::NotSaved, message)
    })
}

fn manager_warning(state: &State, node: &Node) -> Option<(WarningKind, String)> {
    let name = state.node_label(node);
    let policy = peer_unlock::policy(state);
    let pending = pending(state, node);
    let kind = match pending {
        Some(Pending::PreviousKey) => WarningKind::PreviousKey,
        _ => WarningKind::NoPeerUnlock,
    };
    let message = match pending {
        Some(Pending::PreviousKey) if !is_on(state.cluster()?) => Some(format!(
            "autolock was turned off, but manager {name} has not applied that change yet; keep the \
             previous key until it does, because you may need that key to unlock it"
        )),
        Some(Pending::PreviousKey) => Some(format!(
            "manager {name} has not received the new unlock key yet{}; keep the previous key \
             until it does, because you may need that key to unlock it",
            policy.map_or("", |_| ", so the other managers won't unlock it")
        )),
        Some(Pending::Enrollment) => Some(format!(
            "manager {name} is not yet enrolled for peer unlock; it will enroll once it is \
             unlocked and can reach the leader"
        )),
        Some(Pending::Confirmation) | None => {
            peer_unlock::is_outside_networks(policy?, node).then(|| {
                format!(
                    "the other managers won't unlock manager {name}, because its address is \
                     outside the allowed networks; pass each network to `waxseal unlock-key peers \
                     --enable --network`"
                )
            })
        }
    };
    Some((kind, message?))
}
