//! The signing CA: generates or loads a root with its key, and issues node certificates.

mod certify;
pub mod cfssl;
pub(crate) mod compatibility;
pub mod cross;
mod permanent;
pub mod rotation;
pub(crate) mod signing_key;

use std::fmt;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, KeyIdMethod,
    KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::pki_types::CertificateDer;
use time::OffsetDateTime;
use x509_parser::certificate::{TbsCertificate, X509Certificate};
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;
use zeroize::Zeroizing;

use crate::ROOT_COMMON_NAME;
use crate::node::chain::{
    ChainError, ChainLimitError, IssuerInfo, MAX_CHAIN_CERTIFICATES, chain_from_pem,
    check_every_certificate,
};
use crate::node::identity::{IdentityError, NodeIdentity};
use crate::node::key::NodeKey;
use crate::node::profile::{ExpectedLeaf, NodeProfile, Origin, ProfileViolation, backdated};
use crate::x509::csr::Csr;
use crate::x509::pem::PemError;
use crate::x509::root::{TrustBundle, TrustError, may_sign_certificates};
use crate::x509::serial::{SERIAL_BYTES, Serial};
use crate::x509::{pem, signature};
use certify::CaSigner;
use signing_key::{SigningKey, SigningKeyError};

/// Validity of a generated root: 7,300 days, as swarmkit's.
const ROOT_VALIDITY: time::Duration = time::Duration::seconds(630_720_000);

/// Largest key in PEM that is read, in bytes; an RSA key of 4,096 bits has 3,300.
const MAX_KEY_PEM_BYTES: usize = 16 * 1024;

/// Added to a leaf's validity, as its start is backdated by the same time.
const LEAF_BACKDATE: time::Duration = time::Duration::HOUR;

/// A root certificate with the key that signs for it: the root's own, or that of an intermediate
/// below it.
///
/// The key pair is read once; issuing costs one signature and one verification.
pub struct RootAuthority {
    trust: TrustBundle,
    cert_pem: String,
    /// Subject and public key of the certificate that signs.
    info: IssuerInfo,
    /// The intermediates between a leaf and the root in PEM, the signing one first; empty if the
    /// root itself signs.
    issuer_chain_pem: String,
    key: SigningKey,
    subject_key_id: Vec<u8>,
    not_before: OffsetDateTime,
    not_after: OffsetDateTime,
}

/// Why a root cannot sign.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RootAuthorityError {
    /// The operating system gave no random bytes.
    #[error("the operating system provided no random bytes; see its log")]
    Random,
    /// The root's dates are beyond the calendar.
    #[error("this host's clock is too far off to make a root certificate; set it, then try again")]
    Clock,
    /// The certificate.
    #[error(transparent)]
    Certificate(#[from] TrustError),
    /// The file has more than one certificate.
    #[error("the signing certificate is a bundle of several; give exactly one")]
    SeveralCertificates,
    /// The key cannot sign here.
    #[error(transparent)]
    Key(#[from] SigningKeyError),
    /// Not one PKCS#8 key in PEM.
    #[error("the CA's private key cannot be read, {problem}; give one unencrypted key in PEM")]
    KeyPem {
        /// What is wrong with it.
        problem: PemError,
    },
    /// A certificate between issuer and root is not signed by the next, or may not sign.
    #[error(
        "the signing certificate does not lead to the root that comes with it, {problem}; give the \
         intermediate first and the root last"
    )]
    IssuerChain {
        /// What is wrong with it.
        problem: ChainError,
    },
    /// The key belongs to another certificate.
    #[error("certificate key mismatch; give the private key that belongs to the root certificate")]
    KeyMismatch,
    /// There is only a root, where an intermediate is needed.
    #[error("there is no intermediate below the root; give it first and the root last")]
    NoIntermediate,
    /// The encoder failed.
    #[error("the root certificate could not be made; report this as a fault")]
    Encoding,
}

/// Why a certificate was not issued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IssueError {
    /// The signing certificate is not valid now.
    #[error(
        "the root certificate is not valid at this time; set this host's clock, or rotate the \
         root with `docker swarm ca --rotate`"
    )]
    RootNotValid,
    /// The leaf's dates are beyond the calendar.
    #[error("the certificate's dates are beyond the calendar; set this host's clock")]
    Clock,
    /// The certificate departs from its profile, before or after signing.
    #[error("a certificate was not signed; report this as a fault")]
    Profile(#[from] ProfileViolation),
    /// Encoding or signing failed.
    #[error("a certificate could not be signed; report this as a fault")]
    Signing,
    /// The signed certificate cannot be read back or does not verify.
    #[error("a signed certificate did not verify and was thrown away; report this as a fault")]
    Unreadable,
}

