//! Decides whether a requested CA change starts, continues, or aborts a root rotation, or just
//! replaces the signing key.
//!
//! The error messages and the order of the checks match swarmkit.

use time::OffsetDateTime;

use crate::authority::cfssl::cross_sign_request;
use crate::authority::compatibility::old_managers_support;
use crate::authority::cross::CrossSignError;
use crate::authority::{IssueError, RootAuthority, RootAuthorityError};
use crate::import;
use crate::import::{ImportError, SigningPairError};
use crate::node::chain::{
    ChainError, IssuerInfo, Purpose, chain_from_pem, first_certificate, verify_chain,
};
use crate::node::key::NodeKey;
use crate::node::profile::{CertificateExpiry, NodeProfile};
use crate::node::role::Role;
use crate::x509::csr::Csr;
use crate::x509::root::{MIN_ROOT_LIFETIME, TrustBundle, TrustError};
use crate::x509::serial::Serial;

/// Intermediates are often issued for a year or less, and they are easier to replace than roots.
const MIN_INTERMEDIATE_LIFETIME: time::Duration = time::Duration::days(30);

/// The cluster's CA before a change, as stored in the cluster object.
#[derive(Clone, Copy)]
pub struct CurrentCa<'a> {
    /// The trusted root.
    pub cert_pem: &'a [u8],
    /// The key for the root or for the intermediate in `issuer_chain_pem`. Empty for an external
    /// CA.
    pub key_pem: &'a [u8],
    /// The operator's signing intermediate, followed by any other intermediates. Empty if the root
    /// signs directly.
    pub issuer_chain_pem: &'a [u8],
    /// The new root, if a rotation is in progress.
    pub target_pem: Option<&'a [u8]>,
    /// The counter value from the last forced rotation.
    pub forced: u64,
}

/// The new CA that an operator specified for a rotation.
pub struct RequestedCa {
    cert_pem: String,
    /// The key, or its parse error. The error is reported only if the certificate is valid.
    key_pem: Result<zeroize::Zeroizing<String>, ImportError>,
    forced: u64,
}

impl RequestedCa {
    /// Parses an operator's files in any format that [`crate::import`] accepts.
    ///
    /// `cert` is either a root to rotate to, or an intermediate under the current root followed by
    /// the rest of its chain. It may be empty. `key` is the matching key, or empty if an external
    /// CA holds the key. `forced` is a counter, and changing its value requests a new root.
    ///
    /// # Errors
    /// Returns a [`ChangeRefusal`] if a file contains no certificate or key.
    pub fn read(cert: &[u8], key: &[u8], forced: u64) -> Result<RequestedCa, ChangeRefusal> {
        let (cert_pem, key_pem) = match (cert.is_empty(), key.is_empty()) {
            (true, false) => return Err(ChangeRefusal::KeyAlone),
            (true, true) => (String::new(), Ok(Default::default())),
            (false, true) => {
                let cert = import::certificates_pem(cert);
                let cert = cert.map_err(ChangeRefusal::Unreadable)?;
                (cert, Ok(Default::default()))
            }
            (false, false) => {
                let cert_alone = import::certificates_pem(cert);
                let cert_alone = cert_alone.map_err(ChangeRefusal::InvalidRoot)?;
                match import::signing_pair(cert, key) {
                    Ok(pair) => (pair.cert_pem, Ok(pair.key_pem)),
                    Err(SigningPairError::Certificate(error)) => {
                        return Err(ChangeRefusal::InvalidRoot(error));
                    }
                    Err(SigningPairError::Key(error)) => (cert_alone, Err(error)),
                }
            }
        };
        Ok(RequestedCa {
            cert_pem,
            key_pem,
            forced,
        })
    }

    /// Returns the normalized certificates, one PEM block each, or an empty string if none was
    /// given.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Returns whether a key was given.
    pub fn has_key(&self) -> bool {
        !matches!(&self.key_pem, Ok(key) if key.is_empty())
    }

