//! Decides whether a CA can sign node certificates, regardless of how it is installed.
//!
//! [`judge`] checks each certificate in the CA's chain against what each verifier requires. It then
//! signs a trial certificate for each role, and verifies it as a node would. Loading a CA doesn't
//! involve this check, so an installed CA still loads even if it would fail the check.

mod problem;
mod rules;

use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use crate::x509::validity::{CaKind, CaValidity};
use crate::{
    CaChain, CertificateExpiry, Csr, NodeCa, NodeCredentials, NodeKey, NodeProfile, Role,
    RootAuthority, Serial, Signer, TrustBundle,
};

pub use problem::Problem;

/// A program that verifies node certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verifier {
    /// Waxseal.
    Waxseal,
    /// A stock Docker Engine from 20.10 to 28, as a worker.
    Docker,
    /// `openssl verify` with its default settings, for both sides of a TLS connection.
    OpenSsl,
}

/// The reasons that verifiers would reject a CA's certificates. Empty if they all accept them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The objections, starting with those to the signing certificate.
    pub objections: Vec<Objection>,
}

/// One property of one certificate that some verifiers reject.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{certificate} {problem}")]
pub struct Objection {
    /// Names the certificate, such as `the root CA certificate "CN=example"`.
    pub certificate: String,
    /// The property, and how to fix it.
    pub problem: Problem,
    rejected_by: &'static [Verifier],
}

impl Verifier {
    /// Every verifier.
    pub const ALL: &[Verifier] = &[Verifier::Waxseal, Verifier::Docker, Verifier::OpenSsl];

    /// Returns the name that operators know.
    pub fn name(self) -> &'static str {
        match self {
            Verifier::Waxseal => "Waxseal",
            Verifier::Docker => "stock Docker Engines",
            Verifier::OpenSsl => "OpenSSL",
        }
    }
}

impl Verdict {
    /// Returns the objections that make this verifier reject the CA.
    pub fn against(&self, verifier: Verifier) -> impl Iterator<Item = &Objection> {
        self.objections
            .iter()
            .filter(move |objection| objection.is_from(verifier))
    }

    /// Checks that a verifier accepts the CA.
    ///
    /// # Errors
    /// Returns the verifier's first objection.
    pub fn require(&self, verifier: Verifier) -> Result<(), Objection> {
        self.against(verifier).next().cloned().map_or(Ok(()), Err)
    }

    /// Checks that every kind of node that accepts the `new` CA also accepts its chain through a
    /// cross-signed root. `self` is the verdict on that chain. The chain length limit already
    /// reserves a slot for the cross-signed root.
    pub(crate) fn allows_cross_signature(&self, new: &Verdict) -> Result<(), Objection> {
        let nodes = [Verifier::Waxseal, Verifier::Docker].into_iter();
        let accepting = nodes.filter(|node| new.require(*node).is_ok());
        let mut objections = accepting.flat_map(|node| self.against(node));
        let objection = objections.find(|it| it.problem != Problem::TooLong);
        objection.cloned().map_or(Ok(()), Err)
    }

    /// Judges certificates that the caller has already parsed successfully, with the root last.
    pub(crate) fn from_ders<'a>(
        ders: impl IntoIterator<Item = &'a [u8]>,
        now: OffsetDateTime,
    ) -> Verdict {
        let parsed = ders.into_iter().flat_map(X509Certificate::from_der);
        let chain: Vec<_> = parsed.map(|(_, certificate)| certificate).collect();
        let mut objections = Vec::new();
        for (position, certificate) in chain.iter().enumerate() {
            let found = rules::check(&chain, position, now).into_iter();
            objections.extend(found.map(|(problem, rejected_by)| Objection {
                certificate: describe(certificate),
                problem,
                rejected_by,
            }));
        }
        Verdict { objections }
    }
}

impl Objection {
    /// Returns true if this is a reason for the verifier to reject the CA.
    pub fn is_from(&self, verifier: Verifier) -> bool {
        self.rejected_by.contains(&verifier)
    }

