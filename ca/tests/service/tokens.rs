//! Token keys, signing, and validation.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Value, json};
use waxseal_ca::import::ImportError;
use waxseal_ca::service::{
    Bundle, Claims, JwtKey, JwtKeyError, JwtPublicKey, TOKEN_BACKDATE,
    TokenValidationError as Rejected, TrustDomain, token_validity,
};

use super::{HOUR, NOW, Openssl, P521, RSA_KEY, bundle, id};

fn trusting(key: &JwtKey) -> Bundle {
    Bundle {
        jwt_keys: vec![JwtKey::generate().unwrap().public_key(), key.public_key()],
        ..bundle(&[])
    }
}

fn sign(key: &JwtKey, audiences: &[&str], stack: Option<&str>) -> Result<String, JwtKeyError> {
    let audiences: Vec<_> = audiences.iter().map(ToString::to_string).collect();
    let claims = Claims {
        issuer: "https://id.example.org",
        subject: &id("shop_web"),
        audiences: &audiences,
        lifetime: HOUR,
        service: "shop_web",
        service_id: "s1",
        stack,
        task_id: "t1",
        node_id: "n1",
    };
    key.sign(&claims, NOW)
}

fn encode(value: &Value) -> String {
    URL_SAFE_NO_PAD.encode(value.to_string())
}

/// Signs any header and claims with a P-256 key, as another issuer with that key could.
fn sign_raw(key: &JwtKey, header: &Value, claims: &Value) -> String {
    let pkcs8 = rcgen::KeyPair::from_pem(&key.key_pem())
        .unwrap()
        .serialize_der();
    let random = SystemRandom::new();
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &pkcs8, &random);
    let message = format!("{}.{}", encode(header), encode(claims));
    let signature = pair.unwrap().sign(&random, message.as_bytes()).unwrap();
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
}

fn minimal_claims() -> Value {
    json!({"sub": id("web").as_str(), "aud": "vault", "exp": (NOW + HOUR).unix_timestamp()})
}

#[test]
fn the_header_cannot_choose_the_algorithm_or_the_key() {
    let key = JwtKey::generate().unwrap();
    let (bundle, kid) = (trusting(&key), key.public_key().key_id());
    let validate = |token: &str| bundle.validate_token(token, "vault", NOW).map(|(id, _)| id);
    let other_kid = bundle.jwt_keys[0].key_id();
    for (header, error) in [
        (json!({"alg": "none", "kid": kid}), Rejected::Algorithm),
        (json!({"alg": "RS256", "kid": kid}), Rejected::Algorithm),
        (json!({"alg": "ES256", "kid": "x"}), Rejected::UnknownKey),
        (
            json!({"alg": "ES256", "kid": other_kid}),
            Rejected::BadSignature,
        ),
        (json!({"alg": "ES256"}), Rejected::Malformed),
        (
            json!({"alg": "ES256", "kid": kid, "typ": "at+jwt"}),
            Rejected::Malformed,
        ),
        (
            json!({"alg": "ES256", "kid": kid, "crit": ["b64"]}),
            Rejected::Malformed,
        ),
        (
            json!({"alg": "ES256", "kid": kid, "jwk": {}}),
            Rejected::Malformed,
        ),
    ] {
        let token = sign_raw(&key, &header, &minimal_claims());
        assert_eq!(validate(&token), Err(error), "{header}");
    }
    let message = |alg| {
        let header = json!({"alg": alg, "kid": kid});
        format!("{}.{}", encode(&header), encode(&minimal_claims()))
    };
    assert_eq!(validate(&(message("none") + ".")), Err(Rejected::Algorithm));
    assert_eq!(
        validate(&(message("ES256") + ".")),
        Err(Rejected::BadSignature)
    );
    // A MAC whose secret is the public key.
    let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key.public_key().der());
    let mac = ring::hmac::sign(&secret, message("HS256").as_bytes());
    let token = format!("{}.{}", message("HS256"), URL_SAFE_NO_PAD.encode(mac));
    assert_eq!(validate(&token), Err(Rejected::Algorithm));
    let header = json!({"alg": "ES256", "kid": kid});
    assert_eq!(
        validate(&sign_raw(&key, &header, &minimal_claims())),
        Ok(id("web"))
    );
}

