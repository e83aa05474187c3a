//! The record of a single certificate.

use std::{net::IpAddr, sync::Arc};

use prost_types::Timestamp;

use crate::{
    objects::{
        Certificate, CertificateOrigin, CertificateRecord, NodeRole, RequestSource, Revocation,
    },
    state::certificates::{RETENTION_SECS, SUPERSEDED_GRACE_SECS, SerialKey},
};

/// Maximum length of a serial number (RFC 5280 §4.1.2.2).
pub(super) const SERIAL_BYTES: usize = 20;
const DIGEST_BYTES: usize = 32;

/// The in-memory record of a certificate. Times are in seconds since the Unix epoch, or 0 if unset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The serial number, which was chosen when the certificate was requested.
    pub serial: SerialKey,
    /// ID of the node that the certificate belongs to.
    pub node_id: Arc<str>,
    /// The role in the certificate.
    pub role: NodeRole,
    /// The reason for the request.
    pub origin: CertificateOrigin,
    /// The address that the request came from.
    pub address: Option<IpAddr>,
    /// The token that the node joined with: `worker`, `manager`, or the ID of a limited token.
    pub token: Option<Arc<str>>,
    /// SHA-256 of the SubjectPublicKeyInfo.
    pub public_key: [u8; DIGEST_BYTES],
    /// When the certificate was requested.
    pub requested_at: i64,
    /// SHA-256 of the issuer's SubjectPublicKeyInfo. `None` until the certificate is issued, and
    /// for certificates that predate these records.
    pub issuer: Option<Arc<[u8]>>,
    /// Start of the validity period.
    pub not_before: i64,
    /// End of the validity period, or 0 if the certificate hasn't been issued.
    pub not_after: i64,
    /// When the node first opened a session with this certificate.
    pub used_at: i64,
    /// When the node first opened a session with a newer certificate.
    pub superseded_at: i64,
    /// The revocation, if there was one.
    pub revoked: Option<Box<Revoked>>,
}

/// Details of a certificate's revocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revoked {
    /// Time of the revocation, in seconds since the Unix epoch.
    pub at: i64,
    /// The actor that revoked the certificate: `uid 0`, `node …`, or a manager component.
    pub by: String,
    /// The reason given for the revocation.
    pub reason: String,
}

/// The status of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateStatus {
    /// The certificate was requested but hasn't been signed yet.
    Requested,
    /// The certificate was signed while a clock was ahead, so TLS rejects it for now.
    NotYetValid,
    /// The certificate is accepted.
    Valid,
    /// The node uses a newer certificate, and the grace period has passed.
    Superseded,
    /// The certificate was revoked.
    Revoked,
    /// The certificate has expired.
    Expired,
}

impl CertificateStatus {
    /// Returns the status as a single word.
    pub fn as_str(self) -> &'static str {
        match self {
            CertificateStatus::Requested => "requested",
            CertificateStatus::NotYetValid => "not yet valid",
            CertificateStatus::Valid => "valid",
            CertificateStatus::Superseded => "superseded",
            CertificateStatus::Revoked => "revoked",
            CertificateStatus::Expired => "expired",
        }
    }
}

impl CertificateOrigin {
    /// Returns true if the cluster asked the node to renew.
    pub fn is_cluster_initiated(self) -> bool {
        matches!(
            self,
            CertificateOrigin::Operator | CertificateOrigin::Rotation
        )
    }
}

/// Converts a serial number to an index key. Returns `None` if it is not a valid serial number.
pub fn serial_of(bytes: &[u8]) -> Option<SerialKey> {
    let significant = &bytes[bytes.iter().position(|byte| *byte != 0)?..];
    let padding = SERIAL_BYTES.checked_sub(significant.len())?;
    let mut serial = [0; SERIAL_BYTES];
    serial[padding..].copy_from_slice(significant);
    Some(serial)
}

impl Record {
    /// Creates a record from the certificate in a node object.
    pub(crate) fn from_certificate(node_id: &str, certificate: &Certificate) -> Option<Record> {
        Some(Record {
            serial: serial_of(&certificate.serial)?,
            node_id: node_id.into(),
            role: certificate.role(),
            origin: CertificateOrigin::Unknown,
            address: None,
            token: None,
            public_key: digest(&certificate.public_key_digest),
            requested_at: 0,
            issuer: issuer(&certificate.issuer),
            not_before: seconds(certificate.not_before.as_ref()),
            not_after: seconds(certificate.not_after.as_ref()),
            used_at: 0,
            superseded_at: 0,
            revoked: None,
        })
    }

    /// Returns true if the certificate has been signed.
    pub fn is_issued(&self) -> bool {
        self.not_after != 0
    }

    /// Returns the certificate's status at `now`.
    pub fn status_at(&self, now: i64) -> CertificateStatus {
        if self.revoked.is_some() {
            CertificateStatus::Revoked
        } else if !self.is_issued() {
            CertificateStatus::Requested
        } else if now > self.not_after {
            CertificateStatus::Expired
        } else if self.is_superseded(now) {
            CertificateStatus::Superseded
        } else {
            CertificateStatus::Valid
        }
    }

    /// Returns when the certificate stops being accepted because a newer one is in use, if any is.
    pub fn superseded_from(&self) -> Option<i64> {
        (self.superseded_at != 0).then(|| self.superseded_at + SUPERSEDED_GRACE_SECS)
    }

