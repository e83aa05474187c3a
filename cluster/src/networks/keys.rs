//! The keys for engine gossip and for encrypted networks.
//!
//! Engines hold three keys of each kind. They encrypt with the middle key and decrypt with all
//! three, so a new key is only used for sending one rotation after it is added. An engine can only
//! apply one rotation at a time, and an engine that skipped one could no longer communicate with
//! the others. So earlier keys are kept, and a node that was offline receives each rotation that it
//! missed.

use crate::{
    Refusal,
    objects::{NetworkKey, NetworkKeys, RotateNetworkKeys},
    state::meta::Stamp,
};

/// Number of keys of each kind that engines hold.
pub const KEYS_IN_USE: usize = 3;
/// Maximum number of stored keys of each kind, enough for a month of rotations every 12 hours.
const MAX_KEYS: usize = KEYS_IN_USE + 60;
/// Length of a key in bytes (AES-128).
const KEY_BYTES: usize = 16;

/// The keys for one message to a node.
#[derive(Clone, Copy, Debug)]
pub struct KeySet<'a> {
    /// The Lamport time of the newest gossip key, which identifies the set.
    pub time: u64,
    /// Gossip keys, oldest first.
    pub gossip: &'a [NetworkKey],
    /// Keys for encrypted networks, oldest first.
    pub ipsec: &'a [NetworkKey],
}

