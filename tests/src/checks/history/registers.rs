//! Checks values that a client replaces by supplying the version that it read.

use std::{collections::BTreeMap, time::Duration};

use super::{Calls, Fate, Found, Read, Span, Violation, Write, audit::Index, lower};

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

pub(super) fn check(key: &str, calls: &Calls<'_>, logs: &[Index<'_>], found: &mut Found) {
    let register = Register::new(key, calls);
    register.check_values(found);
    register.check_writes(found);
    register.check_order(found);
    for log in logs {
        let times = register.seen.values().flatten().copied();
        log.expect_changes("secret.update", key, times, found);
    }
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

    /// Checks that each version is replaced only once, and that the next value is that write's.
    fn check_writes(&self, found: &mut Found) {
        let key = || self.key.to_owned();
        let values = self.reads.iter().map(|read| (read.0, read.1));
        let values: BTreeMap<u64, u64> = values.collect();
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
                let key = key();
                found.insert(Violation::LostUpdate { key, expected });
            }
            // The version may increase for other reasons while the value stays the same.
            let mut later = values.range(expected + 1..).map(|(_, value)| *value);
            let previous = values.get(&expected);
            let next = previous.and_then(|previous| later.find(|next| next != previous));
            if is_seen && next.is_some_and(|next| next != value) {
                found.insert(Violation::Overtaken { key: key(), value });
            }
        }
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
