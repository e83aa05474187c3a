//! Verifies certificate signatures outside of a chain, with the algorithms that chains accept.

use rustls::pki_types::SignatureVerificationAlgorithm;
pub(crate) use waxseal_key_exchange::CA_ALGORITHMS;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::{OID_KEY_TYPE_EC_PUBLIC_KEY, Oid};
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::x509::der;

/// Verifies that `key` signed the certificate. Also accepts SHA-1 and Ed25519, so callers that
/// decide on trust must check [`is_supported`] too.
///
/// # Errors
/// Same as [`X509Certificate::verify_signature`].
pub(crate) fn check(
    certificate: &X509Certificate<'_>,
    key: &SubjectPublicKeyInfo<'_>,
) -> Result<(), X509Error> {
    let key_type = der::sequence(key.raw).and_then(|parts| Some(parts.first()?.contents));
    let mut fitting = algorithms(certificate);
    let Some(algorithm) =
        fitting.find(|algorithm| Some(algorithm.public_key_alg_id().as_ref()) == key_type)
    else {
        return certificate.verify_signature(Some(key));
    };
    let (key, signature) = (&key.subject_public_key, &certificate.signature_value);
    let signed = certificate.tbs_certificate.as_ref();
    (algorithm.verify_signature(&key.data, signed, &signature.data))
        .map_err(|_| X509Error::SignatureVerificationError)
}

/// Returns whether a chain may contain a certificate with this signature algorithm.
pub(crate) fn is_supported(certificate: &X509Certificate<'_>) -> bool {
    algorithms(certificate).next().is_some()
}

/// Returns the algorithms that match the certificate's signature, for all types of keys.
fn algorithms(
    certificate: &X509Certificate<'_>,
) -> impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm> {
    let tbs = &certificate.tbs_certificate;
    let mut fields = der::sequence(tbs.as_ref()).unwrap_or_default().into_iter();
    let named = fields.find(|field| field.tag == der::SEQUENCE);
    let named = named.filter(|_| tbs.signature == certificate.signature_algorithm);
    let matches = move |algorithm: &&dyn SignatureVerificationAlgorithm| {
        named.is_some_and(|named| named.contents == algorithm.signature_alg_id().as_ref())
    };
    CA_ALGORITHMS.iter().copied().filter(matches)
}

/// Returns whether `ca` issued the certificate, checking both the issuer name and the signature.
pub(crate) fn is_issued_by(certificate: &X509Certificate<'_>, ca: &X509Certificate<'_>) -> bool {
    certificate.issuer().as_raw() == ca.subject().as_raw()
        && check(certificate, ca.public_key()).is_ok()
}

/// Returns a readable name for a signature algorithm that isn't supported.
pub(crate) fn unsupported_name(certificate: &X509Certificate<'_>) -> String {
    let id = certificate.signature_algorithm.algorithm.to_id_string();
    match id.as_str() {
        "1.3.101.112" => "Ed25519",
        "1.3.101.113" => "Ed448",
        "1.2.840.113549.1.1.4" => "MD5 and RSA",
        "1.2.840.113549.1.1.5" => "SHA-1 and RSA",
        "1.2.840.113549.1.1.14" => "SHA-224 and RSA",
        "1.2.840.113549.1.1.10" => "RSA-PSS, but not with SHA-2 and a salt as long as the hash",
        "1.2.840.10045.4.1" => "SHA-1 and ECDSA",
        "1.2.840.10045.4.3.1" => "SHA-224 and ECDSA",
        other => return format!("the algorithm {other}"),
    }
    .to_owned()
}

pub(crate) fn named_curve_oid<'k>(key: &'k SubjectPublicKeyInfo<'_>) -> Option<Oid<'k>> {
    if key.algorithm.algorithm != OID_KEY_TYPE_EC_PUBLIC_KEY {
        return None;
    }
    key.algorithm.parameters.as_ref()?.as_oid().ok()
}
