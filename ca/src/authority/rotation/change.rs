//! Decides whether a requested CA change starts, continues, or aborts a root rotation, or just
//! replaces the signing key.
//!
//! Any CA can replace any other. The current root cross-signs the new one if it can.

use time::OffsetDateTime;
use zeroize::Zeroizing;

use super::refusal::ChangeRefusal;
use crate::authority::cfssl::cross_sign_request;
use crate::authority::verdict::{Verifier, judge};
use crate::authority::{RootAuthority, RootAuthorityError};
use crate::import::{self, ImportError, SigningPairError};
use crate::node::chain::IssuerInfo;
use crate::x509::root::{MIN_ROOT_LIFETIME, TrustBundle, TrustError};
use crate::x509::validity::{CaKind, CaValidity};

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
    /// The new CA, as in [`NewRoot::cert_pem`], if a rotation is in progress.
    pub target_pem: Option<&'a [u8]>,
    /// The counter value from the last forced rotation.
    pub forced: u64,
}

/// The new CA that an operator specified for a rotation.
pub struct RequestedCa {
    cert_pem: String,
    /// The key, or its parse error. The error is reported only if the certificate is valid.
    key_pem: Result<Zeroizing<String>, ImportError>,
    forced: u64,
    assumes_key: bool,
}

impl RequestedCa {
    /// Parses an operator's files in any format that [`crate::import`] accepts.
    ///
    /// `cert` is either a root, or an intermediate with the rest of its chain. It may be empty.
    /// `key` is the matching key, or empty if an external CA holds the key. `forced` is a counter,
    /// and changing its value requests a new root.
    ///
    /// # Errors
    /// Returns a [`ChangeRefusal`] if a file contains no certificate or key.
    pub fn read(cert: &[u8], key: &[u8], forced: u64) -> Result<RequestedCa, ChangeRefusal> {
        let (cert_pem, key_pem) = match (cert.is_empty(), key.is_empty()) {
            (true, false) => return Err(ChangeRefusal::KeyAlone),
            (true, true) => (String::new(), Ok(Default::default())),
            (false, true) => {
                let cert = import::chain_pem(cert);
                let cert = cert.map_err(ChangeRefusal::Unreadable)?;
                (cert, Ok(Default::default()))
            }
            (false, false) => {
                let cert_alone = import::chain_pem(cert);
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
            assumes_key: false,
        })
    }

    /// Assumes that the operator will provide the missing key later. Use this only to preview a
    /// change.
    pub fn assume_key(mut self) -> RequestedCa {
        self.assumes_key = true;
        self
    }

