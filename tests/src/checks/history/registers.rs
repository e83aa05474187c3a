//! Checks values that a client replaces by supplying the version that it read.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Calls, Fate, Found, Read, Span, Violation, Write,
    audit::Index,
    lower,
    order::{Change, State},
};

const UPDATE: &str = "secret.update";

/// The history of one register.
struct Register<'a> {
    key: &'a str,
    /// The expected version, outcome, and span of each write, by value.
    writes: BTreeMap<u64, (u64, Fate, Span)>,
    /// The version, value, and span of each read.
    reads: Vec<(u64, u64, Span)>,
    /// When each value other than 0 was first returned. A client reads before it writes, so this
    /// includes every value that took effect, unless it is still current and nobody has read it.
    seen: BTreeMap<u64, Option<Duration>>,
}

pub(super) fn check(
    key: &str,
    calls: &Calls<'_>,
    logs: &[Index<'_>],
    found: &mut Found,
) -> Vec<Change> {
    let register = Register::new(key, calls);
    register.check_values(found);
    register.check_writes(found);
    let values = register.check_succession(found);
    register.check_order(found);
    for log in logs {
        let times = register.seen.values().flatten().copied();
        log.expect_changes(UPDATE, key, times, found);
    }
    // A record doesn't name the value, but records and values have the same order.
    let positions = logs
        .last()
        .into_iter()
        .flat_map(|log| log.positions(UPDATE, key));
    let changes = positions.zip(values).filter_map(|(position, value)| {
        let (_, fate, span) = register.writes.get(&value)?;
        Some(Change {
            position,
            state: State::Value(value),
            earliest: span.begin,
            latest: (*fate == Fate::Done).then_some(span.end),
        })
    });
    changes.collect()
}

impl<'a> Register<'a> {
    fn new(key: &'a str, calls: &Calls<'_>) -> Register<'a> {
        let (mut writes, mut reads, mut seen) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
        for &(write, fate, span) in &calls.writes {
            if let Write::Replace {
                expected, value, ..
            } = *write
            {
                writes.insert(value, (expected, fate, span));
            }
        }
        for &(read, span) in &calls.reads {
            if let Read::Register { version, value, .. } = *read {
                reads.push((version, value, span));
                lower(seen.entry(value).or_default(), span.end);
            }
        }
        seen.remove(&0);
        Register {
            key,
            writes,
            reads,
            seen,
        }
    }

    /// Checks that an earlier write submitted every value, and that each version has one value.
    fn check_values(&self, found: &mut Found) {
        let key = || self.key.to_owned();
        let mut values = BTreeMap::new();
        for &(version, value, span) in &self.reads {
            let write = self.writes.get(&value);
            let is_written = write
                .is_some_and(|(_, fate, asked)| *fate != Fate::Refused && asked.begin <= span.end);
            if value != 0 && !is_written {
                found.insert(Violation::Unwritten { key: key(), value });
            }
            if *values.entry(version).or_insert(value) != value {
                let key = key();
                found.insert(Violation::TwoValues { key, version });
            }
        }
    }

    /// Checks that each version is replaced only once, and that acknowledged values are read.
    fn check_writes(&self, found: &mut Found) {
        let mut replaced = BTreeMap::new();
        for (&value, &(expected, fate, span)) in &self.writes {
            if fate != Fate::Done {
                continue;
            }
            let is_seen = self.seen.contains_key(&value);
            // `check_order` reports a later read that still has the replaced version.
            let last = self.reads.last();
            let is_due = last.is_some_and(|read| read.0 > expected && read.2.begin > span.end);
            if replaced.insert(expected, value).is_some() || (is_due && !is_seen) {
                let key = self.key.to_owned();
                found.insert(Violation::LostUpdate { key, expected });
            }
        }
    }

    /// Checks that each value replaced the version that its write expected, and that no value
    /// returns. A value that was read took effect, regardless of the response to its write. Returns
    /// the written values in order.
    fn check_succession(&self, found: &mut Found) -> Vec<u64> {
        let key = || self.key.to_owned();
        let by_version = self.reads.iter().map(|read| (read.0, read.1));
        let by_version: BTreeMap<u64, u64> = by_version.collect();
        let (mut values, mut used) = (Vec::new(), BTreeSet::from([0]));
        let (mut last_version, mut last_value) = (0, 0);
        for (version, value) in by_version {
            // The version may increase for other reasons while the value stays the same.
            if value != last_value {
                let write = self.writes.get(&value);
                if !used.insert(value) {
                    found.insert(Violation::Reverted { key: key(), value });
                } else if write.is_some_and(|write| !(last_version..version).contains(&write.0)) {
                    found.insert(Violation::Overtaken { key: key(), value });
                }
                values.push(value);
            }
            (last_version, last_value) = (version, value);
        }
        values
    }

    /// Checks that no read returns a version that was already replaced when the read began.
    fn check_order(&self, found: &mut Found) {
        let reads = self.reads.iter();
        let reads = reads.map(|(version, _, span)| (span.end, *version));
        let done = self.writes.values().filter(|write| write.1 == Fate::Done);
        // A write creates a higher version than the version it replaced.
        let writes = done.map(|(expected, _, span)| (span.end, expected + 1));
        let mut known: Vec<(Duration, u64)> = reads.chain(writes).collect();
        known.sort_unstable();
        let mut newest = 0;
        for entry in &mut known {
            newest = newest.max(entry.1);
            entry.1 = newest;
        }
        for (version, _, span) in &self.reads {
            let before = known.partition_point(|(end, _)| *end < span.begin);
            let newest = before.checked_sub(1).map_or(0, |last| known[last].1);
            if *version < newest {
                found.insert(Violation::Stale {
                    key: self.key.to_owned(),
                    version: *version,
                    known: newest,
                });
            }
        }
    }
}
