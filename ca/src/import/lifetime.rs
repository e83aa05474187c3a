//! Finds the validity period that matters in a file that may or may not contain certificates.

use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use super::{certificates_in, text};

/// Maximum number of blocks to parse. A bundle of all public CAs has about 150.
const MAX_BLOCKS: usize = 512;

/// A certificate's validity period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifetime {
    /// Start of the period.
    pub not_before: OffsetDateTime,
    /// End of the period.
    pub not_after: OffsetDateTime,
}

impl Lifetime {
    /// Returns the period of the leaf that expires first. If the file has only CA certificates and
    /// self-signed ones, returns the period that ends last, because bundles often contain expired
    /// roots. Returns `None` if the file is damaged or has no PEM certificate.
    pub fn from_file(file: &[u8]) -> Option<Lifetime> {
        let blocks = text::blocks(file).ok()?;
        let (mut leaves, mut others) = (Vec::new(), Vec::new());
        for der in blocks.iter().flat_map(certificates_in).take(MAX_BLOCKS) {
            let (_, certificate) = X509Certificate::from_der(der).ok()?;
            let is_root = certificate.subject().as_raw() == certificate.issuer().as_raw();
            if is_root || certificate.is_ca() {
                others.push(Lifetime::from_certificate(&certificate));
            } else {
                leaves.push(Lifetime::from_certificate(&certificate));
            }
        }
        let first_leaf = leaves.into_iter().min_by_key(|leaf| leaf.not_after);
        first_leaf.or_else(|| others.into_iter().max_by_key(|ca| ca.not_after))
    }

    pub(crate) fn from_certificate(certificate: &X509Certificate<'_>) -> Lifetime {
        Lifetime {
            not_before: certificate.validity().not_before.to_datetime(),
            not_after: certificate.validity().not_after.to_datetime(),
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    /// Returns a certificate that expires in `year`. Only the name `root` is self-signed.
    fn certificate(name: &str, is_ca: bool, year: i32) -> String {
        let params = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            if is_ca {
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            }
            params
        };
        let issuer = Issuer::new(
            params("root"),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        let signed = params(name).signed_by(issuer.key(), &issuer);
        signed.unwrap().pem()
    }

    fn year(parts: &[&str]) -> Option<i32> {
        Lifetime::from_file(parts.concat().as_bytes()).map(|period| period.not_after.year())
    }

    #[test]
    fn anything_but_intact_pem_certificates_is_ignored() {
        let leaf = certificate("web", false, 2030);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_pem();
        let empty = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        for file in [
            &["password"][..],
            &[&key],
            &[&leaf[..200]],
            &[empty, &leaf],
            &[],
        ] {
            assert_eq!(year(file), None);
        }
        let der = &crate::import::certificates(leaf.as_bytes()).unwrap()[0];
        assert_eq!(Lifetime::from_file(der), None);
    }

    #[test]
    fn a_leaf_decides_and_otherwise_the_last_ca() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_pem();
        let [leaf, later] = [2030, 2031].map(|year| certificate("web", false, year));
        let intermediate = certificate("issuing", true, 2029);
        let root = certificate("root", true, 2040);
        // Some old roots have no basic constraints.
        let old_root = certificate("root", false, 2001);
        assert_eq!(year(&[&key, &leaf, &intermediate, &root]), Some(2030));
        assert_eq!(
            year(&[&root, &later, "# text\r\n", &leaf, &key]),
            Some(2030)
        );
        assert_eq!(year(&[&old_root, &root, &intermediate]), Some(2040));
        assert_eq!(year(&[&old_root]), Some(2001));
        assert_eq!(year(&[&root.repeat(MAX_BLOCKS), &leaf]), Some(2040));
    }
}