    /// Returns whether the request names a CA whose key an external CA holds.
    pub fn is_external(&self) -> bool {
        !self.cert_pem.is_empty() && !self.has_key() && !self.assumes_key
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

    /// Loads the requested root or intermediate, or generates a root if none was given.
    ///
    /// # Errors
    /// Returns a [`ChangeRefusal`] if the CA can't sign node certificates or expires too soon.
    pub fn authority(&self, now: OffsetDateTime) -> Result<RootAuthority, ChangeRefusal> {
        let new = self.check(now)?;
        check_lifetime(&new.cert_pem, now)?;
        new.authority(now).map_err(ChangeRefusal::Unsuitable)
    }

    /// Judges the requested CA, or generates a root if none was given.
    fn check(&self, now: OffsetDateTime) -> Result<NewRoot, ChangeRefusal> {
        let cert = self.cert_pem.as_bytes();
        if cert.is_empty() {
            let generated = RootAuthority::generate(now).map_err(ChangeRefusal::Unsuitable)?;
            return Ok(NewRoot::from(&generated));
        }
        // For a plain root, the errors start like Docker Engine's.
        match TrustBundle::from_pem(cert, now) {
            Ok(roots) if roots.count() > 1 => return Err(ChangeRefusal::Several),
            Err(
                error @ (TrustError::Expired { .. }
                | TrustError::NotValidYet { .. }
                | TrustError::NotACa { .. }),
            ) => {
                return Err(ChangeRefusal::NotARoot(error));
            }
            _ => {}
        }
        let key = self.key_pem.as_ref();
        let verdict = judge(cert, key.map_or(&[], |text| text.as_bytes()), now);
        verdict.require(Verifier::Waxseal)?;
        let new = NewRoot {
            cert_pem: self.cert_pem.clone(),
            key_pem: key.map_err(ChangeRefusal::from_key_error)?.clone(),
            cross_signed_pem: String::new(),
        };
        if self.is_external() && !new.issuer_chain_pem().is_empty() {
            return Err(ChangeRefusal::ExternalIntermediate);
        }
        Ok(new)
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
        key_pem: Zeroizing<String>,
        /// The key's intermediate followed by any other intermediates, in PEM format. Empty if the
        /// key belongs to the root.
        issuer_chain_pem: String,
    },
    /// Continue the rotation in progress with this key.
    Continue {
        /// The key in PKCS#8 PEM format. Empty for an external CA.
        key_pem: Zeroizing<String>,
    },
    /// Start a rotation, replacing any rotation in progress.
    Rotate(Box<NewRoot>),
    /// Start a rotation once the current root's external CA has cross-signed the new root.
    RotateOnceSigned(Box<UnsignedRoot>),
}

impl Change {
    /// Returns the chain of the CA that signs after this change, from the signer to the root.
    pub fn cert_pem(&self, current: &CurrentCa<'_>) -> Vec<u8> {
        match self {
            Change::Nothing => [current.issuer_chain_pem, current.cert_pem].concat(),
            Change::KeepRoot {
                issuer_chain_pem, ..
            } => [issuer_chain_pem.as_bytes(), current.cert_pem].concat(),
            Change::Continue { .. } => current.target_pem.unwrap_or_default().to_vec(),
            Change::Rotate(new) => new.cert_pem.clone().into_bytes(),
            Change::RotateOnceSigned(new) => new.root.cert_pem.clone().into_bytes(),
        }
    }
}

/// The CA that a rotation installs.
pub struct NewRoot {
    /// The root as a single PEM block. If an intermediate signs, its chain comes first.
    pub cert_pem: String,
    /// The signing key in PKCS#8 PEM format. Empty for an external CA.
    pub key_pem: Zeroizing<String>,
    /// The new root cross-signed by the current root, as a single PEM block. If that isn't
    /// possible, this is empty, and nodes must trust the new root before they renew.
    pub cross_signed_pem: String,
}

impl NewRoot {
    /// Returns the root alone.
    pub fn root_pem(&self) -> &str {
        split_last(&self.cert_pem).1
    }

    /// Returns the intermediates, starting with the signer. Empty if the root signs directly.
    pub fn issuer_chain_pem(&self) -> &str {
        split_last(&self.cert_pem).0
    }

