//! Certificate signature verification. Docker Engine accepts P-521 roots, which ring doesn't
//! support, so the `p521` crate verifies those.

use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::ecdsa::{DerSignature, VerifyingKey};
use ring::digest;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};
use webpki::ring as algorithms;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_NIST_EC_P521,
    OID_SIG_ECDSA_WITH_SHA256, OID_SIG_ECDSA_WITH_SHA384, OID_SIG_ECDSA_WITH_SHA512, Oid,
};
use x509_parser::x509::SubjectPublicKeyInfo;

/// Signature algorithms accepted in a chain: the verifiable ECDSA and RSA algorithms with SHA-2
/// that Docker Engine accepts in roots. Ed25519 is omitted because Docker Engine rejects it.
pub(crate) static CHAIN_ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] = &[
    algorithms::ECDSA_P256_SHA256,
    algorithms::ECDSA_P256_SHA384,
    algorithms::ECDSA_P384_SHA256,
    algorithms::ECDSA_P384_SHA384,
    algorithms::RSA_PKCS1_2048_8192_SHA256,
    algorithms::RSA_PKCS1_2048_8192_SHA384,
    algorithms::RSA_PKCS1_2048_8192_SHA512,
    &P521_SHA256,
    &P521_SHA384,
    &P521_SHA512,
];

static P521_SHA256: P521 = P521 {
    hash: &digest::SHA256,
    signature: alg_id::ECDSA_SHA256,
};
static P521_SHA384: P521 = P521 {
    hash: &digest::SHA384,
    signature: alg_id::ECDSA_SHA384,
};
static P521_SHA512: P521 = P521 {
    hash: &digest::SHA512,
    signature: alg_id::ECDSA_SHA512,
};

#[derive(Debug)]
struct P521 {
    hash: &'static digest::Algorithm,
    signature: AlgorithmIdentifier,
}

impl SignatureVerificationAlgorithm for P521 {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let key = VerifyingKey::from_sec1_bytes(public_key).map_err(|_| InvalidSignature)?;
        let signature = DerSignature::from_bytes(signature).map_err(|_| InvalidSignature)?;
        let hash = digest::digest(self.hash, message);
        key.verify_prehash(hash.as_ref(), &signature)
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.signature
    }
}

/// Verifies that `key` signed the certificate.
///
/// # Errors
/// Same as [`X509Certificate::verify_signature`].
pub(crate) fn check(
    certificate: &X509Certificate<'_>,
    key: &SubjectPublicKeyInfo<'_>,
) -> Result<(), X509Error> {
    if named_curve_oid(key) != Some(OID_NIST_EC_P521) {
        return certificate.verify_signature(Some(key));
    }
    let algorithm = &certificate.signature_algorithm.algorithm;
    let algorithm = match () {
        () if *algorithm == OID_SIG_ECDSA_WITH_SHA256 => &P521_SHA256,
        () if *algorithm == OID_SIG_ECDSA_WITH_SHA384 => &P521_SHA384,
        () if *algorithm == OID_SIG_ECDSA_WITH_SHA512 => &P521_SHA512,
        () => return Err(X509Error::SignatureUnsupportedAlgorithm),
    };
    let (key, signature) = (&key.subject_public_key, &certificate.signature_value);
    algorithm
        .verify_signature(
            &key.data,
            certificate.tbs_certificate.as_ref(),
            &signature.data,
        )
        .map_err(|_| X509Error::SignatureVerificationError)
}

/// Returns whether `ca` issued the certificate, checking both the issuer name and the signature.
pub(crate) fn is_issued_by(certificate: &X509Certificate<'_>, ca: &X509Certificate<'_>) -> bool {
    certificate.issuer().as_raw() == ca.subject().as_raw()
        && check(certificate, ca.public_key()).is_ok()
}

/// Returns whether a root is signed with SHA-512 on P-256 or P-384, as happens when SHA-512 is the
/// default hash for `openssl`. ring can't verify that combination, but the key is usable, and a
/// trusted root's self-signature doesn't prove anything anyway.
pub(crate) fn is_unverifiable_root(certificate: &X509Certificate<'_>) -> bool {
    let (outer, inner) = (
        &certificate.signature_algorithm,
        &certificate.tbs_certificate.signature,
    );
    outer == inner
        && outer.algorithm == OID_SIG_ECDSA_WITH_SHA512
        && [Some(OID_EC_P256), Some(OID_NIST_EC_P384)]
            .contains(&named_curve_oid(certificate.public_key()))
}

pub(crate) fn named_curve_oid<'k>(key: &'k SubjectPublicKeyInfo<'_>) -> Option<Oid<'k>> {
    if key.algorithm.algorithm != OID_KEY_TYPE_EC_PUBLIC_KEY {
        return None;
    }
    key.algorithm.parameters.as_ref()?.as_oid().ok()
}
