//! The key and chain of a TLS server whose certificate comes from an outside CA. They are kept in
//! one PEM file, so that a server never gets one without the other.

use std::collections::BTreeSet;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use rcgen::{CertificateParams, DistinguishedName, DnType};
use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;
use zeroize::Zeroizing;

use crate::import::{self, Lifetime};
use crate::node::key::{KeyError, NodeKey};
use crate::x509::pem;

/// Public CAs send up to four certificates.
const MAX_CHAIN_CERTIFICATES: usize = 10;
/// How far the CA's clock may be ahead, if the CA doesn't backdate its certificates.
const MAX_CLOCK_SKEW: Duration = Duration::minutes(5);
const PLACEHOLDER_LIFETIME: Duration = Duration::days(365);

/// A new P-256 key, and the DNS names that its certificate must have.
#[derive(Debug)]
pub struct ServerKey {
    key: NodeKey,
    names: Vec<String>,
}

/// A certificate that [`ServerKey::accept`] has checked.
pub struct ServerCertificate {
    /// The key followed by the chain, in PEM.
    pub file: Zeroizing<Vec<u8>>,
    /// The leaf's validity period.
    pub lifetime: Lifetime,
    /// Identifies the leaf to its CA (RFC 9773 §4.1). Empty if it has no authority key identifier.
    pub renewal_id: String,
}

/// The reason that a CA's chain can't be used. In the messages, "it" refers to the certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServerChainError {
    /// The chain is damaged, empty, or too long.
    #[error("its chain can't be read")]
    Malformed,
    /// The leaf has another public key.
    #[error("it is for another key")]
    OtherKey,
    /// The leaf lacks a requested name, or has an additional one.
    #[error("it doesn't have exactly the requested names")]
    OtherNames,
    /// The leaf has expired or isn't valid yet.
    #[error("it isn't valid at the leader's current time")]
    NotValidNow,
}

impl ServerKey {
    /// Generates a key for these lowercase names.
    ///
    /// # Errors
    /// Returns [`KeyError::Random`] if the system's random number generator fails.
    pub fn generate(names: &[String]) -> Result<ServerKey, KeyError> {
        let (key, names) = (NodeKey::generate()?, names.to_vec());
        Ok(ServerKey { key, names })
    }

    /// Returns a certificate request in DER format.
    ///
    /// # Errors
    /// Returns [`KeyError::Signing`] if a name isn't ASCII or signing fails.
    pub fn request_der(&self) -> Result<Vec<u8>, KeyError> {
        let request = self.params()?.serialize_request(self.key.signer());
        Ok(request.map_err(|_| KeyError::Signing)?.der().to_vec())
    }

    /// Returns a file with a self-signed certificate, which only lets a server start.
    ///
    /// # Errors
    /// See [`ServerKey::request_der`].
    pub fn placeholder(&self, now: OffsetDateTime) -> Result<Zeroizing<Vec<u8>>, KeyError> {
        let mut params = self.params()?;
        params
            .distinguished_name
            .push(DnType::CommonName, "Waxseal placeholder");
        params.not_before = now.saturating_sub(Duration::HOUR);
        params.not_after = now.saturating_add(PLACEHOLDER_LIFETIME);
        let certificate = params.self_signed(self.key.signer());
        Ok(self.file([certificate.map_err(|_| KeyError::Signing)?.der()]))
    }

    /// Checks that a CA's PEM chain starts with the requested certificate. Signatures aren't
    /// verified, because only the server's clients know which roots to trust.
    ///
    /// # Errors
    /// See [`ServerChainError`].
    pub fn accept(
        &self,
        chain: &[u8],
        now: OffsetDateTime,
    ) -> Result<ServerCertificate, ServerChainError> {
        let chain = import::certificates(chain).unwrap_or_default();
        let leaf = chain
            .first()
            .filter(|_| chain.len() <= MAX_CHAIN_CERTIFICATES);
        let leaf = leaf.and_then(|der| X509Certificate::from_der(der).ok());
        let (_, leaf) = leaf.ok_or(ServerChainError::Malformed)?;
        if leaf.public_key().raw != self.key.spki_der() {
            return Err(ServerChainError::OtherKey);
        }
        if dns_names(&leaf) != Some(self.names.iter().cloned().collect()) {
            return Err(ServerChainError::OtherNames);
        }
        let lifetime = Lifetime::from_certificate(&leaf);
        if lifetime.not_before - now > MAX_CLOCK_SKEW
            || lifetime.not_after <= now.max(lifetime.not_before)
        {
            return Err(ServerChainError::NotValidNow);
        }
        Ok(ServerCertificate {
            file: self.file(&chain),
            lifetime,
            renewal_id: renewal_id(&leaf).unwrap_or_default(),
        })
    }

