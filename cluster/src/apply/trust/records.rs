//! Certificate records. A request creates a record, the signed certificate completes it, a session
//! with a newer certificate supersedes it, and an operator may revoke it.

use std::sync::Arc;

use prost_types::Timestamp;

use crate::{
    Refusal,
    apply::effect::Effect,
    objects::{
        Actor, Certificate, CertificateOrigin, IssuanceState, Node, NodeObservation,
        RevokeCertificates,
        actor::Who,
        nodes::{self, has_quorum},
    },
    state::{
        State,
        certificates::{
            self, CertificateStatus, Record, Revoked, SUPERSEDED_GRACE_SECS, SerialKey, serial_of,
        },
        change::Change,
        meta::Stamp,
        replay_levels::{RECORDS_LEVEL, TRUST_LEVEL},
    },
};

/// Maximum number of valid certificates per node. This covers the certificate in use, its
/// successor, and a few that were issued but never reached the node.
pub const MAX_LIVE_CERTIFICATES: usize = 8;
/// Minimum interval between renewals that the cluster didn't request, in seconds.
pub const UNASKED_RENEWAL_SECS: i64 = 10;
/// Maximum length of a revocation reason.
const MAX_REASON_BYTES: usize = 256;

impl State {
    /// Returns true if certificates are recorded, which requires support from all managers.
    pub(crate) fn keeps_records(&self) -> bool {
        self.feature_level() >= RECORDS_LEVEL
    }

    /// Checks that a node may get a certificate now, and returns the origin of its request.
    ///
    /// # Errors
    /// Returns [`Refusal::Exhausted`] if the node has too many certificates or renews too often.
    pub(crate) fn admit_request(
        &self,
        node: &Node,
        asked: &Certificate,
        stamp: &Stamp,
    ) -> Result<CertificateOrigin, Refusal> {
        let origin = request_origin(node, asked);
        if !self.keeps_records() {
            return Ok(origin);
        }
        if origin.is_cluster_initiated() {
            self.check_serial(&node.id, asked)?;
            return Ok(origin);
        }
        self.check_certificate_limit(node, asked, stamp)?;
        if origin == CertificateOrigin::Renewal {
            self.check_renewal_interval(node, stamp.time.seconds)?;
        }
        Ok(origin)
    }

    /// Keeps a node within its certificate limit when the cluster requests a renewal, so that role
    /// changes and rotations aren't blocked. Supersedes the oldest certificates not in use.
    pub(crate) fn supersede_excess(
        &mut self,
        node: &Node,
        origin: CertificateOrigin,
        stamp: &Stamp,
    ) -> Vec<Change> {
        if !self.keeps_records() || !origin.is_cluster_initiated() {
            return Vec::new();
        }
        let now = stamp.time.seconds;
        let records = self.certificates.of_node(&node.id);
        let live: Vec<&Arc<Record>> = records
            .filter(|record| record.status_at(now) == CertificateStatus::Valid)
            .collect();
        let excess = (live.len() + 1).saturating_sub(MAX_LIVE_CERTIFICATES);
        let in_use = live.iter().rfind(|record| record.used_at != 0);
        let in_use = in_use.map(|record| record.serial);
        let ended: Vec<SerialKey> = live
            .iter()
            .map(|record| record.serial)
            .filter(|serial| Some(*serial) != in_use)
            .take(excess)
            .collect();
        let end = |record: &mut Record| record.superseded_at = now - SUPERSEDED_GRACE_SECS;
        ended
            .iter()
            .filter_map(|serial| self.change_record(serial, end))
            .collect()
    }

    /// Records the request of a node that is rejoining with its previous key.
    ///
    /// # Errors
    /// Fails like [`State::admit_request`], or with [`Refusal::Precondition`] if the presented
    /// certificate was revoked.
    pub(crate) fn admit_rejoin(
        &mut self,
        node: &Node,
        presented: &[u8],
        asked: &Certificate,
        stamp: &Stamp,
    ) -> Result<(), Refusal> {
        if !self.keeps_records() {
            return Ok(());
        }
        let shown = serial_of(presented).and_then(|serial| self.certificates.get(&serial));
        if shown.is_some_and(|record| record.revoked.is_some()) {
            return Err(Refusal::precondition(format!(
                "certificate {} of node {} was revoked",
                serial_text(presented),
                node.id
            ))
            .hint(
                "run `docker swarm leave --force` on that node, then use a token to join it as a \
                 new node",
            ));
        }
        self.check_certificate_limit(node, asked, stamp)?;
        self.adopt_certificate(node);
        let asked = Certificate {
            role: node.role,
            ..asked.clone()
        };
        self.record_request(&node.id, &asked, CertificateOrigin::Return, stamp);
        Ok(())
    }

