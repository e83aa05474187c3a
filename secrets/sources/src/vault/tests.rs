use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use serde_json::Value;
use tokio::{net::TcpSocket, task::JoinSet};
use waxseal_secrets::MAX_SECRET_BYTES;

use super::{
    mock::{MARKER, Mock, mount, redirect, rejection, reply},
    response::MAX_RESPONSE_BYTES,
    *,
};

fn settings(addresses: &[&str]) -> VaultSettings {
    VaultSettings {
        addresses: addresses.iter().map(|text| (*text).to_owned()).collect(),
        ca_pem: String::new(),
        namespace: String::new(),
        mount: "secret/".to_owned(),
        auth_mount: String::new(),
        login: Login::Jwt {
            role: "waxseal".to_owned(),
        },
    }
}

fn app_role(secret_id: &str) -> Login {
    Login::AppRole {
        role_id: "role".to_owned(),
        secret_id: Zeroizing::new(secret_id.to_owned()),
    }
}

async fn start(change: impl FnOnce(&mut VaultSettings)) -> (Mock, Vault) {
    let mock = Mock::start(None).await;
    let mut settings = settings(&[&mock.address]);
    change(&mut settings);
    (mock, Vault::new(settings).unwrap())
}

async fn read_as(vault: &Vault, reference: &str, subject: &str) -> Result<Fields, FetchError> {
    let sign = || Some(Zeroizing::new(format!("jwt-{subject}")));
    vault.read(reference, subject, &sign).await
}

async fn read(vault: &Vault) -> Result<Vec<u8>, FetchError> {
    Ok(read_as(vault, "db", "shop").await?.value("")?.to_vec())
}

/// Runs 20 concurrent reads and returns the number that succeeded.
async fn read_concurrently(vault: &Arc<Vault>) -> usize {
    let reads = (0..20).map(|_| {
        let vault = Arc::clone(vault);
        async move { read(&vault).await }
    });
    let results = reads.collect::<JoinSet<_>>().join_all().await;
    results.iter().flatten().count()
}

#[track_caller]
fn fails<T: std::fmt::Debug>(result: Result<T, FetchError>, problem: &str) -> FetchError {
    let error = result.unwrap_err();
    assert!(error.message.contains(problem), "{problem}: {error:?}");
    assert!(!format!("{error:?}").contains(MARKER), "{error:?}");
    error
}

