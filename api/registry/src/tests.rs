//! Lookups and logins against mock registries on the loopback interface.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{LocalRegistries::Any, *};

/// The requests that a server received.
type Requests = Arc<Mutex<String>>;

async fn registry(responses: Vec<(&'static str, String)>) -> String {
    recording(responses).await.0
}

/// Starts a server that sends the first response whose prefix matches the request path.
async fn recording(responses: Vec<(&'static str, String)>) -> (String, Requests) {
    let requests = Requests::default();
    let seen = Arc::clone(&requests);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let own = address.clone();
    tokio::spawn(async move {
        loop {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let read = connection.read(&mut request).await.unwrap_or(0);
            let request = String::from_utf8_lossy(&request[..read]);
            let path = request.split(' ').nth(1).unwrap_or_default();
            // The client tries TLS first, and its handshake doesn't match any path.
            let found = responses
                .iter()
                .find(|(prefix, _)| path.starts_with(prefix));
            if let Some((_, response)) = found {
                seen.lock().push_str(&request);
                let response = response.replace("HOST", &own);
                let _ = connection.write_all(response.as_bytes()).await;
            }
        }
    });
    (address, requests)
}

fn respond(status: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
    )
}

#[tokio::test]
async fn a_login_at_what_is_no_registry_names_the_status() {
    for (status, body) in [
        ("404 Not Found", "404 page not found"),
        ("403 Forbidden", ""),
        (
            "500 Internal Server Error",
            r#"{"errors":[{"code":"UNKNOWN"}]}"#,
        ),
    ] {
        let address = registry(vec![("/v2/", respond(status, "", body))]).await;
        let credentials = format!(r#"{{"username":"u","serveraddress":"{address}"}}"#);
        let credentials = read_json(credentials.as_bytes()).unwrap();
        let refused = Registries::default().log_in(&credentials).await;
        let refused = refused.unwrap_err().to_string();
        let expected = format!("login attempt to http://{address}/v2/ failed with status: ");
        assert_eq!(refused, expected + status);
    }
}

#[tokio::test]
async fn a_null_in_an_answer_is_what_is_left_out() {
    let challenge = "WWW-Authenticate: Bearer realm=\"http://HOST/token\"\r\n";
    let token = r#"{"token":"T","access_token":null,"refresh_token":null}"#;
    let index = r#"{"mediaType":null,"config":null,"manifests":[
            {"platform":{"architecture":"arm","os":"linux","variant":null,"os.features":null}},
            {"platform":null}]}"#;
    let kind = "Content-Type: application/vnd.oci.image.index.v1+json\r\n";
    let plain = r#"{"config":{"digest":null},"manifests":null}"#;
    let address = registry(vec![
        ("/v2/a/manifests/index", respond("200 OK", kind, index)),
        ("/v2/a/manifests/plain", respond("200 OK", kind, plain)),
        ("/v2/", respond("401 Unauthorized", challenge, "")),
        ("/token", respond("200 OK", "", token)),
    ])
    .await;
    let anonymous = RegistryCredentials::default();
    let describe = async |tag: &str| {
        let image = format!("{address}/a:{tag}");
        Registries::default()
            .describe(&image, &anonymous, &Any)
            .await
    };
    let platforms = describe("index").await.unwrap().platforms.unwrap();
    assert_eq!(platforms.len(), 2);
    assert_eq!((&*platforms[0].os, &*platforms[1].os), ("linux", ""));
    assert_eq!(describe("plain").await.unwrap().platforms, None);
}

const BASIC: &str = "WWW-Authenticate: Basic realm=\"r\"\r\n";
const BEARER: &str = "WWW-Authenticate: Bearer realm=\"http://HOST/token\"\r\n";
const PASSWORD: &str = r#"{"username":"u","password":"marker"}"#;
const IDENTITY_TOKEN: &str = r#"{"identitytoken":"marker"}"#;
const REGISTRY_TOKEN: &str = r#"{"registrytoken":"marker"}"#;

fn index() -> String {
    let kind = "Content-Type: application/vnd.oci.image.index.v1+json\r\n";
    respond("200 OK", kind, "{}")
}

