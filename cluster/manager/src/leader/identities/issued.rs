//! Collects issued certificates and tokens for the audit log.
//!
//! Each service gets one record per interval, however much it requests, so a task or a node can't
//! push other records out of the log.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use waxseal_ca::Serial;
use waxseal_cluster::{
    identity::Subject,
    objects::{IssuedIdentities, NoteIdentities, command::Op},
};

/// How long a record accumulates entries before it's written.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(4);
/// The interval for a record that has only tokens. It's longer because a task can request tokens at
/// any time.
const TOKEN_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum length of each list in a record. The counts are always complete.
const MAX_LISTED: usize = 32;
/// Maximum number of records in one command, which keeps it below the size limit.
const MAX_RECORDS: usize = 100;

#[derive(Default)]
pub(super) struct Issued {
    /// Each open record with the time when it began, by service ID.
    services: BTreeMap<String, (Instant, IssuedIdentities)>,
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
        let due = self.services.extract_if(.., |_, (since, record)| {
            let has_certificates = record.certificates > 0;
            now - *since
                >= if has_certificates {
                    CERTIFICATE_INTERVAL
                } else {
                    TOKEN_INTERVAL
                }
        });
        let services: Vec<_> = due.take(MAX_RECORDS).map(|(_, (_, it))| it).collect();
        (!services.is_empty()).then_some(Op::NoteIdentities(NoteIdentities { services }))
    }
}

fn list(values: &mut Vec<String>, value: &str) {
    if values.len() < MAX_LISTED && !values.iter().any(|item| item == value) {
        values.push(value.to_owned());
    }
}
