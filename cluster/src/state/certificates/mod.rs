//! Records of all requested certificates, kept until some time after their end and indexed by
//! serial, by node, and by the time when they may be deleted.
//!
//! A cluster has many, because every node keeps renewing, so records in memory are small:
//! [`Record`] is the form in memory, `CertificateRecord` the one in snapshots.

mod record;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use record::SERIAL_BYTES;
pub use record::{Record, Revoked, Standing, serial_of};

use crate::objects::{Certificate, CertificateOrigin, NodeRole, RequestSource};

/// Grace period for a node's older certificates after its first session with a newer one, in which
/// its other connections move over.
pub const SUPERSEDED_GRACE_SECS: i64 = 60;
/// Time for which an expired certificate stays on record, so that a leader whose clock was ahead
/// deletes nothing too early. swarmkit keeps the bans of removed nodes for the same extra time.
pub(crate) const RETENTION_SECS: i64 = 7 * 24 * 60 * 60;
/// Most records that one command deletes, so that no command takes long.
const MAX_DELETED_AT_ONCE: usize = 256;

/// A certificate's serial number in the form that records are indexed by: big-endian, padded.
pub type SerialKey = [u8; SERIAL_BYTES];

/// The certificate records of a state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Certificates {
    by_serial: BTreeMap<SerialKey, Arc<Record>>,
    /// In the order of their requests.
    by_node: BTreeMap<Arc<str>, Box<[SerialKey]>>,
    by_end: BTreeSet<(i64, SerialKey)>,
    /// Values that many records share.
    issuers: BTreeSet<Arc<[u8]>>,
    tokens: BTreeSet<Arc<str>>,
}

impl Certificates {
    pub(crate) fn get(&self, serial: &SerialKey) -> Option<&Arc<Record>> {
        self.by_serial.get(serial)
    }

    /// All records, by serial.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.by_serial.values()
    }

    /// All records, grouped by node, in the order of their requests.
    pub(crate) fn by_nodes(&self) -> impl Iterator<Item = &Arc<Record>> {
        let serials = self.by_node.values().flatten();
        serials.filter_map(|serial| self.by_serial.get(serial))
    }

    /// The records of a node, in the order of their requests.
    pub(crate) fn of_node(&self, node_id: &str) -> impl DoubleEndedIterator<Item = &Arc<Record>> {
        let serials = self.by_node.get(node_id).into_iter().flatten();
        serials.filter_map(|serial| self.by_serial.get(serial))
    }

    /// The node's newest certificate that was issued.
    pub(crate) fn newest_of(&self, node_id: &str) -> Option<&Arc<Record>> {
        self.of_node(node_id).rfind(|record| record.is_issued())
    }

    /// Adds a record, or replaces the one with the same serial.
    pub(crate) fn put(&mut self, mut record: Record) -> Arc<Record> {
        let serial = record.serial;
        if let Some(issuer) = record.issuer.take() {
            record.issuer = Some(interned(&mut self.issuers, issuer));
        }
        if let Some(token) = record.token.take() {
            record.token = Some(interned(&mut self.tokens, token));
        }
        record.node_id = self.add_serial(&record.node_id, &serial);
        let record = Arc::new(record);
        let old = self.by_serial.insert(serial, Arc::clone(&record));
        if let Some(end) = old.and_then(|old| old.forgotten_at()) {
            self.by_end.remove(&(end, serial));
        }
        if let Some(end) = record.forgotten_at() {
            self.by_end.insert((end, serial));
        }
        record
    }

    /// Deletes a record.
    pub(crate) fn remove(&mut self, serial: &SerialKey) {
        let Some(record) = self.by_serial.remove(serial) else {
            return;
        };
        if let Some(end) = record.forgotten_at() {
            self.by_end.remove(&(end, *serial));
        }
        let serials = self.by_node.remove(&record.node_id);
        let left: Vec<_> = serials
            .into_iter()
            .flatten()
            .filter(|other| other != serial)
            .collect();
        if !left.is_empty() {
            self.by_node
                .insert(Arc::clone(&record.node_id), left.into());
        }
        if let Some(issuer) = &record.issuer {
            release(&mut self.issuers, issuer);
        }
        if let Some(token) = &record.token {
            release(&mut self.tokens, token);
        }
    }

    /// Deletes records whose retention is over at `now`, except those for which `keep` returns
    /// true.
    pub(crate) fn forget_ended(&mut self, now: i64, keep: impl Fn(&Record) -> bool) {
        let ended: Vec<_> = self
            .by_end
            .iter()
            .take_while(|(end, _)| *end <= now)
            .map(|(_, serial)| *serial)
            .filter(|serial| self.get(serial).is_none_or(|record| !keep(record)))
            .take(MAX_DELETED_AT_ONCE)
            .collect();
        for serial in ended {
            self.remove(&serial);
        }
    }

    /// The time since which there has always been a manager with a valid certificate, if that is
    /// recent: before it, all managers were off. Without such an outage, the validity periods of
    /// certificates overlap.
    pub(crate) fn managed_since(&self, now: i64) -> Option<i64> {
        let is_managers = |record: &&Arc<Record>| record.role == NodeRole::Manager;
        let mut lives: Vec<_> = self
            .iter()
            .filter(is_managers)
            .map(|record| (record.not_after, record.not_before))
            .collect();
        lives.sort_unstable_by(|a, b| b.cmp(a));
        let since = lives.iter().fold(now, |since, (not_after, not_before)| {
            match *not_after >= since {
                true => since.min(*not_before),
                false => since,
            }
        });
        // Some of the older records are deleted already, so an older time means nothing.
        (now.saturating_sub(since) <= RETENTION_SECS).then_some(since)
    }

    /// Adds a serial to a node's list, and returns the copy of the node's id that its records
    /// share.
    fn add_serial(&mut self, node_id: &Arc<str>, serial: &SerialKey) -> Arc<str> {
        let Some((interned, serials)) = self.by_node.remove_entry(node_id) else {
            self.by_node
                .insert(Arc::clone(node_id), Box::new([*serial]));
            return Arc::clone(node_id);
        };
        let serials = match serials.contains(serial) {
            true => serials,
            false => [&*serials, &[*serial]].concat().into(),
        };
        self.by_node.insert(Arc::clone(&interned), serials);
        interned
    }
}

