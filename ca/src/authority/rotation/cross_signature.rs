//! Decides whether the current root can cross-sign a new root, and keeps the reason if it can't.

use time::OffsetDateTime;

use crate::authority::ca_chain::{NodeCa, Signer};
use crate::authority::cfssl::cross_sign_request;
use crate::x509::pem;
use crate::{CrossSignError, Objection, TrustBundle, TrustError, Verdict};

/// The current root's signature on a new root. It lets nodes that trust only the current root
/// accept the new CA's certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CrossSignature {
    /// The new root as the current root signed it, in a single PEM block.
    Signed(String),
    /// The signature hasn't been requested yet. A preview never asks an external CA for one, and
    /// assumes that the CA would sign.
    Pending,
    /// There is no signature, so the rotation *announces* the new root: nodes must trust both roots
    /// before any of them renews. [`NoCrossSignature::ExternalCa`] describes the only exception.
    Unavailable(NoCrossSignature),
}

/// The reason that the current root can't cross-sign the new one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoCrossSignature {
    /// The current root has expired, or isn't valid for another reason.
    #[error("the current root is not valid: {0}")]
    InvalidRoot(TrustError),
    /// An intermediate signs, so the cluster doesn't have the current root's key.
    #[error("the current root's key is offline, because an intermediate signs")]
    OfflineKey,
    /// The current root doesn't allow CAs below it.
    #[error("the current root has a path length of 0, so it can't sign another CA")]
    PathLength,
    /// Nodes that accept the new CA would reject its chain through the current root.
    #[error("nodes would reject a chain through the current root, because {0}")]
    Rejected(Objection),
    /// An external CA has the current root's key. It signs only a certificate request, and creating
    /// that request requires the new root's key.
    #[error(
        "the external CA needs a request that is signed with the new root's key, which is offline \
         or in another external CA"
    )]
    NoRequest,
    /// The external CA is down or rejected the request. Contains the cause. A rotation that doesn't
    /// specify a CA is rejected instead of announced, so that it doesn't overrule the external CA.
    #[error("the external CA can't cross-sign the new root: {0}")]
    ExternalCa(String),
    /// An earlier rotation announced this root, and certificates may depend on it staying trusted.
    #[error("the new root was already announced to the nodes")]
    AlreadyAnnounced,
    /// Signing the new root or its request failed. Contains the cause.
    #[error("signing failed: {0}")]
    Signing(String),
}

/// The result that a manager can produce without calling an external CA.
pub(super) enum Attempt {
    /// The cross-signed root as PEM.
    Signed(String),
    /// See [`super::UnsignedRoot::request`].
    AskExternalCa(Option<String>),
}

impl CrossSignature {
    /// Returns the cross-signed root as the cluster stores it. Nodes treat a root without one as
    /// announced.
    pub fn stored_pem(&self) -> &str {
        match self {
            CrossSignature::Signed(pem) => pem,
            CrossSignature::Pending | CrossSignature::Unavailable(_) => "",
        }
    }
}

/// Cross-signs the root of `new` with `old`. `trust` is the root of `old`.
pub(super) fn attempt(
    old: &NodeCa,
    trust: &TrustBundle,
    new: &NodeCa,
    now: OffsetDateTime,
) -> Result<Attempt, NoCrossSignature> {
    if old.chain.has_intermediate() {
        return Err(NoCrossSignature::OfflineKey);
    }
    if !trust.allows_subordinate_cas() {
        return Err(NoCrossSignature::PathLength);
    }
    if old.chain.root().validity.key == new.chain.root().validity.key {
        return Err(failed(CrossSignError::SameKey));
    }
    match (&old.signer, &new.signer) {
        (Signer::Local(_), _) => sign(old, trust, new, now).map(Attempt::Signed),
        _ if new.chain.has_intermediate() => Err(NoCrossSignature::NoRequest),
        (_, Signer::External) => Err(NoCrossSignature::NoRequest),
        (_, Signer::Assumed) => Ok(Attempt::AskExternalCa(None)),
        (_, Signer::Local(_)) => {
            let csr = new.load(now).map_err(failed)?.csr_pem().map_err(failed)?;
            let request = cross_sign_request(&csr, new.chain.root_pem().as_bytes(), now);
            Ok(Attempt::AskExternalCa(Some(request.map_err(failed)?)))
        }
    }
}

fn sign(
    old: &NodeCa,
    trust: &TrustBundle,
    new: &NodeCa,
    now: OffsetDateTime,
) -> Result<String, NoCrossSignature> {
    // 1. Sign the new root.
    let root = TrustBundle::from_pem(new.chain.root_pem().as_bytes(), now).map_err(failed)?;
    let authority = old.load(now).map_err(failed)?;
    let der = authority.cross_sign_der(&root, now).map_err(failed)?;
    // 2. Judge the longer chain, as nodes that trust only the old root see it.
    let below = new.chain.intermediates().iter().map(|it| &*it.der);
    let longer = Verdict::from_ders(below.chain([&der[..], &old.chain.root().der[..]]), now);
    (longer.allows_cross_signature(&new.chain.verdict(now))).map_err(NoCrossSignature::Rejected)?;
    // 3. Verify real certificates with that chain, if the cluster can sign them.
    let pem = pem::write("CERTIFICATE", &der).to_string();
    if let Signer::Local(_) = new.signer {
        let authority = new.load(now).map_err(failed)?;
        authority
            .sign_trials(Some(&pem), trust, now)
            .map_err(failed)?;
    }
    Ok(pem)
}

fn failed(cause: impl ToString) -> NoCrossSignature {
    NoCrossSignature::Signing(cause.to_string())
}