    /// Loads the requested root or intermediate, or generates a root if none was given. This is for
    /// replacing a root that can't cross-sign its successor.
    ///
    /// # Errors
    /// Returns a [`ChangeRefusal`] if the CA can't sign node certificates or expires too soon.
    pub fn authority(&self, now: OffsetDateTime) -> Result<RootAuthority, ChangeRefusal> {
        let cert = self.cert_pem.as_bytes();
        let key = self
            .key_pem
            .as_ref()
            .map_err(ChangeRefusal::from_key_error)?;
        let authority = match IssuerInfo::all_from_pem(cert) {
            _ if cert.is_empty() => RootAuthority::generate(now),
            Ok(all) if all.len() > 1 => {
                RootAuthority::intermediate_from_pem(cert, key.as_bytes(), now)
            }
            _ => RootAuthority::from_pem(cert, key.as_bytes(), now),
        };
        let authority = authority.map_err(ChangeRefusal::Unsuitable)?;
        if authority.not_after() < now + MIN_INTERMEDIATE_LIFETIME
            || authority.trust().not_after() < now + MIN_ROOT_LIFETIME
        {
            return Err(ChangeRefusal::ExpiresTooSoon);
        }
        check_trial_leaf(
            &authority,
            authority.issuer_chain_pem(),
            authority.trust(),
            now,
        )?;
        Ok(authority)
    }

    /// Returns the forced rotation counter.
    pub fn forced(&self) -> u64 {
        self.forced
    }
}

/// The change to make to the root.
pub enum Change {
    /// Nothing changes.
    Nothing,
    /// Keep the current root and sign with this key. Aborts any rotation in progress.
    KeepRoot {
        /// The key in PKCS#8 PEM format. Empty for an external CA.
        key_pem: zeroize::Zeroizing<String>,
        /// The key's intermediate followed by any other intermediates, in PEM format. Empty if the
        /// key belongs to the root.
        issuer_chain_pem: String,
    },
    /// Continue the rotation in progress with this key.
    Continue {
        /// The key in PKCS#8 PEM format. Empty for an external CA.
        key_pem: zeroize::Zeroizing<String>,
    },
    /// Start a rotation, replacing any rotation in progress.
    Rotate(Box<NewRoot>),
    /// Start a rotation once the current root's external CA has cross-signed the new root.
    RotateOnceSigned(Box<UnsignedRoot>),
}

impl Change {
    /// Returns whether managers of all versions support the CA. Managers below feature level 6
    /// support fewer kinds of roots.
    pub fn old_managers_support(&self, present: &CurrentCa<'_>) -> bool {
        let (cert, key) = match self {
            Change::Nothing => return true,
            Change::KeepRoot {
                key_pem,
                issuer_chain_pem,
            } if issuer_chain_pem.is_empty() => (present.cert_pem, key_pem),
            Change::KeepRoot {
                key_pem,
                issuer_chain_pem,
            } => (issuer_chain_pem.as_bytes(), key_pem),
            Change::Continue { key_pem } => (present.target_pem.unwrap_or_default(), key_pem),
            Change::Rotate(new) => (new.cert_pem.as_bytes(), &new.key_pem),
            Change::RotateOnceSigned(new) => (new.cert_pem.as_bytes(), &new.key_pem),
        };
        old_managers_support(cert, !key.is_empty())
    }
}

/// The target root of a rotation.
pub struct NewRoot {
    /// The certificate as a single PEM block.
    pub cert_pem: String,
    /// The key in PKCS#8 PEM format. Empty for an external CA.
    pub key_pem: zeroize::Zeroizing<String>,
    /// The new root cross-signed by the current root, as a single PEM block.
    pub cross_signed_pem: String,
}