    fn authority(&self, now: OffsetDateTime) -> Result<RootAuthority, RootAuthorityError> {
        RootAuthority::load(self.cert_pem.as_bytes(), self.key_pem.as_bytes(), now)
    }
}

impl From<&RootAuthority> for NewRoot {
    fn from(authority: &RootAuthority) -> NewRoot {
        NewRoot {
            cert_pem: [authority.issuer_chain_pem(), authority.cert_pem()].concat(),
            key_pem: authority.key_pem(),
            cross_signed_pem: String::new(),
        }
    }
}

/// A new root that an external CA has yet to cross-sign.
pub struct UnsignedRoot {
    root: NewRoot,
    /// The body of the request to the external CA.
    pub request: String,
    /// The subject and key that the cross-signed certificate must have.
    pub info: IssuerInfo,
}

impl UnsignedRoot {
    /// Adds the cross-signed certificate, which the caller must have already checked. Pass an empty
    /// string if the external CA didn't sign.
    pub fn signed(self, cross_signed_pem: String) -> NewRoot {
        NewRoot {
            cross_signed_pem,
            ..self.root
        }
    }
}

/// Decides how to carry out a requested change. If needed, generates a new root and cross-signs it
/// with the current root. The caller must check that any external CAs are reachable.
///
/// # Errors
/// Returns a [`ChangeRefusal`] if the change isn't possible.
pub fn decide_change(
    current: &CurrentCa<'_>,
    wanted: &RequestedCa,
    now: OffsetDateTime,
) -> Result<Change, ChangeRefusal> {
    let trust = TrustBundle::from_pem(current.cert_pem, now);
    let has_expired = matches!(trust, Err(TrustError::Expired { .. }));
    // 1. A routine rotation must not take the cluster out of the operator's PKI.
    if wanted.cert_pem.is_empty() {
        if wanted.forced == current.forced {
            return Ok(Change::Nothing);
        }
        let next = current
            .target_pem
            .and_then(|pem| IssuerInfo::all_from_pem(pem).ok());
        let has_intermediate =
            !current.issuer_chain_pem.is_empty() || next.is_some_and(|chain| chain.len() > 1);
        if has_intermediate && !has_expired {
            return Err(ChangeRefusal::RootIsOffline);
        }
    }
    // 2. Check that the CA is usable. A root that is already trusted may stay until it expires.
    let mut new = wanted.check(now)?;
    let keeps_root = import::same_certificates(new.root_pem().as_bytes(), current.cert_pem);
    let chain = new.issuer_chain_pem();
    check_lifetime(
        if keeps_root && !chain.is_empty() {
            chain
        } else {
            &new.cert_pem
        },
        now,
    )?;
    // 3. A CA with the current root only changes the signer, and aborts any rotation in progress.
    if keeps_root {
        return Ok(Change::KeepRoot {
            issuer_chain_pem: chain.to_owned(),
            key_pem: new.key_pem,
        });
    }
    // 4. Requesting the target of the rotation in progress continues that rotation.
    let is_new = |target: &[u8]| import::same_certificates(target, new.cert_pem.as_bytes());
    if current.target_pem.is_some_and(is_new) {
        let key_pem = new.key_pem;
        return Ok(Change::Continue { key_pem });
    }
    let Ok(trust) = trust else {
        return Ok(Change::Rotate(Box::new(new)));
    };
    // 5. The managers tell from a certificate's issuer key whether its node has renewed.
    let signer = |pem: &[u8]| IssuerInfo::all_from_pem(pem).ok()?.into_iter().next();
    let signers = signer(&Change::Nothing.cert_pem(current)).zip(signer(new.cert_pem.as_bytes()));
    if signers.is_some_and(|(old, new)| old != new && old.public_key_der == new.public_key_der) {
        return Err(ChangeRefusal::SameKey);
    }
    // 6. Cross-sign the new root if possible.
    if current.key_pem.is_empty() {
        if let Some((request, info)) =
            request_cross_signature(&trust, &new, wanted.assumes_key, now)
        {
            return Ok(Change::RotateOnceSigned(Box::new(UnsignedRoot {
                root: new,
                request,
                info,
            })));
        }
    } else {
        new.cross_signed_pem = cross_sign(current, &trust, &new, now).unwrap_or_default();
    }
    Ok(Change::Rotate(Box::new(new)))
}

/// Splits PEM text before its last block.
fn split_last(pem: &str) -> (&str, &str) {
    pem.split_at(pem.rfind("-----BEGIN ").unwrap_or(0))
}

fn check_lifetime(cert_pem: &str, now: OffsetDateTime) -> Result<(), ChangeRefusal> {
    let root = TrustBundle::from_pem(split_last(cert_pem).1.as_bytes(), now).ok();
    let roots = root.iter().flat_map(|bundle| bundle.validities().cloned());
    let all = CaValidity::all_from_pem(CaKind::Intermediate, cert_pem.as_bytes());
    let is_plain_root = root.is_some() && all.len() == 1;
    let mut needed = (roots.map(|ca| (ca, MIN_ROOT_LIFETIME)))
        .chain(all.into_iter().map(|ca| (ca, MIN_INTERMEDIATE_LIFETIME)));
    match needed.find(|(ca, lifetime)| ca.not_after < now + *lifetime) {
        None => Ok(()),
        Some(_) if is_plain_root => Err(ChangeRefusal::ExpiresTooSoon),
        Some((ca, _)) => Err(ChangeRefusal::ChainExpiresTooSoon(Box::new(ca))),
    }
}

/// Returns the new root as the current root signs it. Returns `None` if the cluster doesn't have
/// that root's key, or if some nodes would reject the longer chain.
fn cross_sign(
    current: &CurrentCa<'_>,
    trust: &TrustBundle,
    new: &NewRoot,
    now: OffsetDateTime,
) -> Option<String> {
    let old = RootAuthority::from_pem(current.cert_pem, current.key_pem, now).ok()?;
    let root = TrustBundle::from_pem(new.root_pem().as_bytes(), now).ok()?;
    let cross_signed = old.cross_sign(&root, now).ok()?;
    let chain = [new.issuer_chain_pem(), &cross_signed, old.cert_pem()].concat();
    let own = judge(new.cert_pem.as_bytes(), b"", now);
    let is_accepted = judge(chain.as_bytes(), b"", now).allows_cross_signature(&own)
        && (new.authority(now).ok())
            .is_none_or(|root| root.sign_trials(&cross_signed, trust, now).is_ok());
    is_accepted.then_some(cross_signed)
}

/// Returns the request for an external CA's cross-signature, and the new root's subject and key.
/// The protocol needs a certificate request, so it needs the new root's private key.
fn request_cross_signature(
    trust: &TrustBundle,
    new: &NewRoot,
    assumes_key: bool,
    now: OffsetDateTime,
) -> Option<(String, IssuerInfo)> {
    let cert = new.cert_pem.as_bytes();
    let info = TrustBundle::from_pem(cert, now).ok()?.issuer_info().clone();
    if !trust.allows_subordinate_cas() || info.public_key_der == trust.issuer_info().public_key_der
    {
        return None;
    }
    if assumes_key {
        return Some((String::new(), info));
    }
    let csr = new.authority(now).ok()?.csr_pem().ok()?;
    Some((cross_sign_request(&csr, cert, now).ok()?, info))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::test_roots::{NOW, foreign_params, foreign_root};

    fn generated() -> RootAuthority {
        RootAuthority::generate(NOW).unwrap()
    }

    struct CurrentRoot {
        root: RootAuthority,
        key: zeroize::Zeroizing<String>,
    }

    impl CurrentRoot {
        fn new() -> CurrentRoot {
            let root = generated();
            let key = root.key_pem();
            CurrentRoot { root, key }
        }

        fn decide(
            &self,
            target: Option<&RootAuthority>,
            cert: &str,
            key: &str,
            forced: u64,
        ) -> Result<Change, ChangeRefusal> {
            let current = CurrentCa {
                cert_pem: self.root.cert_pem().as_bytes(),
                key_pem: self.key.as_bytes(),
                issuer_chain_pem: b"",
                target_pem: target.map(|root| root.cert_pem().as_bytes()),
                forced: 7,
            };
            let wanted = RequestedCa::read(cert.as_bytes(), key.as_bytes(), forced)?;
            decide_change(&current, &wanted, NOW)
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
        let current = CurrentRoot::new();
        let made = |change: fn(&mut rcgen::CertificateParams)| {
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let mut params = foreign_params(Duration::from_secs(3_000 * 86_400));
            change(&mut params);
            let root = params.self_signed(&key).unwrap();
            current.decide(None, &root.pem(), &key.serialize_pem(), 0)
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
        assert!(
            matches!(names, Err(ChangeRefusal::Rejected(it)) if it.problem == crate::Problem::DnsConstraints)
        );
    }

    #[test]
    fn refusals_have_the_texts_of_swarmkit() {
        let (current, new, other) = (CurrentRoot::new(), generated(), generated());
        let (cert, key) = (new.cert_pem(), new.key_pem());
        assert_eq!(
            current.refusal("", &key),
            "if a signing CA key is provided, the signing CA cert must also be provided"
        );
        assert_eq!(
            current.refusal(&key, cert),
            "invalid root certificates: {\"code\":1003,\"message\":\"Failed to parse certificate\"}; \
             it contains a private key instead of a certificate; provide the certificate file"
        );
        assert_eq!(
            current.refusal("x", ""),
            "could not parse the desired CA certificate; it is not in PEM format; convert a PKCS#12 \
             file (.pfx, .p12) with `openssl pkcs12 -nodes -in FILE -out NEW`, or any other \
             format with `openssl x509` or `openssl pkey`"
        );
        assert_eq!(
            current.refusal(&format!("{cert}{}", other.cert_pem()), &key),
            "the desired CA certificate cannot contain multiple certificates"
        );
        assert_eq!(
            current.refusal(cert, &other.key_pem()),
            "certificate key mismatch"
        );
        let short = foreign_root(Duration::from_secs(86_400));
        assert_eq!(
            current.refusal(short.cert_pem(), &short.key_pem()),
            "CA certificate expires too soon"
        );
        let encrypted =
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
        assert_eq!(
            current.refusal(cert, encrypted),
            "malformed private key: {\"code\":2100,\"message\":\"Private key is encrypted.\"}; the \
             private key is encrypted; create an unencrypted copy with `openssl pkey -in FILE \
              -out NEW`, use that copy, and delete it afterward"
        );
    }

    #[test]
    fn another_certificate_for_the_same_key_is_refused() {
        let current = CurrentRoot::new();
        let key = rcgen::KeyPair::from_pem(&current.key).unwrap();
        let mut params = crate::test_roots::foreign_params(Duration::from_secs(2 * 365 * 86_400));
        params
            .distinguished_name
            .push(rcgen::DnType::OrganizationName, "again");
        let again = params.self_signed(&key).unwrap().pem();
        assert_eq!(
            current.refusal(&again, &current.key),
            "Cannot update to a cert with an identical key"
        );
    }

    #[test]
    fn a_generated_root_never_replaces_an_intermediate_that_signs() {
        let (root, other) = (generated(), generated());
        let chain = [other.cert_pem(), root.cert_pem()].concat();
        for (issuer_chain, target) in [(other.cert_pem(), None), ("", Some(chain.as_bytes()))] {
            let current = CurrentCa {
                cert_pem: root.cert_pem().as_bytes(),
                key_pem: b"key",
                issuer_chain_pem: issuer_chain.as_bytes(),
                target_pem: target,
                forced: 0,
            };
            let wanted = RequestedCa::read(b"", b"", 1).unwrap();
            let refused = decide_change(&current, &wanted, NOW).err();
            assert_eq!(refused, Some(ChangeRefusal::RootIsOffline));
        }
    }

    #[test]
    fn any_other_counter_asks_for_a_new_root() {
        let current = CurrentRoot::new();
        assert!(matches!(
            current.decide(None, "", "", 7),
            Ok(Change::Nothing)
        ));
        for forced in [6, 8] {
            let Ok(Change::Rotate(new)) = current.decide(None, "", "", forced) else {
                panic!("no rotation");
            };
            let root =
                RootAuthority::from_pem(new.cert_pem.as_bytes(), new.key_pem.as_bytes(), NOW);
            assert_ne!(root.unwrap().issuer_info(), current.root.issuer_info());
            assert_ne!(new.cross_signed_pem, new.cert_pem);
        }
    }

    #[test]
    fn the_present_root_aborts_a_rotation_and_its_target_continues_it() {
        let (current, target, other) = (CurrentRoot::new(), generated(), generated());
        let spaced = format!("{}\n", current.root.cert_pem());
        let aborted = current.decide(Some(&target), &spaced, &current.key, 8);
        assert!(matches!(aborted, Ok(Change::KeepRoot { .. })));
        let continued = current.decide(Some(&target), target.cert_pem(), &target.key_pem(), 7);
        assert!(matches!(continued, Ok(Change::Continue { .. })));
        let replaced = current.decide(Some(&target), other.cert_pem(), &other.key_pem(), 7);
        assert!(matches!(replaced, Ok(Change::Rotate(_))));
    }

    /// Returns the decision when an external CA holds the current root's key.
    fn decide_with_external_ca(
        root: &RootAuthority,
        cert: &str,
        key: &str,
    ) -> Result<Change, String> {
        let current = CurrentCa {
            cert_pem: root.cert_pem().as_bytes(),
            key_pem: b"",
            issuer_chain_pem: b"",
            target_pem: None,
            forced: 0,
        };
        let wanted = RequestedCa::read(cert.as_bytes(), key.as_bytes(), 1);
        wanted
            .and_then(|wanted| decide_change(&current, &wanted, NOW))
            .map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn without_the_present_key_its_external_ca_cross_signs() {
        let (root, other) = (generated(), generated());
        let external = decide_with_external_ca(&root, other.cert_pem(), "");
        assert!(matches!(external, Ok(Change::Rotate(new)) if new.cross_signed_pem.is_empty()));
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
        let (current, target) = (CurrentRoot::new(), generated());
        let key_of = |change| match change {
            Ok(Change::KeepRoot { key_pem, .. } | Change::Continue { key_pem }) => key_pem,
            _ => panic!("something else"),
        };
        let handed = current.decide(Some(&target), current.root.cert_pem(), "", 7);
        assert!(key_of(handed).is_empty());
        let handed = current.decide(Some(&target), target.cert_pem(), "", 7);
        assert!(key_of(handed).is_empty());
        let given = decide_with_external_ca(&current.root, current.root.cert_pem(), &current.key);
        assert_eq!(
            *key_of(given.map_err(|_| ChangeRefusal::KeyAlone)),
            *current.key
        );
        let Ok(Change::Rotate(new)) = current.decide(None, target.cert_pem(), "", 7) else {
            panic!("no rotation");
        };
        assert!(new.key_pem.is_empty());
        assert_eq!(new.cert_pem, target.cert_pem());
    }

    #[test]
    fn a_root_with_path_length_0_is_replaced_without_a_cross_signature() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = crate::test_roots::foreign_params(Duration::from_secs(2 * 365 * 86_400));
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
        let cert = params.self_signed(&key).unwrap().pem();
        for key in [key.serialize_pem(), String::new()] {
            let current = CurrentCa {
                cert_pem: cert.as_bytes(),
                key_pem: key.as_bytes(),
                issuer_chain_pem: b"",
                target_pem: None,
                forced: 0,
            };
            let wanted = RequestedCa::read(b"", b"", 1).unwrap();
            let change = decide_change(&current, &wanted, NOW);
            assert!(matches!(change, Ok(Change::Rotate(new)) if new.cross_signed_pem.is_empty()));
        }
    }
}
