//! Checks service identities through the public API, against webpki and the `openssl` command.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod authority;
mod files;
mod tokens;

use std::process::Command;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyUsagePurpose};
use tempfile::TempDir;
use time::OffsetDateTime;
use waxseal_ca::service::{
    Bundle, CertificateInfo, ServiceCa, ServiceProfile, SpiffeId, SpiffeIdError, Svid, TrustDomain,
};
use waxseal_ca::{Csr, NodeKey};

const NOW: OffsetDateTime = time::macros::datetime!(2027-01-20 07:00:40 UTC);
const HOUR: Duration = Duration::from_hours(1);
const RSA: &[u8] = include_bytes!("../../testdata/import/rsa.pem");
const RSA_KEY: &[u8] = include_bytes!("../../testdata/import/rsa.key");
const P521: &[u8] = include_bytes!("../../testdata/import/p521.pem");

fn domain() -> TrustDomain {
    TrustDomain::parse("example.org").unwrap()
}

fn id(service: &str) -> SpiffeId {
    SpiffeId::for_service(&domain(), service).unwrap()
}

fn generated() -> ServiceCa {
    ServiceCa::generate(&domain(), NOW).unwrap()
}

fn csr(key: &NodeKey) -> Csr {
    Csr::parse(key.csr_pem().unwrap().as_bytes()).unwrap()
}

fn der(pem: &str) -> Vec<u8> {
    CertificateInfo::from_pem(pem.as_bytes()).unwrap().der
}

/// Issues an identity that is valid for an hour. `issuers` follow the leaf in its chain.
fn svid(ca: &ServiceCa, service: &str, issuers: &[&str]) -> Svid {
    let profile = ServiceProfile {
        id: &id(service),
        common_name: service,
        dns_names: &[service.to_owned(), format!("tasks.{service}.front")],
        lifetime: HOUR,
    };
    let key = NodeKey::generate().unwrap();
    let mut chain = vec![ca.issue(&profile, &csr(&key), NOW).unwrap().der];
    chain.extend(issuers.iter().map(|pem| der(pem)));
    Svid::new(key, chain).unwrap()
}

fn bundle(roots: &[&ServiceCa]) -> Bundle {
    Bundle {
        trust_domain: domain(),
        roots: roots.iter().map(|root| der(root.cert_pem())).collect(),
        jwt_keys: Vec::new(),
        sequence: 7,
    }
}

/// Returns parameters for an operator's root that can be imported and is valid for a day.
fn root_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = NOW - HOUR;
    params.not_after = NOW + 24 * HOUR;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// A temporary directory in which `openssl` runs.
struct Openssl(TempDir);

impl Openssl {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        std::fs::write(self.0.path().join(name), contents).unwrap();
    }

    /// Returns the command's standard output, or its standard error if it fails.
    fn run(&self, arguments: &str) -> Result<String, String> {
        let mut command = Command::new("openssl");
        command.args(arguments.split_whitespace());
        let output = command.current_dir(self.0.path()).output();
        let output = output.expect("these tests need the openssl command");
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }
}

#[test]
fn names_outside_the_spiffe_standard_are_rejected() {
    let long = "a".repeat(256);
    for name in ["", "Example.org", "a:1", "u@a", "a/b", "a b", "é", &long] {
        let parsed = TrustDomain::parse(name);
        assert_eq!(parsed, Err(SpiffeIdError::TrustDomain), "{name}");
    }
    for name in ["", ".", "..", "a/b", "a%2Fb", "a?b", "a#b", "é"] {
        let id = SpiffeId::for_service(&domain(), name);
        assert_eq!(id, Err(SpiffeIdError::Path), "{name}");
    }
    let long = format!("spiffe://a/{}", "b".repeat(2038));
    for (uri, error) in [
        ("https://a/b", SpiffeIdError::Scheme),
        ("SPIFFE://a/b", SpiffeIdError::Scheme),
        ("spiffe:///b", SpiffeIdError::TrustDomain),
        ("spiffe://a:1/b", SpiffeIdError::TrustDomain),
        ("spiffe://a/", SpiffeIdError::Path),
        ("spiffe://a//b", SpiffeIdError::Path),
        ("spiffe://a/b/../c", SpiffeIdError::Path),
        (&long, SpiffeIdError::TooLong { bytes: 2049 }),
    ] {
        assert_eq!(SpiffeId::parse(uri), Err(error), "{uri}");
    }
}

#[test]
fn a_service_id_keeps_the_name_as_it_is() {
    let id = id("Shop_web-1");
    assert_eq!(id.as_str(), "spiffe://example.org/service/Shop_web-1");
    assert_eq!(id.path(), "/service/Shop_web-1");
    assert_eq!(id.trust_domain(), &domain());
    assert_eq!(SpiffeId::parse(id.as_str()), Ok(id));
    assert_eq!(SpiffeId::parse("spiffe://example.org"), Ok(domain().id()));
}
