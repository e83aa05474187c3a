//! Converts PKCS#1, SEC 1, and incomplete PKCS#8 private keys to complete PKCS#8.

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use zeroize::Zeroizing;

use super::ImportError;
use super::encrypted::is_encrypted;
use crate::authority::signing_key::{
    Curve, EC_PUBLIC_KEY, RSA_ENCRYPTION, SigningKey, SigningKeyError,
};
use crate::x509::der;
use crate::x509::der::{INTEGER, NULL, OCTET_STRING, OID, SEQUENCE, Value};
use crate::x509::pem::Block;

pub(super) const PKCS8: &str = "PRIVATE KEY";
pub(super) const PKCS1: &str = "RSA PRIVATE KEY";
pub(super) const SEC1: &str = "EC PRIVATE KEY";

/// Finds the private key that matches one of the certificates. Returns the key in PKCS#8 format and
/// the index of that certificate.
pub(super) fn find(
    blocks: &[Block],
    certificates: &[CertificateDer<'_>],
) -> Result<(Zeroizing<Vec<u8>>, usize), ImportError> {
    let (keys, named_curve) = (distinct_keys(blocks), named_curve(blocks));
    let mut problem = missing_key_error(blocks);
    for key in &keys {
        for (at, certificate) in certificates.iter().enumerate() {
            match pkcs8_for(key, named_curve, certificate) {
                Ok(key) => return Ok((key, at)),
                Err(error) => problem = error,
            }
        }
    }
    match (keys.len(), &problem) {
        (2.., _) => Err(ImportError::SeveralKeys { count: keys.len() }),
        _ => Err(problem),
    }
}

/// Returns the only private key in PKCS#8 format. An EC key must include its public key.
pub(super) fn only(blocks: &[Block]) -> Result<Zeroizing<Vec<u8>>, ImportError> {
    match distinct_keys(blocks)[..] {
        [] => Err(missing_key_error(blocks)),
        [key] => convert(key, named_curve(blocks), &[]),
        ref keys => Err(ImportError::AmbiguousKey { count: keys.len() }),
    }
}

fn distinct_keys(blocks: &[Block]) -> Vec<&Block> {
    let mut keys: Vec<&Block> = Vec::new();
    for block in blocks {
        let is_key = [PKCS8, PKCS1, SEC1].contains(&block.label.as_str());
        if is_key && !is_encrypted(block) && !keys.contains(&block) {
            keys.push(block);
        }
    }
    keys
}

fn named_curve(blocks: &[Block]) -> Option<Value<'_>> {
    let block = blocks.iter().find(|block| block.label == "EC PARAMETERS")?;
    der::first(&block.der).map(|(curve, _)| curve)
}

/// Converts the key to PKCS#8 if it matches the certificate.
fn pkcs8_for(
    key: &Block,
    named_curve: Option<Value<'_>>,
    certificate: &CertificateDer<'_>,
) -> Result<Zeroizing<Vec<u8>>, ImportError> {
    let malformed = || ImportError::from(SigningKeyError::Malformed);
    let (_, certificate) = X509Certificate::from_der(certificate).map_err(|_| malformed())?;
    let public = certificate.public_key();
    let pkcs8 = convert(key, named_curve, &public.subject_public_key.data)?;
    match SigningKey::from_pkcs8(Zeroizing::new(pkcs8.to_vec())) {
        Ok(read) if read.spki_der() == public.raw => Ok(pkcs8),
        Ok(_) | Err(SigningKeyError::Mismatch) => Err(ImportError::KeyMismatch),
        // A key that can't sign as a CA may still work for TLS. Callers that need a CA key check
        // separately that it can sign.
        Err(SigningKeyError::Unsupported) => Ok(pkcs8),
        Err(error) => Err(error.into()),
    }
}

