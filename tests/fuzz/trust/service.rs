//! Fuzzes the parsers for service identities: IDs, roots, tasks' files, token keys, and tokens.

use std::{sync::LazyLock, time::Duration};

use waxseal_ca::{
    Csr, NodeKey,
    service::{
        Bundle, CertificateInfo, Claims, JwtKey, JwtPublicKey, ServiceCa, ServiceProfile, SpiffeId,
        Svid, TrustDomain, share_a_key, token_validity,
    },
};

use super::pki::NOW;
use crate::Target;

const HOUR: Duration = Duration::from_hours(1);
const RSA_KEY: &[u8] = include_bytes!("../../../ca/testdata/import/rsa.key");
const SEC1_KEY: &[u8] = include_bytes!("../../../ca/testdata/import/p256.key");

pub(crate) fn targets() -> Vec<Target> {
    const PEM: &[&str] = &[
        "-----BEGIN CERTIFICATE-----\n",
        "-----END CERTIFICATE-----\n",
        "-----BEGIN PRIVATE KEY-----\n",
        "-----BEGIN EC PARAMETERS-----\n",
        "-----",
        "=",
    ];
    let target = |name, words, seeds, check| Target {
        name,
        words,
        room: (128 << 10, 64),
        seeds,
        check,
    };
    vec![
        target("spiffe-id", &["spiffe://", "/", "..", "%2F", ":"], ids, id),
        target("service-root", PEM, roots, root),
        target("service-certificate", &[], certificates, certificate),
        target("svid", PEM, svids, svid),
        target("jwt-key", PEM, keys, key),
        target("jwt-public-key", &[], public_keys, public_key),
        target("jwt", &[".", "=", "e30"], tokens, token),
    ]
}

/// A root, a token key, and the only token that the key has signed.
struct Issuer {
    ca: ServiceCa,
    id: SpiffeId,
    bundle: Bundle,
    token: String,
}

static ISSUER: LazyLock<Issuer> = LazyLock::new(|| {
    let domain = TrustDomain::parse("example.org").expect("a trust domain");
    let id = SpiffeId::for_service(&domain, "web").expect("an ID");
    let key = JwtKey::generate().expect("a key");
    Issuer {
        ca: ServiceCa::generate(&domain, NOW).expect("a root"),
        token: sign(&key, &id),
        bundle: Bundle {
            trust_domain: domain,
            roots: Vec::new(),
            jwt_keys: vec![key.public_key()],
            sequence: 1,
        },
        id,
    }
});

fn sign(key: &JwtKey, subject: &SpiffeId) -> String {
    let claims = Claims {
        issuer: "https://id.example.org",
        subject,
        audiences: &["vault".to_owned()],
        lifetime: HOUR,
        service: "web",
        service_id: "s1",
        stack: None,
        task_id: "t1",
        node_id: "n1",
    };
    key.sign(&claims, NOW).expect("an accepted key can sign")
}

fn issue(ca: &ServiceCa) -> Svid {
    let profile = ServiceProfile {
        id: &ISSUER.id,
        common_name: "web",
        dns_names: &["web".to_owned()],
        lifetime: HOUR,
    };
    let key = NodeKey::generate().expect("a key");
    let csr = Csr::parse(key.csr_pem().expect("a request").as_bytes()).expect("its own request");
    let issued = ca.issue(&profile, &csr, NOW);
    let issued = issued.expect("an accepted root can sign");
    Svid::new(key, vec![issued.der]).expect("a matching certificate")
}

fn ids() -> Vec<Vec<u8>> {
    vec![ISSUER.id.as_str().into(), "spiffe://a".into()]
}

fn id(input: &[u8]) -> String {
    let text = String::from_utf8_lossy(input);
    let id = match SpiffeId::parse(&text) {
        Ok(id) => id,
        Err(error) => return error.to_string(),
    };
    assert_eq!(format!("{}{}", id.trust_domain().id(), id.path()), text);
    assert!(text.is_ascii() && !text.contains(['%', '?', '#', '@', ' ']));
    "accepted".to_owned()
}

