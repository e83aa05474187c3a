//! Limits on connections from unauthenticated callers.
//!
//! Anyone who can reach the port can fill a fixed number of slots. So when all slots are in use,
//! the address with the most connections loses one, and the new caller gets its slot.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::limits::{ANONYMOUS_IDLE_AFTER, ANONYMOUS_IDLE_TIMEOUT};

/// Minimum interval between warnings that all slots are in use.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Addresses that are treated as one caller: a single IPv4 address, or an IPv6 /64, which often
/// belongs to a single host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Group(IpAddr);

impl Group {
    pub(super) fn from_address(address: IpAddr) -> Group {
        match address.to_canonical() {
            IpAddr::V6(address) => {
                let network = address.to_bits() & !u128::from(u64::MAX);
                Group(Ipv6Addr::from_bits(network).into())
            }
            address @ IpAddr::V4(_) => Group(address),
        }
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            IpAddr::V4(address) => address.fmt(f),
            IpAddr::V6(address) => write!(f, "{address}/64"),
        }
    }
}

/// The settings of a [`ConnectionLimit`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// What the slots are used for, for log messages.
    pub(super) what: &'static str,
    pub(super) total: usize,
    /// Maximum slots per group for callers that have been idle for over [`ANONYMOUS_IDLE_AFTER`].
    pub(super) idle_per_group: usize,
    /// If a new caller's own address already has the most slots, an existing caller must have been
    /// idle for this long to be evicted.
    pub(super) min_idle: Duration,
}

/// A bounded number of connections, shared fairly between addresses.
#[derive(Debug)]
pub(super) struct ConnectionLimit {
    bounds: Bounds,
    state: Mutex<State>,
    /// Notified when a slot is released.
    released: Notify,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    count: usize,
    /// Each group's callers, oldest first. Groups are never empty.
    groups: HashMap<Group, BTreeMap<u64, Entry>>,
    warned: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    calls: usize,
    /// When the caller became idle. Meaningful only if it has no calls.
    idle_since: Instant,
    closed: CancellationToken,
}

impl Entry {
    fn is_idle_for(&self, duration: Duration, now: Instant) -> bool {
        self.calls == 0 && now.saturating_duration_since(self.idle_since) >= duration
    }
}

/// A caller's slot, released on drop.
#[derive(Debug)]
pub(super) struct Slot {
    limit: Arc<ConnectionLimit>,
    group: Group,
    number: u64,
    /// Canceled when the caller is evicted.
    pub(super) closed: CancellationToken,
}

/// A call in progress, which keeps its caller from being idle.
#[derive(Debug)]
pub(super) struct Call {
    slot: Arc<Slot>,
}

impl ConnectionLimit {
    pub(super) fn new(bounds: Bounds) -> Arc<ConnectionLimit> {
        Arc::new(ConnectionLimit {
            bounds,
            state: Mutex::default(),
            released: Notify::new(),
        })
    }

    /// Waits for a slot for a caller from `address`, retrying [`ConnectionLimit::try_acquire`] as
    /// slots are released. The number of waiting callers must be limited elsewhere.
    pub(super) async fn acquire(self: &Arc<Self>, address: IpAddr) -> Arc<Slot> {
        loop {
            if let Some(slot) = self.try_acquire(address, Instant::now()) {
                return slot;
            }
            // Retry after a timeout too, because idle callers may have become evictable.
            let _ = time::timeout(ANONYMOUS_IDLE_AFTER, self.released.notified()).await;
        }
    }

    /// Acquires a slot for a caller from `address`, evicting another caller if necessary.
    ///
    /// Returns `None` if no caller can be evicted, which happens when the new caller's own address
    /// has the most slots and all of its callers are busy.
    pub(super) fn try_acquire(
        self: &Arc<Self>,
        address: IpAddr,
        now: Instant,
    ) -> Option<Arc<Slot>> {
        let group = Group::from_address(address);
        let mut state = self.state.lock();
        // 1. Close surplus idle callers before evicting any others.
        state.close_surplus_idle(group, self.bounds.idle_per_group, now);
        // 2. If all slots are in use, evict a caller.
        if state.count >= self.bounds.total {
            let evictee = state.evictee(group, self.bounds.min_idle, now);
            state.warn(&self.bounds, evictee.map_or(group, |(group, _)| group), now);
            let (group, number) = evictee?;
            state.close(group, number);
        }
        let number = state.next;
        state.next += 1;
        state.count += 1;
        let closed = CancellationToken::new();
        let entry = Entry {
            calls: 0,
            idle_since: now,
            closed: closed.clone(),
        };
        state.groups.entry(group).or_default().insert(number, entry);
        Some(Arc::new(Slot {
            limit: Arc::clone(self),
            group,
            number,
            closed,
        }))
    }
}

