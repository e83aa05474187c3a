//! The floor of the trust history, which is its latest link that withdrew trust.
//!
//! A former manager keeps the CA's key, so a certificate doesn't prove that a host is still a
//! manager. But it never receives the key of the link that follows its removal. A node therefore
//! remembers that link, and talks only to managers that this key or a later one vouches for.
//!
//! Links that don't withdraw trust, such as promotions, don't move the floor. A recovery from a
//! state that lacks only such links needs nothing from the workers.

use waxseal_ca::{Checkpoint, PublicKeyDigest, TrustFloor};

use super::history::{self, VerifiedTrust, is_manager};
use crate::{
    Change, State, awaits_own_engine, is_waxseal_node,
    objects::{Cluster, Node, NodeRole, TrustLink},
    state::replay_levels::RELEASE_0_4_LEVEL,
};

/// Maximum number of compromised CA keys that a node remembers. A cluster records fewer.
const MAX_COMPROMISED_KEYS: usize = 512;

/// Returns the floor that nodes must adopt. There is none while a swarm moves from or to Docker's
/// managers, because an interrupted takeover starts again with another history.
pub fn published(state: &State) -> Option<TrustLink> {
    let history = history::of(state).filter(|history| !history.is_released)?;
    let mut holders = history.holders.iter().filter_map(|id| state.node(id));
    let link = history.links.iter().rfind(|it| it.number == history.floor);
    link.filter(|_| !holders.any(|it| awaits_own_engine(it)))
        .cloned()
}

/// Returns true once the history's last link lets nodes connect to Docker's managers.
pub fn is_released(state: &State) -> bool {
    history::of(state).is_some_and(|history| history.is_released)
}

/// Returns true if a manager has lost trust, so that a host outside the cluster can sign
/// certificates.
pub fn has_former_manager(state: &State) -> bool {
    history::of(state).is_some_and(|history| history.has_former_manager)
}

/// Returns true if a state that predates floors shows that a manager has lost trust.
pub(crate) fn had_other_manager(state: &State) -> bool {
    let is_current = |id: &str| state.node(id).is_some_and(|node| is_manager(node));
    let mut records = state
        .certificates()
        .filter(|it| it.role == NodeRole::Manager);
    state.cluster().is_some_and(|it| it.restoration.is_some())
        || state.nodes().any(|it| it.ever_manager && !is_manager(it))
        || records.any(|it| it.revoked.is_some() || !is_current(&it.node_id))
}

/// Returns the workers that would reject Docker's managers, as far as the state knows.
pub fn unreleased_workers(state: &State) -> impl Iterator<Item = &Node> {
    let history = history::of(state).filter(|history| history.floor != 0);
    state.nodes().map(|node| &**node).filter(move |node| {
        history.is_some_and(|history| !history.is_released || node.released_at != history.floor)
            && node.role() == NodeRole::Worker
            && is_waxseal_node(node)
    })
}

/// Returns true once every manager's host has confirmed the move back to Docker.
pub(crate) fn must_release(state: &State) -> bool {
    state.feature_level() >= RELEASE_0_4_LEVEL
        && state
            .takeover()
            .is_some_and(|takeover| !takeover.returning.is_empty())
        && state.unconfirmed_managers().next().is_none()
}

/// Returns true if the move back to Docker must wait for the link that releases the workers.
pub fn is_release_due(state: &State) -> bool {
    must_release(state) && !is_released(state)
}

/// Returns a node's floor after it has verified a summary.
pub fn raise(held: &TrustFloor, verified: &VerifiedTrust) -> TrustFloor {
    let (mut raised, summary) = (held.clone(), &verified.summary);
    let number = held.link.as_ref().map_or(0, |checkpoint| checkpoint.number);
    if summary.is_released && verified.checkpoint.number >= number {
        raised.link = None;
    } else if let Some(link) = summary.floor.as_ref().filter(|link| link.number > number) {
        raised.link = Some(link.into());
    }
    for key in &summary.compromised_issuers {
        let key = key.as_slice().try_into().map(PublicKeyDigest::from_bytes);
        let is_new = |key: &_| !raised.compromised.contains(key);
        raised.compromised.extend(key.ok().filter(is_new));
    }
    let excess = (raised.compromised.len()).saturating_sub(MAX_COMPROMISED_KEYS);
    raised.compromised.drain(..excess);
    raised
}

impl From<&TrustLink> for Checkpoint {
    fn from(link: &TrustLink) -> Checkpoint {
        Checkpoint {
            number: link.number,
            key: link.public_key.clone(),
        }
    }
}

/// Returns true if a change withdraws trust from a manager or from one of its certificates.
pub fn distrusts_manager(change: &Change) -> bool {
    match change {
        Change::Node { old, new } => {
            old.as_deref().is_some_and(is_manager) && !new.as_deref().is_some_and(is_manager)
        }
        Change::Certificate { old, new } => {
            old.as_ref().is_none_or(|record| record.revoked.is_none())
                && (new.as_ref()).is_some_and(|record| {
                    record.revoked.is_some() && record.role == NodeRole::Manager
                })
        }
        _ => false,
    }
}

impl State {
    /// Makes the leader add a link that moves the floor, because a manager has lost trust.
    pub(crate) fn record_former_manager(&mut self) {
        let Some(cluster) = self.cluster() else {
            return;
        };
        let mut cluster = Cluster::clone(cluster);
        let history = cluster.trust_history.as_mut();
        if let Some(history) = history.filter(|_| cluster.feature_level >= RELEASE_0_4_LEVEL) {
            history.number += 1;
            history.is_floor_due = true;
            history.has_former_manager = true;
            self.set_cluster(cluster);
        }
    }
}

#[cfg(test)]
#[path = "floor_tests.rs"]
mod tests;