    /// Checks that a node may get one more certificate.
    fn check_certificate_limit(
        &self,
        node: &Node,
        asked: &Certificate,
        stamp: &Stamp,
    ) -> Result<(), Refusal> {
        let now = stamp.time.seconds;
        self.check_serial(&node.id, asked)?;
        let records = self.certificates.of_node(&node.id);
        let live = records.filter(|record| record.status_at(now) == CertificateStatus::Valid);
        if live.count() >= MAX_LIVE_CERTIFICATES {
            return Err(Refusal::Exhausted {
                reason: format!(
                    "node {id} already has {MAX_LIVE_CERTIFICATES} valid certificates; the older \
                     ones become invalid 60 s after its first session with the newest, or you can \
                     revoke them (see `waxseal cert ls --node {id}`)",
                    id = node.id
                ),
            });
        }
        Ok(())
    }

    /// Rate-limits the renewals that a node starts on its own.
    fn check_renewal_interval(&self, node: &Node, now: i64) -> Result<(), Refusal> {
        let mut records = self.certificates.of_node(&node.id);
        let last = records
            .rfind(|record| record.is_issued() && record.origin == CertificateOrigin::Renewal);
        let since = last.map_or(i64::MAX, |record| now.saturating_sub(record.requested_at));
        // A time in the future means that the clock was set back.
        if !(0..UNASKED_RENEWAL_SECS).contains(&since) {
            return Ok(());
        }
        let wait = UNASKED_RENEWAL_SECS - since;
        Err(Refusal::Exhausted {
            reason: format!(
                "this node is requesting new certificates too often; try again in {wait} s"
            ),
        })
    }

    /// Checks that no other certificate has the serial.
    pub(crate) fn check_serial(&self, node_id: &str, asked: &Certificate) -> Result<(), Refusal> {
        let taken = serial_of(&asked.serial).and_then(|serial| self.certificates.get(&serial));
        if taken.is_some_and(|record| record.is_issued() || *record.node_id != *node_id) {
            Err(Refusal::invalid(
                "the serial number belongs to another certificate",
            ))
        } else {
            Ok(())
        }
    }

    /// Replaces a request's serial with the serial that an external CA chose, both in the record
    /// and in any join token reservation.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if the serial belongs to another certificate.
    pub(crate) fn take_foreign_serial(
        &mut self,
        node_id: &str,
        recorded: &[u8],
        foreign: &[u8],
    ) -> Result<(), Refusal> {
        let (Some(old), Some(new)) = (serial_of(recorded), serial_of(foreign)) else {
            return Err(Refusal::invalid("the serial number is invalid"));
        };
        let asked = Certificate {
            serial: foreign.to_vec(),
            ..Certificate::default()
        };
        self.check_serial(node_id, &asked)?;
        if let Some(record) = self.certificates.get(&old).cloned() {
            self.certificates.remove(&old);
            let mut record = Record::clone(&record);
            record.serial = new;
            self.certificates.put(record);
        }
        self.update_reserved_serial(node_id, recorded, foreign);
        Ok(())
    }

    /// Creates the record for a request, replacing any of the node's unsigned requests.
    pub(crate) fn record_request(
        &mut self,
        node_id: &str,
        asked: &Certificate,
        origin: CertificateOrigin,
        stamp: &Stamp,
    ) {
        if !self.keeps_records() {
            return;
        }
        self.forget_requests(node_id);
        let now = stamp.time.seconds;
        if let Some(record) = certificates::requested(node_id, asked, origin, now) {
            self.certificates.put(record);
        }
    }

