//! Fuzzes responses from image registries, and the names and credentials that lead to them.

use base64::{Engine as _, engine::general_purpose::URL_SAFE};
use http::{HeaderMap, HeaderValue, StatusCode, header::WWW_AUTHENTICATE};
use sha2::{Digest, Sha256};
use waxseal_api::RegistryCredentials;
use waxseal_cluster::ImageReference;
use waxseal_registry::{Registries, fuzz};

use crate::{
    Target,
    part::{Part, lines, part, target, text},
};

const DIGEST: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// Errors are logged and shown to users, so a registry must not be able to make them long.
const MAX_ERROR_BYTES: usize = 8 << 10;

pub(crate) fn targets() -> Vec<Target> {
    const RESPONSE_WORDS: &[&str] = &[
        "application/vnd.oci.image.index.v1+json",
        "application/vnd.docker.distribution.manifest.v2+json",
        "\"manifests\":[",
        "\"os.features\":[",
        "{},",
        "null",
        "\\u001b",
        "Basic ",
        "Bearer ",
        "realm=",
        "\\\"",
    ];
    const NAME_WORDS: &[&str] = &["localhost", "@sha256:", "[::1]", "://", "__", "/8", "*."];
    vec![
        // A manifest can have 4 MiB, so the limit per byte is what protects a manager.
        target!(
            "registry-response",
            (512 << 10, 24),
            RESPONSE_WORDS,
            RESPONSES
        ),
        target!("registry-name", (64 << 10, 64), NAME_WORDS, NAMES),
    ]
}

const RESPONSES: &[Part] = &[
    part!(
        manifest,
        [
            format!(
                r#"{{"mediaType":"application/vnd.oci.image.manifest.v1+json",
                "config":{{"digest":"{DIGEST}"}},"layers":[{{"size":1}}]}}"#
            ),
            r#"{"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[{"platform":
            {"architecture":"arm","os":"linux","os.version":"1","os.features":["a"],"variant":"v7"}
            },{"digest":"sha256:0123456789abcdef0123456789abcdef"}]}"#,
        ]
    ),
    part!(
        health_check,
        [
            r#"{"config":{"Healthcheck":{"Test":["CMD","",""],"Interval":30000000000,
            "Timeout":9223372036854775807,"Retries":10}}}"#,
            r#"{"config":{"Healthcheck":{"Test":["NONE"],"Interval":-1}},"history":[{}]}"#,
        ]
    ),
    part!(
        challenge,
        [
            r#"Bearer realm="https://auth.example/token",service="registry.example",scope=a"#,
            "Basic realm=\"a \\\" b\", Negotiate\nbearer realm=x",
        ]
    ),
    part!(
        token,
        [
            r#"{"token":"a","expires_in":300}"#,
            r#"{"access_token":"b","refresh_token":"c"}"#,
        ]
    ),
    part!(
        error,
        [
            r#"{"errors":[{"code":"NAME_UNKNOWN","message":"no","detail":{"a":[1]}},{}]}"#,
            r#"{"details":"incorrect password"}"#,
        ]
    ),
];

const NAMES: &[Part] = &[
    part!(
        reference,
        ["nginx", format!("[::1]:5000/a/b__c-d.e:v1@{DIGEST}")]
    ),
    part!(
        credentials,
        [
            r#"{"username":"user","password":"marker","serveraddress":"registry.example"}"#,
            r#"{"auth":"dXNlcjptYXJrZXI=\n","IdentityToken":"a","registrytoken":null}"#,
        ]
    ),
    part!(
        settings,
        [
            "http://registry.example:5000\nhttps://mirror.example/a",
            "10.0.0.0/8\nhttp://a"
        ]
    ),
    part!(
        proxy,
        ["proxy:3128\n.a,*.b:443,10.0.0.0/8,[::2]:80,c\nhttps://registry.example"]
    ),
];

fn assert_printable(error: &str) {
    assert!(
        error.len() <= MAX_ERROR_BYTES,
        "an error of {} bytes",
        error.len()
    );
    assert!(!error.contains(char::is_control), "{error:?}");
}

