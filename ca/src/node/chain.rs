//! Verification of certificate chains outside TLS, and a node's credentials.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use crate::node::identity::{IdentityError, NodeIdentity, peer_identity};
use crate::node::key::NodeKey;
use crate::skew::time_text;
use crate::x509::digest::PublicKeyDigest;
use crate::x509::pem::{Limits, PemError, SurroundingText};
pub use crate::x509::root::IssuerInfo;
use crate::x509::root::{MAX_BUNDLE_BYTES, MAX_ROOTS, TrustBundle, may_sign_certificates};
use crate::x509::signature::CHAIN_ALGORITHMS;
use crate::x509::{pem, signature};

/// Most certificates in a chain: leaf, a cross-signed root, and room for an external CA's
/// intermediates.
pub const MAX_CHAIN_CERTIFICATES: usize = 4;
/// Most bytes of DER in a chain, checked before any signature is.
pub const MAX_CHAIN_BYTES: usize = 16 * 1024;
/// Most bytes of a chain in PEM: base64 adds a third, and lines and frames a little.
const MAX_CHAIN_PEM_BYTES: usize = 2 * MAX_CHAIN_BYTES;

const CERTIFICATE: &str = "CERTIFICATE";

/// The side of a connection that a certificate is used on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// The server's: EKU serverAuth.
    Server,
    /// The client's: EKU clientAuth.
    Client,
}

impl IssuerInfo {
    /// Subjects and keys of the CA certificates in a PEM text. Verifies nothing.
    ///
    /// # Errors
    /// [`ChainError::Pem`], and [`ChainError::Identity`] for a block that is not a certificate.
    pub fn all_from_pem(pem: &[u8]) -> Result<Vec<IssuerInfo>, ChainError> {
        let limits = Limits {
            bytes: MAX_BUNDLE_BYTES,
            blocks: MAX_ROOTS,
        };
        let blocks = pem::read(pem, limits, SurroundingText::Skip)
            .map_err(|problem| ChainError::Pem { problem })?;
        blocks.iter().map(|block| issuer_info(&block.der)).collect()
    }
}

impl PublicKeyDigest {
    /// The digest of the key in the first certificate of a PEM bundle, which may have text around
    /// its blocks; `None` if it cannot be read. Verifies nothing.
    pub fn of_certificate_pem(pem: &[u8]) -> Option<Self> {
        let issuers = IssuerInfo::all_from_pem(pem).ok()?;
        Some(Self::of_spki(&issuers.first()?.public_key_der))
    }
}

/// Why a chain is refused before it is parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChainLimitError {
    /// No certificate.
    #[error("there is no certificate")]
    Empty,
    /// Too many certificates.
    #[error("the certificate chain has {certificates} certificates, and at most 4 are accepted")]
    TooLong {
        /// How many.
        certificates: usize,
    },
    /// Too many bytes.
    #[error("the certificate chain has {bytes} bytes, and at most 16384 are accepted")]
    TooLarge {
        /// How many.
        bytes: usize,
    },
}

