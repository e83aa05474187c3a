//! Certificate chain verification outside of TLS, and node credentials.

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
use crate::x509::signature::CA_ALGORITHMS;
use crate::x509::validity::{CaKind, CaValidity};
use crate::x509::{pem, signature};

/// Maximum chain length, allowing for a leaf, a cross-signed root, and external intermediates.
pub const MAX_CHAIN_CERTIFICATES: usize = 4;
/// Maximum total DER size of a chain in bytes. Checked before any signatures.
pub const MAX_CHAIN_BYTES: usize = 16 * 1024;
/// Maximum PEM size of a chain. Base64 adds a third, and line breaks and headers add a bit more.
const MAX_CHAIN_PEM_BYTES: usize = 2 * MAX_CHAIN_BYTES;

const CERTIFICATE: &str = "CERTIFICATE";

/// The side of a connection that a certificate is used on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// The server side (EKU serverAuth).
    Server,
    /// The client side (EKU clientAuth).
    Client,
}

impl IssuerInfo {
    /// Extracts the subject and key from each CA certificate in `pem`, without verifying anything.
    ///
    /// # Errors
    /// Returns [`ChainError::Pem`], or [`ChainError::Identity`] if a block isn't a certificate.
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
    /// Computes the key digest of the first certificate in a PEM bundle, without verifying it. Text
    /// outside the blocks is ignored. Returns `None` if the bundle can't be parsed.
    pub fn of_certificate_pem(pem: &[u8]) -> Option<Self> {
        let issuers = IssuerInfo::all_from_pem(pem).ok()?;
        Some(Self::of_spki(&issuers.first()?.public_key_der))
    }

    /// Computes the key digest of a DER-encoded certificate, without verifying it.
    ///
    /// # Errors
    /// Fails if the certificate is malformed.
    pub fn of_certificate_der(der: &[u8]) -> Result<Self, ChainError> {
        Ok(Self::of_spki(&issuer_info(der)?.public_key_der))
    }
}

/// The reason that a chain was rejected before parsing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChainLimitError {
    /// The chain is empty.
    #[error("no certificate was provided")]
    Empty,
    /// The chain has too many certificates.
    #[error("the certificate chain has {certificates} certificates, but the maximum is 4")]
    TooLong {
        /// Number of certificates in the chain.
        certificates: usize,
    },
    /// The chain exceeds the size limit.
    #[error("the certificate chain is {bytes} bytes, but the maximum is 16384")]
    TooLarge {
        /// Size of the chain in bytes.
        bytes: usize,
    },
}