    fn params(&self) -> Result<CertificateParams, KeyError> {
        let mut params =
            CertificateParams::new(self.names.clone()).map_err(|_| KeyError::Signing)?;
        params.distinguished_name = DistinguishedName::new();
        Ok(params)
    }

    fn file(&self, chain: impl IntoIterator<Item: AsRef<[u8]>>) -> Zeroizing<Vec<u8>> {
        let (key, chain) = (self.key.pkcs8_pem(), pem::write_all("CERTIFICATE", chain));
        // `concat` allocates once, so it leaves no copy of the key in memory.
        Zeroizing::new([key.as_bytes(), chain.as_bytes()].concat())
    }
}

/// Returns `None` if the certificate has any other kind of name.
fn dns_names(leaf: &X509Certificate<'_>) -> Option<BTreeSet<String>> {
    let names = leaf
        .subject_alternative_name()
        .ok()??
        .value
        .general_names
        .iter();
    let lowercase = names.map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    lowercase.collect()
}

fn renewal_id(leaf: &X509Certificate<'_>) -> Option<String> {
    let authority =
        leaf.iter_extensions()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
                _ => None,
            })?;
    let parts = [authority.0, leaf.raw_serial()].map(|part| URL_SAFE_NO_PAD.encode(part));
    Some(parts.join("."))
}

#[cfg(test)]
mod tests {
    use rcgen::{Issuer, KeyIdMethod, KeyPair};
    use time::macros::datetime;

    use super::*;

    const NOW: OffsetDateTime = datetime!(2030-01-01 0:00 UTC);

    fn names(list: &str) -> Vec<String> {
        list.split(',').map(str::to_owned).collect()
    }

    /// Signs a certificate that is valid between two offsets from now, in minutes.
    fn issue(key: &ServerKey, list: &str, [start, end]: [i64; 2]) -> String {
        let mut ca = CertificateParams::default();
        // The key identifier and serial number are from the example in RFC 9773.
        let id = hex::decode("69885b6b87464041e1b37b847ba0ae2cde01c8d4").unwrap();
        ca.key_identifier_method = KeyIdMethod::PreSpecified(id);
        let mut params = CertificateParams::new(names(list)).unwrap();
        params.serial_number = Some(vec![0x87, 0x65, 0x43, 0x21].into());
        params.use_authority_key_identifier_extension = true;
        params.not_before = NOW + Duration::minutes(start);
        params.not_after = NOW + Duration::minutes(end);
        let issuer = Issuer::new(
            ca,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        params.signed_by(key.key.signer(), &issuer).unwrap().pem()
    }

    #[test]
    fn a_chain_for_another_key_name_or_time_is_rejected() {
        use ServerChainError::{Malformed, NotValidNow, OtherKey, OtherNames};
        let [key, other] = [(); 2].map(|()| ServerKey::generate(&names("a.test,b.test")).unwrap());
        let good = || issue(&key, "a.test,b.test", [0, 60]);
        let foreign = issue(&other, "a.test,b.test", [0, 60]);
        for (chain, error) in [
            (String::new(), Malformed),
            (good()[..300].to_owned(), Malformed),
            ((0..11).map(|_| good()).collect(), Malformed),
            (foreign + &good(), OtherKey),
            (issue(&key, "a.test", [0, 60]), OtherNames),
            (issue(&key, "a.test,b.test,c.test", [0, 60]), OtherNames),
            (issue(&key, "a.test,b.test,10.0.0.1", [0, 60]), OtherNames),
            (issue(&key, "a.test,b.test", [-60, 0]), NotValidNow),
            (issue(&key, "a.test,b.test", [6, 60]), NotValidNow),
            (issue(&key, "a.test,b.test", [4, 2]), NotValidNow),
        ] {
            assert_eq!(key.accept(chain.as_bytes(), NOW).err(), Some(error));
        }
    }

    #[test]
    fn the_file_has_only_the_key_and_the_certificates() {
        let key = ServerKey::generate(&names("*.a.test,a.test")).unwrap();
        let leaf = issue(&key, "A.test,*.a.test", [1, 60]);
        let chain = format!(
            "text\n{}{leaf}",
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                .unwrap()
                .serialize_pem()
        );
        let accepted = key.accept(chain.as_bytes(), NOW).unwrap();
        assert_eq!(
            *accepted.file,
            [key.key.pkcs8_pem().as_bytes(), leaf.as_bytes()].concat()
        );
        assert_eq!(accepted.renewal_id, "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE");
        for file in [accepted.file, key.placeholder(NOW).unwrap()] {
            import::tls_identity(&file, &import::certificates(&file).unwrap()).unwrap();
        }
    }
}