/// A freshly signed node certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// The certificate in DER.
    pub der: CertificateDer<'static>,
    /// The certificate as one PEM block, for the node and the record.
    pub pem: String,
    /// The identity in it.
    pub identity: NodeIdentity,
}

/// An operator's intermediates and their root.
struct IntermediateBundle {
    trust: TrustBundle,
    root_pem: String,
    /// Never empty; the signing certificate is first.
    intermediates: Vec<CertificateDer<'static>>,
}

impl IntermediateBundle {
    /// Reads certificates that are each signed by the next, the root last. All must be valid now
    /// and allowed to sign.
    fn from_pem(pem: &[u8], now: OffsetDateTime) -> Result<Self, RootAuthorityError> {
        let broken = |problem| RootAuthorityError::IssuerChain { problem };
        let mut chain = chain_from_pem(pem).map_err(broken)?;
        check_every_certificate(&chain, now).map_err(broken)?;
        let root = chain
            .pop()
            .unwrap_or_else(|| CertificateDer::from(Vec::new()));
        let root_pem = pem::write("CERTIFICATE", &root).to_string();
        let trust = TrustBundle::from_pem(root_pem.as_bytes(), now)?;
        if chain.is_empty() {
            return Err(RootAuthorityError::NoIntermediate);
        }
        for der in &chain {
            let (_, certificate) = X509Certificate::from_der(der)
                .map_err(|_| TrustError::Malformed { position: 1 })?;
            if !may_sign_certificates(&certificate) {
                return Err(broken(ChainError::MayNotSign));
            }
        }
        // A node's chain also has the leaf and, during a root rotation, a cross-signed root.
        if chain.len() + 2 > MAX_CHAIN_CERTIFICATES {
            return Err(broken(ChainError::Limit(ChainLimitError::TooLong {
                certificates: chain.len() + 2,
            })));
        }
        Ok(Self {
            trust,
            root_pem,
            intermediates: chain,
        })
    }
}

impl RootAuthority {
    /// A new P-256 root, `CN=swarm-ca`, 20 years from `now` backdated by [`crate::BACKDATE`].
    ///
    /// Such a root is like swarmkit's, except that it is backdated by an hour, as leaves are, and
    /// not by 5 min: a node whose clock lags by less can join a new cluster.
    ///
    /// # Errors
    /// [`RootAuthorityError::Random`] and [`RootAuthorityError::Clock`].
    pub fn generate(now: OffsetDateTime) -> Result<Self, RootAuthorityError> {
        let not_before = backdated(now).ok_or(RootAuthorityError::Clock)?;
        let not_after = not_before
            .checked_add(ROOT_VALIDITY)
            .ok_or(RootAuthorityError::Clock)?;
        Self::generate_for(not_before, not_after, now)
    }

    /// A new P-256 root with this validity.
    pub(crate) fn generate_for(
        not_before: OffsetDateTime,
        not_after: OffsetDateTime,
        now: OffsetDateTime,
    ) -> Result<Self, RootAuthorityError> {
        let key = NodeKey::generate().map_err(|_| RootAuthorityError::Random)?;
        let mut random = [0; SERIAL_BYTES];
        SystemRandom::new()
            .fill(&mut random)
            .map_err(|_| RootAuthorityError::Random)?;
        let serial = Serial::from_random(random).map_err(|_| RootAuthorityError::Random)?;
        let encoding = |_| RootAuthorityError::Encoding;
        let mut name = DistinguishedName::new();
        let common_name = ROOT_COMMON_NAME.try_into().map_err(encoding)?;
        name.push(DnType::CommonName, DnValue::PrintableString(common_name));
        let mut params = CertificateParams::default();
        params.not_before = not_before;
        params.not_after = not_after;
        params.serial_number = Some(SerialNumber::from_slice(serial.as_bytes()));
        params.distinguished_name = name;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.key_identifier_method = KeyIdMethod::PreSpecified(key_id(key.signer().der_bytes()));
        let certificate = params.self_signed(key.signer()).map_err(encoding)?;
        let cert_pem = pem::write("CERTIFICATE", certificate.der()).to_string();
        Self::assemble(cert_pem, SigningKey::from_pkcs8(key.into_pkcs8())?, now)
    }

    /// Loads a root certificate (one block) and its PKCS#8 key, as [`crate::import`] writes them.
    ///
    /// # Errors
    /// See [`RootAuthorityError`].
    pub fn from_pem(
        cert_pem: &[u8],
        key_pem: &[u8],
        now: OffsetDateTime,
    ) -> Result<Self, RootAuthorityError> {
        let key = read_key(key_pem)?;
        // PEM that the bundle accepts is ASCII; the bytes stay as they are, for the digest.
        let cert_pem = String::from_utf8_lossy(cert_pem).into_owned();
        Self::assemble(cert_pem, key, now)
    }

