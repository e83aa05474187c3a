//! A node's private key.

use std::fmt;

use rcgen::{CertificateParams, DistinguishedName, PublicKeyData};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair,
    EcdsaSigningAlgorithm, KeyPair,
};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use crate::x509::digest::PublicKeyDigest;
use crate::x509::pem;
use crate::x509::pem::PemError;

/// Maximum key file size in bytes. A P-384 key takes about 300.
const MAX_KEY_PEM_BYTES: usize = 16 * 1024;

const PKCS8: &str = "PRIVATE KEY";
const PKCS8_ENCRYPTED: &str = "ENCRYPTED PRIVATE KEY";
const SEC1: &str = "EC PRIVATE KEY";

/// A node's key pair. Generated keys are P-256; loaded keys can be P-256 or P-384.
pub struct NodeKey {
    pkcs8: Zeroizing<Vec<u8>>,
    spki_der: Vec<u8>,
    signer: EcdsaSigner,
}

/// An error from generating, loading, or using a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The system's random number generator failed.
    #[error("the system's random number generator failed; check the system log")]
    Random,
    /// The input isn't a single well-formed PEM block.
    #[error("cannot read the private key: {problem}")]
    Pem {
        /// The PEM error.
        problem: PemError,
    },
    /// The key is encrypted with a passphrase or an unlock key.
    #[error("the private key is encrypted; unlock this node first with `docker swarm unlock`")]
    Encrypted,
    /// The key is in the older SEC 1 format.
    #[error(
        "the private key is in SEC 1 format; convert it with `openssl pkcs8 -topk8 -nocrypt -in \
         KEY -out NEW`"
    )]
    Sec1,
    /// The key is RSA, Ed25519, or on an unsupported curve.
    #[error(
        "the private key is neither P-256 nor P-384; generate a new key with `openssl genpkey \
         -algorithm EC -pkeyopt ec_paramgen_curve:P-256`"
    )]
    Unsupported,
    /// The key isn't valid PKCS#8, or its public key doesn't match.
    #[error("the private key is corrupt")]
    Malformed,
    /// Signing failed.
    #[error("failed to sign with the private key")]
    Signing,
}

impl NodeKey {
    /// Generates a P-256 key.
    ///
    /// # Errors
    /// Returns [`KeyError::Random`] if the system's random number generator fails.
    pub fn generate() -> Result<Self, KeyError> {
        let random = SystemRandom::new();
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random)
            .map_err(|_| KeyError::Random)?;
        Self::from_pkcs8_der(Zeroizing::new(document.as_ref().to_vec()))
    }

    /// Parses exactly one unencrypted PKCS#8 `PRIVATE KEY` block with a P-256 or P-384 key.
    ///
    /// # Errors
    /// See [`KeyError`].
    pub fn from_pkcs8_pem(pem: &[u8]) -> Result<Self, KeyError> {
        let labels = [PKCS8, PKCS8_ENCRYPTED, SEC1];
        let block = pem::read_one(pem, MAX_KEY_PEM_BYTES, &labels)
            .map_err(|problem| KeyError::Pem { problem })?;
        match block.label.as_str() {
            PKCS8 => Self::from_pkcs8_der(block.der),
            PKCS8_ENCRYPTED => Err(KeyError::Encrypted),
            _ => Err(KeyError::Sec1),
        }
    }

    pub(crate) fn from_pkcs8_der(pkcs8: Zeroizing<Vec<u8>>) -> Result<Self, KeyError> {
        let signer = EcdsaSigner::from_pkcs8(&pkcs8)?;
        let spki_der = signer.subject_public_key_info();
        Ok(Self {
            pkcs8,
            spki_der,
            signer,
        })
    }

    /// Returns the key as a PKCS#8 `PRIVATE KEY` block, which `openssl` can read.
    pub fn pkcs8_pem(&self) -> Zeroizing<String> {
        pem::write(PKCS8, &self.pkcs8)
    }

    /// Returns a PEM `CERTIFICATE REQUEST` with an empty subject and no attributes. The manager
    /// sets everything except the key.
    ///
    /// # Errors
    /// Returns [`KeyError::Signing`] if signing fails.
    pub fn csr_pem(&self) -> Result<String, KeyError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = params
            .serialize_request(&self.signer)
            .map_err(|_| KeyError::Signing)?;
        Ok(pem::write("CERTIFICATE REQUEST", request.der()).to_string())
    }

    /// Returns the public key as a DER-encoded SubjectPublicKeyInfo.
    pub fn spki_der(&self) -> &[u8] {
        &self.spki_der
    }

    /// Returns the digest of the public key.
    pub fn public_key_digest(&self) -> PublicKeyDigest {
        PublicKeyDigest::of_spki(&self.spki_der)
    }

    /// Returns a DER-encoded ECDSA signature, using SHA-256 for P-256 and SHA-384 for P-384.
    pub(crate) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, KeyError> {
        rcgen::SigningKey::sign(&self.signer, message).map_err(|_| KeyError::Signing)
    }

    pub(crate) fn tls_key(&self) -> PrivateKeyDer<'_> {
        PrivatePkcs8KeyDer::from(self.pkcs8.as_slice()).into()
    }

    pub(crate) fn into_pkcs8(self) -> Zeroizing<Vec<u8>> {
        self.pkcs8
    }

    pub(crate) fn signer(&self) -> &EcdsaSigner {
        &self.signer
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey(public {})", self.public_key_digest())
    }
}

