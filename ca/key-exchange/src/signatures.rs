//! The signature algorithms that Waxseal verifies, in certificates and in TLS handshakes.
//!
//! ring lacks ECDSA with P-521 or SHA-512, which company PKIs use, so RustCrypto verifies those.

use p521::ecdsa::signature::hazmat::PrehashVerifier;
use ring::digest::{self, SHA256, SHA384, SHA512};
use rustls::{
    CertificateError, SignatureScheme as Scheme,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{
        AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm as Algorithm, alg_id,
    },
};
use webpki::ring::{
    ECDSA_P256_SHA256, ECDSA_P256_SHA384, ECDSA_P384_SHA256, ECDSA_P384_SHA384, ED25519,
    RSA_PKCS1_2048_8192_SHA256 as RSA_SHA256, RSA_PKCS1_2048_8192_SHA256_ABSENT_PARAMS,
    RSA_PKCS1_2048_8192_SHA384 as RSA_SHA384, RSA_PKCS1_2048_8192_SHA384_ABSENT_PARAMS,
    RSA_PKCS1_2048_8192_SHA512 as RSA_SHA512, RSA_PKCS1_2048_8192_SHA512_ABSENT_PARAMS,
    RSA_PSS_2048_8192_SHA256_LEGACY_KEY as PSS_SHA256,
    RSA_PSS_2048_8192_SHA384_LEGACY_KEY as PSS_SHA384,
    RSA_PSS_2048_8192_SHA512_LEGACY_KEY as PSS_SHA512,
};

/// The algorithms for the cluster's own CAs: ECDSA and RSA, with SHA-2.
pub static CA_ALGORITHMS: &[&dyn Algorithm] = ALL.split_at(1).1;

/// The algorithms for TLS. In TLS 1.3, only the first algorithm of each scheme applies.
#[rustfmt::skip]
pub(crate) static TLS_ALGORITHMS: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: ALL,
    mapping: &[
        (Scheme::ECDSA_NISTP384_SHA384, &[ECDSA_P384_SHA384, ECDSA_P256_SHA384, &P521_SHA384]),
        (Scheme::ECDSA_NISTP256_SHA256, &[ECDSA_P256_SHA256, ECDSA_P384_SHA256, &P521_SHA256]),
        (Scheme::ECDSA_NISTP521_SHA512, &[&P521_SHA512, &P384_SHA512, &P256_SHA512]),
        (Scheme::ED25519, &[ED25519]),
        (Scheme::RSA_PSS_SHA512, &[PSS_SHA512]),
        (Scheme::RSA_PSS_SHA384, &[PSS_SHA384]),
        (Scheme::RSA_PSS_SHA256, &[PSS_SHA256]),
        (Scheme::RSA_PKCS1_SHA512, &[RSA_SHA512]),
        (Scheme::RSA_PKCS1_SHA384, &[RSA_SHA384]),
        (Scheme::RSA_PKCS1_SHA256, &[RSA_SHA256]),
    ],
};

#[rustfmt::skip]
static ALL: &[&dyn Algorithm] = &[
    ED25519,
    ECDSA_P256_SHA256, ECDSA_P256_SHA384, &P256_SHA512,
    ECDSA_P384_SHA256, ECDSA_P384_SHA384, &P384_SHA512,
    &P521_SHA256, &P521_SHA384, &P521_SHA512,
    RSA_SHA256, RSA_PKCS1_2048_8192_SHA256_ABSENT_PARAMS,
    RSA_SHA384, RSA_PKCS1_2048_8192_SHA384_ABSENT_PARAMS,
    RSA_SHA512, RSA_PKCS1_2048_8192_SHA512_ABSENT_PARAMS,
    PSS_SHA256, &PssWithoutNull(PSS_SHA256, &pss_without_null(1, 32)),
    PSS_SHA384, &PssWithoutNull(PSS_SHA384, &pss_without_null(2, 48)),
    PSS_SHA512, &PssWithoutNull(PSS_SHA512, &pss_without_null(3, 64)),
];

/// Explains a server's certificate that was rejected because of an algorithm. The error from rustls
/// lists raw identifiers instead.
pub fn describe_unsupported(error: &CertificateError) -> Option<&'static str> {
    matches!(
        error,
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
    )
    .then_some(
        "its certificate chain uses an unsupported signature algorithm; reissue it with SHA-256, \
         SHA-384, or SHA-512, using RSA or ECDSA with P-256, P-384, or P-521",
    )
}

macro_rules! ecdsa {
    ($curve:ident, $key:ident, $hash:ident, $signature:ident) => {
        Ecdsa {
            key: alg_id::$key,
            signature: alg_id::$signature,
            hash: &$hash,
            verify: |key, hash, signature| {
                let key = $curve::ecdsa::VerifyingKey::from_sec1_bytes(key).ok()?;
                let signature = $curve::ecdsa::DerSignature::from_bytes(signature).ok()?;
                key.verify_prehash(hash, &signature).ok()
            },
        }
    };
}

static P256_SHA512: Ecdsa = ecdsa!(p256, ECDSA_P256, SHA512, ECDSA_SHA512);
static P384_SHA512: Ecdsa = ecdsa!(p384, ECDSA_P384, SHA512, ECDSA_SHA512);
static P521_SHA256: Ecdsa = ecdsa!(p521, ECDSA_P521, SHA256, ECDSA_SHA256);
static P521_SHA384: Ecdsa = ecdsa!(p521, ECDSA_P521, SHA384, ECDSA_SHA384);
static P521_SHA512: Ecdsa = ecdsa!(p521, ECDSA_P521, SHA512, ECDSA_SHA512);

#[derive(Debug)]
struct Ecdsa {
    key: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    hash: &'static digest::Algorithm,
    verify: VerifyHash,
}

type VerifyHash = fn(key: &[u8], hash: &[u8], signature: &[u8]) -> Option<()>;

impl Algorithm for Ecdsa {
    fn verify_signature(
        &self,
        key: &[u8],
        data: &[u8],
        sig: &[u8],
    ) -> Result<(), InvalidSignature> {
        (self.verify)(key, digest::digest(self.hash, data).as_ref(), sig).ok_or(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.key
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.signature
    }
}

/// RSA-PSS with an identifier that omits the hash's NULL parameters, as OpenSSL 1.1 writes it.
/// RFC 4055 §2.1 requires verifiers to accept both forms.
#[derive(Debug)]
struct PssWithoutNull(&'static dyn Algorithm, &'static [u8]);

impl Algorithm for PssWithoutNull {
    fn verify_signature(
        &self,
        key: &[u8],
        data: &[u8],
        sig: &[u8],
    ) -> Result<(), InvalidSignature> {
        self.0.verify_signature(key, data, sig)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        AlgorithmIdentifier::from_slice(self.1)
    }
}

/// Encodes the identifier. `hash` is the last number of the SHA-2 function's object identifier.
#[rustfmt::skip]
const fn pss_without_null(hash: u8, salt_bytes: u8) -> [u8; 61] {
    [
        0x06, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 10, 0x30, 48, // RSASSA-PSS
        0xa0, 13, 0x30, 11, 0x06, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, hash,
        0xa1, 26, 0x30, 24, 0x06, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 8, // MGF1
        0x30, 11, 0x06, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, hash,
        0xa2, 3, 0x02, 1, salt_bytes,
    ]
}
