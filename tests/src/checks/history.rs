//! Checks that the history that clients observed is consistent: no acknowledged write is lost, no
//! read returns data older than what was known when it began, and no two writes replace the same
//! version.
//!
//! It checks two kinds of objects. Names are created once and never removed, so they form a set.
//! Registers hold a value that a client replaces by supplying the current version. Versions order
//! the writes, so the checker doesn't have to search for a valid order.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The start and end of a call, relative to the start of the run. A call without a response ends
/// when the client gives up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// A time just before the request was sent.
    pub begin: Duration,
    /// A time just after the response arrived.
    pub end: Duration,
}

/// The outcome of a write, as reported to its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The write was acknowledged.
    Done,
    /// The write was definitively rejected, and never takes effect.
    Refused,
    /// The response was missing or inconclusive. The write may have taken effect, or may do so
    /// later.
    Unknown,
}

/// One call and its response. Reads without a response are omitted.
#[derive(Debug, Clone)]
pub enum Event {
    /// An attempt to create a name.
    Create {
        /// The name. Each is requested only once per run.
        name: String,
        /// The outcome of the call.
        fate: Fate,
        /// The start and end of the call.
        span: Span,
    },
    /// A listing of all names.
    List {
        /// The names that were returned.
        names: BTreeSet<String>,
        /// The start and end of the call.
        span: Span,
    },
    /// An attempt to replace a register's value.
    Write {
        /// The register.
        key: String,
        /// The version that the client expected to replace.
        expected: u64,
        /// The new value. Each is written only once per run.
        value: u64,
        /// The outcome of the call.
        fate: Fate,
        /// The start and end of the call.
        span: Span,
    },
    /// A read of a register.
    Read {
        /// The register.
        key: String,
        /// The version that was read.
        version: u64,
        /// The value that was read, which is 0 before the first write.
        value: u64,
        /// The start and end of the call.
        span: Span,
    },
}

/// An observation that is impossible in a correct cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Violation {
    /// A listing lacks a name that was acknowledged or listed before the listing began.
    Lost {
        /// The missing name.
        name: String,
    },
    /// A listing contains a name that was never requested, or whose creation was rejected.
    Phantom {
        /// The unexpected name.
        name: String,
    },
    /// A read returned an older version than was known when it began.
    Stale {
        /// The register.
        key: String,
        /// The version that was read.
        version: u64,
        /// The newest version known from earlier reads and writes.
        known: u64,
    },
    /// One version of a register has two values.
    TwoValues {
        /// The register.
        key: String,
        /// The version with two values.
        version: u64,
    },
    /// Two acknowledged writes replaced the same version.
    LostUpdate {
        /// The register.
        key: String,
        /// The version that both writes replaced.
        expected: u64,
    },
    /// A read returned a value that was never written, or whose write was rejected.
    Unwritten {
        /// The register.
        key: String,
        /// The unexpected value.
        value: u64,
    },
    /// Another value appeared between the version that an acknowledged write replaced and the
    /// version that it created.
    Overtaken {
        /// The register.
        key: String,
        /// The write's value.
        value: u64,
    },
}

/// Returns all violations in a history, sorted and without duplicates.
#[must_use]
pub fn violations(events: &[Event]) -> Vec<Violation> {
    let mut found = BTreeSet::new();
    check_names(events, &mut found);
    let keys: BTreeSet<&str> = events
        .iter()
        .filter_map(|event| match event {
            Event::Write { key, .. } | Event::Read { key, .. } => Some(key.as_str()),
            _ => None,
        })
        .collect();
    for key in keys {
        Register::of(events, key).check(&mut found);
    }
    found.into_iter().collect()
}

fn check_names(events: &[Event], found: &mut BTreeSet<Violation>) {
    // Track the earliest time that each name could exist, and the earliest time it was known to
    // exist.
    let mut asked: BTreeMap<&str, Duration> = BTreeMap::new();
    let mut known: BTreeMap<&str, Duration> = BTreeMap::new();
    let mut note = |name, at: Duration| {
        let first = known.entry(name).or_insert(at);
        *first = at.min(*first);
    };
    let mut lists = Vec::new();
    for event in events {
        match event {
            Event::Create { name, fate, span } => {
                if *fate != Fate::Refused {
                    asked.insert(name, span.begin);
                }
                if *fate == Fate::Done {
                    note(name, span.end);
                }
            }
            Event::List { names, span } => {
                names.iter().for_each(|name| note(name, span.end));
                lists.push((names, *span));
            }
            Event::Write { .. } | Event::Read { .. } => {}
        }
    }
    for (names, span) in lists {
        let phantoms = names.iter().filter(|name| {
            asked
                .get(name.as_str())
                .is_none_or(|begin| *begin > span.end)
        });
        found.extend(phantoms.map(|name| Violation::Phantom { name: name.clone() }));
        let lost = known
            .iter()
            .filter(|(name, since)| **since < span.begin && !names.contains(**name));
        found.extend(lost.map(|(name, _)| Violation::Lost {
            name: (*name).to_owned(),
        }));
    }
}

