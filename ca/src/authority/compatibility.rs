//! Checks whether managers below feature level 6 can sign with a CA and verify its certificates.

use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::OID_NIST_EC_P521;
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Name;

use crate::authority::subject_key_id;
use crate::import;
use crate::node::identity::has_single_attributes;
use crate::x509::signature::{is_sha512_on_small_curve, named_curve_oid};

/// Returns whether older managers support the first CA certificate in `cert_pem`. Its key must be
/// P-256 or P-384, or RSA if an external CA holds it. A CA that signs locally also needs a subject
/// with plain attributes and a subjectKeyIdentifier.
pub(crate) fn old_managers_support(cert_pem: &[u8], signs_here: bool) -> bool {
    let certificates = import::certificates(cert_pem).unwrap_or_default();
    let Some(der) = certificates.first() else {
        return false;
    };
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return false;
    };
    let curve = named_curve_oid(certificate.public_key());
    if curve == Some(OID_NIST_EC_P521) || is_sha512_on_small_curve(&certificate, &certificate) {
        return false;
    }
    let always_signed = || {
        curve.is_some()
            && subject_key_id(&certificate).is_some()
            && has_plain_attributes(certificate.subject())
    };
    !signs_here || always_signed()
}

/// Returns whether a name has at most one attribute of each type, all in common string types.
fn has_plain_attributes(name: &X509Name<'_>) -> bool {
    let usual = [Tag::Utf8String, Tag::PrintableString, Tag::Ia5String];
    let mut seen = Vec::new();
    has_single_attributes(name)
        && name.iter_attributes().all(|attribute| {
            let is_new = !seen.contains(attribute.attr_type());
            seen.push(attribute.attr_type().clone());
            is_new && usual.contains(&attribute.attr_value().tag())
        })
}

#[cfg(test)]
mod tests {
    use rcgen::{DnType, DnValue, KeyPair};

    use super::*;
    use crate::RootAuthority;
    use crate::test_roots::{NOW, foreign_params};

    #[test]
    fn old_managers_support_neither_rsa_keys_nor_odd_names() {
        let p521 = include_bytes!("../../testdata/import/p521.pem");
        let sha512 = include_bytes!("../../testdata/import/p256.crt");
        let rsa = include_bytes!("../../testdata/import/rsa.pem");
        for (cert, elsewhere, here) in [
            (&p521[..], false, false),
            (&sha512[..], false, false),
            (&rsa[..], true, false),
            (b"x", false, false),
        ] {
            assert_eq!(old_managers_support(cert, false), elsewhere);
            assert_eq!(old_managers_support(cert, true), here);
        }
        let generated = RootAuthority::generate(NOW).unwrap();
        assert!(old_managers_support(generated.cert_pem().as_bytes(), true));
        let mut params = foreign_params(std::time::Duration::from_secs(60));
        let odd = DnValue::TeletexString("odd".try_into().unwrap());
        params
            .distinguished_name
            .push(DnType::OrganizationName, odd);
        let odd = params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
        assert!(!old_managers_support(odd.pem().as_bytes(), true));
        assert!(old_managers_support(odd.pem().as_bytes(), false));
    }
}