/// An error from verifying a chain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChainError {
    /// The chain is empty or exceeds the limits.
    #[error(transparent)]
    Limit(#[from] ChainLimitError),
    /// The input isn't a valid PEM chain.
    #[error("cannot read the certificate chain: {problem}")]
    Pem {
        /// The PEM error.
        problem: PemError,
    },
    /// The leaf doesn't contain a valid node identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A certificate is not valid yet; see [`crate::describe_validity_skew`].
    #[error(
        "a certificate is not valid before {}, but the time on this host is {}",
        time_text(*not_before), time_text(*now)
    )]
    NotValidYet {
        /// Start of the validity period.
        not_before: OffsetDateTime,
        /// The time of the check.
        now: OffsetDateTime,
    },
    /// The leaf has expired.
    #[error(
        "the node certificate is not valid after {}, and the time on this host is {}",
        time_text(*not_after), time_text(*now)
    )]
    Expired {
        /// End of the validity period.
        not_after: OffsetDateTime,
        /// The time of the check.
        now: OffsetDateTime,
    },
    /// A CA certificate in the chain has expired, or the root has.
    #[error("{ca} {}, and the time on this host is {}", ca.expiration_text(*now), time_text(*now))]
    CaExpired {
        /// The certificate that expired first. It hasn't been verified.
        ca: Box<CaValidity>,
        /// The time of the check.
        now: OffsetDateTime,
    },
    /// No root in the bundle is valid yet.
    #[error(
        "none of the cluster's root certificates is valid at {}",
        time_text(*now)
    )]
    NoValidRoot {
        /// The time of the check.
        now: OffsetDateTime,
    },
    /// The certificate doesn't chain to a trusted root.
    #[error("the certificate was not issued by this cluster; join with a token from this cluster")]
    UnknownIssuer,
    /// A signature is invalid. Other clusters' chains also fail this way, since roots share a name.
    #[error(
        "the certificate chain has an invalid signature, so it was not issued by this cluster; \
         join with a token from this cluster"
    )]
    BadSignature,
    /// The EKU doesn't allow use on this side of a connection.
    #[error("the certificate is not valid for this side of the connection; renew it")]
    WrongPurpose,
    /// A certificate isn't signed by the next one in the chain.
    #[error(
        "the certificates do not form a chain: certificate {position} is not signed by the next \
         one"
    )]
    Broken {
        /// Position in the chain, where 1 is the leaf.
        position: usize,
    },
    /// An intermediate is not a CA certificate, or its key usage forbids signing.
    #[error(
        "a certificate in the chain is not allowed to sign other certificates; add the \
         keyCertSign key usage or remove it from the chain"
    )]
    MayNotSign,
    /// The issuer chains to the cluster's root but isn't one of the cluster's own CAs.
    #[error(
        "the certificate was issued by a different CA under the same root as this cluster; join \
         with a token from this cluster"
    )]
    ForeignIssuer,
    /// The root cross-signed the issuer, but the issuer's certificates are no longer accepted.
    #[error("the certificate was issued by a root that the cluster no longer accepts")]
    FormerIssuer,
    /// The cluster issued the leaf's serial number for a different key.
    #[error(
        "the certificate has the serial number of another certificate, so the CA's key may have \
         leaked; see `waxseal ca rotate --help`"
    )]
    CopiedSerial,
    /// The peer was expected to be a manager but is a worker.
    #[error("the peer is a {role}, not a manager; use a manager's address", role = .0)]
    NotAManager(crate::Role),
    /// The peer belongs to a different cluster under the same root.
    #[error(
        "the peer belongs to a different cluster ({found}); connect to a manager in this cluster"
    )]
    OtherCluster {
        /// The peer's cluster ID.
        found: String,
    },
    /// Any other error from webpki.
    #[error("the certificate chain is invalid: {0}")]
    Unacceptable(webpki::Error),
}

/// An error from loading a chain and key as this node's credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialsError {
    /// The chain is not trusted.
    #[error(transparent)]
    Chain(#[from] ChainError),
    /// The leaf is for a different key.
    #[error("the certificate does not match this node's private key")]
    KeyMismatch,
    /// rustls does not support the key.
    #[error("the private key cannot be used for TLS")]
    UnusableKey,
}

/// A verified chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedChain {
    /// The node identity in the leaf.
    pub identity: NodeIdentity,
    /// The issuer of the leaf.
    pub issuer: IssuerInfo,
}

/// Restricts which CAs under the trusted root may issue leaves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IssuerRules {
    /// If set, only leaves signed by these keys are accepted. This is needed when the root also has
    /// CAs that don't belong to the cluster.
    pub only: Option<Vec<PublicKeyDigest>>,
    /// CA keys that the root has signed, but whose leaf certificates are no longer accepted.
    pub refused: Vec<PublicKeyDigest>,
}

