//! Limits on concurrent handshakes. Known member addresses have their own slots, so that a flood
//! from other addresses can't lock members out.

use std::{net::IpAddr, sync::Arc, time::Duration};

use rustix::process::{Resource, getrlimit};

use tokio::time::Instant;

use super::{
    connection_limit::{Bounds, ConnectionLimit, Slot},
    registry::Connections,
};
use crate::limits;

/// Handshakes are always treated as idle, so that a new caller always gets a slot.
const OTHERS: Bounds = Bounds {
    what: "handshakes",
    total: limits::HANDSHAKES,
    idle_per_group: usize::MAX,
    min_idle: Duration::ZERO,
};
const MEMBERS: Bounds = Bounds {
    what: "handshakes from member addresses",
    ..OTHERS
};
/// Member handshakes and other handshakes each use at most a quarter of the file descriptors.
const DESCRIPTOR_SHARE: u64 = 4;

/// Returns the handshake limit for a file descriptor limit, where `None` means unlimited.
fn handshake_limit(descriptors: Option<u64>) -> usize {
    let share = descriptors.map(|count| usize::try_from(count / DESCRIPTOR_SHARE));
    match share {
        Some(Ok(share)) => share.clamp(limits::MIN_HANDSHAKES, limits::HANDSHAKES),
        _ => limits::HANDSHAKES,
    }
}

/// Returns this process's handshake limit, which applies separately to members and to others.
pub(super) fn process_handshake_limit() -> usize {
    handshake_limit(getrlimit(Resource::Nofile).current)
}

pub(super) struct Handshakes {
    connections: Connections,
    members: Arc<ConnectionLimit>,
    others: Arc<ConnectionLimit>,
}

impl Handshakes {
    /// `connections` provides the known member addresses.
    pub(super) fn new(connections: Connections) -> Handshakes {
        let total = process_handshake_limit();
        let here = |bounds: Bounds| Bounds { total, ..bounds };
        Handshakes::bounded(connections, here(MEMBERS), here(OTHERS))
    }

    fn bounded(connections: Connections, members: Bounds, others: Bounds) -> Handshakes {
        Handshakes {
            connections,
            members: ConnectionLimit::new(members),
            others: ConnectionLimit::new(others),
        }
    }

    /// Acquires a slot for a caller from `address`, evicting another caller if necessary.
    pub(super) fn try_acquire(&self, address: IpAddr, now: Instant) -> Option<Arc<Slot>> {
        let limit = if self.connections.is_known_address(address, now) {
            &self.members
        } else {
            &self.others
        };
        limit.try_acquire(address, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn address(last: u8) -> IpAddr {
        IpAddr::from([198, 51, 100, last])
    }

    #[test]
    fn a_low_descriptor_limit_lowers_the_handshake_limit() {
        assert_eq!(handshake_limit(Some(64)), limits::MIN_HANDSHAKES);
        assert_eq!(handshake_limit(Some(4096)), 1024);
        for many in [Some(65_536), Some(u64::MAX), None] {
            assert_eq!(handshake_limit(many), limits::HANDSHAKES);
        }
    }

    #[test]
    fn a_flood_from_elsewhere_does_not_evict_a_members_handshake() {
        let connections = Connections::new();
        let few = |bounds: Bounds| Bounds { total: 4, ..bounds };
        let handshakes = Handshakes::bounded(connections.clone(), few(MEMBERS), few(OTHERS));
        let now = Instant::now();
        // A handshake from an unknown address gets no priority, and is evicted first as the oldest.
        let unknown = handshakes.try_acquire(MEMBER, now).unwrap();
        let _flood: Vec<_> = (0..4)
            .map(|last| handshakes.try_acquire(address(last), now))
            .collect();
        assert!(unknown.closed.is_cancelled());
        connections.expect("node", MEMBER);
        let known = handshakes.try_acquire(MEMBER, now).unwrap();
        let _flood: Vec<_> = (0..200)
            .map(|last| handshakes.try_acquire(address(last), now))
            .collect();
        assert!(!known.closed.is_cancelled());
        // A removed node's address becomes unknown again.
        connections.close_node("node");
        let unknown = handshakes.try_acquire(MEMBER, now).unwrap();
        let _flood: Vec<_> = (0..4)
            .map(|last| handshakes.try_acquire(address(last), now))
            .collect();
        assert!(unknown.closed.is_cancelled());
    }
}
