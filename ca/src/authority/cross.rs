//! Cross-signing, in which the old root issues a second certificate for the new root.
//!
//! This certificate lets nodes that trust only the old root accept leaves from the new root. It
//! also lets a node that missed a rotation discover the current root.

use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::X509Extension;
use x509_parser::oid_registry::{
    OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER, OID_X509_EXT_EXTENDED_KEY_USAGE,
};
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Version;

use crate::authority::{RootAuthority, authority_key_id};
use crate::x509::pem;
use crate::x509::root::TrustBundle;

/// An error from cross-signing a root.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CrossSignError {
    /// The new root contains more than one certificate.
    #[error("the new root contains several certificates; provide exactly one")]
    SeveralCertificates,
    /// Both roots have the same key. Go rejects chains in which two certificates share a key.
    #[error("the new root has the same key as the current root; generate a new key")]
    SameKey,
    /// The signing root isn't currently valid.
    #[error("the current root certificate is expired or not yet valid; correct this host's clock")]
    RootNotValid,
    /// Encoding or signing failed, or the result doesn't match the root.
    #[error("failed to cross-sign the new root; please report this as a bug")]
    Signing,
}

impl RootAuthority {
    /// Returns `root`'s certificate as a PEM block, reissued by this root. The serial number,
    /// subject, key, validity, and extensions are preserved. The authorityKeyIdentifier is always
    /// set because `openssl` otherwise assumes that a matching issuer and subject mean self-signed.
    ///
    /// # Errors
    /// See [`CrossSignError`].
    pub fn cross_sign(
        &self,
        root: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<String, CrossSignError> {
        Ok(pem::write("CERTIFICATE", &self.cross_sign_der(root, now)?).to_string())
    }

    pub(super) fn cross_sign_der(
        &self,
        root: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<Vec<u8>, CrossSignError> {
        if !self.is_valid(now) {
            return Err(CrossSignError::RootNotValid);
        }
        let der = root
            .only_root()
            .ok_or(CrossSignError::SeveralCertificates)?;
        let Ok(([], certificate)) = X509Certificate::from_der(der) else {
            return Err(CrossSignError::Signing);
        };
        if certificate.public_key().raw == self.issuer_info().public_key_der {
            return Err(CrossSignError::SameKey);
        }
        let signer = self.signer();
        let draft = signer.draft_cross_signed(&certificate);
        let signed = draft.and_then(|draft| signer.sign(&draft));
        let signed = signed.ok_or(CrossSignError::Signing)?;
        self.check_cross_signed(&certificate, &signed)?;
        Ok(signed)
    }

    /// Parses the result as a relying party would and compares it with the original root.
    fn check_cross_signed(
        &self,
        root: &X509Certificate<'_>,
        der: &[u8],
    ) -> Result<(), CrossSignError> {
        let Ok(([], cross)) = X509Certificate::from_der(der) else {
            return Err(CrossSignError::Signing);
        };
        let same = cross.version() == X509Version::V3
            && cross.tbs_certificate.raw_serial() == root.tbs_certificate.raw_serial()
            && cross.subject().as_raw() == root.subject().as_raw()
            && cross.public_key().raw == root.public_key().raw
            && cross.validity() == root.validity()
            && copied_extensions(&cross)
                .map(parts)
                .eq(copied_extensions(root).map(parts));
        let issued = cross.issuer().as_raw() == self.issuer_info().subject_der
            && authority_key_id(&cross) == Some(self.subject_key_id())
            && self.verify(&cross).is_ok();
        if same && issued {
            Ok(())
        } else {
            Err(CrossSignError::Signing)
        }
    }
}

/// Returns all extensions except authorityKeyIdentifier, which identifies the issuer's key, and
/// extKeyUsage, which in an intermediate would restrict the certificates that it issues.
fn copied_extensions<'a>(
    certificate: &'a X509Certificate<'a>,
) -> impl Iterator<Item = &'a X509Extension<'a>> + 'a {
    certificate.extensions().iter().filter(|extension| {
        extension.oid != OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER
            && extension.oid != OID_X509_EXT_EXTENDED_KEY_USAGE
    })
}

