//! Trust bundles, which hold the roots that a node trusts.

use rustls::pki_types::{CertificateDer, TrustAnchor};
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_PKCS1_RSAENCRYPTION,
};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;

use crate::skew::time_text;
use crate::x509::digest::BundleDigest;
use crate::x509::pem::{Limits, PemError, SurroundingText};
use crate::x509::signature::named_curve_oid;
use crate::x509::validity::{CaKind, CaValidity};
use crate::x509::{pem, signature};

/// Maximum PEM size of a bundle in bytes. A generated root takes about 550.
pub const MAX_BUNDLE_BYTES: usize = 64 * 1024;
/// Maximum number of roots in a bundle. A cluster has one unless an operator configures more.
pub const MAX_ROOTS: usize = 16;
/// Minimum remaining lifetime for a rotation's new root.
pub(crate) const MIN_ROOT_LIFETIME: time::Duration = time::Duration::days(365);
/// The RSA key sizes that ring can verify.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;
/// First byte of an uncompressed point (SEC 1 section 2.3.3).
const UNCOMPRESSED: u8 = 4;

/// One or more self-signed roots, with their exact PEM bytes.
#[derive(Debug, Clone)]
pub struct TrustBundle {
    pem: Vec<u8>,
    digest: BundleDigest,
    first: Root,
    others: Vec<Root>,
}

#[derive(Debug, Clone)]
struct Root {
    der: Vec<u8>,
    anchor: TrustAnchor<'static>,
    issuer: IssuerInfo,
    validity: CaValidity,
    /// Maximum number of certificates between this root and a leaf, if limited.
    path_len: Option<u32>,
}

/// The reason that a trust bundle was rejected. `position` starts at 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TrustError {
    /// The input isn't a valid PEM bundle.
    #[error("cannot read the root certificates: {problem}; copy them again from their source")]
    Pem {
        /// The PEM error.
        problem: PemError,
    },
    /// A block isn't a valid certificate.
    #[error("root certificate {position} is malformed; copy it again from its source")]
    Malformed {
        /// Position in the bundle.
        position: usize,
    },
    /// The signature algorithm isn't supported.
    #[error(
        "root certificate {position} is signed with {algorithm}; use ECDSA (P-256, P-384, or \
         P-521) or RSA (at least 2048 bits) with SHA-256, SHA-384, or SHA-512"
    )]
    UnsupportedSignature {
        /// Position in the bundle.
        position: usize,
        /// The algorithm's name or object identifier.
        algorithm: String,
    },
    /// ring can't verify signatures with this key.
    #[error(
        "root certificate {position} has an unsupported key; use RSA with at least 2048 bits, or \
         EC (P-256, P-384, or P-521) with an uncompressed point"
    )]
    UnsupportedKey {
        /// Position in the bundle.
        position: usize,
    },
    /// The issuer and subject differ.
    #[error(
        "root certificate {position} is not self-signed; provide the root, not an intermediate"
    )]
    NotSelfSigned {
        /// Position in the bundle.
        position: usize,
    },
    /// The certificate lacks CA:TRUE, or its key usage lacks keyCertSign.
    #[error(
        "root certificate {position} is not a CA certificate; provide a certificate with CA:TRUE"
    )]
    NotACa {
        /// Position in the bundle.
        position: usize,
    },
    /// The self-signature is invalid.
    #[error("root certificate {position} has an invalid signature; copy it again from its source")]
    BadSignature {
        /// Position in the bundle.
        position: usize,
    },
    /// The root isn't valid yet.
    #[error(
        "root certificate {position} is not valid before {}, but the time on this host is {}",
        time_text(*not_before), time_text(*now)
    )]
    NotValidYet {
        /// Position in the bundle.
        position: usize,
        /// Start of the validity period.
        not_before: OffsetDateTime,
        /// The time of the check.
        now: OffsetDateTime,
    },
    /// The root has expired.
    #[error(
        "root certificate {position} is not valid after {}, and the time on this host is {}; \
         if that time is correct, the root has expired and must be replaced",
        time_text(*not_after), time_text(*now)
    )]
    Expired {
        /// Position in the bundle.
        position: usize,
        /// End of the validity period.
        not_after: OffsetDateTime,
        /// The time of the check.
        now: OffsetDateTime,
    },
}

/// Subject and key of a certificate's issuer, as shown in `TLSInfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuerInfo {
    /// The issuer's subject as a DER-encoded Name.
    pub subject_der: Vec<u8>,
    /// The issuer's public key as a DER-encoded SubjectPublicKeyInfo.
    pub public_key_der: Vec<u8>,
}

impl IssuerInfo {
    pub(crate) fn of(certificate: &X509Certificate<'_>) -> IssuerInfo {
        IssuerInfo {
            subject_der: certificate.subject().as_raw().to_vec(),
            public_key_der: certificate.public_key().raw.to_vec(),
        }
    }
}