/// Why a chain is not trusted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChainError {
    /// Empty or over the limits.
    #[error(transparent)]
    Limit(#[from] ChainLimitError),
    /// Not a PEM chain.
    #[error("the certificate chain cannot be read, {problem}")]
    Pem {
        /// What is wrong with it.
        problem: PemError,
    },
    /// The leaf names no node.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A certificate is not valid yet; see [`crate::describe_validity_skew`].
    #[error(
        "a certificate is not valid before {}, and it is {} here; compare the clocks of the hosts",
        time_text(*not_before), time_text(*now)
    )]
    NotValidYet {
        /// Start of its validity.
        not_before: OffsetDateTime,
        /// The time it was judged at.
        now: OffsetDateTime,
    },
    /// A certificate has expired.
    #[error(
        "a certificate is not valid after {}, and it is {} here; compare the clocks of the hosts, \
         or renew it",
        time_text(*not_after), time_text(*now)
    )]
    Expired {
        /// End of its validity.
        not_after: OffsetDateTime,
        /// The time it was judged at.
        now: OffsetDateTime,
    },
    /// Every root of the bundle is out of its validity.
    #[error(
        "no root certificate of the cluster is valid at {}; compare the clocks of the hosts, or \
         rotate the root with `docker swarm ca --rotate`",
        time_text(*now)
    )]
    NoValidRoot {
        /// The time it was judged at.
        now: OffsetDateTime,
    },
    /// No trusted root signed it, directly or through intermediates.
    #[error("the certificate was not issued by this cluster; join with a token of this cluster")]
    UnknownIssuer,
    /// A signature is wrong. Chains of other clusters fail so too, as all roots have the same name.
    #[error(
        "a signature in the certificate chain is wrong, so it is not of this cluster; join with a \
         token of this cluster"
    )]
    BadSignature,
    /// The EKU does not allow this side of a connection.
    #[error("the certificate must not be used for this side of a connection; renew it")]
    WrongPurpose,
    /// A certificate is not signed by the one after it.
    #[error(
        "the certificates do not form a chain: number {position} is not signed by the next one"
    )]
    Broken {
        /// 1 for the leaf.
        position: usize,
    },
    /// An intermediate is not a CA certificate, or its key usage forbids signing.
    #[error(
        "a certificate in the chain may not sign others; give it the key usage keyCertSign, or \
         leave it out"
    )]
    MayNotSign,
    /// The issuer is a CA below the cluster's root, but not one of the cluster's own.
    #[error(
        "the certificate was issued by a CA below the cluster's root that is not the cluster's own; \
         join with a token of this cluster"
    )]
    ForeignIssuer,
    /// The root once signed the issuer, whose certificates are no longer accepted.
    #[error(
        "the certificate was issued by a root that the cluster no longer accepts; renew it, or run \
        `docker swarm leave --force` on that node and join again"
    )]
    FormerIssuer,
    /// The peer was called as a manager, and it is a worker.
    #[error("the peer is not a manager but a {role}; call a manager's address", role = .0)]
    NotAManager(crate::Role),
    /// The peer is of another cluster under the same root.
    #[error("the peer belongs to another cluster, {found}; call a manager of this cluster")]
    OtherCluster {
        /// The peer's cluster id.
        found: String,
    },
    /// Anything else that webpki refuses.
    #[error("the certificate chain is not acceptable, {0}")]
    Unacceptable(webpki::Error),
}

/// Why a chain and a key are not this node's credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialsError {
    /// The chain is not trusted.
    #[error(transparent)]
    Chain(#[from] ChainError),
    /// The leaf certifies another key.
    #[error("the certificate is not for this node's private key; restore the matching pair")]
    KeyMismatch,
    /// rustls does not support the key.
    #[error("the private key is not usable for TLS; restore the key file from a backup")]
    UnusableKey,
}

/// A verified chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedChain {
    /// The node that the leaf names.
    pub identity: NodeIdentity,
    /// The issuer of the leaf.
    pub issuer: IssuerInfo,
}

/// Restricts which CAs below the trusted root may issue leaves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IssuerRules {
    /// If present, only leaves signed by these keys are accepted. Needed where CAs other than the
    /// cluster's exist below the root.
    pub only: Option<Vec<PublicKeyDigest>>,
    /// Keys that the root has signed, and whose leaves are no longer accepted.
    pub refused: Vec<PublicKeyDigest>,
}

impl IssuerRules {
    /// Checks that leaves of this issuer are accepted.
    ///
    /// # Errors
    /// [`ChainError::ForeignIssuer`] and [`ChainError::FormerIssuer`].
    pub fn check(&self, issuer: &IssuerInfo) -> Result<(), ChainError> {
        if self.only.is_none() && self.refused.is_empty() {
            return Ok(());
        }
        let key = PublicKeyDigest::of_spki(&issuer.public_key_der);
        if self.refused.contains(&key) {
            return Err(ChainError::FormerIssuer);
        }
        match &self.only {
            Some(only) if !only.contains(&key) => Err(ChainError::ForeignIssuer),
            _ => Ok(()),
        }
    }
}

