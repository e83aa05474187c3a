//! Tracks which managers have the current unlock key, and warns the operator after it changes.

use std::sync::Arc;

pub use crate::objects::nodes::is_reachable;
use crate::{
    objects::{Cluster, Node, NodeRole, UnlockShares, names::node_name},
    problem::{Cause, Problem},
    state::{
        State,
        replay_levels::{RELEASE_0_4_LEVEL, UNLOCK_ROTATION_LEVEL},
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

/// Returns true at the levels at which managers confirm their unlock key and that they are running.
pub(crate) fn is_tracked(cluster: &Cluster) -> bool {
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
    let lacks_key = node.unlock_key_epoch != epoch(cluster);
    if lacks_key && node.unlock_key_epoch != 0 {
        return Some(Pending::PreviousKey);
    }
    if let Some(policy) = peer_unlock::policy(state) {
        let Some(machine) = peer_unlock::enrollment(node) else {
            return Some(Pending::Enrollment);
        };
        let overdue = 2 * peer_unlock::confirmation_interval(policy);
        if peer_unlock::is_unseen_for(state, machine, overdue) {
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

/// Returns the problems with invalid shares, and with managers that won't be unlocked as expected.
pub fn problems(state: &State) -> Vec<Problem> {
    let Some(cluster) = state.cluster() else {
        return Vec::new();
    };
    let mut problems = Vec::new();
    if let Some(split) = &cluster.unlock_shares
        && is_on(cluster)
        && valid_shares(cluster).is_none()
    {
        let (shares, threshold) = (split.shares, split.threshold);
        let text = format!("the unlock key changed, so its {shares} shares are invalid");
        problems.push(Cause::SharesInvalid { shares, threshold }.problem(text));
    }
    for node in managers(state) {
        let found = [manager_problem(state, node), unsaved_problem(state, node)];
        problems.extend(found.into_iter().flatten().map(|it| it.about(&node.id)));
    }
    if peer_unlock::is_on(cluster) && managers(state).count() < MIN_MANAGERS_FOR_PEER_UNLOCK {
        problems.push(Cause::TooFewForPeerUnlock.problem(
            "peer unlock can't work with fewer than three managers, because a majority must keep \
             running",
        ));
    }
    problems
}

/// Returns the name to use for a manager in messages.
pub fn name_or_id(node: &Node) -> &str {
    match node_name(node) {
        "" => &node.id,
        name => name,
    }
}

fn unsaved_problem(state: &State, node: &Node) -> Option<Problem> {
    (node.unlock_key_unsaved && node.unlock_key_epoch == epoch(state.cluster()?)).then(|| {
        Cause::UnlockKeyNotSaved.problem(format!(
            "manager {} could not save the unlock key, so it may stay locked after a restart",
            state.node_label(node)
        ))
    })
}

fn manager_problem(state: &State, node: &Node) -> Option<Problem> {
    let name = state.node_label(node);
    let policy = peer_unlock::policy(state);
    Some(match pending(state, node) {
        Some(Pending::PreviousKey) if !is_on(state.cluster()?) => Cause::UnlockKeyOutdated.problem(
            format!("autolock was turned off, but manager {name} has not applied that change yet"),
        ),
        Some(Pending::PreviousKey) => Cause::UnlockKeyOutdated.problem(format!(
            "manager {name} has not received the new unlock key yet{}",
            policy.map_or("", |_| ", so the other managers won't unlock it")
        )),
        Some(Pending::Enrollment) => Cause::NotEnrolled.problem(format!(
            "manager {name} is not yet enrolled for peer unlock"
        )),
        _ if peer_unlock::is_outside_networks(policy?, node) => Cause::OutsideUnlockNetworks
            .problem(format!(
                "the other managers won't unlock manager {name}, because its address is outside \
                 the allowed networks"
            )),
        _ => return None,
    })
}