async fn advance(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[test]
fn invalid_settings_are_rejected() {
    let rejects = |settings: VaultSettings, problem: &str| {
        let error = Vault::new(settings).err().expect(problem).to_string();
        assert!(error.contains(problem), "{problem}: {error}");
        assert!(!error.contains(MARKER), "{error}");
    };
    for (address, problem) in [
        ("http://vault.test", "unencrypted"),
        ("http://127.0.0.1.test", "unencrypted"),
        ("http://a.localhost", "unencrypted"),
        ("vault.test:8200", "not an HTTPS URL"),
        ("https://vault.test/v1", "has a path"),
        (&format!("https://u:{MARKER}@vault.test"), "user name"),
    ] {
        rejects(settings(&["https://vault.test", address]), problem);
    }
    rejects(settings(&[]), "specify 1 to 8");
    rejects(settings(&["https://vault.test"; 9]), "specify 1 to 8");
    let valid = || settings(&["http://localhost:1", "http://[::1]", "http://127.0.0.2/"]);
    assert!(Vault::new(valid()).is_ok());
    let changed = |change: &dyn Fn(&mut VaultSettings)| {
        let mut settings = valid();
        change(&mut settings);
        settings
    };
    let pem = |label| format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
    let two_lines = format!("{MARKER}\n");
    rejects(changed(&|settings| settings.mount.clear()), "is empty");
    rejects(
        changed(&|settings| settings.mount = "a/../sys".into()),
        "segment",
    );
    rejects(
        changed(&|settings| settings.auth_mount = "..".into()),
        "segment",
    );
    rejects(
        changed(&|settings| settings.namespace = "a\r\nb".into()),
        "special",
    );
    rejects(
        changed(&|settings| settings.ca_pem = "text".into()),
        "doesn't contain",
    );
    rejects(
        changed(&|settings| settings.ca_pem = pem("CERTIFICATE")),
        "damaged",
    );
    rejects(
        changed(&|settings| settings.ca_pem = pem("PRIVATE KEY")),
        "private key",
    );
    rejects(
        changed(&|settings| settings.login = app_role(&two_lines)),
        "secret ID",
    );
}

#[tokio::test]
async fn a_reference_cannot_leave_the_mount() {
    let (mock, vault) = start(|_| {}).await;
    let long = "a".repeat(2000);
    for reference in ["", "..", "a/../b", "./a", "/a", "a/", "a//b", ".\t.", &long] {
        let error = fails(read_as(&vault, reference, "shop").await, "the reference");
        assert!(error.message.len() < 300);
    }
    assert!(mock.seen().is_empty());
    let reference = "%2e%2e/..\\a b/é?version=1#x";
    read_as(&vault, reference, "shop").await.unwrap();
    assert_eq!(
        mock.seen().last().unwrap().path,
        "/v1/secret/data/%252e%252e/..%5Ca%20b/%C3%A9%3Fversion%3D1%23x"
    );
}

#[tokio::test]
async fn unusable_responses_are_rejected_without_being_repeated() {
    let (mock, vault) = start(|_| {}).await;
    let kv = |data: Value| reply(200, json!({"data": {"data": data}}));
    let gone = |metadata: Value| reply(404, json!({"data": {"data": null, "metadata": metadata}}));
    let leased = json!({"lease_id": MARKER, "data": {"data": {"a": MARKER}}});
    let too_large = "a".repeat(MAX_SECRET_BYTES + 1);
    let oversized = "a".repeat(MAX_RESPONSE_BYTES);
    let store_problems = [
        (format!("{MARKER}\r\n\r\n"), "not HTTP"),
        (reply(200, format!("<p>{MARKER}")), "not in Vault's format"),
        (reply(403, MARKER), "not in Vault's format"),
        (reply(200, json!({ "data": MARKER })), "expected format"),
        (kv(Value::Null), "expected format"),
        (rejection(503, "Vault is sealed"), "it is sealed"),
        (rejection(500, "internal error"), "status 500"),
        (rejection(429, "quota"), "limiting the rate"),
    ];
    let secret_problems = [
        (reply(200, leased), "with a lease"),
        (reply(404, json!({"errors": []})), "doesn't exist"),
        (gone(json!({"deletion_time": MARKER})), "was deleted"),
        (gone(json!({"destroyed": true})), "was destroyed"),
        (rejection(400, "bad"), "status 400"),
        (kv(json!({"a": 12})), "not a string"),
        (kv(json!({"a": [MARKER]})), "not a string"),
        (kv(json!({"a": ""})), "is empty"),
        (kv(json!({})), "doesn't exist"),
        (kv(json!({"a": "1", MARKER: "2"})), "has 2 fields"),
        (kv(json!({ "a": too_large })), "limit for a secret"),
        (kv(json!({ "a": oversized })), "response is larger"),
    ];
    for (cases, is_unavailable) in [(&store_problems[..], true), (&secret_problems, false)] {
        for (response, problem) in cases {
            let response = response.clone();
            mock.script(move |seen| seen.is_read().then(|| response.clone()));
            let error = fails(read(&vault).await, problem);
            assert_eq!(error.is_unavailable, is_unavailable, "{problem}");
        }
    }
    assert_eq!(mock.logins(), 1);
    for auth in [json!(null), json!({"client_token": "a\nb"})] {
        let (mock, vault) = start(|_| {}).await;
        mock.script(move |_| Some(reply(200, json!({ "auth": auth }))));
        fails(read(&vault).await, "expected format");
    }
}

#[tokio::test]
async fn a_cause_is_named_only_if_vault_states_it() {
    let gateway = |status, text: &str| reply(status, json!({ "message": text }));
    let cidr = "source address unauthorized through CIDR restrictions on the secret ID";
    let keys = "error verifying token signature: fetching keys: get keys failed";
    let standby = "local node not active but active cluster node not found";
    for (is_login, response, cause) in [
        (
            true,
            gateway(403, "Signature expired"),
            Cause::UnexpectedResponse,
        ),
        (
            true,
            rejection(403, "permission denied"),
            Cause::LoginDenied,
        ),
        (true, rejection(400, keys), Cause::LoginDenied),
        (true, rejection(400, cidr), Cause::AddressNotAllowed),
        (
            true,
            rejection(400, "invalid expiration time (exp) claim"),
            Cause::ClockSkew,
        ),
        (true, rejection(500, standby), Cause::NoActiveServer),
        (
            false,
            reply(503, "<p>The backend is sealed"),
            Cause::UnexpectedResponse,
        ),
        (false, gateway(404, "no route"), Cause::UnexpectedResponse),
        (
            false,
            rejection(500, "internal error"),
            Cause::UnknownRefusal,
        ),
        (false, rejection(403, "invalid token"), Cause::TokenRejected),
        (
            false,
            rejection(403, "permission denied"),
            Cause::PathDenied,
        ),
    ] {
        let (mock, vault) = start(|_| {}).await;
        let status = format!("status {}", &response[9..12]);
        mock.script(move |seen| (is_login || seen.is_read()).then(|| response.clone()));
        let error = fails(read(&vault).await, &status);
        assert_eq!(error.cause, cause, "{error}");
        assert!(!error.message.contains(';'), "advice in {error}");
    }
}

#[tokio::test]
async fn only_static_roles_are_read_from_a_database_mount() {
    let (mock, vault) = start(|_| {}).await;
    mock.script(|seen| seen.is_lookup().then(|| mount("cubbyhole", Value::Null)));
    fails(read(&vault).await, "unsupported kind");
    mock.script(|seen| {
        let data = json!({"username": "u", "password": "p", "ttl": 9, "last_vault_rotation": "x"});
        match seen.path.as_str() {
            "/v1/secret/static-creds/db" => Some(reply(200, json!({"lease_id": "", "data": data}))),
            _ if seen.is_lookup() => Some(mount("database", Value::Null)),
            _ => Some(rejection(400, "unknown role")),
        }
    });
    fails(read_as(&vault, "creds/db", "shop").await, "is a path");
    fails(read_as(&vault, "other", "shop").await, "no static database");
    let fields = read_as(&vault, "db", "shop").await.unwrap();
    fails(fields.value("last_vault_rotation"), "doesn't exist");
    assert_eq!(*fields.value("").unwrap(), b"p");
    assert_eq!(*fields.value("username").unwrap(), b"u");
    assert_eq!(fields.changes_in(), Some(Duration::from_secs(9)));
}

#[tokio::test]
async fn a_server_that_ignores_the_namespace_is_never_read() {
    let (mock, vault) = start(|settings| settings.namespace = "team/".into()).await;
    fails(read(&vault).await, "ignores namespaces");
    assert!(!mock.seen().iter().any(|seen| seen.is_read()));
    for status in [403, 404] {
        *vault.engine.lock() = None;
        mock.script(move |seen| (seen.namespace != "team").then(|| rejection(status, "no")));
        assert_eq!(read(&vault).await.unwrap(), MARKER.as_bytes());
    }
}

#[tokio::test]
async fn each_subject_logs_in_once_until_its_token_expires() {
    let (mock, vault) = start(|settings| settings.auth_mount = "auth/swarm/".into()).await;
    let vault = Arc::new(vault);
    fails(vault.read("db", "shop", &|| None).await, "failed to sign");
    mock.script(|_| Some(rejection(400, "invalid audience (aud) claim")));
    assert_eq!((read_concurrently(&vault).await, mock.logins()), (0, 1));
    fails(read(&vault).await, "bound_audiences");
    mock.script(|_| None);
    assert_eq!((read_concurrently(&vault).await, mock.logins()), (20, 3));
    assert_eq!(mock.seen()[0].path, "/v1/auth/swarm/login");
    for (subject, token) in [("blog", "token-4"), ("shop", "token-3")] {
        read_as(&vault, "db", subject).await.unwrap();
        assert_eq!(mock.seen().last().unwrap().token, token);
    }
    advance(3300).await;
    read(&vault).await.unwrap();
    assert_eq!(mock.logins(), 5);
}

#[tokio::test]
async fn a_denial_causes_one_login_but_denied_paths_do_not_each_cause_one() {
    let (mock, vault) = start(|_| {}).await;
    let vault = Arc::new(vault);
    read(&vault).await.unwrap();
    mock.script(|seen| (seen.token == "token-1").then(|| rejection(403, "permission denied")));
    assert_eq!((read_concurrently(&vault).await, mock.logins()), (20, 2));
    mock.script(|seen| seen.is_read().then(|| rejection(403, "permission denied")));
    for _ in 0..5 {
        assert!(!fails(read(&vault).await, "for subject 'shop'").is_unavailable);
    }
    assert_eq!(mock.logins(), 3);
    // A token that Vault calls invalid is replaced even now, and any other after the pause.
    mock.script(|seen| (seen.token == "token-3").then(|| rejection(403, "invalid token")));
    read(&vault).await.unwrap();
    advance(11).await;
    mock.script(|seen| (seen.token == "token-4").then(|| rejection(403, "permission denied")));
    read(&vault).await.unwrap();
    assert_eq!(mock.logins(), 5);
}

#[tokio::test]
async fn rejected_approle_logins_stay_below_the_lockout_threshold() {
    let (mock, vault) = start(|settings| settings.login = app_role(MARKER)).await;
    mock.script(|_| Some(rejection(503, "Vault is sealed")));
    fails(read(&vault).await, "sealed");
    mock.script(|_| Some(rejection(400, "invalid role or secret ID")));
    for minute in 0..=16 {
        let result = read_as(&vault, "db", &format!("stack{minute}")).await;
        fails(result, "to avoid a lockout");
        advance(59).await;
    }
    assert_eq!(mock.logins(), 3);
    mock.script(|_| None);
    advance(60).await;
    read(&vault).await.unwrap();
    let login = &mock.seen()[0];
    assert!(login.path == "/v1/auth/approle/login" && login.body.contains(MARKER));
}

#[tokio::test]
async fn failover_skips_broken_servers_and_remembers_the_working_one() {
    // A bound socket that doesn't listen refuses connections.
    let down = TcpSocket::new_v4().unwrap();
    down.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let down = format!("http://{}", down.local_addr().unwrap());
    let (sealed, good) = (Mock::start(None).await, Mock::start(None).await);
    sealed.script(|_| Some(rejection(503, "Vault is sealed")));
    let by_name = good.address.replace("127.0.0.1", "localhost");
    let vault = Vault::new(settings(&[&down, &sealed.address, &by_name])).unwrap();
    read(&vault).await.unwrap();
    assert_eq!(sealed.seen().len(), 1);
    good.script(|_| Some(reply(502, MARKER)));
    let error = fails(read(&vault).await, "status 502");
    assert!(
        error
            .detail
            .contains(&format!("{down}: connection refused"))
    );
    assert!(error.detail.contains("sealed") && !error.message.contains("localhost"));
}

#[tokio::test]
async fn a_hanging_server_is_skipped_and_a_read_has_a_time_limit() {
    let (slow, good) = (Mock::start(None).await, Mock::start(None).await);
    for partial in ["", "HTTP/1.1 200 X\r\ncontent-length: 9\r\n\r\n{"] {
        slow.script(move |_| Some(partial.to_owned()));
        let vault = Vault::new(settings(&[&slow.address, &good.address])).unwrap();
        let before = slow.seen().len();
        let skip_wait = async {
            while slow.seen().len() == before {
                tokio::task::yield_now().await;
            }
            advance(11).await;
        };
        tokio::join!(read(&vault), skip_wait).0.unwrap();
    }
    let mut vault = Vault::new(settings(&[&slow.address])).unwrap();
    vault.timeout = Duration::from_millis(50);
    assert!(fails(read(&vault).await, "did not respond within").is_unavailable);
}

#[tokio::test]
async fn redirects_lead_only_to_configured_addresses_and_keep_the_path() {
    let (standby, vault) = start(|_| {}).await;
    let active = Mock::start(None).await;
    let location = format!("{}/v1/auth/token/lookup-self?{MARKER}", active.address);
    standby.script(move |_| Some(redirect(&location)));
    fails(read(&vault).await, "the source doesn't list");
    assert!(active.seen().is_empty());

    let other = Mock::start(None).await;
    let vault = settings(&[&standby.address, &other.address, &active.address]);
    read(&Vault::new(vault).unwrap()).await.unwrap();
    assert_eq!(active.seen()[0].path, "/v1/auth/jwt/login");
    assert!(other.seen().is_empty());

    let location = standby.address.clone();
    active.script(move |_| Some(redirect(&location)));
    let vault = Vault::new(settings(&[&standby.address, &active.address])).unwrap();
    fails(read(&vault).await, "already tried");
}

#[tokio::test]
async fn the_certificate_must_match_the_ca_and_the_address() {
    check_certificate(rcgen::IsCa::NoCa, "unknown CA").await;
    // This is what `openssl req -x509` creates.
    check_certificate(
        rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained),
        "can't be verified",
    )
    .await;
}

