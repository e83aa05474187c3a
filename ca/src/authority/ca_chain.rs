//! A CA's parsed certificates, and who signs with its key. Nothing here verifies a chain, which is
//! the job of [`super::verdict`].

use rustls::pki_types::CertificateDer;
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use zeroize::Zeroizing;

use super::{key_id, subject_key_id};
use crate::import::{self, ImportError};
use crate::x509::root::may_sign_certificates;
use crate::{CaKind, CaValidity, IssuerInfo, RootAuthority, RootAuthorityError, chain_to_pem};

/// A CA for node certificates.
#[derive(Clone)]
pub struct NodeCa {
    /// The CA's certificates.
    pub chain: CaChain,
    /// The holder of the key for the chain's first certificate.
    pub signer: Signer,
}

/// The holder of a CA's private key.
#[derive(Clone)]
pub enum Signer {
    /// The cluster has this key, in PKCS#8 PEM format.
    Local(Zeroizing<Vec<u8>>),
    /// Only an external CA has the key.
    External,
    /// The operator hasn't provided a usable key. Such a CA can be previewed, but not installed.
    Assumed,
}

/// A CA's certificate chain. It starts with the issuer of node certificates and ends with the root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaChain {
    intermediates: Vec<CaCertificate>,
    root: CaCertificate,
    /// One block per certificate.
    pem: String,
    /// Offset of the root's block in `pem`.
    root_start: usize,
}

/// One certificate in a [`CaChain`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaCertificate {
    pub(super) der: Vec<u8>,
    /// The authorityKeyIdentifier for the certificates that this one issues.
    pub(super) key_id: Vec<u8>,
    pub(super) may_sign: bool,
    /// The subject and public key.
    pub info: IssuerInfo,
    /// The name, key digest, and dates.
    pub validity: CaValidity,
}

impl Signer {
    /// Reads a stored key, which is empty if only an external CA has it.
    pub fn from_stored(key_pem: &[u8]) -> Signer {
        match key_pem {
            [] => Signer::External,
            key => Signer::Local(Zeroizing::new(key.to_vec())),
        }
    }

    /// Returns the key as the cluster stores it. See [`Signer::from_stored`].
    pub fn stored_key(&self) -> &[u8] {
        match self {
            Signer::Local(key_pem) => key_pem,
            Signer::External | Signer::Assumed => &[],
        }
    }
}

impl NodeCa {
    /// Loads the CA for signing, from the same bytes that the cluster would store.
    pub(super) fn load(&self, now: OffsetDateTime) -> Result<RootAuthority, RootAuthorityError> {
        let (pem, key) = (self.chain.pem.as_bytes(), self.signer.stored_key());
        RootAuthority::load(pem, self.chain.has_intermediate(), key, now)
    }
}

impl From<&RootAuthority> for NodeCa {
    fn from(authority: &RootAuthority) -> NodeCa {
        NodeCa {
            chain: authority.chain.clone(),
            signer: Signer::from_stored(authority.key_pem().as_bytes()),
        }
    }
}

impl CaChain {
    /// Parses certificates that are already in order, even if they have expired.
    ///
    /// # Errors
    /// Fails if there is no certificate, or if any certificate is unreadable.
    pub fn from_pem(pem: &[u8]) -> Result<CaChain, ImportError> {
        CaChain::from_ders(&import::certificates(pem)?).ok_or(ImportError::Empty)
    }

    /// Returns `None` if there is no certificate, or if one is malformed.
    pub(super) fn from_ders(ders: &[CertificateDer<'_>]) -> Option<CaChain> {
        let (root, below) = ders.split_last()?;
        let intermediates = below.iter().map(|der| parse(CaKind::Intermediate, der));
        Some(CaChain {
            intermediates: intermediates.collect::<Option<_>>()?,
            root: parse(CaKind::Root, root)?,
            pem: chain_to_pem(ders),
            root_start: chain_to_pem(below).len(),
        })
    }

    /// Returns the certificate that signs node certificates.
    pub fn signer(&self) -> &CaCertificate {
        self.intermediates.first().unwrap_or(&self.root)
    }

    /// Returns the certificate that nodes trust.
    pub fn root(&self) -> &CaCertificate {
        &self.root
    }

    /// Returns the certificates below the root, starting with the signer.
    pub fn intermediates(&self) -> &[CaCertificate] {
        &self.intermediates
    }

    /// Returns true if an intermediate signs, which means that the root's key is offline.
    pub fn has_intermediate(&self) -> bool {
        !self.intermediates.is_empty()
    }

    /// Returns the name, key digest, and dates of every certificate, starting with the signer.
    pub fn validities(&self) -> impl Iterator<Item = &CaValidity> {
        let all = self.intermediates.iter().chain([&self.root]);
        all.map(|certificate| &certificate.validity)
    }

    /// Returns true if any certificate has expired.
    pub fn has_expired(&self, now: OffsetDateTime) -> bool {
        self.validities().any(|ca| ca.has_expired(now))
    }

    /// Returns true if both roots have the same subject and key, so that each verifies the other's
    /// certificates.
    pub fn extends(&self, other: &CaChain) -> bool {
        self.root.info == other.root.info
    }

    /// Returns one PEM block for each certificate.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the root's PEM block.
    pub fn root_pem(&self) -> &str {
        &self.pem[self.root_start..]
    }

    /// Returns the intermediates' PEM blocks.
    pub fn issuer_chain_pem(&self) -> &str {
        &self.pem[..self.root_start]
    }
}

fn parse(kind: CaKind, der: &[u8]) -> Option<CaCertificate> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    // If a certificate has no subjectKeyIdentifier, verifiers look it up by its subject.
    let derived = || key_id(&parsed.public_key().subject_public_key.data);
    Some(CaCertificate {
        der: der.to_vec(),
        key_id: subject_key_id(&parsed).unwrap_or_else(derived),
        may_sign: may_sign_certificates(&parsed),
        info: IssuerInfo::of(&parsed),
        validity: CaValidity::new(kind, &parsed),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_roots::NOW;

    #[test]
    fn a_chain_is_read_completely_or_not_at_all() {
        let [first, last] = [(); 2].map(|()| RootAuthority::generate(NOW).unwrap());
        let (first, last) = (first.cert_pem(), last.cert_pem());
        let broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        for pem in [
            ["", ""],
            ["x", ""],
            [broken, last],
            [first, broken],
            [first, &last[..100]],
        ] {
            assert!(
                CaChain::from_pem(pem.concat().as_bytes()).is_err(),
                "{pem:?}"
            );
        }
        let chain = CaChain::from_pem(format!("text\n{first}\n{last}text\n").as_bytes()).unwrap();
        assert_eq!((chain.issuer_chain_pem(), chain.root_pem()), (first, last));
    }
}