    /// Creates a record for the node's certificate if it predates certificate records.
    pub(crate) fn adopt_certificate(&mut self, node: &Node) {
        if self.keeps_records()
            && let Some(record) = self.unrecorded(node)
        {
            self.certificates.put(record);
        }
    }

    /// Drops the records of certificates that expired long ago, except those that a node can still
    /// rejoin with. Such a record keeps any revocation in effect if the node comes back online.
    pub(crate) fn prune_certificate_records(&mut self, now: &Timestamp) {
        let keeps_in_use = self.feature_level() >= TRUST_LEVEL;
        let nodes = &self.nodes;
        self.certificates.prune_expired(now.seconds, |record| {
            let node = nodes.get(&*record.node_id);
            let certificate = node.and_then(|node| node.certificate.as_ref());
            let in_use = node
                .and_then(|node| node.in_use.as_ref())
                .filter(|_| keeps_in_use);
            certificate.is_some_and(|held| serial_of(&held.serial) == Some(record.serial))
                || in_use.is_some_and(|held| serial_of(&held.serial) == Some(record.serial))
        });
    }

    /// Completes the record of a signed certificate, or drops the record of a failed request.
    pub(crate) fn record_issued(&mut self, node: &Node, stored: &Certificate) -> Option<Change> {
        let serial = serial_of(&stored.serial)?;
        if !self.keeps_records() {
            return None;
        }
        if stored.certificate.is_empty() {
            self.certificates.remove(&serial);
            return None;
        }
        let issued = Record::from_certificate(&node.id, stored)?;
        let Some(old) = self.certificates.get(&serial).cloned() else {
            // The request predates certificate records.
            return Some(self.put_record(issued));
        };
        let mut new = Record::clone(&old);
        new.issuer = issued.issuer;
        new.not_before = issued.not_before;
        new.not_after = issued.not_after;
        new.role = issued.role;
        Some(self.put_record(new))
    }

    /// Supersedes a node's older certificates when it opens a session with a newer one.
    pub(crate) fn record_session(
        &mut self,
        node_id: &str,
        serial: &[u8],
        stamp: &Stamp,
    ) -> Vec<Change> {
        let Some(serial) = serial_of(serial) else {
            return Vec::new();
        };
        let now = stamp.time.seconds;
        let is_used = |record: &&Arc<Record>| record.serial == serial && record.is_issued();
        if !self
            .certificates
            .of_node(node_id)
            .any(|record| is_used(&record))
        {
            return Vec::new();
        }
        let older: Vec<SerialKey> = self
            .certificates
            .of_node(node_id)
            .take_while(|record| record.serial != serial)
            .filter(|record| record.is_issued() && record.superseded_at == 0)
            .map(|record| record.serial)
            .collect();
        let mut changes = Vec::new();
        changes.extend(self.change_record(&serial, |record| {
            if record.used_at == 0 {
                record.used_at = now;
            }
        }));
        for serial in older {
            changes.extend(self.change_record(&serial, |record| record.superseded_at = now));
        }
        changes
    }

    /// Marks the certificate that a node joined with as in use, once the node's first session
    /// starts or it enters the Raft group.
    pub(crate) fn record_node_arrival(
        &mut self,
        observation: &NodeObservation,
        stamp: &Stamp,
    ) -> Vec<Change> {
        if observation.session_started || observation.manager_status.is_some() {
            self.spend_use(&observation.node_id, stamp);
        }
        self.record_session(&observation.node_id, &observation.session_serial, stamp)
    }

    /// Records a node's first request, or its certificate if it already has one.
    pub(crate) fn record_join(&mut self, node: &Node, asked: &Certificate, stamp: &Stamp) {
        let asked = Certificate {
            role: node.role,
            ..asked.clone()
        };
        self.record_request(&node.id, &asked, CertificateOrigin::Join, stamp);
    }

    /// Records the certificate that the first manager signed for itself.
    pub(crate) fn record_first_certificate(&mut self, node: &Node, stamp: &Stamp) {
        let Some(certificate) = &node.certificate else {
            return;
        };
        if let Some(mut record) = Record::from_certificate(&node.id, certificate) {
            record.origin = CertificateOrigin::Founding;
            record.requested_at = stamp.time.seconds;
            self.certificates.put(record);
        }
    }

