//! Trust bundles: the roots that a node trusts.

use rustls::pki_types::{CertificateDer, TrustAnchor};
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_PKCS1_RSAENCRYPTION,
    OID_PKCS1_SHA256WITHRSA, OID_PKCS1_SHA384WITHRSA, OID_PKCS1_SHA512WITHRSA,
    OID_SIG_ECDSA_WITH_SHA256, OID_SIG_ECDSA_WITH_SHA384, OID_SIG_ECDSA_WITH_SHA512, Oid,
};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;

use crate::skew::time_text;
use crate::x509::digest::BundleDigest;
use crate::x509::pem::{Limits, PemError, SurroundingText};
use crate::x509::signature::{curve_of, is_unverifiable_root};
use crate::x509::{pem, signature};

/// Largest bundle that is read, in bytes of PEM; a generated root has about 550.
pub const MAX_BUNDLE_BYTES: usize = 64 * 1024;
/// Most roots in a bundle; a cluster has one, or a few if an operator configures them.
pub const MAX_ROOTS: usize = 16;
/// Least remaining validity of a root that the cluster rotates to.
pub(crate) const MIN_ROOT_LIFE: time::Duration = time::Duration::days(365);
/// The smallest RSA key whose signatures ring verifies.
const MIN_RSA_BITS: usize = 2048;
/// First byte of a point with both coordinates (SEC 1 section 2.3.3).
const UNCOMPRESSED: u8 = 4;

/// Signature algorithms that Docker Engines accept in roots.
pub(crate) const ROOT_SIGNATURES: [Oid<'static>; 6] = [
    OID_PKCS1_SHA256WITHRSA,
    OID_PKCS1_SHA384WITHRSA,
    OID_PKCS1_SHA512WITHRSA,
    OID_SIG_ECDSA_WITH_SHA256,
    OID_SIG_ECDSA_WITH_SHA384,
    OID_SIG_ECDSA_WITH_SHA512,
];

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
    not_before: OffsetDateTime,
    not_after: OffsetDateTime,
    /// Most certificates allowed between it and a leaf, if limited.
    path_len: Option<u32>,
}

/// Why a trust bundle is refused. `position` counts from 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TrustError {
    /// Not a PEM bundle.
    #[error(
        "the root certificates cannot be read, {problem}; copy them again from where they came from"
    )]
    Pem {
        /// What is wrong with it.
        problem: PemError,
    },
    /// Not a certificate.
    #[error("root certificate {position} is malformed; copy it again from where it came from")]
    Malformed {
        /// Which.
        position: usize,
    },
    /// An algorithm that Docker Engines refuse, or that ring cannot verify.
    #[error(
        "root certificate {position} is signed with {algorithm}; use ECDSA on P-256, P-384 or \
         P-521, or RSA with at least 2048 bits, and SHA-256, SHA-384 or SHA-512"
    )]
    UnsupportedSignature {
        /// Which.
        position: usize,
        /// The algorithm's name, or its object identifier.
        algorithm: String,
    },
    /// A key that ring cannot verify signatures with.
    #[error(
        "root certificate {position} has a key that cannot be used; use RSA with at least 2048 \
         bits, or EC on P-256, P-384 or P-521 with an uncompressed point"
    )]
    UnsupportedKey {
        /// Which.
        position: usize,
    },
    /// Issuer and subject differ.
    #[error("root certificate {position} is not self-signed; give the root, not an intermediate")]
    NotSelfSigned {
        /// Which.
        position: usize,
    },
    /// No basicConstraints with CA:TRUE, or a key usage without keyCertSign.
    #[error("root certificate {position} is not a CA certificate; give one with CA:TRUE")]
    NotACa {
        /// Which.
        position: usize,
    },
    /// It does not verify against itself.
    #[error(
        "the signature of root certificate {position} is wrong; copy it again from where it came from"
    )]
    BadSignature {
        /// Which.
        position: usize,
    },
    /// Not valid yet.
    #[error(
        "root certificate {position} is not valid before {}, and it is {} here; compare the \
         clocks of the hosts",
        time_text(*not_before), time_text(*now)
    )]
    NotValidYet {
        /// Which.
        position: usize,
        /// Start of its validity.
        not_before: OffsetDateTime,
        /// The time it was judged at.
        now: OffsetDateTime,
    },
    /// Expired.
    #[error(
        "root certificate {position} is not valid after {}, and it is {} here; compare the clocks of \
         the hosts, and rotate the cluster to a valid root with `docker swarm ca --rotate`",
        time_text(*not_after), time_text(*now)
    )]
    Expired {
        /// Which.
        position: usize,
        /// End of its validity.
        not_after: OffsetDateTime,
        /// The time it was judged at.
        now: OffsetDateTime,
    },
}

/// Subject and key of a certificate's issuer, as shown in `TLSInfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuerInfo {
    /// Subject of the issuer, a DER Name.
    pub subject_der: Vec<u8>,
    /// Public key of the issuer, a DER SubjectPublicKeyInfo.
    pub public_key_der: Vec<u8>,
}

impl IssuerInfo {
    /// Subject and key of a CA certificate.
    pub(crate) fn of(certificate: &X509Certificate<'_>) -> IssuerInfo {
        IssuerInfo {
            subject_der: certificate.subject().as_raw().to_vec(),
            public_key_der: certificate.public_key().raw.to_vec(),
        }
    }
}

