//! Rate limits for nodes, and for callers whose requests are rejected.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Maximum number of calls of one kind per node within [`RATE_WINDOW`] (swarmkit's limit).
pub(crate) const RATE_LIMIT: usize = 3;
pub(crate) const RATE_WINDOW: Duration = Duration::from_secs(8);
/// Number of rejected joins that one address may make in a burst.
const BURST: u32 = 50;
/// Number of rejected joins allowed per second after the burst.
const PER_SECOND: u32 = 10;
/// Maximum number of tracked addresses, so that an attacker with many addresses can't exhaust
/// memory. A full table drops its expired entries or, failing that, the next entry to expire.
const MAX_ADDRESSES: usize = 4096;

/// Records a call and returns true if it is within `limit` calls per [`RATE_WINDOW`].
pub(crate) fn try_record_call(recent: &mut VecDeque<Instant>, now: Instant, limit: usize) -> bool {
    while recent
        .front()
        .is_some_and(|then| now.duration_since(*then) > RATE_WINDOW)
    {
        recent.pop_front();
    }
    let within = recent.len() < limit;
    if within {
        recent.push_back(now);
    }
    within
}

/// Tracks rejections by storing, for each address, the time when all of them will have expired.
#[derive(Debug, Default)]
pub(crate) struct RejectionLimiter {
    forgiven_at: Mutex<BTreeMap<IpAddr, Instant>>,
}

impl RejectionLimiter {
    /// Returns how long this address must wait before its next request, if at all.
    pub(crate) fn wait(&self, address: IpAddr, now: Instant) -> Option<Duration> {
        let table = self.forgiven_at.lock();
        let debt = table.get(&host_of(address))?.checked_duration_since(now)?;
        debt.checked_sub(cost() * (BURST - 1))
            .filter(|wait| !wait.is_zero())
    }

    pub(crate) fn record(&self, address: IpAddr, now: Instant) {
        let address = host_of(address);
        let mut table = self.forgiven_at.lock();
        if table.len() >= MAX_ADDRESSES && !table.contains_key(&address) {
            table.retain(|_, forgiven| *forgiven > now);
            if table.len() >= MAX_ADDRESSES {
                let first = table
                    .iter()
                    .min_by_key(|(_, at)| **at)
                    .map(|(address, _)| *address);
                first.map(|address| table.remove(&address));
            }
        }
        let forgiven = table.entry(address).or_insert(now);
        *forgiven = (*forgiven).max(now) + cost();
    }
}

/// Returns the address that identifies a host. An IPv6 host owns an entire /64.
fn host_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let network = address.to_bits() & (u128::MAX << 64);
            IpAddr::V6(Ipv6Addr::from_bits(network))
        }
        IpAddr::V4(address) => IpAddr::V4(address),
    }
}

fn cost() -> Duration {
    Duration::from_secs(1) / PER_SECOND
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn after_the_burst_an_address_waits_and_is_forgiven_with_time() {
        let refusals = RejectionLimiter::default();
        let now = Instant::now();
        for _ in 0..BURST {
            assert_eq!(refusals.wait(ADDRESS, now), None);
            refusals.record(ADDRESS, now);
        }
        assert_eq!(refusals.wait(ADDRESS, now), Some(cost()));
        assert_eq!(refusals.wait(ADDRESS, now + cost()), None);
        let other = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 2));
        assert_eq!(refusals.wait(other, now), None);
    }

    #[test]
    fn a_host_cannot_avoid_the_limit_with_another_of_its_addresses() {
        let refusals = RejectionLimiter::default();
        let now = Instant::now();
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        for n in 0..BURST {
            refusals.record(address(&format!("2001:db8::{n:x}")), now);
        }
        assert!(refusals.wait(address("2001:db8::ffff"), now).is_some());
        assert_eq!(refusals.wait(address("2001:db8:0:1::1"), now), None);
        for _ in 0..BURST {
            refusals.record(address("::ffff:192.0.2.1"), now);
        }
        assert!(refusals.wait(address("192.0.2.1"), now).is_some());
    }

    #[test]
    fn the_table_does_not_grow_without_bound() {
        let refusals = RejectionLimiter::default();
        let now = Instant::now();
        for n in 0..u32::try_from(2 * MAX_ADDRESSES).unwrap() {
            refusals.record(IpAddr::V4(n.into()), now);
        }
        assert_eq!(refusals.forgiven_at.lock().len(), MAX_ADDRESSES);
    }
}