/// A new root that an external CA has yet to cross-sign.
pub struct UnsignedRoot {
    cert_pem: String,
    key_pem: zeroize::Zeroizing<String>,
    /// The body of the request to the external CA.
    pub request: String,
    /// The subject and key that the cross-signed certificate must have.
    pub info: IssuerInfo,
}

impl UnsignedRoot {
    /// Adds the cross-signed certificate, which the caller must have already checked.
    pub fn signed(self, cross_signed_pem: String) -> NewRoot {
        NewRoot {
            cert_pem: self.cert_pem,
            key_pem: self.key_pem,
            cross_signed_pem,
        }
    }
}

/// The reason that a change was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeRefusal {
    /// A key was given without a certificate.
    #[error("if a signing CA key is provided, the signing CA cert must also be provided")]
    KeyAlone,
    /// External CAs hold the keys for both the current and new roots, so this manager can't get the
    /// new root cross-signed.
    #[error(
        "rotating from one external CA to a different external CA is not supported; first rotate \
         to an internal root with `docker swarm ca --rotate`, then rotate to the other external CA"
    )]
    BothExternal,
    /// The cluster signs with an intermediate, and the root's key is offline.
    #[error(
        "cannot cross-sign a new root because the cluster signs with an intermediate and does not \
         have the root's key; provide a new intermediate under the same root with `waxseal ca \
         rotate --cert CHAIN --key KEY`, or replace the root when status warns that it will expire"
    )]
    RootIsOffline,
    /// The intermediate belongs to a different root.
    #[error(
        "the intermediate does not chain to the root that the cluster trusts; provide an \
         intermediate under that root, or replace the root when status warns that it will expire"
    )]
    OtherRoot,
    /// The current root may sign only node certificates.
    #[error(
        "the current root cannot cross-sign a new root because its path length is 0, which \
         forbids subordinate CAs; replace the root when status warns that it will expire"
    )]
    PathLength,
    /// The certificate can't be parsed, and a key was given.
    #[error(
        "invalid root certificates: {{\"code\":1003,\"message\":\"Failed to parse \
         certificate\"}}; {0}"
    )]
    InvalidRoot(ImportError),
    /// The certificate can't be parsed, and no key was given.
    #[error("could not parse the desired CA certificate; {0}")]
    Unreadable(ImportError),
    /// There are several certificates.
    #[error("the desired CA certificate cannot contain multiple certificates")]
    Several,
    /// The certificate isn't a root that nodes would accept.
    #[error("error while validating Root CA Certificate: {0}")]
    NotARoot(TrustError),
    /// The root expires within a year, or the intermediate within 30 days.
    #[error("CA certificate expires too soon")]
    ExpiresTooSoon,
    /// The key is encrypted.
    #[error(
        "malformed private key: {{\"code\":2100,\"message\":\"Private key is encrypted.\"}}; {0}"
    )]
    EncryptedKey(ImportError),
    /// The key can't be used for signing.
    #[error("malformed private key: {0}")]
    Key(ImportError),
    /// The key belongs to a different certificate.
    #[error("certificate key mismatch")]
    KeyMismatch,
    /// The new certificate reuses the old key.
    #[error("Cannot update to a cert with an identical key")]
    SameKey,
    /// The CA can't sign node certificates.
    #[error("{0}")]
    Unsuitable(RootAuthorityError),
    /// Nodes would reject the certificates that the root signs.
    #[error(
        "nodes would reject the certificates that this root signs: {0}; create a root without \
         name constraints"
    )]
    Constrained(ChainError),
    /// A certificate request couldn't be created for the new root's key.
    #[error("failed to create a certificate request for the new root's key: {0}")]
    Request(IssueError),
    /// The current root couldn't cross-sign the new root.
    #[error("unable to generate a cross-signed certificate for root rotation: {0}")]
    CrossSign(CrossSignError),
}

impl ChangeRefusal {
    fn from_key_error(error: &ImportError) -> ChangeRefusal {
        match error {
            ImportError::Encrypted => ChangeRefusal::EncryptedKey(ImportError::Encrypted),
            ImportError::KeyMismatch => ChangeRefusal::KeyMismatch,
            other => ChangeRefusal::Key(other.clone()),
        }
    }
}