/// Converts a key in any format to PKCS#8. `certified` is the public key to use if an EC key
/// doesn't include its own.
fn convert(
    key: &Block,
    named_curve: Option<Value<'_>>,
    certified: &[u8],
) -> Result<Zeroizing<Vec<u8>>, ImportError> {
    match key.label.as_str() {
        PKCS1 => Ok(rsa(&key.der)),
        SEC1 => ec(&key.der, named_curve, certified),
        _ => {
            let parts = der::sequence(&key.der).unwrap_or_default();
            let [_, algorithm, contents, ..] = parts[..] else {
                return Err(SigningKeyError::Malformed.into());
            };
            match der::sequence(algorithm.raw).as_deref() {
                Some([kind, curve]) if kind.contents == EC_PUBLIC_KEY => {
                    ec(contents.contents, Some(*curve), certified)
                }
                _ => Ok(Zeroizing::new(key.der.to_vec())),
            }
        }
    }
}

/// Converts an `RSAPrivateKey` (RFC 8017) to PKCS#8.
fn rsa(key: &[u8]) -> Zeroizing<Vec<u8>> {
    pkcs8(&[&der::write(OID, &[RSA_ENCRYPTION]), NULL], key)
}

/// Converts an `ECPrivateKey` (RFC 5915) to PKCS#8 and fills in any missing parts: the curve from
/// `named_curve`, the scalar's leading zeros, and the public key from the certificate.
fn ec(
    key: &[u8],
    named_curve: Option<Value<'_>>,
    certified: &[u8],
) -> Result<Zeroizing<Vec<u8>>, ImportError> {
    let malformed = || ImportError::from(SigningKeyError::Malformed);
    let parts = der::sequence(key).ok_or_else(malformed)?;
    let [_version, number, optional @ ..] = &parts[..] else {
        return Err(malformed());
    };
    let inside = |tag| {
        let part = optional.iter().find(|part| part.tag == der::context(tag))?;
        der::first(part.contents).map(|(value, _)| value)
    };
    let curve = inside(0).or(named_curve).ok_or_else(malformed)?;
    if curve.tag == SEQUENCE {
        return Err(ImportError::UnnamedCurve);
    }
    let known = Curve::from_oid(curve.contents).ok_or(SigningKeyError::Unsupported)?;
    let size = known.field_bytes();
    // 1. Pad the private scalar to its full length.
    let zeros = number
        .contents
        .iter()
        .take_while(|byte| **byte == 0)
        .count();
    let digits = &number.contents[zeros..];
    let missing = size.checked_sub(digits.len()).ok_or_else(malformed)?;
    let number = der::write(OCTET_STRING, &[&vec![0; missing], digits]);
    // 2. Get the uncompressed public key.
    let own = inside(1).and_then(|bits| bits.contents.strip_prefix(&[0]));
    let own = own.filter(|point| point.len() == 1 + 2 * size);
    let public = der::write(der::context(1), &[&der::bits(own.unwrap_or(certified))]);
    let version = der::write(INTEGER, &[&[1]]);
    let key = der::write(SEQUENCE, &[&version, &number, &public]);
    let names = [&*der::write(OID, &[EC_PUBLIC_KEY]), curve.raw];
    Ok(pkcs8(&names, &key))
}

fn pkcs8(algorithm: &[&[u8]], key: &[u8]) -> Zeroizing<Vec<u8>> {
    let parts = [
        der::write(INTEGER, &[&[0]]),
        der::write(SEQUENCE, algorithm),
        der::write(OCTET_STRING, &[key]),
    ];
    der::write(SEQUENCE, &[&parts[0], &parts[1], &parts[2]])
}

/// Returns the most helpful error for a file that contains no readable private key.
fn missing_key_error(blocks: &[Block]) -> ImportError {
    let has = |part: &str| blocks.iter().any(|block| block.label.contains(part));
    match () {
        () if blocks.iter().any(is_encrypted) => ImportError::Encrypted,
        () if has("OPENSSH PRIVATE KEY") => ImportError::OpenSsh,
        () if has("PRIVATE KEY") => SigningKeyError::Unsupported.into(),
        () if has("REQUEST") => ImportError::NoKey {
            found: "a certificate request",
        },
        () if has("CERTIFICATE") => ImportError::NoKey {
            found: "a certificate",
        },
        () if has("PUBLIC KEY") => ImportError::NoKey {
            found: "a public key",
        },
        () => ImportError::NoKey {
            found: "other data",
        },
    }
}