impl State {
    /// Closes a group's longest-idle callers in excess of `idle_per_group`.
    fn close_surplus_idle(&mut self, group: Group, idle_per_group: usize, now: Instant) {
        let Some(open) = self.groups.get(&group) else {
            return;
        };
        let mut idle: Vec<_> = open
            .iter()
            .filter(|(_, entry)| entry.is_idle_for(ANONYMOUS_IDLE_AFTER, now))
            .map(|(number, entry)| (entry.idle_since, *number))
            .collect();
        idle.sort_unstable();
        let surplus = idle.len().saturating_sub(idle_per_group);
        for (_, number) in &idle[..surplus] {
            self.close(group, *number);
        }
    }

    /// Chooses a caller to evict for a new caller from `newcomer`. Among the largest groups,
    /// counting the new caller, picks the longest-idle caller, or else the oldest. If `newcomer` is
    /// one of the largest groups, only callers that have been idle for at least `min_idle` can be
    /// evicted.
    fn evictee(&self, newcomer: Group, min_idle: Duration, now: Instant) -> Option<(Group, u64)> {
        let size = |group: &Group, open: &BTreeMap<u64, Entry>| {
            open.len() + usize::from(*group == newcomer)
        };
        let own = self.groups.get(&newcomer).map_or(0, BTreeMap::len) + 1;
        let sizes = self.groups.iter().map(|(group, open)| size(group, open));
        let largest = sizes.max()?;
        let candidates = || {
            self.groups
                .iter()
                .filter(|(group, open)| size(group, open) == largest)
                .flat_map(|(group, open)| {
                    open.iter().map(|(number, entry)| (*group, *number, entry))
                })
        };
        let min_idle = if own == largest {
            min_idle
        } else {
            Duration::ZERO
        };
        let idle = candidates()
            .filter(|(_, _, entry)| entry.is_idle_for(min_idle, now))
            .min_by_key(|(_, number, entry)| (entry.idle_since, *number));
        let evictee = match idle {
            Some(evictee) => evictee,
            None if own == largest => return None,
            None => candidates().min_by_key(|(_, number, _)| *number)?,
        };
        Some((evictee.0, evictee.1))
    }

    fn close(&mut self, group: Group, number: u64) {
        if let Some(entry) = self.remove(group, number) {
            entry.closed.cancel();
        }
    }

    fn remove(&mut self, group: Group, number: u64) -> Option<Entry> {
        let open = self.groups.get_mut(&group)?;
        let entry = open.remove(&number)?;
        self.count -= 1;
        if open.is_empty() {
            self.groups.remove(&group);
        }
        Some(entry)
    }

    fn entry(&mut self, group: Group, number: u64) -> Option<&mut Entry> {
        self.groups.get_mut(&group)?.get_mut(&number)
    }

    fn warn(&mut self, bounds: &Bounds, most: Group, now: Instant) {
        let is_due = self
            .warned
            .is_none_or(|last| now.saturating_duration_since(last) >= WARNING_INTERVAL);
        if is_due {
            self.warned = Some(now);
            let Bounds { what, total, .. } = bounds;
            warn!(%most, "all {total} slots for {what} are in use; closing connections from the address \
                 that has the most");
        }
    }
}

impl Slot {
    /// Registers a call until the returned guard is dropped.
    pub(super) fn call(self: &Arc<Self>) -> Call {
        if let Some(entry) = self.limit.state.lock().entry(self.group, self.number) {
            entry.calls += 1;
        }
        Call {
            slot: Arc::clone(self),
        }
    }