impl TrustBundle {
    /// Reads a PEM bundle and checks each root: a self-signed CA certificate, verified against
    /// itself, with an accepted signature algorithm, valid at `now`.
    ///
    /// Text between the blocks is skipped, as Docker Engines do; the digest covers it.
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

    /// The bytes exactly as they were read. `GetRootCACertificate` returns them, and join tokens
    /// contain their digest.
    pub fn pem(&self) -> &[u8] {
        &self.pem
    }

    /// SHA-256 over [`TrustBundle::pem`].
    pub fn digest(&self) -> BundleDigest {
        self.digest
    }

    /// Subject and key of the first root, for the cluster's `TLSInfo`.
    pub fn issuer_info(&self) -> &IssuerInfo {
        &self.first.issuer
    }

    /// End of validity of the root that expires first.
    pub fn not_after(&self) -> OffsetDateTime {
        self.roots()
            .map(|root| root.not_after)
            .min()
            .unwrap_or(self.first.not_after)
    }

    /// The roots that are valid at `now`. rustls does not check the validity of trust anchors.
    pub(crate) fn valid_anchors(&self, now: OffsetDateTime) -> Vec<TrustAnchor<'_>> {
        self.roots()
            .filter(|root| root.not_before <= now && now <= root.not_after)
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

    /// Subjects and keys of the roots that are valid at `now`.
    pub(crate) fn valid_issuers(&self, now: OffsetDateTime) -> impl Iterator<Item = &IssuerInfo> {
        self.roots()
            .filter(move |root| root.not_before <= now && now <= root.not_after)
            .map(|root| &root.issuer)
    }

    pub(crate) fn issuer_of_anchor(&self, anchor: &TrustAnchor<'_>) -> Option<&IssuerInfo> {
        self.root_of_anchor(anchor).map(|root| &root.issuer)
    }

    /// Whether `count` certificates are allowed between this root and a leaf. webpki ignores the
    /// path length of trust anchors; Docker Engines check it, and count every certificate.
    pub(crate) fn allows_intermediates(&self, anchor: &TrustAnchor<'_>, count: usize) -> bool {
        let root = self.root_of_anchor(anchor);
        let most = root.and_then(|root| root.path_len);
        most.is_none_or(|most| u32::try_from(count).is_ok_and(|count| count <= most))
    }

    /// Whether the only root allows other CAs below it.
    pub(crate) fn may_have_cas_below(&self) -> bool {
        self.first.path_len != Some(0)
    }

    fn root_of_anchor(&self, anchor: &TrustAnchor<'_>) -> Option<&Root> {
        self.roots().find(|root| {
            root.anchor.subject == anchor.subject
                && root.anchor.subject_public_key_info == anchor.subject_public_key_info
        })
    }

    /// The root in DER, if there is exactly one.
    pub(crate) fn only_root(&self) -> Option<&[u8]> {
        self.others.is_empty().then_some(self.first.der.as_slice())
    }

    /// How many roots there are.
    pub fn count(&self) -> usize {
        1 + self.others.len()
    }

    /// The roots in DER.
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
        let algorithm = &certificate.signature_algorithm.algorithm;
        let unsupported = || TrustError::UnsupportedSignature {
            position,
            algorithm: name_of(algorithm),
        };
        if !ROOT_SIGNATURES.contains(algorithm) || !is_verifiable(&certificate) {
            return Err(unsupported());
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
        match signature::check(&certificate, certificate.public_key()) {
            Ok(()) => {}
            Err(X509Error::SignatureUnsupportedAlgorithm) if is_unverifiable_root(&certificate) => {
            }
            Err(X509Error::SignatureUnsupportedAlgorithm) => return Err(unsupported()),
            Err(_) => return Err(TrustError::BadSignature { position }),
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
            not_before,
            not_after,
        })
    }
}

/// Whether signatures of this kind of key can be verified here: P-256, P-384, P-521, RSA (whose
/// size ring checks itself).
fn is_verifiable(certificate: &X509Certificate<'_>) -> bool {
    let key = certificate.public_key();
    match curve_of(key) {
        Some(curve) => [OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521].contains(&curve),
        None => key.algorithm.algorithm == OID_PKCS1_RSAENCRYPTION,
    }
}

/// Whether ring supports the key: RSA from 2048 bits, uncompressed points.
fn has_usable_key(certificate: &X509Certificate<'_>) -> bool {
    match certificate.public_key().parsed() {
        Ok(PublicKey::RSA(key)) => key.key_size() >= MIN_RSA_BITS,
        Ok(PublicKey::EC(point)) => point.data().first() == Some(&UNCOMPRESSED),
        _ => false,
    }
}

/// Common names of signature algorithms that are refused.
fn name_of(algorithm: &Oid<'_>) -> String {
    let id = algorithm.to_id_string();
    match id.as_str() {
        "1.3.101.112" => "Ed25519",
        "1.3.101.113" => "Ed448",
        "1.2.840.113549.1.1.4" => "MD5 and RSA",
        "1.2.840.113549.1.1.5" => "SHA-1 and RSA",
        "1.2.840.113549.1.1.10" => "RSA-PSS",
        "1.2.840.10045.4.1" => "SHA-1 and ECDSA",
        other => other,
    }
    .to_owned()
}

/// Whether a certificate is a CA certificate that may sign others.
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