async fn check_certificate(is_ca: rcgen::IsCa, problem: &str) {
    let generate = |name: &str| {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = is_ca;
        let subject = &mut params.distinguished_name;
        subject.push(rcgen::DnType::CommonName, name);
        (params.self_signed(&key).unwrap(), key)
    };
    let (certificate, key) = generate("127.0.0.1");
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let provider = Arc::new(waxseal_key_exchange::classical_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .unwrap();
    let mock = Mock::start(Some(Arc::new(config).into())).await;
    let read_with = async |address: &str, ca_pem: String| {
        let mut settings = settings(&[address]);
        settings.ca_pem = ca_pem;
        read(&Vault::new(settings).unwrap()).await
    };
    for ca_pem in [String::new(), generate("other").0.pem()] {
        fails(read_with(&mock.address, ca_pem).await, problem);
    }
    let by_name = mock.address.replace("127.0.0.1", "localhost");
    fails(read_with(&by_name, certificate.pem()).await, "another name");
    assert!(mock.seen().is_empty());
    read_with(&mock.address, certificate.pem()).await.unwrap();
}

#[tokio::test]
async fn a_token_is_not_used_more_often_than_it_allows() {
    let (mock, vault) = start(|_| ()).await;
    mock.script(|seen| {
        seen.is_login()
            .then(|| reply(200, json!({"auth": {"client_token": "t", "num_uses": 2}})))
    });
    assert_eq!(read_concurrently(&Arc::new(vault)).await, 20);
    assert_eq!(mock.logins(), 10);
}

#[tokio::test]
async fn a_server_that_is_catching_up_is_asked_again_with_the_same_token() {
    for (status, text) in [
        (412, "required index state not present"),
        (400, "Upgrading from non-versioned to versioned data."),
    ] {
        let (mock, vault) = start(|_| ()).await;
        let failures = Mutex::new(0..2);
        mock.script(move |seen| {
            (seen.is_read() && failures.lock().next().is_some()).then(|| rejection(status, text))
        });
        read(&vault).await.unwrap();
        assert_eq!(mock.logins(), 1);
    }
}

#[tokio::test]
async fn a_standby_gets_time_to_learn_about_a_new_token() {
    let (mock, vault) = start(|_| ()).await;
    let failures = Mutex::new(0..2);
    mock.script(move |seen| {
        let is_denied = seen.is_lookup() && failures.lock().next().is_some();
        is_denied.then(|| rejection(403, "permission denied"))
    });
    read(&vault).await.unwrap();
    assert_eq!(mock.logins(), 1);
}

#[tokio::test]
async fn a_requested_pause_is_honored() {
    let (mock, vault) = start(|_| ()).await;
    mock.script(|_| Some(rejection(429, "quota").replacen("\r\n", "\r\nretry-after: 60\r\n", 1)));
    fails(read(&vault).await, "429");
    mock.script(|_| None);
    fails(read(&vault).await, "429");
    advance(61).await;
    read(&vault).await.unwrap();
}