    /// Completes when the caller has been idle for [`ANONYMOUS_IDLE_TIMEOUT`].
    pub(super) async fn idle_too_long(&self) {
        while self.may_stay(Instant::now()) {
            time::sleep(ANONYMOUS_IDLE_AFTER).await;
        }
    }

    fn may_stay(&self, now: Instant) -> bool {
        let mut state = self.limit.state.lock();
        state.close_surplus_idle(self.group, self.limit.bounds.idle_per_group, now);
        state
            .entry(self.group, self.number)
            .is_some_and(|entry| !entry.is_idle_for(ANONYMOUS_IDLE_TIMEOUT, now))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.limit.state.lock().remove(self.group, self.number);
        self.limit.released.notify_one();
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let Slot {
            limit,
            group,
            number,
            ..
        } = &*self.slot;
        if let Some(entry) = limit.state.lock().entry(*group, *number) {
            entry.calls -= 1;
            entry.idle_since = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const FEW: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    fn limit(total: usize, idle_per_group: usize) -> Arc<ConnectionLimit> {
        ConnectionLimit::new(Bounds {
            what: "tests",
            total,
            idle_per_group,
            min_idle: Duration::ZERO,
        })
    }

    fn try_acquire(limit: &Arc<ConnectionLimit>, address: IpAddr, count: usize) -> Vec<Arc<Slot>> {
        let now = Instant::now();
        (0..count)
            .map(|_| limit.try_acquire(address, now).unwrap())
            .collect()
    }

    fn open(slots: &[Arc<Slot>]) -> usize {
        let is_open = |slot: &&Arc<Slot>| !slot.closed.is_cancelled();
        slots.iter().filter(is_open).count()
    }

    #[test]
    fn a_newcomer_whose_neighbours_are_all_busy_is_refused() {
        let limit = limit(2, 2);
        let slots = try_acquire(&limit, MANY, 2);
        let _calls: Vec<_> = slots.iter().map(Slot::call).collect();
        assert!(limit.try_acquire(MANY, Instant::now()).is_none());
        assert_eq!(open(&slots), 2);
    }

    fn limit_with_min_idle(total: usize) -> Arc<ConnectionLimit> {
        ConnectionLimit::new(Bounds {
            what: "tests",
            total,
            idle_per_group: total,
            min_idle: ANONYMOUS_IDLE_AFTER,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_newcomer_waits_if_no_address_holds_more_than_others() {
        let limit = limit_with_min_idle(2);
        let address = |last| IpAddr::from([198, 51, 100, last]);
        let first = try_acquire(&limit, address(1), 1);
        let mut second = try_acquire(&limit, address(2), 1);
        assert!(limit.try_acquire(address(3), Instant::now()).is_none());
        // An idle caller is evicted after the minimum time, but a busy caller isn't.
        let call = second[0].call();
        let begin = Instant::now();
        let third = limit.acquire(address(3)).await;
        assert!(begin.elapsed() >= ANONYMOUS_IDLE_AFTER);
        assert_eq!((open(&first), open(&second)), (0, 1));
        // A released slot is reused immediately.
        drop((call, second.pop()));
        let begin = Instant::now();
        let fourth = limit.acquire(address(4)).await;
        assert!(begin.elapsed() < ANONYMOUS_IDLE_AFTER);
        assert_eq!(open(&[third, fourth]), 2);
    }

    #[test]
    fn an_address_that_holds_more_than_others_is_evicted_at_once() {
        let limit = limit_with_min_idle(3);
        let few = try_acquire(&limit, FEW, 1);
        let many = try_acquire(&limit, MANY, 2);
        let other = try_acquire(&limit, IpAddr::from([198, 51, 100, 1]), 1);
        assert_eq!((open(&few), open(&many), open(&other)), (1, 1, 1));
    }

    #[test]
    fn the_oldest_caller_of_the_largest_address_is_evicted_first() {
        let limit = limit(8, 8);
        let few = try_acquire(&limit, FEW, 2);
        let many = try_acquire(&limit, MANY, 6);
        let late = try_acquire(&limit, FEW, 2);
        assert_eq!((open(&few), open(&late)), (2, 2));
        assert_eq!(open(&many), 4);
        assert_eq!(open(&many[..2]), 0);
        // New callers from that address evict only other callers from the same address.
        let more = try_acquire(&limit, MANY, 20);
        assert_eq!((open(&few), open(&late)), (2, 2));
        assert_eq!((open(&many), open(&more[..16]), open(&more)), (0, 0, 4));
    }

    #[test]
    fn busy_callers_of_one_address_cannot_hold_all_slots() {
        let limit = limit(4, 4);
        let many = try_acquire(&limit, MANY, 4);
        let _calls: Vec<_> = many.iter().map(Slot::call).collect();
        let few = try_acquire(&limit, FEW, 1);
        assert_eq!((open(&many), open(&few)), (3, 1));
        assert!(many[0].closed.is_cancelled());
    }

    #[test]
    fn the_longest_idle_caller_is_evicted_before_the_oldest() {
        let limit = limit(3, 3);
        let slots = try_acquire(&limit, MANY, 3);
        drop(slots[0].call());
        let _call = slots[1].call();
        let _late = try_acquire(&limit, MANY, 1);
        assert!(slots[2].closed.is_cancelled());
        assert_eq!(open(&slots), 2);
    }

    #[test]
    fn few_idle_callers_of_one_address_stay() {
        let limit = limit(256, 16);
        let slots = try_acquire(&limit, MANY, 200);
        let others = try_acquire(&limit, FEW, 16);
        let calls: Vec<_> = slots[..128].iter().map(Slot::call).collect();
        // Callers that have been idle only briefly aren't evicted.
        assert_eq!(open(&slots), 200);
        let later = Instant::now() + ANONYMOUS_IDLE_AFTER;
        assert!(slots[0].may_stay(later));
        assert_eq!(open(&slots), 128 + 16);
        assert_eq!(open(&slots[..128]), 128);
        assert_eq!(open(&others), 16);
        drop(calls);
        let later = later + ANONYMOUS_IDLE_AFTER;
        let _slot = limit.try_acquire(MANY, later).unwrap();
        assert_eq!(open(&slots), 16);
    }

    #[test]
    fn an_idle_caller_is_closed() {
        let limit = limit(4, 4);
        let slot = try_acquire(&limit, MANY, 1).remove(0);
        let call = slot.call();
        let later = Instant::now() + ANONYMOUS_IDLE_TIMEOUT + Duration::from_secs(1);
        assert!(slot.may_stay(later));
        drop(call);
        assert!(slot.may_stay(Instant::now()));
        assert!(!slot.may_stay(later));
    }

    #[test]
    fn slots_are_released() {
        let limit = limit(1, 1);
        for address in [MANY, FEW, MANY] {
            let slot = limit.try_acquire(address, Instant::now()).unwrap();
            let call = slot.call();
            drop(slot);
            // An open call holds on to its connection's slot.
            assert_eq!(limit.state.lock().count, 1);
            drop(call);
            assert_eq!(limit.state.lock().count, 0);
            assert!(limit.state.lock().groups.is_empty());
        }
    }

    #[test]
    fn full_slots_are_logged_once_a_minute() {
        let limit = limit(1, 1);
        let start = Instant::now();
        let warned_after = |seconds| {
            let now = start + Duration::from_secs(seconds);
            drop(limit.try_acquire(MANY, now));
            let _first = limit.try_acquire(MANY, now).unwrap();
            let _second = limit.try_acquire(MANY, now).unwrap();
            limit
                .state
                .lock()
                .warned
                .unwrap()
                .duration_since(start)
                .as_secs()
        };
        assert_eq!(warned_after(0), 0);
        assert_eq!(warned_after(59), 0);
        assert_eq!(warned_after(60), 60);
    }

    #[test]
    fn addresses_of_one_host_are_one_group() {
        let group = |text: &str| Group::from_address(text.parse().unwrap());
        assert_eq!(group("2001:db8::1"), group("2001:db8::ffff:0:0:2"));
        assert_ne!(group("2001:db8::1"), group("2001:db8:0:1::1"));
        assert_eq!(group("::ffff:192.0.2.1"), group("192.0.2.1"));
        assert_ne!(group("192.0.2.1"), group("192.0.2.2"));
        assert_eq!(group("2001:db8::1").to_string(), "2001:db8::/64");
    }
}
