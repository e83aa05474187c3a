//! Checks that all objects change in one order, which is the order of the audit log.
//!
//! A position is the number of records that have been applied. Every read needs one position that
//! fits everything it returned, even if it is a backup of many objects. Positions never decrease
//! over time. The other modules check each object separately, and match its writes to the records.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    hash::{DefaultHasher, Hasher},
    time::Duration,
};

use super::{AuditLog, Event, Found, Object, Read, Violation};

/// A write that has an audit record.
pub(super) struct Change {
    /// The first position that includes the change.
    pub(super) position: usize,
    /// The object's state after the change.
    pub(super) state: State,
    /// When the change was requested, or zero if that is unknown.
    pub(super) earliest: Duration,
    /// When a client learned that the change took effect.
    pub(super) latest: Option<Duration>,
}

/// What the audit log determines about an object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The XOR of the [`digest`] of each name. A collision can only hide a violation.
    Names(u64),
    /// A register's value.
    Value(u64),
    /// The numbers of a secret's current and newest versions.
    Versions { current: u64, newest: u64 },
}

/// Each object's changes, sorted by position.
pub(super) type Changes<'a> = BTreeMap<Object<'a>, Vec<Change>>;

pub(super) fn check(events: &[Event], changes: &Changes<'_>, log: &AuditLog, found: &mut Found) {
    let earliest = earliest_times(changes, log);
    // The time at which each call ended, and the position that it observed.
    let mut observed = BinaryHeap::new();
    for change in changes.values().flatten() {
        let Some(latest) = change.latest else {
            continue;
        };
        if latest < earliest[change.position] {
            let record = &log.records[change.position - 1];
            let change = format!("{} {}", record.action, record.subject);
            found.insert(Violation::Misordered { change });
            return;
        }
        observed.push(Reverse((latest, change.position)));
    }
    let calls = events.iter().filter_map(Event::reads);
    let mut calls: Vec<_> = calls.filter(|(_, span)| span.end <= log.begin).collect();
    calls.sort_by_key(|(_, span)| span.begin);
    let mut known = 0;
    for (reads, span) in calls {
        while let Some(&Reverse((end, position))) = observed.peek()
            && end < span.begin
        {
            known = position.max(known);
            observed.pop();
        }
        let states = reads.iter().map(|read| (read, State::from_read(read)));
        let states: Vec<_> = states.collect();
        let fits = |position: &usize| {
            let mut states = states.iter();
            states.all(|(read, state)| state_at(changes, read, *position) == *state)
        };
        // The first position that fits leaves the most freedom to later calls.
        let limit = earliest.partition_point(|time| *time <= span.end);
        match (known..limit).find(fits) {
            Some(position) => observed.push(Reverse((span.end, position))),
            None => _ = found.insert(Violation::Torn { span }),
        }
    }
}

pub(super) fn digest(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name.as_bytes());
    hasher.finish()
}

/// Returns the earliest time at which the cluster can have reached each position.
fn earliest_times(changes: &Changes<'_>, log: &AuditLog) -> Vec<Duration> {
    let mut times = vec![Duration::ZERO; log.records.len() + 1];
    for change in changes.values().flatten() {
        times[change.position] = change.earliest;
    }
    for position in 1..times.len() {
        times[position] = times[position].max(times[position - 1]);
    }
    times
}

/// Returns the state that `read` must have returned if it happened at `position`.
fn state_at(changes: &Changes<'_>, read: &Read, position: usize) -> State {
    let changes = &changes[&read.object()];
    let applied = changes.partition_point(|change| change.position <= position);
    match (changes[..applied].last(), read) {
        (Some(change), _) => change.state,
        (None, Read::List(..)) => State::Names(0),
        (None, Read::Register { .. }) => State::Value(0),
        (None, Read::Versions { .. }) => State::Versions {
            current: 1,
            newest: 1,
        },
    }
}

impl State {
    fn from_read(read: &Read) -> State {
        match read {
            Read::List(_, names) => State::Names(names.iter().fold(0, |all, it| all ^ digest(it))),
            Read::Register { value, .. } => State::Value(*value),
            Read::Versions {
                current, values, ..
            } => State::Versions {
                current: *current,
                newest: values.iter().map(|write| write.0).max().unwrap_or_default(),
            },
        }
    }
}