impl NetworkKeys {
    /// Returns the current keys.
    pub fn current(&self) -> Option<KeySet<'_>> {
        self.set(self.gossip.len().checked_sub(KEYS_IN_USE)?)
    }

    /// Returns the next keys for a node whose newest gossip key has the Lamport time `seen`, or
    /// `None` if the node is up to date.
    pub fn next_after(&self, seen: u64) -> Option<KeySet<'_>> {
        let newest = self.gossip.iter().skip(KEYS_IN_USE - 1);
        let step = newest.take_while(|key| key.lamport_time <= seen).count();
        self.set(step)
    }

    /// Returns the number of rotations needed until the current set has no retired keys.
    pub fn rotations_left(&self) -> usize {
        let current = self.gossip.iter().rev().take(KEYS_IN_USE);
        current
            .filter(|key| key.lamport_time <= self.retired_through)
            .count()
    }

    /// Marks all current keys as retired.
    pub(crate) fn retire(&mut self) {
        self.retired_through = self.gossip.last().map_or(0, |key| key.lamport_time);
    }

    fn set(&self, step: usize) -> Option<KeySet<'_>> {
        let gossip = self.gossip.get(step..step + KEYS_IN_USE)?;
        Some(KeySet {
            time: gossip.last()?.lamport_time,
            gossip,
            ipsec: self.ipsec.get(step..step + KEYS_IN_USE)?,
        })
    }

    /// Validates a cluster's initial keys.
    pub(crate) fn check_initial(&self) -> Result<(), Refusal> {
        let all = || self.gossip.iter().chain(&self.ipsec);
        let is_rising = all().zip(all().skip(1)).all(|(one, next)| {
            let time = one.lamport_time.checked_add(1);
            time == Some(next.lamport_time)
        });
        let is_whole = [&self.gossip, &self.ipsec].map(Vec::len) == [KEYS_IN_USE; 2];
        if is_whole && is_rising && all().all(|key| key.key.len() == KEY_BYTES) {
            Ok(())
        } else {
            Err(Refusal::invalid("malformed command: network keys"))
        }
    }

    /// Adds a key of each kind.
    pub(crate) fn rotate(&mut self, op: RotateNetworkKeys, stamp: &Stamp) -> Result<(), Refusal> {
        let newest = |keys: &[NetworkKey]| keys.last().map_or(0, |key| key.lamport_time);
        if newest(&self.gossip) != op.expected {
            return Err(Refusal::Stale);
        }
        if [&op.gossip, &op.ipsec].map(Vec::len) != [KEY_BYTES; 2] {
            return Err(Refusal::invalid("malformed command: network keys"));
        }
        // Use the clock to stay ahead of keys that engines have but a restored state lacks.
        let clock = u64::try_from(stamp.time.seconds).unwrap_or(0);
        let time = newest(&self.gossip).max(newest(&self.ipsec)).max(clock);
        for (keys, key, lamport_time) in [
            (&mut self.gossip, op.gossip, time + 1),
            (&mut self.ipsec, op.ipsec, time + 2),
        ] {
            keys.push(NetworkKey { key, lamport_time });
            if keys.len() > MAX_KEYS {
                keys.remove(0);
            }
        }
        self.rotated_at = Some(stamp.time);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at;

    fn key(lamport_time: u64) -> NetworkKey {
        NetworkKey {
            key: vec![lamport_time as u8; KEY_BYTES],
            lamport_time,
        }
    }

    fn first() -> NetworkKeys {
        NetworkKeys {
            gossip: (10..13).map(key).collect(),
            ipsec: (13..16).map(key).collect(),
            ..NetworkKeys::default()
        }
    }

    fn rotate(keys: &mut NetworkKeys, expected: u64) -> Result<(), Refusal> {
        let stamp = Stamp {
            version: 1,
            time: at(7),
        };
        let op = RotateNetworkKeys {
            gossip: vec![1; KEY_BYTES],
            ipsec: vec![2; KEY_BYTES],
            expected,
        };
        keys.rotate(op, &stamp)
    }

    fn times(set: Option<KeySet<'_>>) -> Option<(Vec<u64>, Vec<u64>)> {
        let times = |keys: &[NetworkKey]| keys.iter().map(|key| key.lamport_time).collect();
        set.map(|set| (times(set.gossip), times(set.ipsec)))
    }

    #[test]
    fn incomplete_first_keys_are_refused() {
        assert!(first().check_initial().is_ok());
        let faults: [fn(&mut NetworkKeys); 5] = [
            |keys| drop(keys.gossip.pop()),
            |keys| keys.ipsec.clear(),
            |keys| keys.gossip[0].key = vec![1; 15],
            |keys| keys.ipsec[0].lamport_time = 12,
            |keys| keys.ipsec[2].lamport_time = u64::MAX,
        ];
        for fault in faults {
            let mut keys = first();
            fault(&mut keys);
            assert!(keys.check_initial().is_err());
        }
    }

    #[test]
    fn a_node_gets_one_rotation_at_a_time() {
        let mut keys = first();
        assert_eq!(rotate(&mut keys, 11), Err(Refusal::Stale));
        rotate(&mut keys, 12).unwrap();
        rotate(&mut keys, 16).unwrap();
        let second = Some((vec![11, 12, 16], vec![14, 15, 17]));
        let third = Some((vec![12, 16, 18], vec![15, 17, 19]));
        assert_eq!(times(keys.next_after(12)), second);
        assert_eq!(times(keys.next_after(16)), third);
        assert_eq!(times(keys.next_after(18)), None);
        assert_eq!(times(keys.current()), third);
        // A node without keys starts with the oldest recorded set, and a restarted node starts with
        // the current set.
        assert_eq!(times(keys.next_after(0)).unwrap().0, [10, 11, 12]);
    }

    #[test]
    fn no_number_is_used_again_after_a_restore() {
        let mut keys = first();
        let op = RotateNetworkKeys {
            gossip: vec![1; KEY_BYTES],
            ipsec: vec![2; KEY_BYTES],
            expected: 12,
        };
        let stamp = Stamp {
            version: 1,
            time: at(1_800_000_000),
        };
        keys.rotate(op, &stamp).unwrap();
        assert_eq!(keys.current().unwrap().time, 1_800_000_001);
    }

    #[test]
    fn the_record_is_bounded() {
        let mut keys = first();
        for _ in 0..200 {
            let newest = keys.gossip.last().unwrap().lamport_time;
            rotate(&mut keys, newest).unwrap();
        }
        assert_eq!((keys.gossip.len(), keys.ipsec.len()), (MAX_KEYS, MAX_KEYS));
        assert_eq!(times(keys.current()).unwrap().0.len(), KEYS_IN_USE);
    }
}
