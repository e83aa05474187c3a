//! The files that tasks and verifiers read: PEM, PKCS#12, and JWK sets.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use rcgen::{IsCa, KeyPair, SanType};
use serde_json::{Value, json};
use waxseal_ca::service::{CertificateInfo, JwtKey, Svid, SvidError};
use waxseal_ca::{NodeKey, import};

use super::{NOW, Openssl, P521, RSA, RSA_KEY, bundle, generated, root_params, svid};

#[test]
fn a_chain_that_does_not_belong_to_the_key_is_rejected() {
    let ca = generated();
    let (web, db) = (svid(&ca, "web", &[]), svid(&ca, "db", &[]));
    let leaf = || web.leaf().der.clone();
    for (chain, error) in [
        (Vec::new(), SvidError::Chain),
        (vec![leaf(), vec![0x30, 0]], SvidError::Chain),
        (vec![leaf(); 9], SvidError::Chain),
        (vec![db.leaf().der.clone(), leaf()], SvidError::KeyMismatch),
    ] {
        let key = NodeKey::from_pkcs8_pem(web.key_pem().as_bytes()).unwrap();
        assert_eq!(Svid::new(key, chain).unwrap_err(), error);
    }
    let (key, chain, combined) = (web.key_pem(), web.chain_pem(), web.combined_pem());
    let reversed = format!("{chain}{}", key.as_str());
    for file in [
        "",
        &key,
        &chain,
        &reversed,
        &combined[..combined.len() - 40],
    ] {
        assert!(Svid::from_pem(file.as_bytes()).is_err());
    }
}

