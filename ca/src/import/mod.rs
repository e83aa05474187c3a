//! Converts operators' files with keys and certificates to the form that the rest of this crate
//! reads: one PEM block for each certificate, and one PKCS#8 block for a key.
//!
//! A file may hold other text and blocks, as `openssl pkcs12` and `openssl x509 -text` write them.
//! If a form is not supported, the error has the command that converts it.

mod key;
mod text;

use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use zeroize::Zeroizing;

use crate::authority::signing_key::SigningKeyError;
use crate::node::chain::chain_to_pem;
use crate::x509::pem::{Block, PemError};
use crate::x509::{der, pem, signature};

pub use text::MAX_FILE_BYTES;

/// Why a file is refused. In the texts, "it" is the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// Too large.
    #[error("it has {bytes} bytes, and at most 1 MiB is read; give the certificate or key alone")]
    TooLarge {
        /// Its size.
        bytes: usize,
    },
    /// A block is truncated or not base64.
    #[error("{0}; copy the file again from where it was made")]
    Pem(#[from] PemError),
    /// The key's curve is supported for certificates, but not for TLS.
    #[error(
        "the private key is of a kind that cannot be used for TLS here; make one on P-256 or P-384, \
         or RSA with 2048 to 4096 bits"
    )]
    NotForTls,
    /// The file is blank.
    #[error("it is empty; write the certificate or key into it")]
    Empty,
    /// Neither PEM nor a certificate or key in DER.
    #[error(
        "it is not in PEM format; convert it with `openssl pkcs12 -nodes -in FILE -out NEW` if it \
         is PKCS#12 (.pfx, .p12), else with `openssl x509` or `openssl pkey`"
    )]
    NotPem,
    /// Certificates in PKCS#7.
    #[error(
        "it holds PKCS#7; write its certificates with `openssl pkcs7 -print_certs -in FILE -out NEW`"
    )]
    Pkcs7,
    /// There is no certificate, but something else.
    #[error("it holds {found} where a certificate belongs; give the file with the certificate")]
    NoCertificate {
        /// What it has, with article.
        found: &'static str,
    },
    /// The contents of a block are not a certificate.
    #[error("certificate {position} in it is damaged; copy the file again from where it was made")]
    Malformed {
        /// Which, from 1.
        position: usize,
    },
    /// There is no private key, but something else.
    #[error("it holds {found} where a private key belongs; give the file with the private key")]
    NoKey {
        /// What it has, with article.
        found: &'static str,
    },
    /// The key is encrypted under a passphrase.
    #[error(
        "the private key is encrypted; write it without its passphrase with `openssl pkey -in FILE \
         -out NEW`, give that file, and delete it afterwards"
    )]
    Encrypted,
    /// The key is in OpenSSH's format.
    #[error(
        "the private key is in the form of OpenSSH; convert a copy of it with `ssh-keygen -p -m \
         PKCS8 -f COPY`"
    )]
    OpenSsh,
    /// The key has explicit curve parameters in place of a named curve.
    #[error(
        "the private key describes its curve in place of naming it; convert it with `openssl ec \
         -param_enc named_curve -in FILE -out NEW`"
    )]
    UnnamedCurve,
    /// There are several keys, and none belongs to a certificate.
    #[error("it holds {count} private keys, and none of them belongs to the certificate")]
    SeveralKeys {
        /// How many.
        count: usize,
    },
    /// The key belongs to another certificate.
    #[error("the private key does not belong to the certificate; give the two that go together")]
    KeyMismatch,
    /// The key cannot sign here.
    #[error(transparent)]
    Key(#[from] SigningKeyError),
}

/// Which of a CA's two files is refused, and why.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SigningPairError {
    /// The file with the certificate.
    #[error("the CA's certificate cannot be used: {0}")]
    Certificate(ImportError),
    /// The file with the key.
    #[error("the CA's private key cannot be used: {0}")]
    Key(ImportError),
}

/// The certificate and key of a root, or the chain and key of an intermediate.
pub struct SigningPair {
    /// One PEM block for each certificate. The key's own is first and each is signed by the next,
    /// if they form a chain.
    pub cert_pem: String,
    /// One `PRIVATE KEY` block, PKCS#8.
    pub key_pem: Zeroizing<String>,
}

/// The certificates of a file, in their order, without duplicates.
///
/// # Errors
/// See [`ImportError`].
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, ImportError> {
    let blocks = blocks(file)?;
    let mut found: Vec<CertificateDer<'static>> = Vec::new();
    for block in &blocks {
        let der = match block.label.as_str() {
            "CERTIFICATE" | "X509 CERTIFICATE" => block.der.as_slice(),
            // OpenSSL appends the uses that it trusts the certificate for.
            "TRUSTED CERTIFICATE" => der::first(&block.der).map_or(&[][..], |(first, _)| first.raw),
            _ => continue,
        };
        if !matches!(X509Certificate::from_der(der), Ok(([], _))) {
            let position = found.len() + 1;
            return Err(ImportError::Malformed { position });
        }
        let certificate = CertificateDer::from(der.to_vec());
        if !found.contains(&certificate) {
            found.push(certificate);
        }
    }
    match found.is_empty() {
        true => Err(no_certificate(&blocks)),
        false => Ok(found),
    }
}