    fn assemble(
        cert_pem: String,
        key: SigningKey,
        now: OffsetDateTime,
    ) -> Result<Self, RootAuthorityError> {
        let trust = TrustBundle::from_pem(cert_pem.as_bytes(), now)?;
        let der = trust
            .only_root()
            .ok_or(RootAuthorityError::SeveralCertificates)?
            .to_vec();
        Self::with(trust, cert_pem, String::new(), &der, key)
    }

    /// Loads an operator's intermediate below a root whose key is kept offline. The bundle has the
    /// intermediate, any others between it and the root, and the root last; the key is the
    /// intermediate's, in PKCS#8.
    ///
    /// # Errors
    /// See [`RootAuthorityError`].
    pub fn intermediate_from_pem(
        bundle_pem: &[u8],
        key_pem: &[u8],
        now: OffsetDateTime,
    ) -> Result<Self, RootAuthorityError> {
        let chain = IntermediateBundle::from_pem(bundle_pem, now)?;
        let key = read_key(key_pem)?;
        let der = chain.intermediates[0].clone();
        let issuer_chain_pem = crate::node::chain::chain_to_pem(&chain.intermediates);
        Self::with(chain.trust, chain.root_pem, issuer_chain_pem, &der, key)
    }

    fn with(
        trust: TrustBundle,
        cert_pem: String,
        issuer_chain_pem: String,
        signing_der: &[u8],
        key: SigningKey,
    ) -> Result<Self, RootAuthorityError> {
        let (_, certificate) = X509Certificate::from_der(signing_der)
            .map_err(|_| TrustError::Malformed { position: 1 })?;
        if certificate.public_key().raw != key.spki_der() {
            return Err(RootAuthorityError::KeyMismatch);
        }
        // A certificate may lack a subjectKeyIdentifier; verifiers then find it by its subject.
        let subject_key_id = subject_key_id(&certificate)
            .unwrap_or_else(|| key_id(&certificate.public_key().subject_public_key.data));
        let not_before = certificate.validity().not_before.to_datetime();
        let not_after = certificate.validity().not_after.to_datetime();
        let info = IssuerInfo::of(&certificate);
        Ok(Self {
            trust,
            cert_pem,
            info,
            issuer_chain_pem,
            key,
            subject_key_id,
            not_before,
            not_after,
        })
    }

    /// The root certificate, exactly as generated or loaded.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// The private key as one PKCS#8 `PRIVATE KEY` block.
    pub fn key_pem(&self) -> Zeroizing<String> {
        pem::write("PRIVATE KEY", self.key.pkcs8())
    }

    /// A certificate request for this root's key, as PEM, for another CA to cross-sign.
    ///
    /// # Errors
    /// [`IssueError::Signing`].
    pub fn csr_pem(&self) -> Result<String, IssueError> {
        let request = self.signer().request().ok_or(IssueError::Signing)?;
        Ok(pem::write("CERTIFICATE REQUEST", &request).to_string())
    }

    /// The root as a trust bundle, with its digest.
    pub fn trust(&self) -> &TrustBundle {
        &self.trust
    }

    /// Subject and key of the certificate that signs, for `TLSInfo`.
    pub fn issuer_info(&self) -> &IssuerInfo {
        &self.info
    }

    /// The intermediates between a leaf and the root, in PEM, which nodes serve after their leaf:
    /// the signing one first. Empty if the root itself signs.
    pub fn issuer_chain_pem(&self) -> &str {
        &self.issuer_chain_pem
    }