#[test]
fn a_leaf_needs_exactly_one_id_with_a_path() {
    let read = |uris: &[&str], is_ca: bool| {
        let (mut params, key) = (
            root_params(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        let uris = uris
            .iter()
            .map(|uri| SanType::URI((*uri).try_into().unwrap()));
        params.subject_alt_names = uris.collect();
        if !is_ca {
            params.is_ca = IsCa::ExplicitNoCa;
        }
        let file = key.serialize_pem() + &params.self_signed(&key).unwrap().pem();
        Svid::from_pem(file.as_bytes()).map(|svid| svid.id().to_string())
    };
    let id = "spiffe://a/b";
    for uris in [
        &[][..],
        &["spiffe://a"],
        &["https://a/b"],
        &[id, "spiffe://a/c"],
    ] {
        assert_eq!(read(uris, false), Err(SvidError::NoIdentity), "{uris:?}");
    }
    assert_eq!(read(&[id], true), Err(SvidError::NoIdentity));
    assert_eq!(read(&[id], false).as_deref(), Ok(id));
}

#[test]
fn the_combined_file_restores_an_identity_and_debug_output_has_no_key() {
    let (old, new) = (generated(), generated());
    let web = svid(&new, "web", &[&old.cross_sign(&new, NOW).unwrap()]);
    let again = Svid::from_pem(web.combined_pem().as_bytes()).unwrap();
    assert_eq!(
        (again.key_der(), again.chain()),
        (web.key_der(), web.chain())
    );
    assert_eq!(
        format!("{web:?}"),
        format!(
            "Svid(spiffe://example.org/service/web until {})",
            web.leaf().not_after
        )
    );
}

#[test]
#[ignore = "needs the openssl command; run tests/run"]
fn openssl_reads_the_key_and_chain_from_a_key_store() {
    let (old, new, openssl) = (generated(), generated(), Openssl::new());
    let web = svid(&new, "web", &[&old.cross_sign(&new, NOW).unwrap()]);
    let keystore = web.keystore().unwrap();
    let key = web.key_der();
    assert!(!keystore.windows(key.len()).any(|window| window == key));
    openssl.write("keystore.p12", &keystore);
    let read = |password| {
        openssl.run(&format!(
            "pkcs12 -in keystore.p12 -nodes -passin {password}"
        ))
    };
    let error = read("pass:wrong").unwrap_err();
    assert!(error.contains("Mac verify error"), "{error}");
    let text = read("pass:changeit").unwrap();
    assert_eq!(
        import::certificates_pem(text.as_bytes()).unwrap(),
        web.chain_pem()
    );
    let public_key = |pem: &str| JwtKey::import(pem.as_bytes()).unwrap().public_key();
    assert_eq!(public_key(&text), public_key(&web.key_pem()));
    assert_eq!(text.matches("friendlyName: identity").count(), 2, "{text}");
}

#[test]
#[ignore = "needs the openssl command; run tests/run"]
fn a_trust_store_marks_every_root_as_trusted_for_java() {
    assert_eq!(bundle(&[]).truststore(), Err(SvidError::NoRoots));
    let (bundle, openssl) = (bundle(&[&generated(), &generated()]), Openssl::new());
    assert_eq!(bundle.truststore(), bundle.truststore());
    openssl.write("truststore.p12", bundle.truststore().unwrap());
    let text = openssl.run("pkcs12 -in truststore.p12 -nodes -passin pass:changeit");
    let text = text.unwrap();
    assert_eq!(
        import::certificates_pem(text.as_bytes()).unwrap(),
        bundle.roots_pem()
    );
    // OpenSSL 3.2 and later print the attribute's name instead of its object identifier.
    let names = ["2.16.840.1.113894.746875.1.1", "Trusted key usage"];
    let trusted = names.iter().flat_map(|name| text.matches(name));
    assert_eq!(trusted.count(), 2, "{text}");
    assert!(text.contains("root-1") && text.contains("root-2"), "{text}");
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

fn decoded_length(member: &Value) -> usize {
    URL_SAFE_NO_PAD
        .decode(member.as_str().unwrap())
        .unwrap()
        .len()
}

#[test]
fn a_spiffe_bundle_lists_roots_without_key_ids_and_token_keys_with_them() {
    let mut bundle = bundle(&[&generated()]);
    let others = [RSA, P521].map(|pem| CertificateInfo::from_pem(pem).unwrap().der);
    bundle.roots.extend(others);
    bundle.jwt_keys = vec![JwtKey::generate().unwrap().public_key()];
    let document = parse(&bundle.spiffe_json());
    assert_eq!(document["spiffe_sequence"], 7);
    assert_eq!(document["spiffe_refresh_hint"], 300);
    let keys = document["keys"].as_array().unwrap();
    let [p256, rsa, p521, token_key] = &keys[..] else {
        panic!("{document}");
    };
    for (key, root) in keys.iter().zip(&bundle.roots) {
        assert_eq!(key["use"], "x509-svid");
        assert_eq!(key["x5c"], json!([STANDARD.encode(root)]));
        assert_eq!(key.get("kid"), None);
    }
    assert_eq!(
        (&p256["crv"], decoded_length(&p256["x"])),
        (&json!("P-256"), 32)
    );
    assert_eq!(
        (&p521["crv"], decoded_length(&p521["y"])),
        (&json!("P-521"), 66)
    );
    assert_eq!(
        (&rsa["e"], decoded_length(&rsa["n"])),
        (&json!("AQAB"), 256)
    );
    assert_eq!(token_key["use"], "jwt-svid");
    assert_eq!(token_key["kid"], bundle.jwt_keys[0].key_id());
    assert_eq!(parse(&bundle.jwt_svid_jwks()), json!({"keys": [token_key]}));
}

#[test]
fn the_discovery_document_points_to_keys_for_signatures() {
    let mut bundle = bundle(&[&generated()]);
    let keys = [
        JwtKey::generate(),
        JwtKey::import(RSA_KEY),
        JwtKey::generate(),
    ];
    bundle.jwt_keys = keys.map(|key| key.unwrap().public_key()).to_vec();
    let document = parse(&bundle.discovery_document("https://id.example.org/swarm"));
    assert_eq!(document["issuer"], "https://id.example.org/swarm");
    assert_eq!(
        document["jwks_uri"],
        "https://id.example.org/swarm/keys.json"
    );
    let algorithms = &document["id_token_signing_alg_values_supported"];
    assert_eq!(algorithms, &json!(["ES256", "RS256"]));
    let keys = parse(&bundle.oidc_jwks());
    let keys = keys["keys"].as_array().unwrap();
    assert!(keys.len() == 3 && keys.iter().all(|key| key["use"] == "sig"));
    assert_eq!(bundle.jwt_keys_pem().matches("BEGIN PUBLIC KEY").count(), 3);
}
