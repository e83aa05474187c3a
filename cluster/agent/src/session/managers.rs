//! Tracks the known managers and chooses which one to connect to.

use std::collections::HashMap;

use waxseal_wire::swarmkit::WeightedPeer;

/// Maximum number of managers to keep from a list.
pub(crate) const MANAGER_LIMIT: usize = 64;
/// Maximum length of a `host:port` address in bytes.
const ADDRESS_LIMIT: usize = 512;
/// Maximum weight, matching swarmkit's limit.
const WEIGHT_LIMIT: i64 = 256;

/// A manager and its weight for random selection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerAddress {
    /// The manager's node ID. Empty if only its address is known.
    pub node_id: String,
    /// The address as `host:port`.
    pub address: String,
    /// The selection weight, from 0 to 256.
    pub weight: i64,
}

impl ManagerAddress {
    /// Creates an entry with the lowest weight that is still chosen.
    pub fn new(node_id: &str, address: &str) -> ManagerAddress {
        ManagerAddress {
            node_id: node_id.to_owned(),
            ..ManagerAddress::from_address(address)
        }
    }

    /// Creates an entry for a manager whose node ID isn't known.
    pub fn from_address(address: impl Into<String>) -> ManagerAddress {
        ManagerAddress {
            node_id: String::new(),
            address: address.into(),
            weight: 1,
        }
    }

    pub(crate) fn preferred(self) -> ManagerAddress {
        ManagerAddress {
            weight: WEIGHT_LIMIT,
            ..self
        }
    }
}

/// Returns the valid entries in a list of peers sent by a manager.
pub(crate) fn managers_from_peers(peers: &[WeightedPeer]) -> Vec<ManagerAddress> {
    peers
        .iter()
        .filter_map(|entry| {
            let peer = entry.peer.as_ref()?;
            let usable = !peer.addr.is_empty() && peer.addr.len() <= ADDRESS_LIMIT;
            usable.then(|| ManagerAddress {
                node_id: peer.node_id.clone(),
                address: peer.addr.clone(),
                weight: entry.weight.clamp(0, WEIGHT_LIMIT),
            })
        })
        .take(MANAGER_LIMIT)
        .collect()
}

/// Adds the address at which this node has reached a listed manager, if the list has a different
/// one. Its weight is zero, so it's tried only after the listed addresses have failed.
pub(crate) fn add_fallback(managers: &mut Vec<ManagerAddress>, node_id: &str, address: &str) {
    if managers.iter().any(|manager| manager.node_id == node_id)
        && managers.iter().all(|manager| manager.address != address)
    {
        managers.push(ManagerAddress {
            weight: 0,
            ..ManagerAddress::new(node_id, address)
        });
    }
}

/// Recent manager failures, keyed by address.
///
/// Each consecutive failure halves a manager's chance of being chosen, and a success resets it.
/// Managers are never excluded entirely, so a manager that recovers is used again.
#[derive(Debug, Default)]
pub(crate) struct RecentFailures {
    failures: HashMap<String, u32>,
}

/// Number of failures after which a manager's chance of being chosen stops decreasing.
const FAILURE_LIMIT: u32 = 6;
/// Scale factor that keeps a weight of one nonzero after [`FAILURE_LIMIT`] halvings.
const WEIGHT_SCALE: u64 = 1 << FAILURE_LIMIT;

impl RecentFailures {
    pub(crate) fn failed(&mut self, address: &str) {
        let failures = self.failures.entry(address.to_owned()).or_default();
        *failures = failures.saturating_add(1).min(FAILURE_LIMIT);
    }

    pub(crate) fn record_success(&mut self, address: &str) {
        self.failures.remove(address);
    }

    /// Forgets managers that are not in the list.
    pub(crate) fn retain(&mut self, managers: &[ManagerAddress]) {
        let is_known = |address: &String| managers.iter().any(|known| known.address == *address);
        self.failures.retain(|address, _| is_known(address));
    }

    /// Returns a manager's weight, reduced for its recent failures.
    fn weight(&self, manager: &ManagerAddress, all_are_zero: bool) -> u64 {
        let said = if all_are_zero {
            1
        } else {
            manager.weight.clamp(0, WEIGHT_LIMIT).unsigned_abs()
        };
        let failures = self.failures.get(&manager.address).copied();
        (said * WEIGHT_SCALE) >> failures.unwrap_or(0)
    }