/// Decides how to carry out a requested change. If needed, generates a new root and cross-signs it
/// with the current root. The caller must check that any external CAs are reachable.
///
/// # Errors
/// Returns a [`ChangeRefusal`] if the change isn't possible.
pub fn decide_change(
    present: &CurrentCa<'_>,
    wanted: &RequestedCa,
    now: OffsetDateTime,
) -> Result<Change, ChangeRefusal> {
    if wanted.cert_pem.is_empty() {
        if wanted.forced == present.forced {
            return Ok(Change::Nothing);
        }
        let root = RootAuthority::generate(now).map_err(ChangeRefusal::Unsuitable)?;
        return rotate(present, &TargetRoot::WithKey(Box::new(root)), now);
    }
    // 1. An intermediate under the current root changes only the issuer, not the trust bundle.
    if let Some(change) = change_to_intermediate(present, wanted, now)? {
        return Ok(change);
    }
    // 2. Check that the certificate and key are usable.
    let root = TargetRoot::read(wanted, now)?;
    if root.trust().not_after() < now + MIN_ROOT_LIFETIME {
        return Err(ChangeRefusal::ExpiresTooSoon);
    }
    // 3. Requesting the current root aborts any rotation in progress.
    if root.is_first_in(present.cert_pem) {
        return Ok(Change::KeepRoot {
            key_pem: root.key_pem(),
            issuer_chain_pem: String::new(),
        });
    }
    // 4. Requesting the target of the rotation in progress continues that rotation.
    if present
        .target_pem
        .is_some_and(|target| root.is_first_in(target))
    {
        let key_pem = root.key_pem();
        return Ok(Change::Continue { key_pem });
    }
    rotate(present, &root, now)
}

/// Returns the change that switches to an operator's intermediate. Returns `None` unless the
/// request has both a key and a chain that ends at a root.
fn change_to_intermediate(
    present: &CurrentCa<'_>,
    wanted: &RequestedCa,
    now: OffsetDateTime,
) -> Result<Option<Change>, ChangeRefusal> {
    let cert = wanted.cert_pem.as_bytes();
    let certificates = IssuerInfo::all_from_pem(cert);
    let key = match &wanted.key_pem {
        Ok(key) if !key.is_empty() => key.as_bytes(),
        _ => return Ok(None),
    };
    if certificates.is_ok_and(|all| all.len() < 2) {
        return Ok(None);
    }
    let authority = RootAuthority::intermediate_from_pem(cert, key, now);
    let authority = match authority {
        Ok(authority) => authority,
        Err(RootAuthorityError::KeyMismatch) => return Err(ChangeRefusal::KeyMismatch),
        Err(
            error @ RootAuthorityError::IssuerChain {
                problem: ChainError::Expired { .. } | ChainError::CaExpired { .. },
            },
        ) => return Err(ChangeRefusal::Unsuitable(error)),
        // This isn't a chain. Fall through to the root checks, which report swarmkit's errors.
        Err(_) => return Ok(None),
    };
    if first_certificate(present.cert_pem).as_deref() != authority.trust().only_root() {
        return Err(ChangeRefusal::OtherRoot);
    }
    if authority.not_after() < now + MIN_INTERMEDIATE_LIFETIME {
        return Err(ChangeRefusal::ExpiresTooSoon);
    }
    Ok(Some(Change::KeepRoot {
        key_pem: authority.key_pem(),
        issuer_chain_pem: authority.issuer_chain_pem().to_owned(),
    }))
}

/// The root to rotate to, either provided by the operator or generated.
enum TargetRoot {
    /// The key is available locally.
    WithKey(Box<RootAuthority>),
    /// An external CA holds the key.
    CertificateOnly(Box<TrustBundle>),
}

