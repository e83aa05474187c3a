//! The operator's own CA.

use std::fs;

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};
use time::Duration;
use waxseal_ca::{Clock, SystemClock};

use super::step::Authority;
use crate::ROOT;

/// Longer than any schedule lasts.
const LIFETIME: Duration = Duration::days(20 * 365);

pub(super) struct Issuer {
    authority: Authority,
    /// Signs the intermediates.
    offline_root: CertifiedIssuer<'static, KeyPair>,
    issued: u32,
}

impl Issuer {
    pub(super) fn new(authority: Authority) -> Result<Issuer> {
        let offline_root = CertifiedIssuer::self_signed(
            parameters("offline"),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        )?;
        Ok(Issuer {
            authority,
            offline_root,
            issued: 0,
        })
    }

    /// Creates a CA, and returns the flags that import it. Their names start with `prefix`.
    pub(super) fn next_flags(&mut self, prefix: &str) -> Result<String> {
        self.issued += 1;
        let name = format!("ca-{}", self.issued);
        // Replacing an offline root is a rotation without a cross-signature.
        if self.issued.is_multiple_of(2) {
            let parameters = parameters(&format!("offline-{name}"));
            self.offline_root = CertifiedIssuer::self_signed(
                parameters,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
            )?;
        }
        let (key, root) = (
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
            &self.offline_root,
        );
        let chain = match self.authority {
            Authority::Generated => return Ok(String::new()),
            Authority::ImportedRoot => parameters(&name).self_signed(&key)?.pem(),
            Authority::Intermediate => parameters(&name).signed_by(&key, root)?.pem() + &root.pem(),
        };
        let path = format!("{ROOT}/{name}");
        fs::write(format!("{path}.pem"), chain)?;
        fs::write(format!("{path}.key"), key.serialize_pem())?;
        Ok(format!("{prefix}cert {path}.pem {prefix}key {path}.key"))
    }
}

fn parameters(name: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters.use_authority_key_identifier_extension = true;
    parameters.not_before = SystemClock.now() - Duration::DAY;
    parameters.not_after = SystemClock.now() + LIFETIME;
    parameters
}