/// The history of one register.
struct Register<'a> {
    key: &'a str,
    writes: Vec<(u64, u64, Fate, Span)>,
    reads: Vec<(u64, u64, Span)>,
}

impl<'a> Register<'a> {
    fn of(events: &[Event], key: &'a str) -> Register<'a> {
        let mut register = Register {
            key,
            writes: Vec::new(),
            reads: Vec::new(),
        };
        for event in events {
            match event {
                Event::Write {
                    key: written,
                    expected,
                    value,
                    fate,
                    span,
                } if written == key => register.writes.push((*expected, *value, *fate, *span)),
                Event::Read {
                    key: read,
                    version,
                    value,
                    span,
                } if read == key => register.reads.push((*version, *value, *span)),
                _ => {}
            }
        }
        register
    }

    fn check(&self, found: &mut BTreeSet<Violation>) {
        let key = || self.key.to_owned();
        // 1. Every value that is read was submitted by an earlier write.
        for (_, value, span) in &self.reads {
            let asked = self.writes.iter().any(|(_, written, fate, asked)| {
                written == value && *fate != Fate::Refused && asked.begin <= span.end
            });
            if *value != 0 && !asked {
                let value = *value;
                found.insert(Violation::Unwritten { key: key(), value });
            }
        }
        // 2. Each version has exactly one value.
        let mut values: BTreeMap<u64, u64> = BTreeMap::new();
        for (version, value, _) in &self.reads {
            if values
                .insert(*version, *value)
                .is_some_and(|other| other != *value)
            {
                let version = *version;
                found.insert(Violation::TwoValues {
                    key: key(),
                    version,
                });
            }
        }
        // 3. Each version is replaced only once, and the next value is that write's value.
        let mut replaced = BTreeSet::new();
        for (expected, value, fate, _) in &self.writes {
            if *fate != Fate::Done {
                continue;
            }
            if !replaced.insert(*expected) {
                let expected = *expected;
                found.insert(Violation::LostUpdate {
                    key: key(),
                    expected,
                });
            }
            let former = values.get(expected);
            let mut since = values.range(expected + 1..).map(|(_, value)| value);
            // The version may increase for other reasons while the value stays the same.
            let overtaken = since
                .by_ref()
                .take_while(|seen| *seen != value)
                .any(|seen| former.is_some_and(|former| former != seen));
            let is_seen = values.values().any(|seen| seen == value);
            if overtaken && is_seen {
                let value = *value;
                found.insert(Violation::Overtaken { key: key(), value });
            }
        }
        self.check_order(found);
    }

    /// Checks that no read returns a version that was already replaced when the read began.
    fn check_order(&self, found: &mut BTreeSet<Violation>) {
        let reads = self
            .reads
            .iter()
            .map(|(version, _, span)| (span.end, *version));
        let done = self
            .writes
            .iter()
            .filter(|(_, _, fate, _)| *fate == Fate::Done);
        // A write creates a higher version than the version it replaced.
        let writes = done.map(|(expected, _, _, span)| (span.end, expected + 1));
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

#[cfg(test)]
mod tests {
    use super::*;

    fn span(begin: u64, end: u64) -> Span {
        Span {
            begin: Duration::from_millis(begin),
            end: Duration::from_millis(end),
        }
    }

    fn create(name: &str, fate: Fate, begin: u64, end: u64) -> Event {
        Event::Create {
            name: name.to_owned(),
            fate,
            span: span(begin, end),
        }
    }

    fn list(names: &[&str], begin: u64, end: u64) -> Event {
        Event::List {
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            span: span(begin, end),
        }
    }

    fn write(expected: u64, value: u64, fate: Fate, begin: u64, end: u64) -> Event {
        Event::Write {
            key: "r".to_owned(),
            expected,
            value,
            fate,
            span: span(begin, end),
        }
    }

    fn read(version: u64, value: u64, begin: u64, end: u64) -> Event {
        Event::Read {
            key: "r".to_owned(),
            version,
            value,
            span: span(begin, end),
        }
    }

    fn only(events: &[Event], expected: Violation) {
        assert_eq!(violations(events), [expected]);
    }

    #[test]
    fn an_acknowledged_name_that_is_not_listed_is_lost() {
        let lost = Violation::Lost {
            name: "a".to_owned(),
        };
        only(
            &[create("a", Fate::Done, 0, 10), list(&[], 11, 12)],
            lost.clone(),
        );
        // Once a name has been seen, it must stay, regardless of the response to its creation.
        let events = [
            create("a", Fate::Unknown, 0, 10),
            list(&["a"], 5, 6),
            list(&[], 7, 8),
        ];
        only(&events, lost);
    }

    #[test]
    fn a_name_that_nobody_asked_for_is_a_phantom() {
        let phantom = Violation::Phantom {
            name: "a".to_owned(),
        };
        only(&[list(&["a"], 0, 1)], phantom.clone());
        only(
            &[create("a", Fate::Refused, 0, 1), list(&["a"], 2, 3)],
            phantom.clone(),
        );
        only(
            &[list(&["a"], 0, 1), create("a", Fate::Unknown, 2, 3)],
            phantom,
        );
    }

    #[test]
    fn a_read_that_is_older_than_what_was_known_is_stale() {
        let stale = |version, known| Violation::Stale {
            key: "r".to_owned(),
            version,
            known,
        };
        only(&[read(5, 0, 0, 1), read(4, 0, 2, 3)], stale(4, 5));
        let events = [
            read(5, 0, 0, 1),
            write(5, 1, Fate::Done, 2, 3),
            read(5, 0, 4, 5),
        ];
        only(&events, stale(5, 6));
    }

    #[test]
    fn two_values_of_one_version_are_a_split() {
        let events = [
            write(5, 1, Fate::Unknown, 0, 9),
            write(5, 2, Fate::Unknown, 0, 9),
            read(6, 1, 1, 5),
            read(6, 2, 1, 5),
        ];
        only(
            &events,
            Violation::TwoValues {
                key: "r".to_owned(),
                version: 6,
            },
        );
    }

    #[test]
    fn two_writes_of_one_version_lose_an_update() {
        let events = [write(5, 1, Fate::Done, 0, 9), write(5, 2, Fate::Done, 0, 9)];
        only(
            &events,
            Violation::LostUpdate {
                key: "r".to_owned(),
                expected: 5,
            },
        );
    }

    #[test]
    fn values_come_from_writes() {
        let unwritten = |value| Violation::Unwritten {
            key: "r".to_owned(),
            value,
        };
        only(&[read(6, 3, 0, 1)], unwritten(3));
        only(
            &[write(5, 3, Fate::Refused, 0, 1), read(6, 3, 2, 3)],
            unwritten(3),
        );
        only(
            &[read(6, 3, 0, 1), write(5, 3, Fate::Unknown, 2, 3)],
            unwritten(3),
        );
    }

    #[test]
    fn nothing_comes_between_a_write_and_what_it_replaced() {
        let events = [
            read(5, 0, 0, 1),
            write(5, 1, Fate::Unknown, 2, 20),
            read(6, 1, 3, 4),
            write(5, 2, Fate::Done, 2, 20),
            read(7, 2, 5, 6),
        ];
        only(
            &events,
            Violation::Overtaken {
                key: "r".to_owned(),
                value: 2,
            },
        );
    }

    #[test]
    fn what_a_cluster_may_do() {
        let events = [
            // While the creation is in flight, the name may or may not be listed.
            create("a", Fate::Done, 0, 10),
            list(&[], 5, 9),
            list(&["a"], 5, 9),
            list(&["a"], 11, 12),
            // The outcome of this creation is unknown.
            create("b", Fate::Unknown, 0, 10),
            list(&["a"], 13, 14),
            list(&["a", "b"], 15, 16),
            // Versions also increase for other reasons.
            read(5, 0, 0, 1),
            read(6, 0, 1, 2),
            write(6, 1, Fate::Done, 3, 6),
            write(6, 2, Fate::Refused, 3, 6),
            write(6, 3, Fate::Unknown, 3, 6),
            read(6, 0, 4, 5),
            read(9, 1, 4, 5),
            read(11, 1, 7, 8),
            write(11, 4, Fate::Unknown, 9, 10),
            read(11, 1, 11, 12),
            read(14, 4, 11, 12),
        ];
        assert_eq!(violations(&events), []);
    }
}