impl TargetRoot {
    fn read(wanted: &RequestedCa, now: OffsetDateTime) -> Result<TargetRoot, ChangeRefusal> {
        let cert = wanted.cert_pem.as_bytes();
        let trust = TrustBundle::from_pem(cert, now).map_err(ChangeRefusal::NotARoot)?;
        trust.only_root().ok_or(ChangeRefusal::Several)?;
        let key = match &wanted.key_pem {
            Ok(key) if key.is_empty() => {
                return Ok(TargetRoot::CertificateOnly(Box::new(trust)));
            }
            Ok(key) => key.as_bytes(),
            Err(error) => return Err(ChangeRefusal::from_key_error(error)),
        };
        let authority = RootAuthority::from_pem(cert, key, now);
        let authority = authority.map_err(|error| match error {
            RootAuthorityError::Key(error) => ChangeRefusal::Key(error.into()),
            RootAuthorityError::KeyMismatch => ChangeRefusal::KeyMismatch,
            RootAuthorityError::SeveralCertificates => ChangeRefusal::Several,
            RootAuthorityError::Certificate(error) => ChangeRefusal::NotARoot(error),
            other => ChangeRefusal::Unsuitable(other),
        })?;
        Ok(TargetRoot::WithKey(Box::new(authority)))
    }

    fn trust(&self) -> &TrustBundle {
        match self {
            TargetRoot::WithKey(authority) => authority.trust(),
            TargetRoot::CertificateOnly(trust) => trust,
        }
    }

    fn key_pem(&self) -> zeroize::Zeroizing<String> {
        match self {
            TargetRoot::WithKey(authority) => authority.key_pem(),
            TargetRoot::CertificateOnly(_) => zeroize::Zeroizing::default(),
        }
    }

    /// Returns the exact PEM text that the cluster stores. Join tokens contain its digest.
    fn cert_pem(&self) -> String {
        match self {
            TargetRoot::WithKey(authority) => authority.cert_pem().to_owned(),
            TargetRoot::CertificateOnly(trust) => String::from_utf8_lossy(trust.pem()).into_owned(),
        }
    }

    /// Returns whether this root is the first certificate in `pem`.
    fn is_first_in(&self, pem: &[u8]) -> bool {
        first_certificate(pem).is_some_and(|der| Some(der.as_slice()) == self.trust().only_root())
    }
}

fn rotate(
    present: &CurrentCa<'_>,
    root: &TargetRoot,
    now: OffsetDateTime,
) -> Result<Change, ChangeRefusal> {
    if !present.issuer_chain_pem.is_empty() {
        return Err(ChangeRefusal::RootIsOffline);
    }
    let present_trust =
        TrustBundle::from_pem(present.cert_pem, now).map_err(ChangeRefusal::NotARoot)?;
    if !present_trust.allows_subordinate_cas() {
        return Err(ChangeRefusal::PathLength);
    }
    if let TargetRoot::WithKey(authority) = root {
        check_trial_leaf(authority, "", authority.trust(), now)?;
    }
    if present.key_pem.is_empty() {
        return request_cross_signing(&present_trust, root, now);
    }
    let old = RootAuthority::from_pem(present.cert_pem, present.key_pem, now)
        .map_err(ChangeRefusal::Unsuitable)?;
    let cross_signed_pem = old
        .cross_sign(root.trust(), now)
        .map_err(|error| match error {
            CrossSignError::SameKey => ChangeRefusal::SameKey,
            other => ChangeRefusal::CrossSign(other),
        })?;
    if let TargetRoot::WithKey(authority) = root {
        check_trial_leaf(authority, &cross_signed_pem, &present_trust, now)?;
    }
    Ok(Change::Rotate(Box::new(NewRoot {
        cert_pem: root.cert_pem(),
        key_pem: root.key_pem(),
        cross_signed_pem,
    })))
}