#[test]
fn required_claims_must_be_present_and_well_formed() {
    let key = JwtKey::generate().unwrap();
    let header = json!({"alg": "ES256", "kid": key.public_key().key_id()});
    for (name, value) in [
        ("sub", json!("web")),
        ("sub", Value::Null),
        ("aud", Value::Null),
        ("exp", Value::Null),
        ("exp", json!("never")),
        ("exp", json!(i64::MAX)),
        ("nbf", json!("now")),
    ] {
        let mut claims = minimal_claims();
        claims[name] = value;
        claims
            .as_object_mut()
            .unwrap()
            .retain(|_, value| !value.is_null());
        let token = sign_raw(&key, &header, &claims);
        let validated = trusting(&key).validate_token(&token, "vault", NOW);
        assert_eq!(validated, Err(Rejected::Claim { name }), "{claims}");
    }
}

#[test]
fn a_token_is_valid_only_for_its_audiences_its_period_and_its_trust_domain() {
    let key = JwtKey::generate().unwrap();
    assert_eq!(sign(&key, &[], None), Err(JwtKeyError::NoAudience));
    let (bundle, token) = (trusting(&key), sign(&key, &["vault", "sts"], None).unwrap());
    let (start, second) = (NOW - TOKEN_BACKDATE, time::Duration::SECOND);
    assert_eq!(token_validity(&token), Some(start..NOW + HOUR));
    for (audience, now, error) in [
        ("vaul", NOW, Some(Rejected::Audience)),
        ("", NOW, Some(Rejected::Audience)),
        ("vault", NOW + HOUR, Some(Rejected::Expired)),
        ("vault", start - second, Some(Rejected::NotValidYet)),
        ("vault", start, None),
        ("sts", NOW + HOUR - second, None),
    ] {
        let validated = bundle.validate_token(&token, audience, now);
        assert_eq!(validated.err(), error, "{audience} at {now}");
    }
    let foreign = Bundle {
        trust_domain: TrustDomain::parse("example.com").unwrap(),
        ..bundle
    };
    let validated = foreign.validate_token(&token, "vault", NOW);
    assert_eq!(validated, Err(Rejected::ForeignTrustDomain));
}

#[test]
fn changed_and_oversized_tokens_are_rejected() {
    let key = JwtKey::generate().unwrap();
    let (bundle, token) = (trusting(&key), sign(&key, &["vault"], None).unwrap());
    let validate = |token: &str| bundle.validate_token(token, "vault", NOW).unwrap_err();
    let payload = token.split('.').nth(1).unwrap();
    let changed = token.replace(payload, &encode(&minimal_claims()));
    for token in [changed, format!("{token}="), format!("{token}.")] {
        assert_eq!(validate(&token), Rejected::BadSignature);
    }
    let oversized = sign(&key, &["vault", &"a".repeat(64 << 10)], None).unwrap();
    for token in ["", ".", "..", "a.b.c", &oversized] {
        assert_eq!(validate(token), Rejected::Malformed);
        assert_eq!(token_validity(token), None);
    }
}

#[test]
#[ignore = "needs the openssl command; run tests/run"]
fn only_a_single_p256_or_rsa_key_is_imported() {
    let import = |file: &[u8]| JwtKey::import(file).unwrap_err();
    let openssl = Openssl::new();
    assert_eq!(import(P521), JwtKeyError::Unsupported);
    for command in [
        "genpkey -algorithm ed25519",
        "ecparam -genkey -name secp384r1",
        "genrsa 1024",
    ] {
        let pem = openssl.run(command).unwrap();
        assert_eq!(
            import(pem.as_bytes()),
            JwtKeyError::Unsupported,
            "{command}"
        );
    }
    let encrypted = include_bytes!("../../testdata/import/encrypted.key");
    assert_eq!(import(encrypted), JwtKeyError::File(ImportError::Encrypted));
    let sec1 = openssl.run("ecparam -genkey -name prime256v1").unwrap();
    let both = [sec1.as_bytes(), RSA_KEY].concat();
    assert_eq!(
        import(&both),
        JwtKeyError::File(ImportError::AmbiguousKey { count: 2 })
    );
    for (file, algorithm) in [(sec1.as_bytes(), "ES256"), (RSA_KEY, "RS256")] {
        let key = JwtKey::import(file).unwrap();
        let public = key.public_key();
        assert_eq!(public.algorithm(), algorithm);
        assert_eq!(
            format!("{key:?}"),
            format!("JwtKey(public {})", public.key_id())
        );
        assert_eq!(JwtPublicKey::from_der(public.der()), Some(public));
        let stored = JwtKey::import(key.key_pem().as_bytes()).unwrap();
        let token = sign(&stored, &["vault"], None).unwrap();
        trusting(&key).validate_token(&token, "vault", NOW).unwrap();
    }
}

