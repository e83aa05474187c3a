//! The signing CA, which generates or loads a root and its key, and issues node certificates.

pub mod access;
pub mod ca_chain;
mod certify;
pub mod cfssl;
pub mod cross;
mod permanent;
pub mod rotation;
pub(crate) mod signing_key;
pub mod verdict;

use std::fmt;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, KeyIdMethod,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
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
use crate::node::profile::{
    ExpectedLeaf, LeafProfile, NodeProfile, Origin, ProfileViolation, backdated,
};
use crate::x509::csr::Csr;
use crate::x509::pem::PemError;
use crate::x509::root::{TrustBundle, TrustError};
use crate::x509::serial::{SERIAL_BYTES, Serial};
use crate::x509::{pem, signature};
use ca_chain::CaChain;
use certify::CaSigner;
use signing_key::{SigningKey, SigningKeyError};

/// Lifetime of a generated root: 7,300 days, matching swarmkit.
const ROOT_VALIDITY: time::Duration = time::Duration::seconds(630_720_000);

/// Maximum size of a PEM key in bytes. A 4,096-bit RSA key takes about 3,300.
const MAX_KEY_PEM_BYTES: usize = 16 * 1024;

/// Added to a leaf's lifetime because its start time is backdated by the same amount.
const LEAF_BACKDATE: time::Duration = time::Duration::HOUR;

/// A root certificate and its signing key, which belongs to either the root or an intermediate.
///
/// The key pair is parsed once. Issuing a certificate costs one signature and one verification.
pub struct RootAuthority {
    trust: TrustBundle,
    chain: CaChain,
    key: SigningKey,
}

/// An error from generating or loading a root authority.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RootAuthorityError {
    /// The system's random number generator failed.
    #[error("the system's random number generator failed; check the system log")]
    Random,
    /// The root's validity dates are out of range.
    #[error(
        "this host's clock is too far off to create a root certificate; correct the clock and try \
         again"
    )]
    Clock,
    /// The certificate is invalid.
    #[error(transparent)]
    Certificate(#[from] TrustError),
    /// The file contains more than one certificate.
    #[error("the signing certificate file contains several certificates; provide exactly one")]
    SeveralCertificates,
    /// The key can't be used for signing.
    #[error(transparent)]
    Key(#[from] SigningKeyError),
    /// The input isn't a single PKCS#8 key in PEM format.
    #[error(
        "cannot read the CA's private key: {problem}; provide a single unencrypted key in PEM \
         format"
    )]
    KeyPem {
        /// The PEM error.
        problem: PemError,
    },
    /// A certificate in the issuer chain isn't signed by the next one or isn't allowed to sign.
    #[error(
        "the signing certificate does not chain to the provided root: {problem}; list the \
         intermediate first and the root last"
    )]
    IssuerChain {
        /// The chain error.
        problem: ChainError,
    },
    /// The key belongs to a different certificate.
    #[error(
        "certificate key mismatch; provide the private key that matches the signing certificate"
    )]
    KeyMismatch,
    /// An intermediate is required, but only a root was provided.
    #[error(
        "the bundle has no intermediate certificate; list the intermediate first and the root last"
    )]
    NoIntermediate,
    /// Encoding the certificate failed.
    #[error("failed to create the root certificate; please report this as a bug")]
    Encoding,
}

/// An error from issuing a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IssueError {
    /// The signing certificate isn't currently valid.
    #[error(
        "the signing CA's certificate is expired or not yet valid; run `waxseal ca status` to see \
         when it expires and how to replace it"
    )]
    RootNotValid,
    /// The root for services isn't currently valid.
    #[error(
        "the root certificate for services is expired or not yet valid; run `waxseal identity \
         status` to see the cause and the fix"
    )]
    ServiceRootNotValid,
    /// The leaf's validity dates are out of range.
    #[error("the certificate's validity dates are out of range; correct this host's clock")]
    Clock,
    /// The certificate doesn't match its profile, either before or after signing.
    #[error(
        "a certificate did not match its profile and was not issued; please report this as a bug"
    )]
    Profile(#[from] ProfileViolation),
    /// Encoding or signing failed.
    #[error("failed to sign a certificate; please report this as a bug")]
    Signing,
    /// The signed certificate can't be parsed or fails verification.
    #[error(
        "a newly signed certificate failed verification and was discarded; please report this as \
         a bug"
    )]
    Unreadable,
}