impl TrustBundle {
    /// Parses a PEM bundle. Each root must be a CA certificate that is valid at `now` and has a
    /// correct self-signature with a supported algorithm.
    ///
    /// As in Docker Engine, text between the blocks is skipped but still included in the digest.
    ///
    /// # Errors
    /// See [`TrustError`].
    pub fn from_pem(pem: &[u8], now: OffsetDateTime) -> Result<Self, TrustError> {
        let in_pem = |problem| TrustError::Pem { problem };
        let limits = Limits {
            bytes: MAX_BUNDLE_BYTES,
            blocks: MAX_ROOTS,
        };
        let blocks = pem::read(pem, limits, SurroundingText::Skip).map_err(in_pem)?;
        let mut roots = Vec::with_capacity(blocks.len());
        for (position, block) in (1..).zip(&blocks) {
            if block.label != "CERTIFICATE" {
                return Err(in_pem(PemError::Label));
            }
            roots.push(Root::check(&block.der, position, now)?);
        }
        let mut roots = roots.into_iter();
        let first = roots.next().ok_or(in_pem(PemError::Empty))?;
        Ok(Self {
            pem: pem.to_vec(),
            digest: BundleDigest::of(pem),
            first,
            others: roots.collect(),
        })
    }

    /// Like [`TrustBundle::from_pem`], but also loads expired roots. Such a root verifies nothing,
    /// but a node must be able to start with it to get its replacement.
    ///
    /// # Errors
    /// See [`TrustError`].
    pub fn from_pem_or_expired(pem: &[u8], now: OffsetDateTime) -> Result<Self, TrustError> {
        let roots = CaValidity::all_from_pem(CaKind::Root, pem);
        Self::from_pem(pem, roots.iter().map(|ca| ca.not_after).fold(now, Ord::min))
    }

    /// Returns the bytes exactly as they were read. `GetRootCACertificate` serves these bytes, and
    /// join tokens contain their digest.
    pub fn pem(&self) -> &[u8] {
        &self.pem
    }

    /// Returns the SHA-256 of [`TrustBundle::pem`].
    pub fn digest(&self) -> BundleDigest {
        self.digest
    }

    /// Returns the first root's subject and key, for the cluster's `TLSInfo`.
    pub fn issuer_info(&self) -> &IssuerInfo {
        &self.first.issuer
    }

    /// Returns the earliest expiration time among the roots.
    pub fn not_after(&self) -> OffsetDateTime {
        self.roots()
            .map(|root| root.validity.not_after)
            .min()
            .unwrap_or(self.first.validity.not_after)
    }

    /// Returns the roots that are valid at `now`. rustls doesn't check trust anchor validity.
    pub(crate) fn valid_anchors(&self, now: OffsetDateTime) -> Vec<TrustAnchor<'_>> {
        self.roots()
            .filter(|root| root.is_valid_at(now))
            .map(|root| TrustAnchor {
                subject: root.anchor.subject.as_ref().into(),
                subject_public_key_info: root.anchor.subject_public_key_info.as_ref().into(),
                name_constraints: root
                    .anchor
                    .name_constraints
                    .as_ref()
                    .map(|constraints| constraints.as_ref().into()),
            })
            .collect()
    }

    /// Returns the subject and key of each root that is valid at `now`.
    pub(crate) fn valid_issuers(&self, now: OffsetDateTime) -> impl Iterator<Item = &IssuerInfo> {
        self.roots()
            .filter(move |root| root.is_valid_at(now))
            .map(|root| &root.issuer)
    }

    /// Returns the name and validity period of each root.
    pub fn validities(&self) -> impl Iterator<Item = &CaValidity> {
        self.roots().map(|root| &root.validity)
    }

    /// Returns the root that a chain ending in `der` depends on. A bundle's only root is returned
    /// without checking the signature.
    pub(crate) fn root_above(&self, der: &[u8]) -> &CaValidity {
        let is_issuer = |root: &&Root| match [der, &root.der].map(X509Certificate::from_der) {
            [Ok((_, below)), Ok((_, root))] => signature::is_issued_by(&below, &root),
            _ => false,
        };
        let issuers = self
            .roots()
            .filter(|root| self.others.is_empty() || is_issuer(root));
        let root = issuers.max_by_key(|root| root.validity.not_after);
        &root.unwrap_or(&self.first).validity
    }

    pub(crate) fn issuer_of_anchor(&self, anchor: &TrustAnchor<'_>) -> Option<&IssuerInfo> {
        self.root_of_anchor(anchor).map(|root| &root.issuer)
    }

    /// Returns whether `count` certificates are allowed between this root and a leaf. webpki
    /// ignores a trust anchor's path length, but Docker Engine enforces it and counts every
    /// certificate.
    pub(crate) fn allows_intermediates(&self, anchor: &TrustAnchor<'_>, count: usize) -> bool {
        let root = self.root_of_anchor(anchor);
        let most = root.and_then(|root| root.path_len);
        most.is_none_or(|most| u32::try_from(count).is_ok_and(|count| count <= most))
    }

    /// Returns whether the bundle's only root allows subordinate CAs.
    pub fn allows_subordinate_cas(&self) -> bool {
        self.first.path_len != Some(0)
    }

    fn root_of_anchor(&self, anchor: &TrustAnchor<'_>) -> Option<&Root> {
        self.roots().find(|root| {
            root.anchor.subject == anchor.subject
                && root.anchor.subject_public_key_info == anchor.subject_public_key_info
        })
    }

    /// Returns the root in DER format if there is exactly one.
    pub(crate) fn only_root(&self) -> Option<&[u8]> {
        self.others.is_empty().then_some(self.first.der.as_slice())
    }

    /// Returns the number of roots.
    pub fn count(&self) -> usize {
        1 + self.others.len()
    }

    pub(crate) fn ders(&self) -> impl Iterator<Item = &[u8]> {
        self.roots().map(|root| root.der.as_slice())
    }

    fn roots(&self) -> impl Iterator<Item = &Root> {
        std::iter::once(&self.first).chain(&self.others)
    }
}