/// The certificates of a file as PEM, one block for each.
///
/// # Errors
/// See [`ImportError`].
pub fn certificates_pem(file: &[u8]) -> Result<String, ImportError> {
    Ok(chain_to_pem(&certificates(file)?))
}

/// The private key of a file in PKCS#8, and its chain: the key's own certificate, which must be
/// among `certificates`, followed by its issuers.
///
/// # Errors
/// See [`ImportError`].
pub fn key_and_chain(
    file: &[u8],
    certificates: &[CertificateDer<'static>],
) -> Result<(Zeroizing<Vec<u8>>, Vec<CertificateDer<'static>>), ImportError> {
    let (key, own) = key::find(&blocks(file)?, certificates)?;
    Ok((key, chain_from(own, certificates)))
}

/// The private key and chain for a TLS server or client.
///
/// # Errors
/// See [`ImportError`].
pub fn tls_identity(
    file: &[u8],
    certificates: &[CertificateDer<'static>],
) -> Result<(PrivateKeyDer<'static>, Vec<CertificateDer<'static>>), ImportError> {
    let (key, chain) = key_and_chain(file, certificates)?;
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.to_vec()));
    match rustls::crypto::ring::sign::any_supported_type(&key) {
        Ok(_) => Ok((key, chain)),
        Err(_) => Err(ImportError::NotForTls),
    }
}

/// A CA's certificates and key, from their two files.
///
/// # Errors
/// See [`SigningPairError`].
pub fn signing_pair(cert_file: &[u8], key_file: &[u8]) -> Result<SigningPair, SigningPairError> {
    let given = certificates(cert_file).map_err(SigningPairError::Certificate)?;
    let (key, chain) = key_and_chain(key_file, &given).map_err(SigningPairError::Key)?;
    // Certificates that do not form a chain are returned as given; the caller refuses them.
    let certificates = match chain.len() == given.len() {
        true => chain,
        false => given,
    };
    Ok(SigningPair {
        cert_pem: chain_to_pem(&certificates),
        key_pem: pem::write("PRIVATE KEY", &key),
    })
}

/// Whether two texts hold the same certificates, whatever else is in them.
pub fn same_certificates(one: &[u8], other: &[u8]) -> bool {
    one.trim_ascii() == other.trim_ascii()
        || matches!((certificates(one), certificates(other)), (Ok(one), Ok(other)) if one == other)
}

/// The blocks of a file; a lone certificate or key in DER counts as one.
fn blocks(file: &[u8]) -> Result<Vec<Block>, ImportError> {
    let blocks = text::blocks(file)?;
    if !blocks.is_empty() {
        return Ok(blocks);
    }
    if file.trim_ascii().is_empty() {
        return Err(ImportError::Empty);
    }
    let label = match der::sequence(file).as_deref() {
        Some([first, ..]) if first.tag == der::SEQUENCE => "CERTIFICATE",
        Some([version, second, ..]) if version.tag == der::INTEGER => match second.tag {
            der::SEQUENCE if version.contents == [0] => "PRIVATE KEY",
            der::OCTET_STRING => key::SEC1,
            der::INTEGER => key::PKCS1,
            _ => return Err(ImportError::NotPem),
        },
        _ => return Err(ImportError::NotPem),
    };
    Ok(vec![Block {
        label: label.to_owned(),
        der: Zeroizing::new(file.to_vec()),
    }])
}

/// The certificate at `own`, followed by its issuer, and so on as far as they are present.
fn chain_from(
    own: usize,
    certificates: &[CertificateDer<'static>],
) -> Vec<CertificateDer<'static>> {
    let mut left: Vec<_> = certificates.to_vec();
    let mut chain = vec![left.remove(own)];
    while let Some(at) = chain
        .last()
        .and_then(|last| left.iter().position(|other| is_signed_by(last, other)))
    {
        chain.push(left.remove(at));
    }
    chain
}

fn is_signed_by(certificate: &[u8], issuer: &[u8]) -> bool {
    let parsed = (
        X509Certificate::from_der(certificate),
        X509Certificate::from_der(issuer),
    );
    let (Ok((_, certificate)), Ok((_, issuer))) = parsed else {
        return false;
    };
    signature::is_issued_by(&certificate, &issuer)
}

fn no_certificate(blocks: &[Block]) -> ImportError {
    let has = |part: &str| blocks.iter().any(|block| block.label.contains(part));
    match () {
        () if has("PKCS7") => ImportError::Pkcs7,
        () if has("PRIVATE KEY") => ImportError::NoCertificate {
            found: "a private key",
        },
        () if has("REQUEST") => ImportError::NoCertificate {
            found: "a certificate request",
        },
        () => ImportError::NoCertificate {
            found: "something else",
        },
    }
}

#[cfg(test)]
mod tests;