/// Signs a trial node certificate and verifies it as a node would. This catches roots with name
/// constraints, for which a rotation would never finish.
fn check_trial_leaf(
    root: &RootAuthority,
    cross_signed_pem: &str,
    trust: &TrustBundle,
    now: OffsetDateTime,
) -> Result<(), ChangeRefusal> {
    let fault = || ChangeRefusal::CrossSign(CrossSignError::Signing);
    let request = NodeKey::generate().and_then(|key| key.csr_pem());
    let csr = request.ok().and_then(|pem| Csr::parse(pem.as_bytes()).ok());
    let serial = Serial::from_bytes(&[1]).map_err(|_| fault())?;
    let profile = NodeProfile {
        cluster_id: "trial".to_owned(),
        node_id: "trial".to_owned(),
        role: Role::Manager,
        expiry: CertificateExpiry::DEFAULT,
    };
    let issued = root.issue(&profile, &csr.ok_or_else(fault)?, serial, now);
    let issued = issued.map_err(|_| fault())?;
    let chain = chain_from_pem(format!("{}{cross_signed_pem}", issued.pem).as_bytes());
    let chain = chain.map_err(ChangeRefusal::Constrained)?;
    for purpose in [Purpose::Client, Purpose::Server] {
        verify_chain(&chain, trust, now, purpose).map_err(ChangeRefusal::Constrained)?;
    }
    Ok(())
}