impl Root {
    fn check(der: &[u8], position: usize, now: OffsetDateTime) -> Result<Self, TrustError> {
        let malformed = TrustError::Malformed { position };
        let Ok(([], certificate)) = X509Certificate::from_der(der) else {
            return Err(malformed);
        };
        if !signature::is_supported(&certificate) {
            return Err(TrustError::UnsupportedSignature {
                position,
                algorithm: signature::unsupported_name(&certificate),
            });
        }
        if certificate.subject().as_raw() != certificate.issuer().as_raw() {
            return Err(TrustError::NotSelfSigned { position });
        }
        if !may_sign_certificates(&certificate) {
            return Err(TrustError::NotACa { position });
        }
        if !has_usable_key(&certificate) {
            return Err(TrustError::UnsupportedKey { position });
        }
        if signature::check(&certificate, certificate.public_key()).is_err() {
            return Err(TrustError::BadSignature { position });
        }
        let not_before = certificate.validity().not_before.to_datetime();
        let not_after = certificate.validity().not_after.to_datetime();
        if now < not_before {
            return Err(TrustError::NotValidYet {
                position,
                not_before,
                now,
            });
        }
        if now > not_after {
            return Err(TrustError::Expired {
                position,
                not_after,
                now,
            });
        }
        let issuer = IssuerInfo::of(&certificate);
        let anchor = webpki::anchor_from_trusted_cert(&CertificateDer::from(der))
            .map_err(|_| malformed)?
            .to_owned();
        let path_len = match certificate.basic_constraints() {
            Ok(Some(constraints)) => constraints.value.path_len_constraint,
            _ => None,
        };
        Ok(Self {
            der: der.to_vec(),
            path_len,
            anchor,
            issuer,
            validity: CaValidity::new(CaKind::Root, &certificate),
        })
    }

    fn is_valid_at(&self, now: OffsetDateTime) -> bool {
        self.validity.not_before <= now && now <= self.validity.not_after
    }
}

/// Returns whether the key is RSA with a supported size, or an uncompressed point on P-256, P-384,
/// or P-521.
pub(crate) fn has_usable_key(certificate: &X509Certificate<'_>) -> bool {
    let key = certificate.public_key();
    match (key.parsed(), named_curve_oid(key)) {
        (Ok(PublicKey::RSA(rsa)), _) => {
            key.algorithm.algorithm == OID_PKCS1_RSAENCRYPTION && RSA_BITS.contains(&rsa.key_size())
        }
        (Ok(PublicKey::EC(point)), Some(curve)) => {
            [OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521].contains(&curve)
                && point.data().first() == Some(&UNCOMPRESSED)
        }
        _ => false,
    }
}

/// Returns whether a certificate is a CA certificate that may sign other certificates.
pub(crate) fn may_sign_certificates(certificate: &X509Certificate<'_>) -> bool {
    let is_ca =
        matches!(certificate.basic_constraints(), Ok(Some(constraints)) if constraints.value.ca);
    let usage_allows = match certificate.key_usage() {
        Ok(Some(usage)) => usage.value.key_cert_sign(),
        Ok(None) => true,
        Err(_) => false,
    };
    is_ca && usage_allows
}

#[cfg(test)]
#[path = "root_tests.rs"]
mod tests;
