//! Remembers the addresses that members recently connected from, so that a flood from other
//! addresses can't lock members out.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use tokio::time::Instant;

use super::connection_limit::Group;

/// How long a disconnected member's address is remembered. Nodes normally stay connected. A node
/// that has been offline for longer is queued with unknown callers.
const REMEMBER_TIMEOUT: Duration = Duration::from_hours(24);
/// Maximum number of nodes to remember, which is more than any real cluster has.
const MAX_NODES: usize = 16_384;

/// Each member's most recent address. A member gets only one entry, no matter how many addresses it
/// uses, so it can't displace others.
#[derive(Debug, Default)]
pub(super) struct KnownAddresses {
    by_node: HashMap<String, (Group, Instant)>,
    /// Number of nodes last seen in each group, and the time of the latest connection.
    groups: HashMap<Group, (usize, Instant)>,
}

impl KnownAddresses {
    /// Records the address of a member's connection.
    pub(super) fn record(&mut self, node_id: &str, address: IpAddr, now: Instant) {
        if self.by_node.len() >= MAX_NODES && !self.by_node.contains_key(node_id) {
            return;
        }
        self.forget(node_id);
        let group = Group::from_address(address);
        self.by_node.insert(node_id.to_owned(), (group, now));
        let (nodes, latest) = self.groups.entry(group).or_insert((0, now));
        *nodes += 1;
        *latest = now.max(*latest);
    }

    /// Forgets a node that is no longer a member.
    pub(super) fn forget(&mut self, node_id: &str) {
        let Some((group, _)) = self.by_node.remove(node_id) else {
            return;
        };
        if let Some((nodes, _)) = self.groups.get_mut(&group) {
            *nodes -= 1;
            if *nodes == 0 {
                self.groups.remove(&group);
            }
        }
    }

    pub(super) fn is_known(&self, address: IpAddr, now: Instant) -> bool {
        self.groups
            .get(&Group::from_address(address))
            .is_some_and(|(_, latest)| now.saturating_duration_since(*latest) < REMEMBER_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const THERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    #[test]
    fn only_the_last_address_of_a_member_is_known() {
        let now = Instant::now();
        let mut known_addresses = KnownAddresses::default();
        assert!(!known_addresses.is_known(HERE, now));
        known_addresses.record("a", HERE, now);
        known_addresses.record("b", HERE, now);
        known_addresses.record("a", THERE, now);
        assert!(known_addresses.is_known(HERE, now) && known_addresses.is_known(THERE, now));
        known_addresses.record("b", THERE, now);
        assert!(!known_addresses.is_known(HERE, now));
        known_addresses.forget("a");
        assert!(known_addresses.is_known(THERE, now));
        known_addresses.forget("b");
        known_addresses.forget("b");
        assert!(!known_addresses.is_known(THERE, now));
        assert!(known_addresses.groups.is_empty());
    }

    #[test]
    fn an_address_is_forgotten_after_the_timeout() {
        let now = Instant::now();
        let mut known_addresses = KnownAddresses::default();
        known_addresses.record("a", HERE, now);
        assert!(known_addresses.is_known(HERE, now + REMEMBER_TIMEOUT - Duration::from_secs(1)));
        assert!(!known_addresses.is_known(HERE, now + REMEMBER_TIMEOUT));
    }

    #[test]
    fn the_table_is_bounded() {
        let now = Instant::now();
        let mut known_addresses = KnownAddresses::default();
        for node in 0..MAX_NODES {
            known_addresses.record(&node.to_string(), HERE, now);
        }
        known_addresses.record("one more", THERE, now);
        assert!(!known_addresses.is_known(THERE, now));
        known_addresses.record("0", THERE, now);
        assert!(known_addresses.is_known(THERE, now));
        assert_eq!(known_addresses.by_node.len(), MAX_NODES);
    }
}