#[test]
fn a_token_has_exactly_the_documented_claims() {
    let key = JwtKey::generate().unwrap();
    let claims = |stack| {
        let token = sign(&key, &["vault"], stack).unwrap();
        trusting(&key)
            .validate_token(&token, "vault", NOW)
            .unwrap()
            .1
    };
    let (mut in_stack, alone) = (claims(Some("shop")), claims(None));
    assert!(!alone.contains_key("stack"));
    assert_ne!(in_stack.remove("jti").unwrap(), alone["jti"]);
    let now = NOW.unix_timestamp();
    let expected = json!({
        "iss": "https://id.example.org", "sub": "spiffe://example.org/service/shop_web",
        "aud": ["vault"], "iat": now - 30, "nbf": now - 30, "exp": now + 3600,
        "service": "shop_web", "service_id": "s1", "stack": "shop", "task_id": "t1",
        "node_id": "n1",
    });
    assert_eq!(Value::Object(in_stack), expected);
}

#[test]
#[ignore = "needs the openssl command; run tests/run"]
fn openssl_verifies_a_token_with_the_published_key() {
    let (key, openssl) = (JwtKey::import(RSA_KEY).unwrap(), Openssl::new());
    let token = sign(&key, &["vault"], None).unwrap();
    let (message, signature) = token.rsplit_once('.').unwrap();
    let mut bundle = bundle(&[]);
    bundle.jwt_keys.push(key.public_key());
    openssl.write("key.pem", bundle.jwt_keys_pem());
    openssl.write("message", message);
    openssl.write("signature", URL_SAFE_NO_PAD.decode(signature).unwrap());
    let verified = openssl.run("dgst -sha256 -verify key.pem -signature signature message");
    assert_eq!(verified.as_deref(), Ok("Verified OK\n"));
}

/// The example from RFC 7638 §3.1.
#[test]
fn the_key_id_is_the_jwk_thumbprint() {
    let modulus = "0vx7agoebGcQSuuPiLJXZptN9nndrQmbXEps2aiAFbWhM78LhWx4cbbfAAtVT86zwu1RK7aPFFxuhDR1\
        L6tSoc_BJECPebWKRXjBZCiFV4n3oknjhMstn64tZ_2W-5JsGY4Hc5n9yBXArwl93lqt7_RN5w6Cf0h4QyQ5v-65YGj\
        QR0_FDW2QvzqY368QQMicAtaSqzs8KJZgnYb9c7d0zgdAZHzu6qMQvRL5hajrn1n91CbOpbISD08qNLyrdkt-bFTWhA\
        I4vMQFh6WeZu0fM4lFd2NcRwr3XPksINHaQ-G_xBniIqbw0Ls1jF44-csFCur-kEgU8awapJzKnqDKgw";
    // Every 2,048-bit key with the usual exponent has the same encoding around its modulus.
    let mut spki = JwtKey::import(RSA_KEY).unwrap().public_key().der().to_vec();
    let end = spki.len() - 5;
    spki[end - 256..end].copy_from_slice(&URL_SAFE_NO_PAD.decode(modulus).unwrap());
    let key = JwtPublicKey::from_der(&spki).unwrap();
    assert_eq!(key.key_id(), "NzbLsXh8uDCcd-6MNwXF4W_7noWXFZAfHkxZsRGC9Xs");
}