/// An rcgen signer for ECDSA P-256 with SHA-256 or P-384 with SHA-384.
pub(crate) struct EcdsaSigner {
    pair: EcdsaKeyPair,
    algorithm: &'static rcgen::SignatureAlgorithm,
    random: SystemRandom,
}

impl EcdsaSigner {
    fn from_pkcs8(pkcs8: &[u8]) -> Result<Self, KeyError> {
        type Curve = (
            &'static EcdsaSigningAlgorithm,
            &'static rcgen::SignatureAlgorithm,
        );
        let curves: [Curve; 2] = [
            (
                &ECDSA_P256_SHA256_ASN1_SIGNING,
                &rcgen::PKCS_ECDSA_P256_SHA256,
            ),
            (
                &ECDSA_P384_SHA384_ASN1_SIGNING,
                &rcgen::PKCS_ECDSA_P384_SHA384,
            ),
        ];
        let random = SystemRandom::new();
        for (curve, algorithm) in curves {
            match EcdsaKeyPair::from_pkcs8(curve, pkcs8, &random) {
                Ok(pair) => {
                    return Ok(Self {
                        pair,
                        algorithm,
                        random,
                    });
                }
                Err(rejected) if rejected.to_string() == "WrongAlgorithm" => {}
                Err(_) => return Err(KeyError::Malformed),
            }
        }
        Err(KeyError::Unsupported)
    }
}

impl PublicKeyData for EcdsaSigner {
    fn der_bytes(&self) -> &[u8] {
        self.pair.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for EcdsaSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature = self.pair.sign(&self.random, message);
        Ok(signature
            .map_err(|_| rcgen::Error::RemoteKeyError)?
            .as_ref()
            .to_vec())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn refused(pem: &str) -> KeyError {
        NodeKey::from_pkcs8_pem(pem.as_bytes()).unwrap_err()
    }

    #[test]
    fn refuses_other_kinds_of_key() {
        assert_eq!(refused(&pem::write(SEC1, b"x")), KeyError::Sec1);
        assert_eq!(
            refused(&pem::write(PKCS8_ENCRYPTED, b"x")),
            KeyError::Encrypted
        );
        assert_eq!(refused(&pem::write(PKCS8, b"x")), KeyError::Malformed);
        assert_matches!(
            refused(&pem::write("CERTIFICATE", b"x")),
            KeyError::Pem { .. }
        );
        let ed25519 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        assert_eq!(refused(&ed25519.serialize_pem()), KeyError::Unsupported);
    }

    #[test]
    fn refuses_a_truncated_key() {
        let key = NodeKey::generate().unwrap();
        let cut = pem::write(PKCS8, &key.pkcs8[..key.pkcs8.len() - 1]);
        assert_eq!(refused(&cut), KeyError::Malformed);
    }

    #[test]
    fn a_key_loads_from_its_own_pem() {
        let key = NodeKey::generate().unwrap();
        let again = NodeKey::from_pkcs8_pem(key.pkcs8_pem().as_bytes()).unwrap();
        assert_eq!(again.spki_der(), key.spki_der());
        let p384 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let loaded = NodeKey::from_pkcs8_pem(p384.serialize_pem().as_bytes()).unwrap();
        assert_eq!(loaded.spki_der(), p384.subject_public_key_info());
    }

    #[test]
    fn debug_shows_only_the_public_key() {
        let key = NodeKey::generate().unwrap();
        let shown = format!("{key:?}");
        assert_eq!(
            shown,
            format!("NodeKey(public {})", key.public_key_digest())
        );
    }
}