/// Verifies a leaf followed by its intermediates, as TLS would, plus the validity of the roots,
/// which rustls does not look at.
///
/// # Errors
/// See [`ChainError`].
pub fn verify_chain(
    certs: &[CertificateDer<'_>],
    trust: &TrustBundle,
    now: OffsetDateTime,
    purpose: Purpose,
) -> Result<VerifiedChain, ChainError> {
    // 1. Bounds, before anything is parsed or any signature checked.
    check_limits(certs)?;
    let (leaf, intermediates) = certs.split_first().ok_or(ChainLimitError::Empty)?;
    // 2. Roots that are not valid now are not trust anchors.
    let anchors = trust.valid_anchors(now);
    if anchors.is_empty() {
        return Err(ChainError::NoValidRoot { now });
    }
    // 3. The path, its validity and purpose.
    let usage = match purpose {
        Purpose::Server => KeyUsage::server_auth(),
        Purpose::Client => KeyUsage::client_auth(),
    };
    let end_entity = EndEntityCert::try_from(leaf).map_err(from_webpki)?;
    let path = end_entity
        .verify_for_usage(
            CHAIN_ALGORITHMS,
            &anchors,
            intermediates,
            unix_time(now),
            usage,
            None,
            None,
        )
        .map_err(from_webpki)?;
    // 4. What webpki does not check: key usages of intermediates, the root's path length.
    for intermediate in path.intermediate_certificates() {
        if !may_sign_certificates(&parse(&intermediate.der())?) {
            return Err(ChainError::MayNotSign);
        }
    }
    let between = path.intermediate_certificates().count();
    if !trust.allows_intermediates(path.anchor(), between) {
        return Err(webpki::Error::PathLenConstraintViolated.into());
    }
    // 5. The node, and the issuer of its certificate.
    let issuer = match path.intermediate_certificates().next() {
        Some(intermediate) => issuer_info(&intermediate.der())?,
        None => trust
            .issuer_of_anchor(path.anchor())
            .ok_or(ChainError::UnknownIssuer)?
            .clone(),
    };
    Ok(VerifiedChain {
        identity: peer_identity(certs)?,
        issuer,
    })
}

/// The first certificate of a PEM chain, in DER; `None` if the chain cannot be read.
pub(crate) fn first_certificate(pem: &[u8]) -> Option<Vec<u8>> {
    Some(chain_from_pem(pem).ok()?.first()?.to_vec())
}

/// Reads the certificates of a PEM chain, leaf first, within the limits; verifies nothing.
///
/// # Errors
/// [`ChainError::Limit`] and [`ChainError::Pem`].
pub fn chain_from_pem(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, ChainError> {
    let limits = Limits {
        bytes: MAX_CHAIN_PEM_BYTES,
        blocks: MAX_CHAIN_CERTIFICATES,
    };
    let in_pem = |problem| ChainError::Pem { problem };
    let blocks = pem::read(pem, limits, SurroundingText::Refuse).map_err(in_pem)?;
    if blocks.iter().any(|block| block.label != CERTIFICATE) {
        return Err(in_pem(PemError::Label));
    }
    let chain: Vec<_> = blocks
        .into_iter()
        .map(|block| CertificateDer::from(block.der.to_vec()))
        .collect();
    check_limits(&chain)?;
    Ok(chain)
}

/// A chain as normalized PEM, leaf first.
pub fn chain_to_pem(chain: &[CertificateDer<'_>]) -> String {
    chain
        .iter()
        .map(|certificate| pem::write(CERTIFICATE, certificate).to_string())
        .collect()
}

/// Refuses a chain over its limits, before anything is parsed.
pub(crate) fn check_limits(certs: &[CertificateDer<'_>]) -> Result<(), ChainLimitError> {
    if certs.is_empty() {
        return Err(ChainLimitError::Empty);
    }
    if certs.len() > MAX_CHAIN_CERTIFICATES {
        return Err(ChainLimitError::TooLong {
            certificates: certs.len(),
        });
    }
    let bytes = certs.iter().map(|certificate| certificate.len()).sum();
    if bytes > MAX_CHAIN_BYTES {
        return Err(ChainLimitError::TooLarge { bytes });
    }
    Ok(())
}

/// Subject and key of a CA certificate in DER.
pub(crate) fn issuer_info(der: &[u8]) -> Result<IssuerInfo, ChainError> {
    Ok(IssuerInfo::of(&parse(der)?))
}

/// Checks that every certificate is valid now and signed by the next, even those that no path
/// needs: a node stores and serves its whole chain, and Docker Engines check it so.
pub(crate) fn check_every_certificate(
    chain: &[CertificateDer<'_>],
    now: OffsetDateTime,
) -> Result<(), ChainError> {
    let parsed = chain
        .iter()
        .map(|der| parse(der))
        .collect::<Result<Vec<_>, _>>()?;
    for certificate in &parsed {
        check_validity(certificate, now)?;
    }
    for (position, pair) in (1..).zip(parsed.windows(2)) {
        if !signature::is_issued_by(&pair[0], &pair[1]) {
            return Err(ChainError::Broken { position });
        }
    }
    Ok(())
}

fn check_validity(
    certificate: &X509Certificate<'_>,
    now: OffsetDateTime,
) -> Result<(), ChainError> {
    let not_before = certificate.validity().not_before.to_datetime();
    let not_after = certificate.validity().not_after.to_datetime();
    if now < not_before {
        return Err(ChainError::NotValidYet { not_before, now });
    }
    if now > not_after {
        return Err(ChainError::Expired { not_after, now });
    }
    Ok(())
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, ChainError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(IdentityError::Malformed.into()),
    }
}

pub(crate) fn unix_time(at: OffsetDateTime) -> UnixTime {
    let seconds = u64::try_from(at.unix_timestamp()).unwrap_or(0);
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

pub(crate) fn wall_time(at: UnixTime) -> OffsetDateTime {
    i64::try_from(at.as_secs())
        .ok()
        .and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok())
        .unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

impl From<webpki::Error> for ChainError {
    fn from(error: webpki::Error) -> ChainError {
        from_webpki(error)
    }
}

fn from_webpki(error: webpki::Error) -> ChainError {
    match error {
        webpki::Error::CertExpired { time, not_after } => ChainError::Expired {
            not_after: wall_time(not_after),
            now: wall_time(time),
        },
        webpki::Error::CertNotValidYet { time, not_before } => ChainError::NotValidYet {
            not_before: wall_time(not_before),
            now: wall_time(time),
        },
        webpki::Error::UnknownIssuer => ChainError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => ChainError::BadSignature,
        webpki::Error::RequiredEkuNotFoundContext(_) => ChainError::WrongPurpose,
        other => ChainError::Unacceptable(other),
    }
}

/// A node's chain and key, checked to belong together and to be trusted.
pub struct NodeCredentials {
    verified: VerifiedChain,
    chain_pem: String,
    key: NodeKey,
    certified: Arc<CertifiedKey>,
}

impl NodeCredentials {
    /// Checks a chain and key from a manager or the disk: each certificate is valid now and signed
    /// by the next, the chain leads to `trust` for both sides of a connection, and the leaf is for
    /// `key`.
    ///
    /// # Errors
    /// See [`CredentialsError`].
    pub fn new(
        chain_pem: &[u8],
        key: NodeKey,
        trust: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<Arc<Self>, CredentialsError> {
        let chain = chain_from_pem(chain_pem)?;
        check_every_certificate(&chain, now)?;
        let verified = verify_chain(&chain, trust, now, Purpose::Server)?;
        verify_chain(&chain, trust, now, Purpose::Client)?;
        let leaf = chain
            .first()
            .ok_or(ChainError::Limit(ChainLimitError::Empty))?;
        if parse(leaf)?.public_key().raw != key.spki_der() {
            return Err(CredentialsError::KeyMismatch);
        }
        let chain_pem = chain_to_pem(&chain);
        let signer = rustls::crypto::ring::sign::any_ecdsa_type(&key.tls_key())
            .map_err(|_| CredentialsError::UnusableKey)?;
        let certified = Arc::new(CertifiedKey::new(chain, signer));
        Ok(Arc::new(Self {
            verified,
            chain_pem,
            key,
            certified,
        }))
    }

    /// Loads credentials that may have expired: checks as [`NodeCredentials::new`] does, but at the
    /// time closest to `now` at which all certificates are valid. Peers refuse a certificate that
    /// is not valid, but its key still proves this node's identity ([`crate::node::reclaim`]).
    ///
    /// # Errors
    /// See [`CredentialsError`].
    pub fn new_or_expired(
        chain_pem: &[u8],
        key: NodeKey,
        trust: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<Arc<Self>, CredentialsError> {
        let (mut latest_start, mut earliest_end) = (now, now);
        for der in &chain_from_pem(chain_pem)? {
            let certificate = parse(der)?;
            let validity = certificate.validity();
            latest_start = latest_start.max(validity.not_before.to_datetime());
            earliest_end = earliest_end.min(validity.not_after.to_datetime());
        }
        let valid_at = if earliest_end < now {
            earliest_end
        } else {
            latest_start
        };
        Self::new(chain_pem, key, trust, valid_at)
    }

    /// Cluster, role and id of this node.
    pub fn identity(&self) -> &NodeIdentity {
        &self.verified.identity
    }

    /// The issuer of the leaf, for `TLSInfo`.
    pub fn issuer(&self) -> &IssuerInfo {
        &self.verified.issuer
    }

    /// The chain, leaf first, in DER.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certified.cert
    }

    /// The chain, leaf first, as normalized PEM: what goes into `swarm-node.crt`.
    pub fn chain_pem(&self) -> &str {
        &self.chain_pem
    }

    /// The private key.
    pub fn key(&self) -> &NodeKey {
        &self.key
    }

    pub(crate) fn certified(&self) -> &Arc<CertifiedKey> {
        &self.certified
    }
}

impl fmt::Debug for NodeCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeCredentials")
            .field("identity", &self.verified.identity)
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
#[path = "chain_tests.rs"]
mod tests;