/// A freshly signed node certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// The certificate in DER format.
    pub der: CertificateDer<'static>,
    /// The certificate as a single PEM block, which is sent to the node and stored in its record.
    pub pem: String,
    /// The identity in the certificate.
    pub identity: NodeIdentity,
}

impl RootAuthority {
    /// Generates a P-256 root with `CN=swarm-ca` and a 20-year lifetime, backdated from `now` by
    /// [`crate::BACKDATE`].
    ///
    /// The root matches swarmkit's, except that it is backdated by an hour (like leaves) instead of
    /// 5 minutes. This lets a node whose clock is less than an hour behind join a new cluster.
    ///
    /// # Errors
    /// Returns [`RootAuthorityError::Random`] or [`RootAuthorityError::Clock`].
    pub fn generate(now: OffsetDateTime) -> Result<Self, RootAuthorityError> {
        Self::generate_named(ROOT_COMMON_NAME, now)
    }

    /// Like [`RootAuthority::generate`], with a different common name.
    fn generate_named(common_name: &str, now: OffsetDateTime) -> Result<Self, RootAuthorityError> {
        let not_before = backdated(now).ok_or(RootAuthorityError::Clock)?;
        let not_after = not_before
            .checked_add(ROOT_VALIDITY)
            .ok_or(RootAuthorityError::Clock)?;
        Self::generate_for(common_name, None, not_before, not_after, now)
    }