/// The copy of a value that all records share.
fn interned<T: Ord + ?Sized>(known: &mut BTreeSet<Arc<T>>, value: Arc<T>) -> Arc<T> {
    if let Some(known) = known.get(&value) {
        return Arc::clone(known);
    }
    known.insert(Arc::clone(&value));
    value
}

/// Drops a shared value if only the deleted record still uses it.
fn release<T: Ord + ?Sized>(known: &mut BTreeSet<Arc<T>>, value: &Arc<T>) {
    // The record and the set have one reference each. A reader's copy only delays the removal.
    if Arc::strong_count(value) <= 2 {
        known.remove(value);
    }
}

/// The record of a new request. Issuer and validity follow when the certificate is stored.
pub(crate) fn requested(
    node_id: &str,
    certificate: &Certificate,
    origin: CertificateOrigin,
    now: i64,
) -> Option<Record> {
    let mut record = Record::of_certificate(node_id, certificate)?;
    let source = certificate.source.as_ref();
    record.origin = origin;
    record.address = source.and_then(|source| source.address.parse().ok());
    record.token = token_of(source);
    record.requested_at = now;
    record.issuer = None;
    (record.not_before, record.not_after) = (0, 0);
    Some(record)
}

fn token_of(source: Option<&RequestSource>) -> Option<Arc<str>> {
    let token = source.map(|source| source.token.as_str())?;
    (!token.is_empty()).then(|| token.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 60 * 60;

    fn of_managers(lives: &[(i64, i64)]) -> Certificates {
        let mut certificates = Certificates::default();
        for (number, (from, to)) in (1..).zip(lives) {
            let mut serial = [0; SERIAL_BYTES];
            serial[0] = number;
            certificates.put(Record {
                serial,
                node_id: "m1".into(),
                role: NodeRole::Manager,
                origin: CertificateOrigin::Renewal,
                address: None,
                token: None,
                public_key: [number; _],
                requested_at: from * DAY,
                issuer: None,
                not_before: from * DAY,
                not_after: to * DAY,
                used_at: 0,
                superseded_at: 0,
                revoked: None,
            });
        }
        certificates
    }

    #[test]
    fn an_outage_of_all_managers_is_reported_for_a_week() {
        let since = |lives: &[(i64, i64)], now: i64| of_managers(lives).managed_since(now * DAY);
        // No manager has renewed yet.
        assert_eq!(since(&[(0, 90), (60, 150)], 300), Some(300 * DAY));
        let back = [(0, 90), (60, 150), (300, 390), (302, 392)];
        assert_eq!(since(&back, 307), Some(300 * DAY));
        assert_eq!(since(&back, 308), None);
        // Renewed at the last moment; older records are deleted in time.
        assert_eq!(since(&[(0, 90), (90, 180)], 91), None);
        assert_eq!(since(&[(90, 180)], 98), None);
        // Issued by a manager whose clock was ahead.
        assert_eq!(since(&[(0, 90), (900, 990)], 80), None);
    }
}
