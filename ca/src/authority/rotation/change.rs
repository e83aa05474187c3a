//! Decides whether a requested CA change starts, continues, or aborts a root rotation, or just
//! replaces the signing key.
//!
//! Any CA can replace any other. [`CrossSignature`] describes what happens if the current root
//! can't cross-sign the new one.

use time::OffsetDateTime;

use super::cross_signature::{self, Attempt, CrossSignature, NoCrossSignature};
use super::refusal::ChangeRefusal;
use crate::import::{self, ImportError, SigningPairError};
use crate::x509::root::{MIN_ROOT_LIFETIME, TrustBundle, TrustError};
use crate::{CaChain, IssuerInfo, NodeCa, RootAuthority, Signer, Verifier};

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
    /// The new CA's chain, from its signer to its root, if a rotation is in progress.
    pub target_pem: Option<&'a [u8]>,
    /// The counter value from the last forced rotation.
    pub forced: u64,
}

impl CurrentCa<'_> {
    /// Parses the current CA's chain and, if a rotation is in progress, the new CA's chain.
    ///
    /// # Errors
    /// Returns [`ChangeRefusal::UnreadableCurrent`].
    pub fn chains(&self) -> Result<(CaChain, Option<CaChain>), ChangeRefusal> {
        let parse = |pem: &[u8]| CaChain::from_pem(pem).map_err(ChangeRefusal::UnreadableCurrent);
        let current = parse(&[self.issuer_chain_pem, self.cert_pem].concat())?;
        Ok((current, self.target_pem.map(parse).transpose()?))
    }
}