    fn is_superseded(&self, now: i64) -> bool {
        self.superseded_from().is_some_and(|from| from <= now)
    }

    /// Returns when the record can be deleted. The record of a request that was never signed is
    /// instead deleted with its node or by the node's next request.
    pub(crate) fn deletable_at(&self) -> Option<i64> {
        self.is_issued()
            .then(|| self.not_after.saturating_add(RETENTION_SECS))
    }

    /// Converts the record to its snapshot form.
    pub(crate) fn to_object(&self) -> CertificateRecord {
        let address = self.address.map(|address| address.to_string());
        let token = self.token.as_deref().map(str::to_owned);
        let source = (address.is_some() || token.is_some()).then(|| RequestSource {
            address: address.unwrap_or_default(),
            token: token.unwrap_or_default(),
        });
        CertificateRecord {
            serial: self.serial.to_vec(),
            node_id: self.node_id.to_string(),
            role: self.role.into(),
            origin: self.origin.into(),
            source,
            public_key_digest: self.public_key.to_vec(),
            requested_at: timestamp(self.requested_at),
            issuer: self.issuer.as_deref().unwrap_or_default().to_vec(),
            not_before: timestamp(self.not_before),
            not_after: timestamp(self.not_after),
            used_at: timestamp(self.used_at),
            superseded_at: timestamp(self.superseded_at),
            revocation: self.revoked.as_ref().map(|revoked| Revocation {
                at: Some(at(revoked.at)),
                by: revoked.by.clone(),
                reason: revoked.reason.clone(),
            }),
        }
    }

    /// Converts a record from a snapshot. Returns `None` if it has no serial number or node ID.
    pub(crate) fn from_object(object: CertificateRecord) -> Option<Record> {
        if object.node_id.is_empty() {
            return None;
        }
        let source = object.source.as_ref();
        Some(Record {
            serial: serial_of(&object.serial)?,
            node_id: object.node_id.as_str().into(),
            role: object.role(),
            origin: object.origin(),
            address: source.and_then(|source| source.address.parse().ok()),
            token: super::token_of(source),
            public_key: digest(&object.public_key_digest),
            requested_at: seconds(object.requested_at.as_ref()),
            issuer: issuer(&object.issuer),
            not_before: seconds(object.not_before.as_ref()),
            not_after: seconds(object.not_after.as_ref()),
            used_at: seconds(object.used_at.as_ref()),
            superseded_at: seconds(object.superseded_at.as_ref()),
            revoked: object.revocation.map(|revocation| {
                Box::new(Revoked {
                    at: seconds(revocation.at.as_ref()),
                    by: revocation.by,
                    reason: revocation.reason,
                })
            }),
        })
    }
}

/// Returns all zeros if `bytes` has the wrong length.
fn digest(bytes: &[u8]) -> [u8; DIGEST_BYTES] {
    bytes.try_into().unwrap_or_default()
}

fn issuer(bytes: &[u8]) -> Option<Arc<[u8]>> {
    (bytes.len() == DIGEST_BYTES).then(|| bytes.into())
}

fn seconds(time: Option<&Timestamp>) -> i64 {
    time.map_or(0, |time| time.seconds)
}

fn timestamp(seconds: i64) -> Option<Timestamp> {
    (seconds != 0).then(|| at(seconds))
}

fn at(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> Record {
        Record {
            serial: serial_of(&[7; 20]).unwrap(),
            node_id: "w1".into(),
            role: NodeRole::Manager,
            origin: CertificateOrigin::Rotation,
            address: "2001:db8::1".parse().ok(),
            token: Some("worker".into()),
            public_key: [1; 32],
            requested_at: 10,
            issuer: Some([2; 32].as_slice().into()),
            not_before: 11,
            not_after: 12,
            used_at: 13,
            superseded_at: 14,
            revoked: Some(Box::new(Revoked {
                at: 15,
                by: "uid 0".into(),
                reason: "lost".into(),
            })),
        }
    }

    #[test]
    fn records_without_serial_or_node_are_refused() {
        let faults: [fn(&mut CertificateRecord); 3] = [
            |object| object.serial.clear(),
            |object| object.serial = vec![1; 21],
            |object| object.node_id.clear(),
        ];
        for fault in faults {
            let mut object = record().to_object();
            fault(&mut object);
            assert_eq!(Record::from_object(object), None);
        }
    }

    #[test]
    fn records_round_trip() {
        assert_eq!(Record::from_object(record().to_object()), Some(record()));
    }

    #[test]
    fn revocation_takes_precedence_over_other_states() {
        let mut record = record();
        assert_eq!(record.status_at(1000), CertificateStatus::Revoked);
        record.revoked = None;
        assert_eq!(record.status_at(13), CertificateStatus::Expired);
        record.not_after = 1000;
        assert_eq!(record.status_at(73), CertificateStatus::Valid);
        assert_eq!(record.status_at(74), CertificateStatus::Superseded);
        record.superseded_at = 0;
        assert_eq!(record.status_at(1000), CertificateStatus::Valid);
        record.not_after = 0;
        assert_eq!(record.status_at(1000), CertificateStatus::Requested);
    }
}