fn request_cross_signing(
    present: &TrustBundle,
    root: &TargetRoot,
    now: OffsetDateTime,
) -> Result<Change, ChangeRefusal> {
    let TargetRoot::WithKey(authority) = root else {
        return Err(ChangeRefusal::BothExternal);
    };
    let info = authority.issuer_info();
    if info.public_key_der == present.issuer_info().public_key_der {
        return Err(ChangeRefusal::SameKey);
    }
    let csr = authority.csr_pem().map_err(ChangeRefusal::Request)?;
    let request = cross_sign_request(&csr, authority.cert_pem().as_bytes(), now)
        .map_err(ChangeRefusal::NotARoot)?;
    Ok(Change::RotateOnceSigned(Box::new(UnsignedRoot {
        cert_pem: root.cert_pem(),
        key_pem: root.key_pem(),
        request,
        info: info.clone(),
    })))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::test_roots::{NOW, foreign_params, foreign_root};

    fn generated() -> RootAuthority {
        RootAuthority::generate(NOW).unwrap()
    }

    struct PresentRoot {
        root: RootAuthority,
        key: zeroize::Zeroizing<String>,
    }

    impl PresentRoot {
        fn new() -> PresentRoot {
            let root = generated();
            let key = root.key_pem();
            PresentRoot { root, key }
        }

        fn decide(
            &self,
            target: Option<&RootAuthority>,
            cert: &str,
            key: &str,
            forced: u64,
        ) -> Result<Change, ChangeRefusal> {
            let present = CurrentCa {
                cert_pem: self.root.cert_pem().as_bytes(),
                key_pem: self.key.as_bytes(),
                issuer_chain_pem: b"",
                target_pem: target.map(|root| root.cert_pem().as_bytes()),
                forced: 7,
            };
            let wanted = RequestedCa::read(cert.as_bytes(), key.as_bytes(), forced)?;
            decide_change(&present, &wanted, NOW)
        }

        fn refusal(&self, cert: &str, key: &str) -> String {
            match self.decide(None, cert, key, 7) {
                Err(refusal) => refusal.to_string(),
                Ok(_) => panic!("not refused"),
            }
        }
    }

    #[test]
    fn a_root_with_constraints_is_refused_if_the_rotation_could_not_end() {
        let present = PresentRoot::new();
        let made = |change: fn(&mut rcgen::CertificateParams)| {
            let key = rcgen::KeyPair::generate().unwrap();
            let mut params = foreign_params(Duration::from_secs(3_000 * 86_400));
            change(&mut params);
            let root = params.self_signed(&key).unwrap();
            present.decide(None, &root.pem(), &key.serialize_pem(), 0)
        };
        let uses = made(|params| {
            params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        });
        assert!(matches!(uses, Ok(Change::Rotate(_))), "{:?}", uses.err());
        let names = made(|params| {
            let permitted = rcgen::GeneralSubtree::DnsName("example.com".to_owned());
            params.name_constraints = Some(rcgen::NameConstraints {
                permitted_subtrees: vec![permitted],
                excluded_subtrees: Vec::new(),
            });
        });
        assert!(matches!(names, Err(ChangeRefusal::Constrained(_))));
    }

    #[test]
    fn refusals_have_the_texts_of_swarmkit() {
        let (present, new, other) = (PresentRoot::new(), generated(), generated());
        let (cert, key) = (new.cert_pem(), new.key_pem());
        assert_eq!(
            present.refusal("", &key),
            "if a signing CA key is provided, the signing CA cert must also be provided"
        );
        assert_eq!(
            present.refusal(&key, cert),
            "invalid root certificates: {\"code\":1003,\"message\":\"Failed to parse certificate\"}; \
             it contains a private key instead of a certificate; provide the certificate file"
        );
        assert_eq!(
            present.refusal("x", ""),
            "could not parse the desired CA certificate; it is not in PEM format; convert a PKCS#12 \
             file (.pfx, .p12) with `openssl pkcs12 -nodes -in FILE -out NEW`, or any other \
             format with `openssl x509` or `openssl pkey`"
        );
        assert_eq!(
            present.refusal(&format!("{cert}{}", other.cert_pem()), &key),
            "the desired CA certificate cannot contain multiple certificates"
        );
        assert_eq!(
            present.refusal(cert, &other.key_pem()),
            "certificate key mismatch"
        );
        let short = foreign_root(Duration::from_secs(86_400));
        assert_eq!(
            present.refusal(short.cert_pem(), &short.key_pem()),
            "CA certificate expires too soon"
        );
        let encrypted =
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
        assert_eq!(
            present.refusal(cert, encrypted),
            "malformed private key: {\"code\":2100,\"message\":\"Private key is encrypted.\"}; the \
             private key is encrypted; create an unencrypted copy with `openssl pkey -in FILE \
              -out NEW`, use that copy, and delete it afterward"
        );
    }

    #[test]
    fn another_certificate_for_the_same_key_is_refused() {
        let present = PresentRoot::new();
        let key = rcgen::KeyPair::from_pem(&present.key).unwrap();
        let mut params = crate::test_roots::foreign_params(Duration::from_secs(2 * 365 * 86_400));
        params
            .distinguished_name
            .push(rcgen::DnType::OrganizationName, "again");
        let again = params.self_signed(&key).unwrap().pem();
        assert_eq!(
            present.refusal(&again, &present.key),
            "Cannot update to a cert with an identical key"
        );
    }

    #[test]
    fn any_other_counter_asks_for_a_new_root() {
        let present = PresentRoot::new();
        assert!(matches!(
            present.decide(None, "", "", 7),
            Ok(Change::Nothing)
        ));
        for forced in [6, 8] {
            let Ok(Change::Rotate(new)) = present.decide(None, "", "", forced) else {
                panic!("no rotation");
            };
            let root =
                RootAuthority::from_pem(new.cert_pem.as_bytes(), new.key_pem.as_bytes(), NOW);
            assert_ne!(root.unwrap().issuer_info(), present.root.issuer_info());
            assert_ne!(new.cross_signed_pem, new.cert_pem);
        }
    }

    #[test]
    fn the_present_root_aborts_a_rotation_and_its_target_continues_it() {
        let (present, target, other) = (PresentRoot::new(), generated(), generated());
        let spaced = format!("{}\n", present.root.cert_pem());
        let aborted = present.decide(Some(&target), &spaced, &present.key, 8);
        assert!(matches!(aborted, Ok(Change::KeepRoot { .. })));
        let continued = present.decide(Some(&target), target.cert_pem(), &target.key_pem(), 7);
        assert!(matches!(continued, Ok(Change::Continue { .. })));
        let replaced = present.decide(Some(&target), other.cert_pem(), &other.key_pem(), 7);
        assert!(matches!(replaced, Ok(Change::Rotate(_))));
    }

    /// Returns the decision when an external CA holds the current root's key.
    fn decide_with_external_ca(
        root: &RootAuthority,
        cert: &str,
        key: &str,
    ) -> Result<Change, String> {
        let present = CurrentCa {
            cert_pem: root.cert_pem().as_bytes(),
            key_pem: b"",
            issuer_chain_pem: b"",
            target_pem: None,
            forced: 0,
        };
        let wanted = RequestedCa::read(cert.as_bytes(), key.as_bytes(), 1);
        wanted
            .and_then(|wanted| decide_change(&present, &wanted, NOW))
            .map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn without_the_present_key_its_external_ca_cross_signs() {
        let (root, other) = (generated(), generated());
        let Err(refused) = decide_with_external_ca(&root, other.cert_pem(), "") else {
            panic!("not refused");
        };
        assert!(refused.starts_with("rotating from one external CA to a different external CA"));
        for (cert, key) in [
            ("", String::new()),
            (other.cert_pem(), other.key_pem().to_string()),
        ] {
            let Ok(Change::RotateOnceSigned(new)) = decide_with_external_ca(&root, cert, &key)
            else {
                panic!("no request");
            };
            let request: serde_json::Value = serde_json::from_str(&new.request).unwrap();
            assert_eq!(request["profile"], "CA");
            let csr = request["certificate_request"].as_str().unwrap();
            let csr = crate::x509::csr::Csr::parse(csr.as_bytes()).unwrap();
            assert_eq!(csr.spki_der(), new.info.public_key_der);
            let signed = new.signed("cross".to_owned());
            assert!(signed.key_pem.starts_with("-----BEGIN PRIVATE KEY-----"));
            assert_eq!(signed.cross_signed_pem, "cross");
        }
    }

    #[test]
    fn a_root_key_can_move_to_an_external_ca_and_back() {
        let (present, target) = (PresentRoot::new(), generated());
        let key_of = |change| match change {
            Ok(Change::KeepRoot { key_pem, .. } | Change::Continue { key_pem }) => key_pem,
            _ => panic!("something else"),
        };
        let handed = present.decide(Some(&target), present.root.cert_pem(), "", 7);
        assert!(key_of(handed).is_empty());
        let handed = present.decide(Some(&target), target.cert_pem(), "", 7);
        assert!(key_of(handed).is_empty());
        let given = decide_with_external_ca(&present.root, present.root.cert_pem(), &present.key);
        assert_eq!(
            *key_of(given.map_err(|_| ChangeRefusal::KeyAlone)),
            *present.key
        );
        let Ok(Change::Rotate(new)) = present.decide(None, target.cert_pem(), "", 7) else {
            panic!("no rotation");
        };
        assert!(new.key_pem.is_empty());
        assert_eq!(new.cert_pem, target.cert_pem());
    }

    #[test]
    fn a_root_with_path_length_0_cannot_be_rotated() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = crate::test_roots::foreign_params(Duration::from_secs(2 * 365 * 86_400));
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
        let cert = params.self_signed(&key).unwrap().pem();
        for key in [key.serialize_pem(), String::new()] {
            let present = CurrentCa {
                cert_pem: cert.as_bytes(),
                key_pem: key.as_bytes(),
                issuer_chain_pem: b"",
                target_pem: None,
                forced: 0,
            };
            let wanted = RequestedCa::read(b"", b"", 1).unwrap();
            let refused = decide_change(&present, &wanted, NOW).err();
            assert_eq!(refused, Some(ChangeRefusal::PathLength));
        }
    }
}
