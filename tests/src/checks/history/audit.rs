//! Reads exported audit logs, and compares them with each other and with the changes.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hasher},
    time::Duration,
};

use serde_json::Value;
use waxseal_cluster::audit::{ExportLine, Verifier, VerifierKey};

use super::{Calls, Fate, Found, Kind, Violation};

/// One manager's complete audit log.
#[derive(Debug, Clone)]
pub struct AuditLog {
    /// The manager's name.
    pub manager: String,
    /// When the export was requested.
    pub begin: Duration,
    /// The reason why the export failed verification, if it did.
    pub error: Option<String>,
    /// A hash of each record, in order.
    pub hashes: Vec<u64>,
    /// The records of what API clients did, in order.
    pub records: Vec<Record>,
}

/// An audit record of an API call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The action, such as `secret.update`.
    pub action: String,
    /// The name of the secret, network, or user. Otherwise, the first changed field, if any.
    pub subject: String,
    /// A secret's current version after the change.
    pub version: u64,
}

impl AuditLog {
    /// Verifies and parses an export, which must start at the first record.
    #[must_use]
    pub fn parse(manager: &str, begin: Duration, key: &VerifierKey, export: &[u8]) -> AuditLog {
        let lines = || export.trim_ascii_end().split(|byte| *byte == b'\n');
        let mut verifier = Verifier::new(key.clone(), None);
        let added = lines().try_for_each(|line| verifier.add(line));
        let error = match added.and_then(|()| verifier.finish()) {
            Ok(verified) if verified.records.start == 0 => None,
            Ok(verified) => Some(format!("it starts at record {}", verified.records.start)),
            Err(error) => Some(error.to_string()),
        };
        let (mut hashes, mut records) = (Vec::new(), Vec::new());
        for line in
            lines().filter(|line| matches!(ExportLine::parse(line), Some(ExportLine::Record(_))))
        {
            let mut hasher = DefaultHasher::new();
            hasher.write(line);
            hashes.push(hasher.finish());
            records.extend(Record::parse(line));
        }
        AuditLog {
            manager: manager.to_owned(),
            begin,
            error,
            hashes,
            records,
        }
    }
}

impl Record {
    /// Returns `None` unless the actor is a client on the main socket.
    fn parse(line: &[u8]) -> Option<Record> {
        let record: Value = serde_json::from_slice(line).ok()?;
        record["actor"].get("uid")?;
        let name = Kind::ALL.iter().find_map(|kind| record.get(kind.as_str()));
        let subject = name.unwrap_or(&record["fields"][0]).as_str();
        Some(Record {
            action: record["action"].as_str()?.to_owned(),
            subject: subject.unwrap_or_default().to_owned(),
            version: record["version"].as_u64().unwrap_or_default(),
        })
    }
}

/// A log whose records can be found by subject.
pub(super) struct Index<'a> {
    pub(super) log: &'a AuditLog,
    /// Each record with its position, which is 1 for the first record in the log.
    by_subject: BTreeMap<&'a str, Vec<(usize, &'a Record)>>,
}

impl<'a> Index<'a> {
    pub(super) fn new(log: &'a AuditLog) -> Index<'a> {
        let mut by_subject: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (position, record) in (1..).zip(&log.records) {
            let records = by_subject.entry(&record.subject).or_default();
            records.push((position, record));
        }
        Index { log, by_subject }
    }

    pub(super) fn records_about(&self, subject: &str) -> &[(usize, &'a Record)] {
        self.by_subject.get(subject).map_or(&[], Vec::as_slice)
    }

    pub(super) fn positions(&self, action: &str, subject: &str) -> impl Iterator<Item = usize> {
        let records = self.records_about(subject).iter();
        records.filter_map(move |(position, record)| (record.action == action).then_some(*position))
    }

    /// Requires one record for each change, given the times at which clients first observed the
    /// changes. A change that they observed only after the export began may be missing.
    pub(super) fn expect_changes(
        &self,
        action: &str,
        subject: &str,
        times: impl IntoIterator<Item = Duration>,
        found: &mut Found,
    ) {
        let recorded = self.positions(action, subject).count();
        let (mut required, mut allowed) = (0, 0);
        for time in times {
            required += usize::from(time <= self.log.begin);
            allowed += 1;
        }
        if recorded < required {
            found.insert(self.missing(format!("{action} {subject}")));
        } else if recorded > allowed {
            found.insert(self.extra(format!("{action} {subject}")));
        }
    }

    pub(super) fn missing(&self, change: String) -> Violation {
        let manager = self.log.manager.clone();
        Violation::Unrecorded { manager, change }
    }

    pub(super) fn extra(&self, change: String) -> Violation {
        let manager = self.log.manager.clone();
        Violation::ExtraRecord { manager, change }
    }
}

/// Checks that every log verifies, and that the logs are the same, apart from the newest records.
pub(super) fn check_chains(logs: &[Index<'_>], found: &mut Found) {
    for Index { log, .. } in logs {
        let manager = || log.manager.clone();
        if let Some(error) = log.error.clone() {
            let manager = manager();
            found.insert(Violation::BrokenChain { manager, error });
        }
        let mut pairs = log.hashes.iter().zip(&logs[0].log.hashes);
        if let Some(seq) = pairs.position(|(own, first)| own != first) {
            let manager = manager();
            found.insert(Violation::Diverged { manager, seq });
        }
    }
}

/// Requires a record for each acknowledged request, and allows one for each unknown outcome.
pub(super) fn check_count(
    action: &str,
    field: &str,
    calls: &Calls<'_>,
    logs: &[Index<'_>],
    found: &mut Found,
) {
    let times = calls
        .writes
        .iter()
        .filter_map(|(_, fate, span)| match fate {
            Fate::Done => Some(span.end),
            Fate::Unknown => Some(Duration::MAX),
            Fate::Refused => None,
        });
    for log in logs {
        log.expect_changes(action, field, times.clone(), found);
    }
}
