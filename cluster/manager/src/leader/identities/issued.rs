//! Collects issued certificates and tokens for the audit log.
//!
//! Each service gets one record per interval, however much it requests, so a task or a node can't
//! push other records out of the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use waxseal_ca::Serial;
use waxseal_cluster::{
    identity::Subject,
    objects::{IssuedIdentities, NoteIdentities, command::Op},
};

/// How long a record accumulates entries before it's written.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(4);
/// The interval for events that repeat indefinitely: token requests and crash loop certificates.
const LONG_INTERVAL: Duration = Duration::from_secs(60);
/// After this many records without a pause, a service's tasks are assumed to be in a crash loop.
const MAX_QUICK_RECORDS: usize = 10;
/// Maximum length of each list in a record. The counts are always complete.
const MAX_LISTED: usize = 32;
/// Maximum number of records in one command, which keeps it below the size limit.
const MAX_RECORDS: usize = 100;

#[derive(Default)]
pub(super) struct Issued {
    /// Each open record with the time when it began, by service ID.
    services: BTreeMap<String, (Instant, IssuedIdentities)>,
    /// By service ID.
    streaks: BTreeMap<String, Streak>,
}

/// A service's records of certificates, each begun within [`LONG_INTERVAL`] of the previous one.
struct Streak {
    records: usize,
    node_ids: BTreeSet<String>,
    written_at: Instant,
}

impl Streak {
    /// Returns true if a record only continues a crash loop. A new node is recorded quickly.
    fn is_continued_by(&self, record: &IssuedIdentities) -> bool {
        self.records >= MAX_QUICK_RECORDS
            && record.node_ids.len() < MAX_LISTED
            && (record.node_ids.iter()).all(|id| self.node_ids.contains(id))
    }
}

impl Issued {
    pub(super) fn add<'a>(
        &mut self,
        subject: &Subject,
        node_id: &str,
        serial: Option<Serial>,
        tokens: impl Iterator<Item = &'a [String]>,
    ) {
        let entry = self.services.entry(subject.service_id.clone());
        let (_, record) = entry.or_insert_with(|| {
            let record = IssuedIdentities {
                service_id: subject.service_id.clone(),
                spiffe_id: subject.id.to_string(),
                ..IssuedIdentities::default()
            };
            (Instant::now(), record)
        });
        list(&mut record.node_ids, node_id);
        if let Some(serial) = serial {
            record.certificates += 1;
            if record.serials.len() < MAX_LISTED {
                record.serials.push(serial.to_string());
            }
        }
        for audiences in tokens {
            record.tokens += 1;
            for audience in audiences {
                list(&mut record.audiences, audience);
            }
        }
    }

    /// Removes the records that are due, and returns the command that writes them.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Op> {
        self.streaks.retain(|id, streak| {
            let next = self.services.get(id).map_or(now, |(since, _)| *since);
            next - streak.written_at < LONG_INTERVAL
        });
        let due = self.services.extract_if(.., |id, (since, record)| {
            let is_loop = (self.streaks.get(id)).is_some_and(|it| it.is_continued_by(record));
            now - *since
                >= if record.certificates > 0 && !is_loop {
                    CERTIFICATE_INTERVAL
                } else {
                    LONG_INTERVAL
                }
        });
        let services: Vec<_> = due.take(MAX_RECORDS).map(|(_, (_, it))| it).collect();
        for record in services.iter().filter(|record| record.certificates > 0) {
            let streak = self.streaks.entry(record.service_id.clone());
            let streak = streak.or_insert(Streak {
                records: 0,
                node_ids: BTreeSet::new(),
                written_at: now,
            });
            (streak.records, streak.written_at) = (streak.records + 1, now);
            streak.node_ids.extend(record.node_ids.iter().cloned());
        }
        (!services.is_empty()).then_some(Op::NoteIdentities(NoteIdentities { services }))
    }
}

fn list(values: &mut Vec<String>, value: &str) {
    if values.len() < MAX_LISTED && !values.iter().any(|item| item == value) {
        values.push(value.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Issues a certificate, and returns true if a record is written five seconds later.
    fn restart(issued: &mut Issued, now: &mut Instant, node_id: &str) -> bool {
        let entry = issued.services.entry("web".into());
        let (_, record) = entry.or_insert((*now, IssuedIdentities::default()));
        record.service_id = "web".into();
        record.certificates += 1;
        list(&mut record.node_ids, node_id);
        *now += Duration::from_secs(5);
        issued.take_due(*now).is_some()
    }

    #[test]
    fn a_crash_loop_gets_one_record_a_minute() {
        let (mut issued, mut now) = (Issued::default(), Instant::now());
        let records = (0..MAX_QUICK_RECORDS + 120).filter(|_| restart(&mut issued, &mut now, "w1"));
        assert_eq!(records.count(), MAX_QUICK_RECORDS + 10);
        assert!(restart(&mut issued, &mut now, "w2"));
        now += LONG_INTERVAL;
        assert!(issued.take_due(now).is_none() && issued.streaks.is_empty());
        assert!(restart(&mut issued, &mut now, "w1"));
    }
}