fn parts<'a>(extension: &'a X509Extension<'a>) -> (&'a [u8], bool, &'a [u8]) {
    (
        extension.oid.as_bytes(),
        extension.critical,
        extension.value,
    )
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, time::Duration};

    use rcgen::{CustomExtension, KeyPair};

    use super::*;
    use crate::node::chain::{ChainError, Purpose, chain_from_pem, verify_chain};
    use crate::node::role::Role;
    use crate::test_roots::{NOW, foreign_params, foreign_root, leaf, profile};

    const DAY: Duration = Duration::from_hours(24);

    fn generated() -> RootAuthority {
        RootAuthority::generate(NOW).unwrap()
    }

    #[test]
    fn the_same_key_a_bundle_or_an_expired_root_is_refused() {
        let old = generated();
        assert_eq!(
            old.cross_sign(old.trust(), NOW),
            Err(CrossSignError::SameKey)
        );
        let new = generated();
        let both = format!("{}{}", new.cert_pem(), old.cert_pem());
        let both = TrustBundle::from_pem(both.as_bytes(), NOW).unwrap();
        assert_eq!(
            old.cross_sign(&both, NOW),
            Err(CrossSignError::SeveralCertificates)
        );
        let short = foreign_root(DAY);
        assert_eq!(
            short.cross_sign(new.trust(), NOW + 2 * DAY),
            Err(CrossSignError::RootNotValid)
        );
    }

    #[test]
    fn a_cross_signed_root_differs_only_in_its_issuer() {
        let old = generated();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let mut params = foreign_params(DAY);
        params.custom_extensions = vec![CustomExtension::from_oid_content(
            &[2, 16, 840, 1, 113_730, 1, 13],
            vec![0x16, 2, b'h', b'i'],
        )];
        let pem = params.self_signed(&key).unwrap().pem();
        let new = TrustBundle::from_pem(pem.as_bytes(), NOW).unwrap();
        let cross = old.cross_sign(&new, NOW).unwrap();
        let cross = chain_from_pem(cross.as_bytes()).unwrap();
        let (_, cross) = X509Certificate::from_der(&cross[0]).unwrap();
        let (_, root) = X509Certificate::from_der(new.only_root().unwrap()).unwrap();
        assert_eq!(cross.tbs_certificate.subject, root.tbs_certificate.subject);
        assert_eq!(cross.raw_serial(), root.raw_serial());
        assert_eq!(
            copied_extensions(&cross).count(),
            copied_extensions(&root).count()
        );
        assert_eq!(cross.extensions().len(), root.extensions().len() + 1);
        assert_eq!(authority_key_id(&cross), Some(old.subject_key_id()));
    }

    #[test]
    fn nodes_that_only_trust_the_old_root_accept_leaves_of_the_new_one() {
        let (old, new) = (generated(), generated());
        let cross = old.cross_sign(new.trust(), NOW).unwrap();
        for role in [Role::Worker, Role::Manager] {
            let (issued, _) = leaf(&new, &profile("n", role), NOW);
            let chain = chain_from_pem(format!("{}{cross}", issued.pem).as_bytes()).unwrap();
            // A verifier's clock may be off by as much as the certificate is backdated.
            for minutes in [-50, 0, 50] {
                let now = NOW + time::Duration::minutes(minutes);
                for (trust, known) in [(&old, "old"), (&new, "new")] {
                    let verified = verify_chain(&chain, trust.trust(), now, Purpose::Client);
                    let verified = verified.unwrap_or_else(|error| panic!("{known}: {error}"));
                    assert_eq!(&verified.issuer, new.issuer_info(), "{known}");
                }
            }
            let alone = verify_chain(&chain[..1], old.trust(), NOW, Purpose::Client);
            assert_matches!(
                alone,
                Err(ChainError::BadSignature | ChainError::UnknownIssuer)
            );
        }
    }
}
