//! Fuzzes responses from external CAs, including the certificates in them, and from Vault.

use std::sync::LazyLock;

use waxseal_ca::{
    Csr, ExternalIssuer, IssuerInfo, NodeKey, PublicKeyDigest, RootAuthority, Serial,
    authority::cfssl::{MAX_RESPONSE_BYTES, read_response},
};
use waxseal_sources::response::{Fields, SecretsEngine, Token};

use super::pki::{NOW, profile};
use crate::Target;

pub(crate) fn targets() -> Vec<Target> {
    vec![
        Target {
            name: "cfssl",
            words: &[
                r#""success":true"#,
                r#""success":false"#,
                r#""result":{"certificate":""#,
                r#""errors":[{"code":1000,"message":""#,
                "-----BEGIN CERTIFICATE-----\\n",
                "\\n-----END CERTIFICATE-----\\n",
                "null",
                "\\u0000",
                "[[[[[[[[",
                "1e999",
            ],
            // Allow for the text, its parsed values, and a certificate in both PEM and DER.
            room: (64 << 10, 64),
            seeds,
            check,
        },
        Target {
            name: "vault",
            words: &[
                r#""lease_id":"x","#,
                r#""data":{"#,
                r#""destroyed":true,"#,
                r#""password":"","#,
                r#""ttl":-1,"#,
                "18446744073709551615",
                "null",
                "\\ud800",
                "[[[[[[[[",
            ],
            // Allow for a map entry for every few bytes.
            room: (64 << 10, 64),
            seeds: vault_seeds,
            check: check_vault,
        },
    ]
}

/// An external CA, the requests sent to it, and the certificates that it signed.
struct World {
    issuer: ExternalIssuer,
    csr: Csr,
    leaf: Vec<u8>,
    leaf_pem: String,
    next: IssuerInfo,
    cross_pem: String,
}

static WORLD: LazyLock<World> = LazyLock::new(|| {
    let root = || RootAuthority::generate(NOW).expect("a root");
    let (authority, next) = (root(), root());
    let key = NodeKey::generate().expect("a key");
    let csr = Csr::parse(key.csr_pem().expect("a request").as_bytes()).expect("its own request");
    let serial = Serial::from_bytes(&[7; 20]).expect("a serial");
    let issued = authority
        .issue(&profile(), &csr, serial, NOW)
        .expect("a certificate");
    let cross = authority.cross_sign(next.trust(), NOW);
    World {
        issuer: ExternalIssuer::from_pem(authority.cert_pem().as_bytes(), NOW).expect("a root"),
        csr,
        leaf: issued.der.to_vec(),
        leaf_pem: issued.pem,
        next: next.issuer_info().clone(),
        cross_pem: cross.expect("a signature"),
    }
});

fn respond(pem: &str) -> Vec<u8> {
    let body = serde_json::json!({
        "success": true, "result": {"certificate": pem}, "errors": [], "messages": [],
    });
    body.to_string().into_bytes()
}

fn seeds() -> Vec<Vec<u8>> {
    vec![respond(&WORLD.leaf_pem), respond(&WORLD.cross_pem)]
}

/// Checks that only the requested leaf and the requested root are ever accepted.
fn check(input: &[u8]) -> String {
    if input.len() > MAX_RESPONSE_BYTES {
        return "not read as a whole".to_owned();
    }
    // With an error status, any body must produce an error that is short enough to show.
    let error = read_response(503, input).expect_err("a certificate in a failure");
    assert!(
        error.to_string().len() < 512,
        "{} bytes",
        error.to_string().len()
    );
    let pem = match read_response(200, input) {
        Ok(pem) => pem,
        Err(error) => {
            let text = error.to_string();
            assert!(text.len() < 512, "{} bytes", text.len());
            // Drop the rest of the message, which comes from the CA.
            let what = text.split(['{', ':']).next().unwrap_or_default();
            return what.to_owned();
        }
    };
    let (world, profile) = (&*WORLD, profile());
    let leaf = world.issuer.accept_leaf(&pem, &profile, &world.csr, NOW);
    let cross = world.issuer.accept_cross_signed(&pem, &world.next, NOW);
    match (leaf, cross) {
        (Ok(_), Ok(_)) => panic!("a leaf is no root"),
        (Ok(issued), _) => {
            assert_eq!(issued.der.as_ref(), world.leaf, "another leaf");
            assert_eq!(issued.identity.node_id, profile.node_id);
            "a leaf".to_owned()
        }
        (_, Ok(taken)) => {
            let key = PublicKeyDigest::of_certificate_pem(taken.as_bytes());
            let asked = PublicKeyDigest::of_spki(&world.next.public_key_der);
            assert_eq!(key, Some(asked), "another root");
            "a root".to_owned()
        }
        (Err(leaf), Err(cross)) => format!("{leaf}; {cross}"),
    }
}

fn vault_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"{"lease_id":"","data":{"password":"marker"}}"#,
        r#"{"data":{"data":{"password":"marker","marker":[1]},"metadata":{"version":1}}}"#,
        r#"{"data":{"data":null,"metadata":{"deletion_time":"marker","destroyed":false}}}"#,
        r#"{"data":{"username":"marker","password":"marker","ttl":3600}}"#,
        r#"{"data":{"type":"kv","path":"secret/","options":{"version":"2"}}}"#,
        r#"{"auth":{"client_token":"marker","lease_duration":60}}"#,
        r#"{"errors":["invalid secret id marker"]}"#,
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}

/// Checks that only a success provides a value, and that errors never repeat the response.
fn check_vault(input: &[u8]) -> String {
    use SecretsEngine::{Database, Kv1, Kv2};
    let mut outcomes = Vec::new();
    for status in [200, 404] {
        let reads = [Kv1, Kv2, Database].map(|engine| {
            let fields = Fields::parse(engine, "db", status, input)?;
            let wait = fields.changes_in().unwrap_or_default();
            assert!(wait.as_secs() < u64::from(u32::MAX), "{wait:?}");
            let value = fields.value("password").or_else(|_| fields.value(""))?;
            assert!(!value.is_empty() && value.len() < input.len());
            Ok(())
        });
        let mount = SecretsEngine::parse("secret", status, input).map(drop);
        let login = Token::parse(status, input).map(drop);
        for result in reads.into_iter().chain([mount, login]) {
            assert!(status == 200 || result.is_err(), "a value in a failure");
            let text = format!("{result:?}");
            assert!(text.len() < 512 && !text.contains("marker"), "{text}");
            outcomes.push(text);
        }
    }
    outcomes.join("; ")
}
