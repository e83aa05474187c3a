//! Encodes certificates and signs them with a CA's key. The issuer name is copied byte for byte
//! from the CA's certificate because rcgen can't reproduce every name encoding.

use std::cell::RefCell;

use rcgen::{CertificateParams, Issuer, KeyIdMethod, PublicKeyData};
use x509_parser::certificate::X509Certificate;
use zeroize::Zeroizing;

use crate::authority::signing_key::SigningKey;
use crate::x509::der;
use crate::x509::der::{INTEGER, OCTET_STRING, OID, SEQUENCE};

/// Object identifier of the authorityKeyIdentifier, 2.5.29.35.
const AUTHORITY_KEY_ID: &[u8] = &[0x55, 0x1d, 0x23];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 0x25];
/// Field positions in a version 3 to-be-signed certificate (RFC 5280 §4.1).
const SIGNATURE: usize = 2;
const ISSUER: usize = 3;
const EXTENSIONS: u8 = der::context(3);

/// The name and key of a CA.
#[derive(Clone, Copy)]
pub(crate) struct CaSigner<'a> {
    pub(crate) key: &'a SigningKey,
    /// The CA's subject as a DER-encoded Name.
    pub(crate) name: &'a [u8],
    pub(crate) key_id: &'a [u8],
}

impl CaSigner<'_> {
    /// Builds an unsigned certificate for the key `subject` from `params`.
    pub(crate) fn draft(
        self,
        params: &CertificateParams,
        subject: &impl PublicKeyData,
    ) -> Option<Zeroizing<Vec<u8>>> {
        let mut issuer = CertificateParams::default();
        issuer.key_identifier_method = KeyIdMethod::PreSpecified(self.key_id.to_vec());
        let capture = TbsCapture::default();
        let issuer = Issuer::from_params(&issuer, &capture);
        params.signed_by(subject, &issuer).ok()?;
        let tbs = capture.0.take();
        self.with_issuer(&tbs, None)
    }

    /// Builds an unsigned copy of another CA's certificate with this CA as the issuer. The
    /// authorityKeyIdentifier is replaced, and extKeyUsage is dropped because it is ignored in a
    /// root but restricts issued certificates in an intermediate.
    pub(crate) fn draft_cross_signed(
        self,
        certificate: &X509Certificate<'_>,
    ) -> Option<Zeroizing<Vec<u8>>> {
        let tbs = certificate.tbs_certificate.as_ref();
        let all = der::sequence(tbs)?;
        let extensions = all.iter().find(|field| field.tag == EXTENSIONS)?;
        let mut kept = Vec::new();
        for extension in der::sequence(extensions.contents)? {
            let names = der::sequence(extension.raw)?;
            let name = names.first()?;
            if name.contents != AUTHORITY_KEY_ID && name.contents != EXTENDED_KEY_USAGE {
                kept.push(extension.raw);
            }
        }
        let key_id = der::write(0x80, &[self.key_id]);
        let key_id = der::write(OCTET_STRING, &[&der::write(SEQUENCE, &[&key_id])]);
        let own = der::write(SEQUENCE, &[&der::write(OID, &[AUTHORITY_KEY_ID]), &key_id]);
        kept.push(&own);
        let extensions = der::write(EXTENSIONS, &[&der::write(SEQUENCE, &kept)]);
        self.with_issuer(tbs, Some(&extensions))
    }

    /// Replaces the issuer and, if provided, the extensions of a to-be-signed certificate.
    fn with_issuer(self, tbs: &[u8], extensions: Option<&[u8]>) -> Option<Zeroizing<Vec<u8>>> {
        let fields = der::sequence(tbs)?;
        if fields.first()?.tag != der::context(0) || fields.len() <= ISSUER {
            return None;
        }
        let algorithm = self.algorithm();
        let fields = fields.iter().enumerate().map(|(at, field)| match at {
            SIGNATURE => algorithm.as_slice(),
            ISSUER => self.name,
            _ if field.tag == EXTENSIONS => extensions.unwrap_or(field.raw),
            _ => field.raw,
        });
        Some(der::write(SEQUENCE, &fields.collect::<Vec<_>>()))
    }

    /// Builds a certificate request for this CA's key, for another CA to cross-sign.
    pub(crate) fn request(self) -> Option<Vec<u8>> {
        let version = der::write(INTEGER, &[&[0]]);
        let attributes = der::write(der::context(0), &[]);
        let parts = [&version, self.name, self.key.spki_der(), &attributes];
        self.sign(&der::write(SEQUENCE, &parts))
    }

    pub(crate) fn sign(self, draft: &[u8]) -> Option<Vec<u8>> {
        let signature = self.key.sign(draft)?;
        let parts = [draft, &self.algorithm(), &der::bits(&signature)];
        Some(der::write(SEQUENCE, &parts).to_vec())
    }

    fn algorithm(self) -> Zeroizing<Vec<u8>> {
        der::write(SEQUENCE, &[self.key.algorithm().as_ref()])
    }
}

/// A stub rcgen key that captures the to-be-signed certificate and returns an empty signature.
#[derive(Default)]
struct TbsCapture(RefCell<Vec<u8>>);

impl PublicKeyData for TbsCapture {
    fn der_bytes(&self) -> &[u8] {
        &[]
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for TbsCapture {
    fn sign(&self, tbs: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.0.replace(tbs.to_vec());
        Ok(Vec::new())
    }
}