    /// Chooses a random manager by weight, or uniformly if all weights are 0. Managers in `tried`
    /// are chosen only if there are no others.
    pub(crate) fn choose<'m>(
        &self,
        managers: &'m [ManagerAddress],
        tried: &[String],
        random: u64,
    ) -> Option<&'m ManagerAddress> {
        let others: Vec<_> = managers
            .iter()
            .filter(|manager| !tried.contains(&manager.address))
            .collect();
        let candidates = if others.is_empty() {
            managers.iter().collect()
        } else {
            others
        };
        let all_are_zero = candidates.iter().all(|manager| manager.weight <= 0);
        let weight = |manager: &ManagerAddress| self.weight(manager, all_are_zero);
        let total: u64 = candidates.iter().map(|manager| weight(manager)).sum();
        let mut point = random.checked_rem(total)?;
        candidates.into_iter().find(|manager| {
            let found = point < weight(manager);
            point = point.saturating_sub(weight(manager));
            found
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use waxseal_wire::swarmkit::Peer;

    fn manager(address: &str, weight: i64) -> ManagerAddress {
        ManagerAddress {
            weight,
            ..ManagerAddress::from_address(address)
        }
    }

    fn entry(address: &str, weight: i64) -> WeightedPeer {
        let peer = Peer {
            node_id: "m".to_owned(),
            addr: address.to_owned(),
        };
        WeightedPeer {
            peer: Some(peer),
            weight,
        }
    }

    #[test]
    fn entries_without_peer_or_address_are_left_out() {
        let list = [
            WeightedPeer {
                peer: None,
                weight: 1,
            },
            entry("", 1),
            entry("a:1", i64::MAX),
        ];
        let managers = managers_from_peers(&list);
        assert_eq!(managers.len(), 1);
        assert_eq!(
            (managers[0].address.as_str(), managers[0].weight),
            ("a:1", 256)
        );
    }

    #[test]
    fn a_long_list_is_truncated() {
        let list: Vec<_> = (0..1000)
            .map(|port| entry(&format!("a:{port}"), 1))
            .collect();
        assert_eq!(managers_from_peers(&list).len(), MANAGER_LIMIT);
    }

    fn choose<'m>(
        managers: &'m [ManagerAddress],
        tried: &[&str],
        random: u64,
    ) -> Option<&'m ManagerAddress> {
        let tried: Vec<_> = tried.iter().map(|address| (*address).to_owned()).collect();
        RecentFailures::default().choose(managers, &tried, random)
    }

    /// Counts how often each manager is chosen, given evenly distributed random numbers.
    fn shares(
        recent_failures: &RecentFailures,
        managers: &[ManagerAddress],
        rounds: u64,
    ) -> Vec<u64> {
        let count = |manager: &ManagerAddress| {
            let chosen = (0..rounds).filter(|random| {
                recent_failures
                    .choose(managers, &[], *random)
                    .unwrap()
                    .address
                    == manager.address
            });
            chosen.count() as u64
        };
        managers.iter().map(count).collect()
    }

    #[test]
    fn choice_follows_weight() {
        let managers = [manager("a:1", 1), manager("b:1", 3)];
        let shares = shares(&RecentFailures::default(), &managers, 4 * WEIGHT_SCALE);
        assert_eq!(shares, [WEIGHT_SCALE, 3 * WEIGHT_SCALE]);
    }

    #[test]
    fn failures_lower_the_weight_and_a_success_resets_it() {
        let managers = [manager("a:1", 10), manager("b:1", 10)];
        let mut recent_failures = RecentFailures::default();
        recent_failures.failed("a:1");
        assert_eq!(
            shares(&recent_failures, &managers, 15 * WEIGHT_SCALE),
            [5 * WEIGHT_SCALE, 10 * WEIGHT_SCALE]
        );
        for _ in 0..100 {
            recent_failures.failed("a:1");
        }
        let [seldom, _] = shares(&recent_failures, &managers, 10 * WEIGHT_SCALE + 10)[..] else {
            panic!()
        };
        assert_eq!(seldom, 10, "but it is found again");
        recent_failures.record_success("a:1");
        assert_eq!(
            shares(&recent_failures, &managers, 20 * WEIGHT_SCALE),
            [10 * WEIGHT_SCALE, 10 * WEIGHT_SCALE]
        );
        recent_failures.failed("b:1");
        recent_failures.retain(&managers[..1]);
        assert!(recent_failures.failures.is_empty());
    }

    #[test]
    fn weight_zero_can_be_chosen_but_not_an_empty_list() {
        assert_eq!(choose(&[], &[], 7), None);
        assert!(choose(&[manager("a:1", 0), manager("b:1", 0)], &[], 7).is_some());
        assert!(choose(&[manager("a:1", -5)], &[], 7).is_some());
    }

    #[test]
    fn tried_managers_are_chosen_only_if_there_is_no_other() {
        let both = [manager("a:1", 1), manager("b:1", 1)];
        for random in 0..4 {
            assert_eq!(choose(&both, &["a:1"], random).unwrap().address, "b:1");
            assert_eq!(choose(&both[..1], &["a:1"], random).unwrap().address, "a:1");
            assert!(choose(&both, &["a:1", "b:1"], random).is_some());
        }
    }
}
