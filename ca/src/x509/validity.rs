//! Tracks when the CA certificates in a chain expire. Nothing here verifies a chain.
//!
//! A certificate is valid only until the earliest expiration in its chain. Records and revocations
//! must still use the leaf's own date, because renewing a CA with the same key makes its leaves
//! valid again.

use std::fmt;

use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Name;

use crate::skew::time_text;
use crate::x509::digest::PublicKeyDigest;
use crate::x509::pem::{self, Limits, SurroundingText};
use crate::x509::root::{MAX_BUNDLE_BYTES, MAX_ROOTS};

/// How early to warn about an expiration. This leaves time to reach an offline root key.
const WARNING_PERIOD: Duration = Duration::days(90);
/// Limits how much of a peer's text can reach a message.
const MAX_SUBJECT_CHARS: usize = 128;

/// The position of a CA certificate in a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaKind {
    /// A trust anchor.
    Root,
    /// A CA between a leaf and the root.
    Intermediate,
    /// A root as the previous root signed it.
    CrossSigned,
}

/// The name and validity period of a CA certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaValidity {
    /// The certificate's position in its chain.
    pub kind: CaKind,
    /// The subject, such as `CN=swarm-ca`. It is truncated, and has no control characters.
    pub subject: String,
    /// Digest of the CA's key.
    pub key: PublicKeyDigest,
    /// Start of the validity period, inclusive.
    pub not_before: OffsetDateTime,
    /// End of the validity period, inclusive.
    pub not_after: OffsetDateTime,
}

impl CaKind {
    /// Returns `root`, `intermediate`, or `cross-signed`.
    pub fn name(self) -> &'static str {
        match self {
            CaKind::Root => "root",
            CaKind::Intermediate => "intermediate",
            CaKind::CrossSigned => "cross-signed",
        }
    }
}

impl CaValidity {
    /// Reads the certificates in a PEM bundle, even if they have expired. Skips anything that can't
    /// be parsed.
    pub fn all_from_pem(kind: CaKind, pem: &[u8]) -> Vec<Self> {
        let limits = Limits {
            bytes: MAX_BUNDLE_BYTES,
            blocks: MAX_ROOTS,
        };
        let blocks = pem::read(pem, limits, SurroundingText::Skip).unwrap_or_default();
        let parsed = blocks
            .iter()
            .flat_map(|block| X509Certificate::from_der(&block.der));
        parsed.map(|(_, it)| Self::new(kind, &it)).collect()
    }

    /// Returns true if the certificate has expired at `now`.
    pub fn has_expired(&self, now: OffsetDateTime) -> bool {
        now > self.not_after
    }

    /// Returns true from 90 days before the expiration, or from a third of the lifetime before it
    /// if that is shorter.
    pub fn needs_replacement(&self, now: OffsetDateTime) -> bool {
        let third: Duration = (self.not_after - self.not_before) / 3;
        self.not_after - now <= third.clamp(Duration::ZERO, WARNING_PERIOD)
    }

    /// Returns `expires at TIME` or `expired at TIME`.
    pub fn expiration_text(&self, now: OffsetDateTime) -> String {
        let verb = if self.has_expired(now) {
            "expired"
        } else {
            "expires"
        };
        format!("{verb} at {}", time_text(self.not_after))
    }

    pub(crate) fn new(kind: CaKind, certificate: &X509Certificate<'_>) -> Self {
        Self {
            kind,
            subject: name_text(certificate.subject()),
            key: PublicKeyDigest::of_spki(certificate.public_key().raw),
            not_before: certificate.validity().not_before.to_datetime(),
            not_after: certificate.validity().not_after.to_datetime(),
        }
    }
}

/// Returns a name as text that is safe to put in a message.
pub(crate) fn name_text(name: &X509Name<'_>) -> String {
    let text = name.to_string();
    let printable = text.chars().filter(|c| !c.is_control());
    printable.take(MAX_SUBJECT_CHARS).collect()
}

impl fmt::Display for CaValidity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.name();
        write!(f, "the {kind} CA certificate {:?}", self.subject)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{DnType, KeyPair};

    use super::*;
    use crate::test_roots::foreign_params;

    fn root(name: &str, days: i64) -> CaValidity {
        let mut params = foreign_params((Duration::days(days) - Duration::HOUR).unsigned_abs());
        params.distinguished_name.push(DnType::CommonName, name);
        let root = params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
        CaValidity::all_from_pem(CaKind::Root, root.pem().as_bytes()).remove(0)
    }

    #[test]
    fn a_subject_cannot_flood_or_control_a_terminal() {
        let subject = root(&"\x1b[2J\n".repeat(200), 1).subject;
        assert!(subject.len() == MAX_SUBJECT_CHARS && !subject.contains(char::is_control));
    }

    #[test]
    fn warnings_start_90_days_or_a_third_of_the_lifetime_ahead() {
        for (lifetime, ahead) in [(7300, 90), (270, 90), (120, 40), (3, 1)] {
            let root = root("ca", lifetime);
            let start = root.not_after - Duration::days(ahead);
            assert!(
                !root.needs_replacement(start - Duration::SECOND),
                "{lifetime}"
            );
            assert!(root.needs_replacement(start), "{lifetime}");
            assert!(root.needs_replacement(root.not_after + Duration::DAY));
        }
    }
}