    fn unusable(certificate: impl ToString, error: impl ToString) -> Objection {
        Objection {
            certificate: certificate.to_string(),
            problem: Problem::Unusable(error.to_string()),
            rejected_by: &[Verifier::Waxseal],
        }
    }
}

/// Judges a CA. `cert_pem` has the signing certificate, any other intermediates, and then the root.
/// `key_pem` is the signing key in PKCS#8 format. If it's empty, as for an external CA, no trial
/// certificates are signed.
pub fn judge(cert_pem: &[u8], key_pem: &[u8], now: OffsetDateTime) -> Verdict {
    match parse(cert_pem, key_pem) {
        Ok(ca) => ca.verdict(now),
        Err(objection) => Verdict {
            objections: vec![objection],
        },
    }
}

fn parse(cert_pem: &[u8], key_pem: &[u8]) -> Result<NodeCa, Objection> {
    Ok(NodeCa {
        chain: CaChain::from_pem(cert_pem).map_err(|error| Objection::unusable("the CA", error))?,
        signer: Signer::from_stored(key_pem),
    })
}

impl CaChain {
    /// Judges the certificates, without signing anything.
    pub fn verdict(&self, now: OffsetDateTime) -> Verdict {
        let all = self.intermediates().iter().chain([self.root()]);
        Verdict::from_ders(all.map(|certificate| &*certificate.der), now)
    }
}

impl NodeCa {
    /// Judges the certificates and, if the cluster has the key, signs trial certificates.
    pub fn verdict(&self, now: OffsetDateTime) -> Verdict {
        let mut verdict = self.chain.verdict(now);
        if matches!(self.signer, Signer::Local(_)) && verdict.require(Verifier::Waxseal).is_ok() {
            let loaded = self.load(now).map_err(|error| error.to_string());
            let tried = loaded.and_then(|root| root.sign_trials(None, root.trust(), now));
            verdict
                .objections
                .extend(tried.err().map(|error| self.unusable(error)));
        }
        verdict
    }

    fn unusable(&self, error: impl ToString) -> Objection {
        Objection::unusable(&self.chain.signer().validity, error)
    }
}

fn describe(certificate: &X509Certificate<'_>) -> String {
    let is_root = certificate.subject().as_raw() == certificate.issuer().as_raw();
    let kind = if is_root {
        CaKind::Root
    } else {
        CaKind::Intermediate
    };
    CaValidity::new(kind, certificate).to_string()
}

impl RootAuthority {
    /// Loads a root, or an intermediate with its chain, that is new to the cluster.
    ///
    /// # Errors
    /// Returns the first reason that Waxseal nodes can't use this CA. See [`judge`].
    pub fn import(cert_pem: &[u8], key_pem: &[u8], now: OffsetDateTime) -> Result<Self, Objection> {
        let ca = parse(cert_pem, key_pem)?;
        ca.verdict(now).require(Verifier::Waxseal)?;
        // Join tokens may already pin the root's exact bytes, so don't load the normalized chain.
        Self::load(cert_pem, ca.chain.has_intermediate(), key_pem, now)
            .map_err(|error| ca.unusable(error))
    }

    /// Signs a certificate for each role, and checks it like a node that has these roots.
    pub(crate) fn sign_trials(
        &self,
        cross_signed_pem: Option<&str>,
        trust: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<(), String> {
        let sign = |role| -> Result<(), Box<dyn std::error::Error>> {
            let key = NodeKey::generate()?;
            let profile = NodeProfile {
                cluster_id: "trial".to_owned(),
                node_id: "trial".to_owned(),
                role,
                expiry: CertificateExpiry::DEFAULT,
            };
            let csr = Csr::parse(key.csr_pem()?.as_bytes())?;
            let leaf = self.issue(&profile, &csr, Serial::from_bytes(&[1])?, now)?;
            let chain = leaf.pem + self.issuer_chain_pem() + cross_signed_pem.unwrap_or_default();
            NodeCredentials::new(chain.as_bytes(), key, trust, now)?;
            Ok(())
        };
        self.key
            .check_can_sign()
            .map_err(|error| error.to_string())?;
        let mut roles = [Role::Manager, Role::Worker].into_iter();
        roles.try_for_each(sign).map_err(|error| error.to_string())
    }
}