fn token() -> String {
    respond("200 OK", "", r#"{"token":"marker"}"#)
}

fn challenge(header: &str) -> String {
    respond("401 Unauthorized", header, "")
}

fn redirect(location: &str) -> String {
    respond("307 Moved", &format!("Location: {location}\r\n"), "")
}

async fn describe(address: &str, credentials: &str) -> Result<ImageDescription, RegistryError> {
    let credentials = read_json(credentials.as_bytes()).unwrap();
    let image = format!("{address}/a:1");
    Registries::default()
        .describe(&image, &credentials, &Any)
        .await
}

fn has_credentials(requests: &Requests) -> bool {
    let requests = requests.lock().to_lowercase();
    requests.contains("authorization") || requests.contains("marker")
}

#[tokio::test]
async fn credentials_follow_redirects_only_within_their_origin() {
    for (header, credentials) in [
        (BASIC, PASSWORD),
        (BEARER, PASSWORD),
        (BEARER, REGISTRY_TOKEN),
    ] {
        let storage = vec![("/first", redirect("/second")), ("/second", index())];
        let (storage, at_storage) = recording(storage).await;
        let (address, at_registry) = recording(vec![
            ("/v2/a/", redirect("/moved")),
            ("/moved", redirect(&format!("http://{storage}/first"))),
            ("/v2/", challenge(header)),
            ("/token", token()),
        ])
        .await;
        describe(&address, credentials).await.unwrap();
        let at_registry = at_registry.lock();
        let (_, moved) = at_registry.split_once("GET /moved").unwrap();
        assert!(moved.contains("authorization"), "{moved}");
        assert!(!has_credentials(&at_storage), "{}", at_storage.lock());
    }
}

#[tokio::test]
async fn a_token_request_does_not_take_credentials_to_another_origin() {
    for (credentials, succeeds) in [(PASSWORD, true), (IDENTITY_TOKEN, false)] {
        let other = vec![("/first", redirect("/second")), ("/second", token())];
        let (other, seen) = recording(other).await;
        let address = registry(vec![
            ("/v2/a/", index()),
            ("/v2/", challenge(BEARER)),
            ("/token", redirect(&format!("http://{other}/first"))),
        ])
        .await;
        assert_eq!(describe(&address, credentials).await.is_ok(), succeeds);
        assert!(!has_credentials(&seen), "{}", seen.lock());
    }
}

#[tokio::test]
async fn a_challenge_from_another_origin_gets_an_anonymous_token() {
    let (other, seen) = recording(vec![
        ("/v2/a/", index()),
        ("/v2/", challenge(BEARER)),
        ("/token", respond("200 OK", "", r#"{"token":"public"}"#)),
    ])
    .await;
    let address = registry(vec![
        ("/v2/a/", redirect(&format!("http://{other}/v2/a/"))),
        ("/v2/", redirect(&format!("http://{other}/v2/"))),
    ])
    .await;
    for credentials in [PASSWORD, IDENTITY_TOKEN, REGISTRY_TOKEN] {
        describe(&address, credentials).await.unwrap();
    }
    let mut credentials: RegistryCredentials = read_json(PASSWORD.as_bytes()).unwrap();
    credentials.serveraddress = address;
    let error = Registries::default().log_in(&credentials).await;
    assert!(error.unwrap_err().to_string().contains(&other));
    let seen = seen.lock();
    assert_eq!(seen.matches("authorization: ").count(), 3, "{seen}");
    assert_eq!(seen.matches("Bearer public").count(), 3, "{seen}");
    assert!(!seen.contains("marker"), "{seen}");
}

#[tokio::test]
async fn a_redirect_loop_ends() {
    let address = registry(vec![("/v2/", redirect("/v2/"))]).await;
    let error = describe(&address, "{}").await.unwrap_err().to_string();
    assert!(error.ends_with("stopped after 10 redirects"), "{error}");
}

/// Looks up an image on Docker Hub. The last mirror has it, so Docker Hub itself isn't contacted.
#[tokio::test]
async fn any_failure_of_a_mirror_leads_to_the_next_one() {
    let mut registries = Registries::default();
    for responses in [
        vec![],
        vec![("/v2/", respond("404 Not Found", "", ""))],
        vec![("/v2/", respond("500 Error", "", ""))],
        vec![("/v2/", challenge(BASIC))],
        vec![("/v2/", challenge(BEARER)), ("/token", challenge(""))],
        vec![("/v2/", respond("200 OK", "", "not a manifest"))],
        vec![("/v2/", index())],
    ] {
        let mirror = format!("http://{}", registry(responses).await);
        registries.mirrors.push(mirror);
    }
    let anonymous = RegistryCredentials::default();
    // The operator chose the mirrors, so they don't need a grant.
    for local in [Any, LocalRegistries::Granted(Vec::new())] {
        let found = registries.describe("nginx", &anonymous, &local).await;
        assert_eq!(found.unwrap().descriptor.size, 2);
    }
}

#[tokio::test]
async fn a_confined_lookup_reaches_only_granted_local_addresses() {
    let (other, seen) = recording(vec![("/token", token()), ("/", index())]).await;
    let by_name = other.replace("127.0.0.1", "localhost");
    let (registries, anonymous) = (Registries::default(), RegistryCredentials::default());
    for target in [&other, &by_name] {
        let realm = BEARER.replace("HOST", target);
        let moved = || redirect(&format!("http://{target}/x"));
        let front = [
            registry(vec![("/v2/", moved())]).await,
            registry(vec![("/v2/a/", moved()), ("/v2/", index())]).await,
            registry(vec![("/v2/a/", index()), ("/v2/", challenge(&realm))]).await,
        ];
        for address in front.iter().chain([target]) {
            let mut granted = front.to_vec();
            let image = ServiceImage {
                confining_stack: None,
                image: format!("{address}/a:1"),
                os: "linux".into(),
                architecture: "amd64".into(),
                local: LocalRegistries::Granted(granted.clone()),
            };
            let described = registries.describe(&image.image, &anonymous, &image.local);
            let checks = registries.health_checks(&image, &anonymous);
            for error in [described.await.unwrap_err(), checks.await.unwrap_err()] {
                let is_denied = matches!(&error, RegistryError::Denied(it) if it.contains(target));
                assert!(is_denied, "{error}");
            }
            assert_eq!(*seen.lock(), "");
            granted.push(target.clone());
            let local = LocalRegistries::Granted(granted);
            let described = registries.describe(&image.image, &anonymous, &local);
            described.await.unwrap();
            assert_ne!(std::mem::take(&mut *seen.lock()), "");
        }
    }
}

/// Serves an index with an image for each of these platforms and configurations.
fn image(variants: &[(&str, &str)]) -> Vec<(&'static str, String)> {
    let kind = "Content-Type: application/vnd.oci.image.manifest.v1+json\r\n";
    let mut responses = Vec::new();
    let mut add = |place: &str, content: &str| {
        let digest = manifest::digest_like("", content.as_bytes());
        let path: &str = format!("/v2/a/{place}/{digest}").leak();
        responses.push((path, respond("200 OK", kind, content)));
        digest
    };
    let entries = variants.iter().map(|(architecture, config)| {
        let config = add("blobs", config);
        let digest = add(
            "manifests",
            &format!(r#"{{"config":{{"digest":"{config}"}}}}"#),
        );
        format!(
            r#"{{"digest":"{digest}","platform":{{"os":"linux","architecture":"{architecture}"}}}}"#
        )
    });
    let index = format!(r#"{{"manifests":[{}]}}"#, Vec::from_iter(entries).join(","));
    responses.push(("/v2/a/manifests/1", respond("200 OK", kind, &index)));
    responses.push(("/v2/", respond("200 OK", "", "")));
    responses
}

/// Returns how many seconds each of the image's checks takes to fail.
async fn check_times(
    responses: Vec<(&'static str, String)>,
    architecture: &str,
) -> Result<Vec<i64>, String> {
    let image = ServiceImage {
        confining_stack: None,
        image: format!("{}/a:1", registry(responses).await),
        os: "linux".into(),
        architecture: architecture.into(),
        local: Any,
    };
    let (registries, anonymous) = (Registries::default(), RegistryCredentials::default());
    let checks = registries.health_checks(&image, &anonymous).await;
    let checks = checks.map_err(|error| error.to_string())?;
    Ok(checks
        .iter()
        .map(|check| check.time_to_fail().whole_seconds())
        .collect())
}

const SLOW: &str = r#"{"config":{"Healthcheck":{"Test":["CMD","x"],"Retries":10}}}"#;
const FAST: &str = r#"{"config":{"Healthcheck":{"Test":["CMD","x"],"Interval":2000000000,
    "Timeout":1000000000}}}"#;

#[tokio::test]
async fn an_unreadable_image_isnt_mistaken_for_one_without_a_health_check() {
    let mut tampered = image(&[("amd64", SLOW)]);
    tampered[0].1 = respond("200 OK", "", "{}");
    let mut missing = image(&[("amd64", SLOW)]);
    missing[0].1 = respond(
        "404 Not Found",
        "",
        r#"{"errors":[{"message":"blob unknown"}]}"#,
    );
    let mut escaping = image(&[("amd64", SLOW)]);
    escaping[2].1 = escaping[2].1.replace("sha256:", "../../x");
    for (responses, expected) in [
        (tampered, "doesn't match its digest"),
        (missing, "blob unknown"),
        (escaping, "invalid index"),
        (image(&[("amd64", "[]")]), "failed to parse"),
        (
            image(&[("arm64", SLOW)]),
            "no configuration for the node's platform",
        ),
        (image(&[("amd64", SLOW); 12]), "too many variants"),
    ] {
        let error = check_times(responses, "amd64").await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn health_checks_are_read_for_the_platform_of_the_node() {
    let none = r#"{"config":{"Healthcheck":null}}"#;
    let variants = [
        ("386", SLOW),
        ("amd64", FAST),
        ("arm", SLOW),
        ("arm", FAST),
        ("arm64", none),
        ("unknown", "[]"),
    ];
    for (architecture, times) in [
        ("x86_64", vec![9]),
        ("i686", vec![607]),
        ("armv7l", vec![607, 9]),
        ("aarch64", vec![0]),
    ] {
        assert_eq!(check_times(image(&variants), architecture).await, Ok(times));
    }
}

#[tokio::test]
async fn another_architecture_is_read_only_if_the_image_lacks_the_nodes_own() {
    for (node, variants, time) in [
        ("x86_64", [("", FAST), ("386", SLOW)], 607),
        ("aarch64", [("", FAST), ("arm", SLOW)], 607),
        ("i686", [("", FAST), ("amd64", SLOW)], 9),
        ("armv7l", [("", FAST), ("arm64", SLOW)], 9),
        ("s390x", [("", FAST), ("s390x", SLOW)], 607),
    ] {
        assert_eq!(check_times(image(&variants), node).await, Ok(vec![time]));
    }
}

#[tokio::test]
async fn an_index_entry_of_an_unknown_type_is_ignored() {
    let mut responses = image(&[("386", FAST)]);
    let (_, index) = responses[2].1.split_once("\r\n\r\n").unwrap();
    let entries = r#"[{"mediaType":"application/xml"},{"mediaType":"application/vnd.example",
        "digest":"new:1","platform":{"os":"linux","architecture":"amd64"}},
        {"mediaType":"application/vnd.oci.image.manifest.v1+json","#;
    let kind = "Content-Type: application/vnd.oci.image.index.v1+json\r\n";
    responses[2].1 = respond("200 OK", kind, &index.replace("[{", entries));
    assert_eq!(check_times(responses.clone(), "x86_64").await, Ok(vec![9]));
    let (image, anonymous) = (registry(responses).await + "/a:1", Default::default());
    let found = Registries::default()
        .describe(&image, &anonymous, &Any)
        .await;
    assert_eq!(found.unwrap().platforms.unwrap().len(), 1);
}

#[tokio::test]
async fn retry_after_is_a_number_of_seconds_or_a_date() {
    let delay = async |status: &str, headers: String| {
        let address = registry(vec![("/v2/", respond(status, &headers, ""))]).await;
        match describe(&address, "{}").await.unwrap_err() {
            RegistryError::RetryAfter(_, delay) => Some(delay),
            _ => None,
        }
    };
    for (status, value, seconds) in [
        ("429 Slow", "120", Some(120)),
        ("503 Busy", "0", Some(0)),
        ("429 Slow", "18446744073709551615", Some(u64::MAX)),
        ("429 Slow", "Sun, 06 Nov 1994 08:49:37 GMT", Some(37)),
        ("429 Slow", "Sunday, 06-Nov-94 08:49:37 GMT", Some(37)),
        ("503 Busy", "Sun Nov  6 08:49:37 1994", Some(37)),
        ("429 Slow", "Sun, 06 Nov 1994 08:48:00 GMT", None),
        ("429 Slow", "-1", None),
        ("429 Slow", "soon", None),
        ("404 Not Found", "120", None),
    ] {
        let headers = format!("Date: Sun, 06 Nov 1994 08:49:00 GMT\r\nRetry-After: {value}\r\n");
        let expected = seconds.map(Duration::from_secs);
        assert_eq!(delay(status, headers).await, expected, "{value}");
    }
    let without_date = "Retry-After: Fri, 31 Dec 9999 23:59:59 GMT\r\n".to_owned();
    assert!(delay("429 Slow", without_date).await > Some(Duration::from_secs(1 << 32)));
}

#[tokio::test]
async fn an_index_can_list_another_index() {
    let mut responses = image(&[("amd64", FAST)]);
    let inner = responses[2].1.clone();
    let (head, body) = inner.split_once("\r\n\r\n").unwrap();
    let digest = manifest::digest_like("", body.as_bytes());
    let kind = head.lines().last().unwrap().to_owned() + "\r\n";
    responses[2].1 = respond(
        "200 OK",
        &kind,
        &format!(r#"{{"manifests":[{{"digest":"{digest}"}}]}}"#),
    );
    responses.insert(0, (format!("/v2/a/manifests/{digest}").leak(), inner));
    assert_eq!(check_times(responses, "x86_64").await, Ok(vec![9]));
}

#[tokio::test]
async fn a_variant_that_was_not_copied_is_skipped() {
    let mut responses = image(&[("amd64", SLOW), ("amd64", FAST)]);
    let unknown = r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;
    responses[1].1 = respond("404 Not Found", "", unknown);
    assert_eq!(check_times(responses, "x86_64").await, Ok(vec![9]));
}