    /// Modifies a record. Returns `None` if it doesn't exist or is unchanged.
    fn change_record(
        &mut self,
        serial: &SerialKey,
        change: impl FnOnce(&mut Record),
    ) -> Option<Change> {
        let old = Arc::clone(self.certificates.get(serial)?);
        let mut new = Record::clone(&old);
        change(&mut new);
        (new != *old).then(|| self.put_record(new))
    }

    /// Adds a record, or replaces the one with the same serial.
    fn put_record(&mut self, record: Record) -> Change {
        let old = self.certificates.get(&record.serial).cloned();
        let new = Some(self.certificates.put(record));
        Change::Certificate { old, new }
    }

    /// Drops the records of a node's unsigned requests.
    pub(crate) fn forget_requests(&mut self, node_id: &str) {
        let unsigned: Vec<SerialKey> = self
            .certificates
            .of_node(node_id)
            .filter(|record| !record.is_issued() && record.revoked.is_none())
            .map(|record| record.serial)
            .collect();
        for serial in unsigned {
            self.certificates.remove(&serial);
        }
    }

    /// Revokes all valid certificates of a node.
    pub(crate) fn revoke_all_for_node(&mut self, node_id: &str, revoked: &Revoked) -> Vec<Change> {
        let live = self.certificates.of_node(node_id);
        let live = live.filter(|record| record.status_at(revoked.at) == CertificateStatus::Valid);
        let serials: Vec<SerialKey> = live.map(|record| record.serial).collect();
        let revoke = |serial| {
            self.change_record(serial, |record| {
                record.revoked = Some(Box::new(revoked.clone()));
            })
        };
        serials.iter().filter_map(revoke).collect()
    }

    /// Revokes certificates, effective immediately.
    ///
    /// # Errors
    /// Returns [`Refusal::NotFound`] for an unknown serial or node. Returns
    /// [`Refusal::Precondition`] for a manager's newest certificate if `force` isn't set or the
    /// quorum would be lost.
    pub(crate) fn revoke_certificates(
        &mut self,
        op: RevokeCertificates,
        actor: &Actor,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(RECORDS_LEVEL, "revoking a certificate")?;
        if op.reason.len() > MAX_REASON_BYTES || op.reason.chars().any(char::is_control) {
            return Err(Refusal::invalid(format!(
                "the reason must be a single line of at most {MAX_REASON_BYTES} bytes"
            )));
        }
        let now = stamp.time.seconds;
        let records = self.records_to_revoke(&op, now)?;
        self.check_managers(&records, op.force)?;
        let revoked = Revoked {
            at: now,
            by: name_of(actor),
            reason: op.reason,
        };
        let revoke = |mut record: Record| {
            record.revoked = Some(Box::new(revoked.clone()));
            self.put_record(record)
        };
        Ok(records.into_iter().map(revoke).collect::<Vec<_>>().into())
    }

    /// Returns the certificates to revoke. A certificate without a record is found via its node.
    fn records_to_revoke(&self, op: &RevokeCertificates, now: i64) -> Result<Vec<Record>, Refusal> {
        let node_id = op.node_id.as_str();
        if op.serials.is_empty() {
            if node_id.is_empty() {
                return Err(Refusal::missing("serial or node"));
            }
            let recorded = self.certificates.of_node(node_id).filter(|record| {
                matches!(
                    record.status_at(now),
                    CertificateStatus::Valid | CertificateStatus::Requested
                )
            });
            let mut records: Vec<_> = recorded.map(|record| Record::clone(record)).collect();
            let node = self.nodes.get(node_id);
            records.extend(node.and_then(|node| self.unrecorded(node)));
            if records.is_empty() {
                return Err(match node {
                    Some(_) => {
                        Refusal::precondition(format!("node {node_id} has no valid certificate"))
                            .hint(format!("see `waxseal cert ls --node {node_id}`"))
                    }
                    None => Refusal::not_found("node", node_id),
                });
            }
            return Ok(records);
        }
        let mut records = Vec::new();
        for bytes in &op.serials {
            let record = self.record_or_current(bytes);
            let record = record.filter(|record| node_id.is_empty() || *record.node_id == *node_id);
            let record =
                record.ok_or_else(|| Refusal::not_found("certificate", &serial_text(bytes)))?;
            if record.revoked.is_some() {
                return Err(Refusal::precondition(format!(
                    "certificate {} is already revoked",
                    serial_text(bytes)
                ))
                .hint(format!("see `waxseal cert inspect {}`", serial_text(bytes))));
            }
            records.push(record);
        }
        Ok(records)
    }