fn manifest(input: &[u8]) -> bool {
    assert!(
        fuzz::manifest(input, DIGEST).is_err(),
        "another digest is accepted"
    );
    let (description, digests) = match fuzz::manifest(input, "latest") {
        Ok(parsed) => parsed,
        Err(error) => {
            assert_printable(&error.to_string());
            return false;
        }
    };
    let hex = Sha256::digest(input)
        .into_iter()
        .map(|byte| format!("{byte:02x}"));
    let digest = format!("sha256:{}", hex.collect::<String>());
    assert_eq!(description.descriptor.digest, digest);
    // The digest becomes part of a request that carries credentials.
    for next in digests {
        let is_digest = ImageReference::parse(&format!("app@{next}")).is_some();
        assert!(is_digest, "{next:?} would be requested");
    }
    true
}

fn health_check(input: &[u8]) -> bool {
    let check = fuzz::health_check(input).inspect_err(|error| assert_printable(&error.to_string()));
    check
        .inspect(|check| assert!(check.test.len() <= 1 && !check.time_to_fail().is_negative()))
        .is_ok()
}

/// Each line is a header. A challenge that is written out again must have the same meaning.
fn challenge(input: &[u8]) -> bool {
    let parse = |text: &[u8]| {
        let values = text.split(|byte| *byte == b'\n').take(100);
        let values = values.filter_map(|line| HeaderValue::from_bytes(line).ok());
        fuzz::challenge(&HeaderMap::from_iter(
            values.map(|value| (WWW_AUTHENTICATE, value)),
        ))
    };
    let found = parse(input);
    if let Some(Some((realm, service))) = &found {
        let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
        let (realm, service) = (escape(realm), escape(service));
        let written = format!("Bearer realm=\"{realm}\",service=\"{service}\"");
        assert_eq!(parse(written.as_bytes()), found);
    }
    found.is_some()
}

fn token(input: &[u8]) -> bool {
    let token = fuzz::token(input);
    token
        .inspect(|text| assert!((1..input.len()).contains(&text.len())))
        .is_some()
}

fn error(input: &[u8]) -> bool {
    for status in [
        StatusCode::UNAUTHORIZED,
        StatusCode::BAD_REQUEST,
        StatusCode::BAD_GATEWAY,
    ] {
        assert_printable(&fuzz::error(status, input).to_string());
    }
    true
}

fn reference(input: &[u8]) -> bool {
    let text = text(input);
    let Some(image) = ImageReference::parse(&text) else {
        return false;
    };
    // The parts go into a URL without escaping.
    assert!(
        text.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"./:@_-+[]".contains(&byte))
    );
    assert!(
        image
            .path
            .split('/')
            .all(|part| !part.is_empty() && !part.starts_with('.'))
    );
    let expected = ImageReference {
        tag: image.tag.or(Some("latest")),
        digest: Some(DIGEST),
        ..image
    };
    assert_eq!(ImageReference::parse(&image.pinned(DIGEST)), Some(expected));
    true
}

/// The input is tried both as an `X-Registry-Auth` header and as the JSON inside one.
fn credentials(input: &[u8]) -> bool {
    let _ = RegistryCredentials::from_header(&text(input));
    let mut credentials = RegistryCredentials::from_header(&URL_SAFE.encode(input));
    credentials.serveraddress.clear();
    let nothing = RegistryCredentials::default();
    assert_eq!(
        format!("{credentials:?}"),
        format!("{nothing:?}"),
        "a secret is shown"
    );
    !credentials.is_anonymous()
}

/// The lines are an insecure registry and a mirror.
fn settings(input: &[u8]) -> bool {
    let [insecure, mirror] = lines(input);
    match Registries::from_settings(&[insecure], &[mirror]) {
        Ok(parsed) => {
            let again = Registries::from_settings(&parsed.insecure, &parsed.mirrors);
            assert_eq!(again.expect("normalized settings").mirrors, parsed.mirrors);
            true
        }
        Err(error) => {
            assert!(
                !error.to_string().contains('@'),
                "a password may be shown: {error}"
            );
            false
        }
    }
}

/// The lines are `HTTPS_PROXY`, `NO_PROXY`, and a URL.
fn proxy(input: &[u8]) -> bool {
    let [proxy, exceptions, url] = lines(input);
    assert!(!fuzz::uses_proxy(&proxy, &exceptions, "https://127.0.0.1/"));
    assert!(!fuzz::uses_proxy(&proxy, &format!("{exceptions},*"), &url));
    fuzz::uses_proxy(&proxy, &exceptions, &url)
}