    /// Generates a P-256 root with the given validity period and, optionally, a URI as its
    /// alternative name.
    pub(crate) fn generate_for(
        common_name: &str,
        uri: Option<&str>,
        not_before: OffsetDateTime,
        not_after: OffsetDateTime,
        now: OffsetDateTime,
    ) -> Result<Self, RootAuthorityError> {
        let key = NodeKey::generate().map_err(|_| RootAuthorityError::Random)?;
        let serial = random_serial().ok_or(RootAuthorityError::Random)?;
        let encoding = |_| RootAuthorityError::Encoding;
        let mut name = DistinguishedName::new();
        let common_name = common_name.try_into().map_err(encoding)?;
        name.push(DnType::CommonName, DnValue::PrintableString(common_name));
        let mut params = CertificateParams::default();
        params.not_before = not_before;
        params.not_after = not_after;
        params.serial_number = Some(SerialNumber::from_slice(serial.as_bytes()));
        params.distinguished_name = name;
        if let Some(uri) = uri {
            params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(encoding)?)];
        }
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.key_identifier_method = KeyIdMethod::PreSpecified(key_id(key.signer().der_bytes()));
        let certificate = params.self_signed(key.signer()).map_err(encoding)?;
        let cert_pem = pem::write("CERTIFICATE", certificate.der());
        Self::assemble(
            cert_pem.as_bytes(),
            SigningKey::from_pkcs8(key.into_pkcs8())?,
            now,
        )
    }

    /// Loads a single root certificate and its PKCS#8 key, as produced by [`crate::import`].
    ///
    /// # Errors
    /// See [`RootAuthorityError`].
    pub fn from_pem(
        cert_pem: &[u8],
        key_pem: &[u8],
        now: OffsetDateTime,
    ) -> Result<Self, RootAuthorityError> {
        Self::assemble(cert_pem, read_key(key_pem)?, now)
    }

    fn assemble(
        cert_pem: &[u8],
        key: SigningKey,
        now: OffsetDateTime,
    ) -> Result<Self, RootAuthorityError> {
        let trust = TrustBundle::from_pem(cert_pem, now)?;
        let root = trust
            .only_root()
            .ok_or(RootAuthorityError::SeveralCertificates)?;
        let chain =
            CaChain::from_ders(&[root.into()]).ok_or(TrustError::Malformed { position: 1 })?;
        Self::new(trust, chain, key)
    }

    /// Loads an operator's intermediate CA whose root key is kept offline. The bundle lists the
    /// signing intermediate first, then any other intermediates, and the root last. `key_pem` is
    /// the signing intermediate's PKCS#8 key.
    ///
    /// # Errors
    /// See [`RootAuthorityError`].
    pub fn intermediate_from_pem(
        bundle_pem: &[u8],
        key_pem: &[u8],
        now: OffsetDateTime,
    ) -> Result<Self, RootAuthorityError> {
        let broken = |problem| RootAuthorityError::IssuerChain { problem };
        let ders = chain_from_pem(bundle_pem).map_err(broken)?;
        check_every_certificate(&ders, now).map_err(broken)?;
        let chain = CaChain::from_ders(&ders).ok_or(TrustError::Malformed { position: 1 })?;
        let trust = TrustBundle::from_pem(chain.root_pem().as_bytes(), now)?;
        if !chain.has_intermediate() {
            return Err(RootAuthorityError::NoIntermediate);
        }
        if !chain.intermediates().iter().all(|it| it.may_sign) {
            return Err(broken(ChainError::MayNotSign));
        }
        // A node's chain also includes the leaf and, during a root rotation, a cross-signed root.
        let certificates = chain.intermediates().len() + 2;
        if certificates > MAX_CHAIN_CERTIFICATES {
            return Err(broken(ChainLimitError::TooLong { certificates }.into()));
        }
        Self::new(trust, chain, read_key(key_pem)?)
    }

    fn load(
        chain_pem: &[u8],
        has_intermediate: bool,
        key_pem: &[u8],
        now: OffsetDateTime,
    ) -> Result<Self, RootAuthorityError> {
        if has_intermediate {
            Self::intermediate_from_pem(chain_pem, key_pem, now)
        } else {
            Self::from_pem(chain_pem, key_pem, now)
        }
    }

    fn new(
        trust: TrustBundle,
        chain: CaChain,
        key: SigningKey,
    ) -> Result<Self, RootAuthorityError> {
        if chain.signer().info.public_key_der != key.spki_der() {
            return Err(RootAuthorityError::KeyMismatch);
        }
        Ok(Self { trust, chain, key })
    }

    /// Returns the root certificate exactly as it was generated or loaded.
    pub fn cert_pem(&self) -> &str {
        // `TrustBundle` accepts only ASCII.
        str::from_utf8(self.trust.pem()).unwrap_or_default()
    }

    /// Returns the private key as a single PKCS#8 `PRIVATE KEY` block.
    pub fn key_pem(&self) -> Zeroizing<String> {
        pem::write("PRIVATE KEY", self.key.pkcs8())
    }

    /// Returns a PEM certificate request for this root's key, for another CA to cross-sign.
    ///
    /// # Errors
    /// Returns [`IssueError::Signing`] if signing fails.
    pub fn csr_pem(&self) -> Result<String, IssueError> {
        let request = self.signer().request().ok_or(IssueError::Signing)?;
        Ok(pem::write("CERTIFICATE REQUEST", &request).to_string())
    }

    /// Returns the root as a trust bundle, including its digest.
    pub fn trust(&self) -> &TrustBundle {
        &self.trust
    }

    /// Returns the signing certificate's subject and key, for `TLSInfo`.
    pub fn issuer_info(&self) -> &IssuerInfo {
        &self.chain.signer().info
    }

    /// Returns the PEM intermediates that nodes send after their leaf, starting with the signer.
    /// Empty if the root signs directly.
    pub fn issuer_chain_pem(&self) -> &str {
        self.chain.issuer_chain_pem()
    }

    /// Signs a node certificate for the key in `csr`.
    ///
    /// `profile` must come from the manager's own records, never from the request. The caller must
    /// record `serial` before calling this.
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
        let not_after = time::Duration::try_from(profile.expiry.duration())
            .ok()
            .and_then(|expiry| expiry.checked_add(LEAF_BACKDATE))
            .and_then(|life| backdated(now)?.checked_add(life))
            .ok_or(IssueError::Clock)?;
        let der = self.sign_leaf(profile, csr, serial, not_after, now)?;
        let (_, certificate) =
            X509Certificate::from_der(&der).map_err(|_| IssueError::Unreadable)?;
        let identity = NodeIdentity::from_tbs(&certificate.tbs_certificate)
            .map_err(|_: IdentityError| IssueError::Unreadable)?;
        let pem = pem::write("CERTIFICATE", &der).to_string();
        Ok(IssuedCertificate { der, pem, identity })
    }

    /// Signs a certificate of any kind for the key in `csr`. Its start is backdated from `now`.
    pub(crate) fn sign_leaf(
        &self,
        profile: &dyn LeafProfile,
        csr: &Csr,
        serial: Serial,
        not_after: OffsetDateTime,
        now: OffsetDateTime,
    ) -> Result<CertificateDer<'static>, IssueError> {
        // 1. A CA must not sign outside its own validity period.
        if !self.is_valid(now) {
            return Err(IssueError::RootNotValid);
        }
        // 2. Determine every certificate field before encoding.
        let not_before = profile.not_before(now).ok_or(IssueError::Clock)?;
        let signature = self.key.algorithm_id();
        let expected = ExpectedLeaf {
            profile,
            serial,
            not_before,
            not_after,
            spki_der: csr.spki_der(),
            subject_key_id: key_id(csr.key().der_bytes()),
            issuer_der: &self.issuer_info().subject_der,
            authority_key_id: self.subject_key_id(),
            signature: &signature,
            origin: Origin::Own,
        };
        // 3. Compare the encoded certificate with the profile, then sign it.
        let params = expected.params()?;
        let der = self.sign_if_expected(&expected, &params, csr.key())?;
        // 4. Parse, compare, and verify the result again, as a relying party would.
        let Ok(([], certificate)) = X509Certificate::from_der(&der) else {
            return Err(IssueError::Unreadable);
        };
        expected.check(&certificate.tbs_certificate)?;
        self.verify(&certificate)?;
        Ok(der)
    }

    pub(crate) fn is_valid(&self, now: OffsetDateTime) -> bool {
        self.chain.signer().validity.not_before <= now && now <= self.not_after()
    }

    /// Returns the signing certificate's expiration time.
    pub fn not_after(&self) -> OffsetDateTime {
        self.chain.signer().validity.not_after
    }

    /// Returns the key ID that issued certificates carry as their authorityKeyIdentifier.
    pub(crate) fn subject_key_id(&self) -> &[u8] {
        &self.chain.signer().key_id
    }

    pub(crate) fn signer(&self) -> CaSigner<'_> {
        CaSigner {
            key: &self.key,
            name: &self.issuer_info().subject_der,
            key_id: self.subject_key_id(),
        }
    }

    /// Encodes a certificate from `params` and signs it if it matches `expected`.
    fn sign_if_expected(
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

pub(crate) fn random_serial() -> Option<Serial> {
    let mut random = [0; SERIAL_BYTES];
    SystemRandom::new().fill(&mut random).ok()?;
    Serial::from_random(random).ok()
}

fn read_key(key_pem: &[u8]) -> Result<SigningKey, RootAuthorityError> {
    let block = pem::read_one(key_pem, MAX_KEY_PEM_BYTES, &["PRIVATE KEY"]);
    let block = block.map_err(|problem| RootAuthorityError::KeyPem { problem })?;
    Ok(SigningKey::from_pkcs8(block.der)?)
}

fn check_draft(expected: &ExpectedLeaf<'_>, draft: &[u8]) -> Result<(), ProfileViolation> {
    match TbsCertificate::from_der(draft) {
        Ok(([], tbs)) => expected.check(&tbs),
        _ => Err(ProfileViolation { field: "encoding" }),
    }
}

/// Returns the SHA-1 of the key's BIT STRING contents (RFC 5280 §4.2.1.2, method 1), matching
/// Docker Engine and cfssl. It only identifies the key and isn't security-sensitive.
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

/// Returns the authorityKeyIdentifier, which identifies the key that signed a certificate.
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