impl IssuerRules {
    /// Checks that leaves from this issuer are accepted.
    ///
    /// # Errors
    /// Returns [`ChainError::ForeignIssuer`] or [`ChainError::FormerIssuer`].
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

/// Verifies a leaf and its intermediates as TLS would. Also checks the roots' validity periods,
/// which rustls ignores.
///
/// # Errors
/// See [`ChainError`].
pub fn verify_chain(
    certs: &[CertificateDer<'_>],
    trust: &TrustBundle,
    now: OffsetDateTime,
    purpose: Purpose,
) -> Result<VerifiedChain, ChainError> {
    verify_path(certs, trust, &[], now, purpose)
}

/// Like [`verify_chain`], but also rejects a path that leads through a CA with a `refused` key.
pub(crate) fn verify_path(
    certs: &[CertificateDer<'_>],
    trust: &TrustBundle,
    refused: &[PublicKeyDigest],
    now: OffsetDateTime,
    purpose: Purpose,
) -> Result<VerifiedChain, ChainError> {
    // 1. Check the size limits before parsing anything or verifying signatures.
    check_limits(certs)?;
    let (leaf, intermediates) = certs.split_first().ok_or(ChainLimitError::Empty)?;
    let name_expired_ca = |otherwise| {
        let intermediates = read_intermediates(certs);
        let path = ca_path(certs, &intermediates, trust);
        match path.min_by_key(|ca| ca.not_after) {
            Some(ca) if ca.has_expired(now) => ChainError::CaExpired {
                ca: Box::new(ca.clone()),
                now,
            },
            _ => otherwise,
        }
    };
    // 2. Use only currently valid roots as trust anchors.
    let anchors = trust.valid_anchors(now);
    if anchors.is_empty() {
        return Err(name_expired_ca(ChainError::NoValidRoot { now }));
    }
    // 3. Verify the path, including its validity and purpose.
    let usage = match purpose {
        Purpose::Server => KeyUsage::server_auth(),
        Purpose::Client => KeyUsage::client_auth(),
    };
    let end_entity = EndEntityCert::try_from(leaf).map_err(from_webpki)?;
    let path = end_entity
        .verify_for_usage(
            CA_ALGORITHMS,
            &anchors,
            intermediates,
            unix_time(now),
            usage,
            None,
            None,
        )
        .map_err(|error| match from_webpki(error) {
            expired @ ChainError::Expired { .. } => name_expired_ca(expired),
            other => other,
        })?;
    // 4. Check what webpki doesn't: the intermediates' key usages and the root's path length.
    for intermediate in path.intermediate_certificates() {
        let der = intermediate.der();
        let certificate = parse(&der)?;
        if !may_sign_certificates(&certificate) {
            return Err(ChainError::MayNotSign);
        }
        if refused.contains(&PublicKeyDigest::of_spki(certificate.public_key().raw)) {
            return Err(ChainError::FormerIssuer);
        }
    }
    let between = path.intermediate_certificates().count();
    if !trust.allows_intermediates(path.anchor(), between) {
        return Err(webpki::Error::PathLenConstraintViolated.into());
    }
    // 5. Extract the node identity and the leaf's issuer.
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

/// Reads the certificates that follow the leaf, up to the first that can't be parsed.
fn read_intermediates(chain: &[CertificateDer<'_>]) -> Vec<CaValidity> {
    let parsed = chain.iter().skip(1).map_while(|der| parse(der).ok());
    parsed.map(|cert| read_ca(&cert)).collect()
}

/// A cross-signed root looks like any other intermediate unless both roots have the same name.
fn read_ca(certificate: &X509Certificate<'_>) -> CaValidity {
    let kind = if certificate.subject().as_raw() != certificate.issuer().as_raw() {
        CaKind::Intermediate
    } else if signature::is_issued_by(certificate, certificate) {
        CaKind::Root
    } else {
        CaKind::CrossSigned
    };
    CaValidity::new(kind, certificate)
}

/// Returns the CAs from a leaf's issuer to its trusted root. Cross-signed certificates that only
/// lead on to earlier roots are left out, because verifiers don't need them.
fn ca_path<'a>(
    chain: &[CertificateDer<'_>],
    intermediates: &'a [CaValidity],
    trust: &'a TrustBundle,
) -> impl Iterator<Item = &'a CaValidity> + use<'a> {
    let is_trusted = |ca: &CaValidity| trust.validities().any(|root| root.key == ca.key);
    let needed = intermediates
        .iter()
        .take_while(|ca| !is_trusted(ca))
        .count();
    let root = chain.get(needed).map(|top| trust.root_above(top));
    intermediates.iter().take(needed).chain(root)
}

/// Returns the first certificate in a PEM chain as DER, or `None` if the chain can't be parsed.
pub(crate) fn first_certificate(pem: &[u8]) -> Option<Vec<u8>> {
    Some(chain_from_pem(pem).ok()?.first()?.to_vec())
}

/// Parses a PEM chain, leaf first. Enforces the size limits but doesn't verify the chain.
///
/// # Errors
/// Returns [`ChainError::Limit`] or [`ChainError::Pem`].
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

/// Encodes a chain as normalized PEM, leaf first.
pub fn chain_to_pem(chain: &[CertificateDer<'_>]) -> String {
    pem::write_all(CERTIFICATE, chain)
}

/// Rejects a chain that is empty or exceeds the limits, without parsing it.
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

pub(crate) fn issuer_info(der: &[u8]) -> Result<IssuerInfo, ChainError> {
    Ok(IssuerInfo::of(&parse(der)?))
}

/// Checks that every certificate is valid and signed by the next, even if verification skips it.
/// Nodes store and serve their entire chain, and Docker Engine applies the same check.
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
    if now > not_after && certificate.is_ca() {
        let ca = Box::new(read_ca(certificate));
        return Err(ChainError::CaExpired { ca, now });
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

/// A node's chain and key, verified to match each other and to be trusted.
pub struct NodeCredentials {
    verified: VerifiedChain,
    intermediates: Vec<CaValidity>,
    chain_pem: String,
    key: NodeKey,
    certified: Arc<CertifiedKey>,
}

impl NodeCredentials {
    /// Validates a chain and key received from a manager or read from disk. Each certificate must
    /// be currently valid and signed by the next, the chain must lead to `trust` for both client
    /// and server use, and the leaf must match `key`.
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
            intermediates: read_intermediates(&certified.cert),
            chain_pem,
            key,
            certified,
        }))
    }

    /// Loads credentials that may have expired. Runs the checks in [`NodeCredentials::new`] at the
    /// time closest to `now` when all certificates are valid. Peers reject an expired certificate,
    /// but its key can still prove this node's identity (see [`crate::node::reclaim`]).
    ///
    /// # Errors
    /// See [`CredentialsError`].
    pub fn new_or_expired(
        chain_pem: &[u8],
        key: NodeKey,
        trust: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<Arc<Self>, CredentialsError> {
        let (mut latest_start, mut earliest_end) = (now, now.min(trust.not_after()));
        let chain = chain_from_pem(chain_pem)?;
        if let Some(root) = ca_path(&chain, &read_intermediates(&chain), trust).last() {
            earliest_end = earliest_end.min(root.not_after);
        }
        for der in &chain {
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

    /// Returns this node's cluster ID, role, and node ID.
    pub fn identity(&self) -> &NodeIdentity {
        &self.verified.identity
    }

    /// Returns the CA certificates that the leaf depends on, from its issuer to a root in `trust`.
    pub fn cas<'a>(&'a self, trust: &'a TrustBundle) -> impl Iterator<Item = &'a CaValidity> {
        ca_path(self.chain(), &self.intermediates, trust)
    }

    /// Returns the earliest expiration among the leaf and [`NodeCredentials::cas`].
    pub fn not_after(&self, trust: &TrustBundle) -> OffsetDateTime {
        let ends = self.cas(trust).map(|ca| ca.not_after);
        ends.fold(self.identity().not_after, Ord::min)
    }

    /// Returns true if the leaf is valid at `now`, and none of its CAs has expired.
    pub fn is_valid_at(&self, trust: &TrustBundle, now: OffsetDateTime) -> bool {
        self.identity().not_before <= now && now <= self.not_after(trust)
    }

    /// Returns the leaf's issuer, for `TLSInfo`.
    pub fn issuer(&self) -> &IssuerInfo {
        &self.verified.issuer
    }

    /// Returns the chain in DER format, leaf first.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certified.cert
    }

    /// Returns the chain as normalized PEM, leaf first, as written to `swarm-node.crt`.
    pub fn chain_pem(&self) -> &str {
        &self.chain_pem
    }

    /// Returns the private key.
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
