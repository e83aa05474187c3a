//! Checks updates and rollbacks of a secret's data.
//!
//! These writes don't name the version that they replace, so their order comes from the audit log.
//! The log isn't trusted: its order must agree with everything that the clients observed.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    time::Duration,
};

use super::{
    Calls, Fate, Found, Read, Span, Violation, Write,
    audit::Index,
    order::{Change, State},
};

const UPDATE: &str = "secret.update";
const ROLLBACK: &str = "secret.rollback";
/// The action that creates version 1, whose value is also 1.
const CREATE: &str = "secret.create";
/// An update prunes versions, but leaves at least this many. Which versions remain depends on
/// rollbacks and tasks. Nothing else prunes versions during a run.
const KEPT_VERSIONS: usize = 10;

/// An action and the version that it makes current. Each occurs at most once.
type Step = (&'static str, u64);

/// The history of one secret's data.
struct Secret<'a> {
    key: &'a str,
    /// The request for each step, if it is known.
    requests: BTreeMap<Step, (Fate, Span)>,
    /// The number of updates with an unknown outcome whose value was never read.
    unseen_updates: usize,
    /// The current version and the retained versions according to each read.
    reads: Vec<(u64, BTreeSet<u64>, Span)>,
}

pub(super) fn check(
    key: &str,
    calls: &Calls<'_>,
    logs: &[Index<'_>],
    found: &mut Found,
) -> Vec<Change> {
    let secret = Secret::new(key, calls, found);
    secret.check_retention(found);
    for log in logs {
        let steps = secret.steps(log, found);
        secret.check_order(&steps, log.log.begin, found);
    }
    logs.last().map_or_else(Vec::new, |log| secret.changes(log))
}

/// Returns the version of each value, and checks that versions and values match one to one.
fn versions_by_value(key: &str, calls: &Calls<'_>, found: &mut Found) -> BTreeMap<u64, u64> {
    let written = calls.writes.iter().filter_map(|(write, ..)| match write {
        Write::Update { value, version, .. } => Some(((*version)?, *value)),
        _ => None,
    });
    let read = calls.reads.iter().flat_map(|(read, _)| match read {
        Read::Versions { values, .. } => &values[..],
        _ => &[],
    });
    let (mut values, mut versions) = (BTreeMap::new(), BTreeMap::new());
    for (version, value) in [(1, 1)].into_iter().chain(written).chain(read.copied()) {
        if *values.entry(version).or_insert(value) != value {
            let key = key.to_owned();
            found.insert(Violation::TwoValues { key, version });
        } else if *versions.entry(value).or_insert(version) != version {
            let key = key.to_owned();
            found.insert(Violation::AppliedTwice { key, value });
        }
    }
    versions
}

impl<'a> Secret<'a> {
    fn new(key: &'a str, calls: &Calls<'_>, found: &mut Found) -> Secret<'a> {
        let mut unexplained = versions_by_value(key, calls, found);
        unexplained.remove(&1);
        let (mut requests, mut unseen_updates) = (BTreeMap::new(), 0);
        for &(write, fate, span) in calls.writes.iter().filter(|write| write.1 != Fate::Refused) {
            let step = match *write {
                Write::Update { value, .. } => {
                    unexplained.remove(&value).map(|value| (UPDATE, value))
                }
                Write::Rollback { version, .. } => Some((ROLLBACK, version)),
                _ => None,
            };
            match step {
                Some(step) => _ = requests.insert(step, (fate, span)),
                None => unseen_updates += 1,
            }
        }
        found.extend(unexplained.into_keys().map(|value| Violation::Unwritten {
            key: key.to_owned(),
            value,
        }));
        let reads = calls.reads.iter().filter_map(|(read, span)| match read {
            Read::Versions {
                current, values, ..
            } => Some((
                *current,
                values.iter().map(|write| write.0).collect(),
                *span,
            )),
            _ => None,
        });
        Secret {
            key,
            requests,
            unseen_updates,
            reads: reads.collect(),
        }
    }

    /// Checks that reads list only requested versions, and lack only versions that were pruned.
    fn check_retention(&self, found: &mut Found) {
        let key = || self.key.to_owned();
        let updates = self.requests.keys().filter(|step| step.0 == UPDATE);
        let created: Vec<u64> = [1].into_iter().chain(updates.map(|step| step.1)).collect();
        let mut listings = BTreeSet::new();
        for (current, versions, span) in &self.reads {
            for &version in versions {
                let request = self.requests.get(&(UPDATE, version));
                if request.is_some_and(|(_, asked)| asked.begin > span.end) {
                    found.insert(Violation::Premature {
                        key: key(),
                        version,
                    });
                }
            }
            let newest = versions.last().copied().unwrap_or_default();
            let required = created
                .partition_point(|at| *at <= newest)
                .min(KEPT_VERSIONS);
            if versions.len() < required || !versions.contains(current) {
                found.insert(Violation::Pruned { key: key(), newest });
            }
            listings.insert((newest, versions.len(), versions));
        }
        // A pruned version never returns. Among reads with the same newest version, the shortest
        // comes first, so they must all be equal.
        for (&(newest, _, earlier), (.., later)) in listings.iter().zip(listings.iter().skip(1)) {
            if later.range(..=newest).any(|at| !earlier.contains(at)) {
                found.insert(Violation::Pruned { key: key(), newest });
            }
        }
    }

    fn changes(&self, log: &Index<'_>) -> Vec<Change> {
        let mut newest = 1;
        let changes = self.records(log).map(|(position, step @ (_, current))| {
            newest = current.max(newest);
            let request = self.requests.get(&step);
            let done = request.filter(|(fate, _)| *fate == Fate::Done);
            Change {
                position,
                state: State::Versions { current, newest },
                earliest: request.map_or(Duration::ZERO, |(_, span)| span.begin),
                latest: done.map(|(_, span)| span.end),
            }
        });
        changes.collect()
    }

    /// Returns the secret's updates and rollbacks in a log, with their positions among all records.
    fn records(&self, log: &Index<'_>) -> impl Iterator<Item = (usize, Step)> {
        let records = log.records_about(self.key).iter();
        records.filter_map(|(position, record)| {
            let action = [UPDATE, ROLLBACK]
                .into_iter()
                .find(|action| *action == record.action)?;
            Some((*position, (action, record.version)))
        })
    }

    /// Returns the position of each step in a log, and the earliest time at which it can have
    /// happened. Checks that the steps match the requests.
    fn steps(&self, log: &Index<'_>, found: &mut Found) -> BTreeMap<Step, (usize, Duration)> {
        let describe = |(action, version): Step| format!("{action} {} {version}", self.key);
        let mut steps = BTreeMap::from([((CREATE, 1), (0, Duration::ZERO))]);
        let (mut earliest, mut unidentified) = (Duration::ZERO, 0);
        for (_, step @ (action, _)) in self.records(log) {
            let is_requested = if let Some((_, span)) = self.requests.get(&step) {
                earliest = earliest.max(span.begin);
                true
            } else {
                unidentified += usize::from(action == UPDATE);
                action == UPDATE && unidentified <= self.unseen_updates
            };
            if !is_requested || steps.contains_key(&step) {
                found.insert(log.extra(describe(step)));
            }
            let position = steps.len();
            steps.entry(step).or_insert((position, earliest));
        }
        let done = self.requests.iter().filter(|(_, it)| it.0 == Fate::Done);
        for (step, _) in done.filter(|(step, _)| !steps.contains_key(step)) {
            found.insert(log.missing(describe(*step)));
        }
        steps
    }

    /// Checks that the calls that ended before `until` are linearizable in the order of `steps`.
    ///
    /// After a rollback, a read can match two steps. It gets the earlier of the steps that are
    /// still possible, which leaves the most freedom to later calls.
    fn check_order(
        &self,
        steps: &BTreeMap<Step, (usize, Duration)>,
        until: Duration,
        found: &mut Found,
    ) {
        let done = self.requests.iter().filter(|(_, it)| it.0 == Fate::Done);
        let done = done.filter(|(step, _)| steps.contains_key(step));
        let writes = done.map(|(&(action, version), &(_, span))| (span, version, Some(action)));
        let reads = self.reads.iter();
        let reads = reads.map(|&(version, _, span)| (span, version, None));
        let calls = writes.chain(reads).filter(|(span, ..)| span.end <= until);
        let mut calls: Vec<_> = calls.collect();
        calls.sort_by_key(|(span, ..)| span.begin);
        let mut running = BinaryHeap::new();
        // The position and version of the latest step that a finished call has observed.
        let mut known = (0, 1);
        for (span, version, written) in calls {
            while let Some(&Reverse((end, observed))) = running.peek()
                && end < span.begin
            {
                known = known.max(observed);
                running.pop();
            }
            let actions = [CREATE, UPDATE, ROLLBACK].into_iter();
            let actions = actions.filter(|action| written.is_none_or(|other| other == *action));
            let matching = actions.filter_map(|action| steps.get(&(action, version)));
            let begun = matching.filter(|(_, earliest)| *earliest <= span.end);
            let positions: Vec<usize> = begun.map(|(position, _)| *position).collect();
            let key = self.key.to_owned();
            match positions.iter().find(|position| **position >= known.0) {
                Some(position) => running.push(Reverse((span.end, (*position, version)))),
                None if positions.is_empty() => {
                    found.insert(Violation::Premature { key, version });
                }
                None => {
                    found.insert(Violation::Stale {
                        key,
                        version,
                        known: known.1,
                    });
                }
            }
        }
    }
}