fn roots() -> Vec<Vec<u8>> {
    vec![[ISSUER.ca.cert_pem(), &ISSUER.ca.key_pem()].concat().into()]
}

fn root(input: &[u8]) -> String {
    let ca = match ServiceCa::import(input, input, NOW) {
        Ok(ca) => ca,
        Err(error) => return error.to_string(),
    };
    let stored = ServiceCa::from_pem(ca.cert_pem().as_bytes(), ca.key_pem().as_bytes(), NOW);
    issue(&stored.expect("our own text"));
    assert!(share_a_key(input, ca.cert_pem().as_bytes()));
    "accepted".to_owned()
}

fn certificates() -> Vec<Vec<u8>> {
    let root = CertificateInfo::from_pem(ISSUER.ca.cert_pem().as_bytes()).expect("a root");
    vec![root.der, issue(&ISSUER.ca).leaf().der.clone()]
}

fn certificate(input: &[u8]) -> String {
    // A node doesn't parse the roots that it receives before it encodes them.
    let bundle = Bundle {
        roots: vec![input.to_vec()],
        ..ISSUER.bundle.clone()
    };
    bundle.truststore().expect("a trust store");
    serde_json::from_str::<serde_json::Value>(&bundle.spiffe_json()).expect("JSON");
    let Some(info) = CertificateInfo::from_der(input) else {
        return "rejected".to_owned();
    };
    assert_eq!(info.der, input);
    format!("accepted, with an ID: {}", info.spiffe_id.is_some())
}

fn svids() -> Vec<Vec<u8>> {
    let alone = issue(&ISSUER.ca).combined_pem().to_string();
    vec![
        format!("{alone}{}", ISSUER.ca.cert_pem()).into(),
        alone.into(),
    ]
}

fn svid(input: &[u8]) -> String {
    let svid = match Svid::from_pem(input) {
        Ok(svid) => svid,
        Err(error) => return error.to_string(),
    };
    let again = Svid::from_pem(svid.combined_pem().as_bytes()).expect("our own text");
    assert!(again.key_der() == svid.key_der() && again.chain() == svid.chain());
    svid.keystore().expect("a key store");
    format!("accepted {}", "certificate ".repeat(svid.chain().len()))
}

fn keys() -> Vec<Vec<u8>> {
    let generated = JwtKey::generate().expect("a key").key_pem();
    vec![generated.as_bytes().into(), RSA_KEY.into(), SEC1_KEY.into()]
}

fn key(input: &[u8]) -> String {
    let key = match JwtKey::import(input) {
        Ok(key) => key,
        Err(error) => return error.to_string(),
    };
    let stored = JwtKey::import(key.key_pem().as_bytes()).expect("our own text");
    assert_eq!(stored.public_key(), key.public_key());
    let bundle = Bundle {
        jwt_keys: vec![key.public_key()],
        ..ISSUER.bundle.clone()
    };
    let validated = bundle.validate_token(&sign(&stored, &ISSUER.id), "vault", NOW);
    validated.expect("the public key verifies the key's tokens");
    format!("accepted {}", key.public_key().algorithm())
}

fn public_keys() -> Vec<Vec<u8>> {
    let rsa = JwtKey::import(RSA_KEY).expect("an RSA key").public_key();
    vec![rsa.der().into(), ISSUER.bundle.jwt_keys[0].der().into()]
}

fn public_key(input: &[u8]) -> String {
    let Some(key) = JwtPublicKey::from_der(input) else {
        return "rejected".to_owned();
    };
    assert_eq!(key.der(), input);
    format!("accepted {}", key.algorithm())
}

fn tokens() -> Vec<Vec<u8>> {
    vec![ISSUER.token.clone().into()]
}

/// Checks that only the issued token is ever accepted.
fn token(input: &[u8]) -> String {
    let text = String::from_utf8_lossy(input);
    let validity = token_validity(&text);
    if let Err(error) = ISSUER.bundle.validate_token(&text, "vault", NOW) {
        return error.to_string();
    }
    assert_eq!(text, ISSUER.token, "another token is valid");
    assert!(validity.is_some_and(|validity| validity.contains(&NOW)));
    "accepted".to_owned()
}