    /// Returns the record for a serial, building it from the node's certificate if necessary.
    fn record_or_current(&self, serial: &[u8]) -> Option<Record> {
        let serial = serial_of(serial)?;
        if let Some(record) = self.certificates.get(&serial) {
            return Some(Record::clone(record));
        }
        let mut current = self.nodes.values().filter_map(|node| self.unrecorded(node));
        current.find(|record| record.serial == serial)
    }

    /// Builds a record for a node's certificate if it doesn't have one yet.
    fn unrecorded(&self, node: &Node) -> Option<Record> {
        let certificate = node.certificate.as_ref()?;
        if certificate.certificate.is_empty() {
            return None;
        }
        let record = Record::from_certificate(&node.id, certificate)?;
        let is_known = self.certificates.get(&record.serial).is_some();
        (!is_known).then_some(record)
    }

    /// Checks whether a manager's newest certificate may be revoked, which would disconnect it from
    /// the other managers.
    fn check_managers(&self, records: &[Record], force: bool) -> Result<(), Refusal> {
        let is_newest = |record: &&Record| {
            let newest = self.certificates.newest_of(&record.node_id);
            newest.is_none_or(|newest| newest.serial == record.serial)
        };
        let is_manager = |record: &&Record| {
            let node = self.nodes.get(&*record.node_id);
            node.is_some_and(|node| nodes::is_manager(node))
        };
        let Some(record) = records.iter().find(|&r| is_newest(&r) && is_manager(&r)) else {
            return Ok(());
        };
        let id = &record.node_id;
        if !force {
            return Err(Refusal::precondition(format!(
                "certificate {} is the newest certificate of manager {id}, which would no longer \
                 be able to reach the other managers or renew. If the key leaked, run `waxseal \
                 node renew {id}` first, then revoke this certificate. To cut off that manager, \
                 add --force, then demote and remove it",
                serial_text(&record.serial)
            )));
        }
        let others = self.nodes.values().filter(|node| *node.id != **id);
        let reachable = others.filter(|node| nodes::is_reachable(node));
        let all = self
            .nodes
            .values()
            .filter(|node| node.manager_status.is_some());
        if !has_quorum(reachable.count(), all.count()) {
            return Err(Refusal::precondition(format!(
                "the other reachable managers would not form a quorum without manager {id}"
            ))
            .hint(format!(
                "run `waxseal node renew {id}`, then revoke its previous certificate"
            )));
        }
        Ok(())
    }
}

fn request_origin(node: &Node, asked: &Certificate) -> CertificateOrigin {
    let is_join = asked
        .source
        .as_ref()
        .is_some_and(|source| !source.token.is_empty());
    if is_join {
        return CertificateOrigin::Join;
    }
    let Some(current) = &node.certificate else {
        return CertificateOrigin::Join;
    };
    let state = current.status().state();
    match current.asked() {
        CertificateOrigin::Unknown if current.role == node.role => CertificateOrigin::Renewal,
        _ if state != IssuanceState::Rotate && current.role == node.role => {
            CertificateOrigin::Renewal
        }
        CertificateOrigin::Rotation => CertificateOrigin::Rotation,
        _ => CertificateOrigin::Operator,
    }
}

pub(crate) fn name_of(actor: &Actor) -> String {
    match &actor.who {
        Some(Who::SocketUid(uid)) => format!("uid {uid}"),
        Some(Who::NodeId(node_id)) => format!("node {node_id}"),
        Some(Who::Component(name)) => name.clone(),
        None => String::new(),
    }
}

fn serial_text(bytes: &[u8]) -> String {
    hex::encode(serial_of(bytes).unwrap_or_default())
}

#[cfg(test)]
#[path = "records_tests.rs"]
mod tests;