/// The new CA that an operator specified for a rotation.
pub struct RequestedCa {
    /// `None` if the operator didn't specify a CA.
    ca: Option<NodeCa>,
    /// The reason that the given key is unusable. It is reported only if the certificate is valid.
    key_error: Option<ImportError>,
    forced: u64,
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
        let mut requested = RequestedCa {
            ca: None,
            key_error: None,
            forced,
        };
        let (pem, signer) = match (cert, key) {
            ([], []) => return Ok(requested),
            ([], _) => return Err(ChangeRefusal::KeyAlone),
            (_, []) => (
                import::chain_pem(cert).map_err(ChangeRefusal::Unreadable)?,
                Signer::External,
            ),
            _ => match import::signing_pair(cert, key) {
                Ok(pair) => (pair.cert_pem, Signer::from_stored(pair.key_pem.as_bytes())),
                Err(SigningPairError::Certificate(error)) => {
                    return Err(ChangeRefusal::InvalidRoot(error));
                }
                Err(SigningPairError::Key(error)) => {
                    requested.key_error = Some(error);
                    (
                        import::chain_pem(cert).map_err(ChangeRefusal::InvalidRoot)?,
                        Signer::Assumed,
                    )
                }
            },
        };
        let chain = CaChain::from_pem(pem.as_bytes()).map_err(ChangeRefusal::InvalidRoot)?;
        requested.ca = Some(NodeCa { chain, signer });
        Ok(requested)
    }

    /// Assumes that the operator will provide the missing key later. Use this only to preview a
    /// change.
    pub fn assume_key(mut self) -> RequestedCa {
        if let Some(NodeCa {
            signer: signer @ Signer::External,
            ..
        }) = &mut self.ca
        {
            *signer = Signer::Assumed;
        }
        self
    }

    /// Returns the CA that the operator specified, before any checks.
    pub fn ca(&self) -> Option<&NodeCa> {
        self.ca.as_ref()
    }

    /// Returns whether the request names a CA whose key an external CA holds.
    pub fn is_external(&self) -> bool {
        self.ca()
            .is_some_and(|ca| matches!(ca.signer, Signer::External))
    }

    /// Returns the normalized certificates, one PEM block each, or an empty string if none was
    /// given.
    pub fn cert_pem(&self) -> &str {
        self.ca().map_or("", |ca| ca.chain.pem())
    }

    /// Returns whether a key was given.
    pub fn has_key(&self) -> bool {
        self.key_error.is_some()
            || self
                .ca()
                .is_some_and(|ca| matches!(ca.signer, Signer::Local(_)))
    }

    /// Loads the requested root or intermediate, or generates a root if none was given.
    ///
    /// # Errors
    /// Returns a [`ChangeRefusal`] if the CA can't sign node certificates or expires too soon.
    pub fn authority(&self, now: OffsetDateTime) -> Result<RootAuthority, ChangeRefusal> {
        let new = self.check(now)?;
        check_lifetime(&new.chain, false, now)?;
        new.load(now).map_err(ChangeRefusal::Unsuitable)
    }

    /// Judges the requested CA, or generates a root if none was given.
    fn check(&self, now: OffsetDateTime) -> Result<NodeCa, ChangeRefusal> {
        let Some(ca) = &self.ca else {
            let generated = RootAuthority::generate(now).map_err(ChangeRefusal::Unsuitable)?;
            return Ok(NodeCa::from(&generated));
        };
        // For a plain root, the errors start like Docker Engine's.
        match TrustBundle::from_pem(ca.chain.pem().as_bytes(), now) {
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
        ca.verdict(now).require(Verifier::Waxseal)?;
        if let Some(error) = &self.key_error {
            return Err(ChangeRefusal::from_key_error(error));
        }
        if self.is_external() && ca.chain.has_intermediate() {
            return Err(ChangeRefusal::ExternalIntermediate);
        }
        Ok(ca.clone())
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
    /// Keep the current root and sign with this CA. Aborts any rotation in progress.
    KeepRoot(NodeCa),
    /// Continue the rotation in progress, which installs this chain, with this signer.
    Continue(NodeCa),
    /// Start a rotation, replacing any rotation in progress.
    Rotate(NewRoot),
    /// Ask the current root's external CA to cross-sign the new root, and then start a rotation.
    RotateOnceSigned(UnsignedRoot),
}

impl Change {
    /// Returns the CA that signs after this change, or `None` if nothing changes.
    pub fn ca(&self) -> Option<&NodeCa> {
        match self {
            Change::KeepRoot(ca) | Change::Continue(ca) => Some(ca),
            _ => Some(&self.new_root()?.ca),
        }
    }

    /// Returns the new root if this change starts a rotation.
    pub fn new_root(&self) -> Option<&NewRoot> {
        match self {
            Change::Rotate(new) | Change::RotateOnceSigned(UnsignedRoot { new, .. }) => Some(new),
            Change::Nothing | Change::KeepRoot(_) | Change::Continue(_) => None,
        }
    }

    /// Returns the chain of the CA that signs after this change, from the signer to the root.
    pub fn cert_pem(&self, current: &CurrentCa<'_>) -> Vec<u8> {
        match self.ca() {
            Some(ca) => ca.chain.pem().into(),
            None => [current.issuer_chain_pem, current.cert_pem].concat(),
        }
    }
}

/// The CA that a rotation installs.
pub struct NewRoot {
    /// The new CA.
    pub ca: NodeCa,
    /// How nodes that trust only the current root come to accept the new CA.
    pub cross_signature: CrossSignature,
}

impl NewRoot {
    /// Returns the root alone.
    pub fn root_pem(&self) -> &str {
        self.ca.chain.root_pem()
    }

    /// Returns the intermediates, starting with the signer. Empty if the root signs directly.
    pub fn issuer_chain_pem(&self) -> &str {
        self.ca.chain.issuer_chain_pem()
    }
}

impl From<&RootAuthority> for NewRoot {
    fn from(authority: &RootAuthority) -> NewRoot {
        NewRoot {
            ca: authority.into(),
            cross_signature: CrossSignature::Pending,
        }
    }
}

/// A new root that an external CA has yet to cross-sign.
pub struct UnsignedRoot {
    /// The new root, whose signature is [`CrossSignature::Pending`].
    pub new: NewRoot,
    /// The body of the request to the external CA. `None` if the signer is [`Signer::Assumed`].
    pub request: Option<String>,
    /// The subject and key that the cross-signed certificate must have.
    pub info: IssuerInfo,
}

impl UnsignedRoot {
    /// Adds the external CA's response. The caller must have already checked the certificate.
    pub fn signed(self, cross_signature: CrossSignature) -> NewRoot {
        NewRoot {
            cross_signature,
            ..self.new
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
    if wanted.ca.is_none() && wanted.forced == current.forced {
        return Ok(Change::Nothing);
    }
    let (chain, target) = current.chains()?;
    let old = NodeCa {
        chain,
        signer: Signer::from_stored(current.key_pem),
    };
    let trust = TrustBundle::from_pem(current.cert_pem, now);
    // 1. A routine rotation must not take the cluster out of the operator's PKI.
    let has_intermediate = target
        .iter()
        .chain([&old.chain])
        .any(CaChain::has_intermediate);
    let has_expired = matches!(trust, Err(TrustError::Expired { .. }));
    if wanted.ca.is_none() && has_intermediate && !has_expired {
        return Err(ChangeRefusal::RootIsOffline);
    }
    // 2. Check that the CA is usable.
    let ca = wanted.check(now)?;
    let keeps_root = ca.chain.root() == old.chain.root();
    check_lifetime(&ca.chain, keeps_root, now)?;
    // 3. A CA with the current root only changes the signer, and aborts any rotation in progress.
    if keeps_root {
        return Ok(Change::KeepRoot(ca));
    }
    // 4. Requesting the target of the rotation in progress continues that rotation.
    if target.as_ref() == Some(&ca.chain) {
        return Ok(Change::Continue(ca));
    }
    // 5. The managers tell from a certificate's issuer key whether its node has renewed.
    let (before, after) = (&old.chain.signer().info, &ca.chain.signer().info);
    if trust.is_ok() && before != after && before.public_key_der == after.public_key_der {
        return Err(ChangeRefusal::SameKey);
    }
    // 6. Cross-sign the new root if possible.
    let trust = trust.map_err(NoCrossSignature::InvalidRoot);
    let cross_signature = match trust.and_then(|it| cross_signature::attempt(&old, &it, &ca, now)) {
        Ok(Attempt::Signed(pem)) => CrossSignature::Signed(pem),
        Err(reason) => CrossSignature::Unavailable(reason),
        Ok(Attempt::AskExternalCa(request)) => {
            return Ok(Change::RotateOnceSigned(UnsignedRoot {
                request,
                info: ca.chain.root().info.clone(),
                new: NewRoot {
                    ca,
                    cross_signature: CrossSignature::Pending,
                },
            }));
        }
    };
    Ok(Change::Rotate(NewRoot {
        ca,
        cross_signature,
    }))
}

/// A trusted root may stay until it expires if only the intermediates below it change.
fn check_lifetime(
    chain: &CaChain,
    keeps_root: bool,
    now: OffsetDateTime,
) -> Result<(), ChangeRefusal> {
    let root = Some(chain.root()).filter(|it| it.validity.not_after < now + MIN_ROOT_LIFETIME);
    if root.is_some() && !chain.has_intermediate() {
        return Err(ChangeRefusal::ExpiresTooSoon);
    }
    let mut intermediates = chain.intermediates().iter();
    let short = intermediates.find(|it| it.validity.not_after < now + MIN_INTERMEDIATE_LIFETIME);
    match root.filter(|_| !keeps_root).or(short) {
        Some(ca) => Err(ChangeRefusal::ChainExpiresTooSoon(Box::new(
            ca.validity.clone(),
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, time::Duration};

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
            let mut params = foreign_params(Duration::from_hours(3_000 * 24));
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
        let short = foreign_root(Duration::from_hours(24));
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
        let mut params = crate::test_roots::foreign_params(Duration::from_hours(2 * 365 * 24));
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
            assert_ne!(
                new.ca.load(NOW).unwrap().issuer_info(),
                current.root.issuer_info()
            );
            assert_matches!(&new.cross_signature, CrossSignature::Signed(pem) if pem != new.root_pem());
        }
    }

    #[test]
    fn the_present_root_aborts_a_rotation_and_its_target_continues_it() {
        let (current, target, other) = (CurrentRoot::new(), generated(), generated());
        let spaced = format!("{}\n", current.root.cert_pem());
        let aborted = current.decide(Some(&target), &spaced, &current.key, 8);
        assert!(matches!(aborted, Ok(Change::KeepRoot(_))));
        let continued = current.decide(Some(&target), target.cert_pem(), &target.key_pem(), 7);
        assert!(matches!(continued, Ok(Change::Continue(_))));
        let replaced = current.decide(Some(&target), other.cert_pem(), &other.key_pem(), 7);
        assert!(matches!(replaced, Ok(Change::Rotate(_))));
    }

    fn reason(change: Change) -> NoCrossSignature {
        match change {
            Change::Rotate(NewRoot {
                cross_signature: CrossSignature::Unavailable(reason),
                ..
            }) => reason,
            _ => panic!("not a rotation without a cross-signature"),
        }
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
        assert_eq!(reason(external.unwrap()), NoCrossSignature::NoRequest);
        for (cert, key) in [
            ("", String::new()),
            (other.cert_pem(), other.key_pem().to_string()),
        ] {
            let Ok(Change::RotateOnceSigned(new)) = decide_with_external_ca(&root, cert, &key)
            else {
                panic!("no request");
            };
            let request: serde_json::Value =
                serde_json::from_str(new.request.as_ref().unwrap()).unwrap();
            assert_eq!(request["profile"], "CA");
            let csr = request["certificate_request"].as_str().unwrap();
            let csr = crate::x509::csr::Csr::parse(csr.as_bytes()).unwrap();
            assert_eq!(csr.spki_der(), new.info.public_key_der);
            let signed = new.signed(CrossSignature::Signed("cross".to_owned()));
            assert!(
                signed
                    .ca
                    .signer
                    .stored_key()
                    .starts_with(b"-----BEGIN PRIVATE KEY-----")
            );
            assert_eq!(signed.cross_signature.stored_pem(), "cross");
        }
    }

    #[test]
    fn a_root_key_can_move_to_an_external_ca_and_back() {
        let (current, target) = (CurrentRoot::new(), generated());
        let key_of = |change| match change {
            Ok(Change::KeepRoot(ca) | Change::Continue(ca)) => ca.signer.stored_key().to_vec(),
            _ => panic!("something else"),
        };
        let handed = current.decide(Some(&target), current.root.cert_pem(), "", 7);
        assert!(key_of(handed).is_empty());
        let handed = current.decide(Some(&target), target.cert_pem(), "", 7);
        assert!(key_of(handed).is_empty());
        let given = decide_with_external_ca(&current.root, current.root.cert_pem(), &current.key);
        assert_eq!(
            key_of(given.map_err(|_| ChangeRefusal::KeyAlone)),
            current.key.as_bytes()
        );
        let Ok(Change::Rotate(new)) = current.decide(None, target.cert_pem(), "", 7) else {
            panic!("no rotation");
        };
        assert!(matches!(new.ca.signer, Signer::External));
        assert_eq!(new.ca.chain.pem(), target.cert_pem());
    }

    /// Returns the decision on a routine rotation away from a root with these properties.
    fn replace(edit: fn(&mut rcgen::CertificateParams), has_key: bool) -> Change {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = foreign_params(Duration::from_hours(2 * 365 * 24));
        edit(&mut params);
        let (cert, key) = (params.self_signed(&key).unwrap().pem(), key.serialize_pem());
        let current = CurrentCa {
            cert_pem: cert.as_bytes(),
            key_pem: if has_key { key.as_bytes() } else { b"" },
            issuer_chain_pem: b"",
            target_pem: None,
            forced: 0,
        };
        decide_change(&current, &RequestedCa::read(b"", b"", 1).unwrap(), NOW).unwrap()
    }

    #[test]
    fn a_root_that_cannot_cross_sign_is_replaced_and_the_reason_is_kept() {
        for has_key in [true, false] {
            let limited = replace(
                |it| it.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0)),
                has_key,
            );
            assert_eq!(reason(limited), NoCrossSignature::PathLength);
            let expired = replace(|it| it.not_after = NOW - time::Duration::SECOND, has_key);
            assert_matches!(
                reason(expired),
                NoCrossSignature::InvalidRoot(TrustError::Expired { .. })
            );
        }
        let for_clients = replace(
            |it| it.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth],
            true,
        );
        assert_matches!(
            reason(for_clients),
            NoCrossSignature::Rejected(it) if it.problem == crate::Problem::ExtendedKeyUsage
        );
    }
}