    /// Signs a node certificate for the key of `csr`.
    ///
    /// `profile` comes from the manager's own record, never from the request; `serial` is
    /// recorded by the caller before this is called.
    ///
    /// # Errors
    /// See [`IssueError`].
    pub fn issue(
        &self,
        profile: &NodeProfile,
        csr: &Csr,
        serial: Serial,
        now: OffsetDateTime,
    ) -> Result<IssuedCertificate, IssueError> {
        // 1. A CA signs nothing outside of its own validity.
        if !self.is_valid(now) {
            return Err(IssueError::RootNotValid);
        }
        // 2. Every field of the certificate is settled before the encoder sees it.
        let not_before = backdated(now).ok_or(IssueError::Clock)?;
        let not_after = time::Duration::try_from(profile.expiry.duration())
            .ok()
            .and_then(|expiry| expiry.checked_add(LEAF_BACKDATE))
            .and_then(|life| not_before.checked_add(life))
            .ok_or(IssueError::Clock)?;
        let signature = self.key.algorithm_id();
        let expected = ExpectedLeaf {
            profile,
            serial,
            not_before,
            not_after,
            spki_der: csr.spki_der(),
            subject_key_id: key_id(csr.key().der_bytes()),
            issuer_der: &self.issuer_info().subject_der,
            authority_key_id: &self.subject_key_id,
            signature: &signature,
            origin: Origin::Own,
        };
        // 3. The encoder's work is compared with the profile, then signed.
        let params = expected.params()?;
        let der = self.sign_profiled(&expected, &params, csr.key())?;
        // 4. The result is read, compared and verified again, as a relying party would.
        let Ok(([], certificate)) = X509Certificate::from_der(&der) else {
            return Err(IssueError::Unreadable);
        };
        expected.check(&certificate.tbs_certificate)?;
        self.verify(&certificate)?;
        let identity = NodeIdentity::from_tbs(&certificate.tbs_certificate)
            .map_err(|_: IdentityError| IssueError::Unreadable)?;
        let pem = pem::write("CERTIFICATE", &der).to_string();
        Ok(IssuedCertificate { der, pem, identity })
    }

    /// Whether the signing certificate is valid at `now`.
    pub(crate) fn is_valid(&self, now: OffsetDateTime) -> bool {
        self.not_before <= now && now <= self.not_after
    }

    /// End of the signing certificate's validity.
    pub fn not_after(&self) -> OffsetDateTime {
        self.not_after
    }

    /// The authorityKeyIdentifier of certificates that it signs.
    pub(crate) fn subject_key_id(&self) -> &[u8] {
        &self.subject_key_id
    }

    pub(crate) fn signer(&self) -> CaSigner<'_> {
        CaSigner {
            key: &self.key,
            name: &self.info.subject_der,
            key_id: &self.subject_key_id,
        }
    }

    /// Signs the certificate that the encoder makes of `params`, if it is as expected.
    fn sign_profiled(
        &self,
        expected: &ExpectedLeaf<'_>,
        params: &CertificateParams,
        subject: &impl PublicKeyData,
    ) -> Result<CertificateDer<'static>, IssueError> {
        let signer = self.signer();
        let draft = signer.draft(params, subject);
        let draft = draft.ok_or(IssueError::Signing)?;
        check_draft(expected, &draft)?;
        let signed = signer.sign(&draft).ok_or(IssueError::Signing)?;
        Ok(CertificateDer::from(signed))
    }

    pub(crate) fn verify(&self, certificate: &X509Certificate<'_>) -> Result<(), IssueError> {
        let (_, key) = SubjectPublicKeyInfo::from_der(&self.issuer_info().public_key_der)
            .map_err(|_| IssueError::Unreadable)?;
        signature::check(certificate, &key).map_err(|_| IssueError::Unreadable)
    }
}

impl fmt::Debug for RootAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RootAuthority({})", self.trust.digest())
    }
}

/// Reads one PKCS#8 block.
fn read_key(key_pem: &[u8]) -> Result<SigningKey, RootAuthorityError> {
    let block = pem::read_one(key_pem, MAX_KEY_PEM_BYTES, &["PRIVATE KEY"]);
    let block = block.map_err(|problem| RootAuthorityError::KeyPem { problem })?;
    Ok(SigningKey::from_pkcs8(block.der)?)
}

/// Compares a certificate with its profile before it is signed.
fn check_draft(expected: &ExpectedLeaf<'_>, draft: &[u8]) -> Result<(), ProfileViolation> {
    match TbsCertificate::from_der(draft) {
        Ok(([], tbs)) => expected.check(&tbs),
        _ => Err(ProfileViolation { field: "encoding" }),
    }
}

/// SHA-1 over the contents of the key's BIT STRING (RFC 5280 §4.2.1.2, method 1), as Docker Engines
/// and cfssl compute it. It names a key; no security rests on it.
pub(crate) fn key_id(public_key: &[u8]) -> Vec<u8> {
    ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, public_key)
        .as_ref()
        .to_vec()
}

pub(crate) fn subject_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    use x509_parser::extensions::ParsedExtension::SubjectKeyIdentifier;
    certificate
        .extensions()
        .iter()
        .find_map(|extension| match extension.parsed_extension() {
            SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        })
}

/// The authorityKeyIdentifier, which names the key that signed a certificate.
pub(crate) fn authority_key_id<'c>(certificate: &'c X509Certificate<'_>) -> Option<&'c [u8]> {
    use x509_parser::extensions::ParsedExtension::AuthorityKeyIdentifier;
    let mut extensions = certificate.extensions().iter();
    extensions.find_map(|extension| match extension.parsed_extension() {
        AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|key| key.0),
        _ => None,
    })
}

#[cfg(test)]
mod tests;
