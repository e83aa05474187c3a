//! Creates the CAs that an operator would bring.

use std::fs;

use anyhow::Result;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use time::{Duration, OffsetDateTime};
use waxseal_ca::{Clock, SystemClock};
use waxseal_simulation::ROOT;

/// An operator's CA, whose chain and key are in files.
pub(super) struct Ca {
    pub(super) issuer: Issuer<'static, KeyPair>,
    pub(super) chain: String,
    pub(super) path: String,
    pub(super) end: OffsetDateTime,
}

impl Ca {
    pub(super) fn new(name: &str, days: i64, parent: Option<&Ca>) -> Result<Ca> {
        Ca::with_key(
            name,
            days,
            parent,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        )
    }

    pub(super) fn with_key(name: &str, days: i64, parent: Option<&Ca>, key: KeyPair) -> Result<Ca> {
        let now = SystemClock.now().truncate_to_second();
        let end = now + Duration::days(days);
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        (params.not_before, params.not_after) = (now - Duration::HOUR, end);
        let chain = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer)?.pem() + &parent.chain,
            None => params.self_signed(&key)?.pem(),
        };
        let path = format!("{ROOT}/{name}-{days}");
        fs::write(format!("{path}.pem"), &chain)?;
        fs::write(format!("{path}.key"), key.serialize_pem())?;
        let issuer = Issuer::new(params, key);
        Ok(Ca {
            issuer,
            chain,
            path,
            end,
        })
    }

    pub(super) fn key(&self) -> Result<KeyPair> {
        Ok(KeyPair::from_pem(&self.issuer.key().serialize_pem())?)
    }

    pub(super) fn flags(&self, prefix: &str) -> String {
        format!("{prefix}cert {0}.pem {prefix}key {0}.key", self.path)
    }
}
