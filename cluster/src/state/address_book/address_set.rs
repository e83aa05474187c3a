//! A set of IPv4 addresses that can find a free address quickly.

use std::collections::BTreeMap;

/// A bitmap of addresses in groups of 64. Dense subnets take little memory, and full groups are
/// skipped in one step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AddressSet {
    groups: BTreeMap<u32, u64>,
    len: u32,
}

impl AddressSet {
    pub(super) fn len(&self) -> u32 {
        self.len
    }

    pub(super) fn contains(&self, address: u32) -> bool {
        let bits = self.groups.get(&(address >> 6));
        bits.is_some_and(|bits| bits & bit(address) != 0)
    }

    pub(super) fn insert(&mut self, address: u32) {
        let bits = self.groups.entry(address >> 6).or_default();
        self.len += u32::from(*bits & bit(address) == 0);
        *bits |= bit(address);
    }

    pub(super) fn remove(&mut self, address: u32) {
        let Some(bits) = self.groups.get_mut(&(address >> 6)) else {
            return;
        };
        self.len -= u32::from(*bits & bit(address) != 0);
        *bits &= !bit(address);
        if *bits == 0 {
            self.groups.remove(&(address >> 6));
        }
    }

    /// Counts the addresses from `first` to `last`, inclusive.
    pub(super) fn count(&self, first: u32, last: u32) -> u32 {
        let groups = self.groups.range(first >> 6..=last >> 6);
        let inner = groups.map(|(group, bits)| {
            let above = if *group == first >> 6 {
                u64::MAX << (first & 63)
            } else {
                u64::MAX
            };
            let below = if *group == last >> 6 {
                u64::MAX >> (63 - (last & 63))
            } else {
                u64::MAX
            };
            (bits & above & below).count_ones()
        });
        inner.sum()
    }

    /// Returns the first address from `first` to `last` that isn't in the set.
    pub(super) fn first_free(&self, first: u32, last: u32) -> Option<u32> {
        let mut from = first;
        while from <= last {
            let group = from >> 6;
            let taken = self.groups.get(&group).copied().unwrap_or(0);
            let free = !taken & (u64::MAX << (from & 63));
            if free != 0 {
                let found = (group << 6) | free.trailing_zeros();
                return (found <= last).then_some(found);
            }
            from = (group + 1).checked_mul(64)?;
        }
        None
    }
}

fn bit(address: u32) -> u64 {
    1 << (address & 63)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn the_last_address_of_all_is_found() {
        let mut set = AddressSet::default();
        assert_eq!(set.first_free(u32::MAX, u32::MAX), Some(u32::MAX));
        set.insert(u32::MAX);
        assert_eq!(set.first_free(u32::MAX - 1, u32::MAX), Some(u32::MAX - 1));
        set.insert(u32::MAX - 1);
        assert_eq!(set.first_free(u32::MAX - 1, u32::MAX), None);
    }

    proptest! {
        #[test]
        fn it_behaves_like_a_plain_set(steps in vec((any::<bool>(), 0..300u32), 0..400), from in 0..300u32) {
            let (mut set, mut plain) = (AddressSet::default(), BTreeSet::new());
            for (add, address) in steps {
                if add {
                    set.insert(address);
                    plain.insert(address);
                } else {
                    set.remove(address);
                    plain.remove(&address);
                }
                prop_assert_eq!(set.len() as usize, plain.len());
                prop_assert_eq!(set.contains(address), add);
            }
            let free = (from..300).find(|address| !plain.contains(address));
            prop_assert_eq!(set.first_free(from, 299), free);
            let within = plain.range(from.min(279)..280).count();
            prop_assert_eq!(set.count(from.min(279), 279) as usize, within);
        }
    }
}
