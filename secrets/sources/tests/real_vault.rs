//! Tests the client against the Vault server that `tests/identity/install` downloads.

#![expect(clippy::unwrap_used, reason = "the helpers are test code too")]

use std::{
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use reqwest::{Client, Method};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair},
};
use serde_json::{Value, json};
use waxseal_sources::{FetchError, Login, Vault, VaultSettings};
use zeroize::Zeroizing;

const ROOT_TOKEN: &str = "root";
/// Each JWT subject can read only its own paths, in both KV mounts.
const POLICY: &str = r#"
    path "secret/data/{{identity.entity.aliases.ACCESSOR.name}}/*" { capabilities = ["read"] }
    path "old/{{identity.entity.aliases.ACCESSOR.name}}/*" { capabilities = ["read"] }"#;

#[tokio::test]
#[ignore = "needs Vault from conda-forge; run tests/run"]
async fn real_vault_works_with_both_engines_and_both_logins() {
    let server = Server::start().await;
    server.configure().await;
    let current = server.client(|_| {});
    check_reads(&server, &current).await;
    check_settings(&server).await;
    check_tokens(&server, &current).await;
    check_app_role(&server).await;
    for (action, problem) in [("delete", "was deleted"), ("destroy", "was destroyed")] {
        let path = format!("secret/{action}/shop/db");
        server.post(&path, json!({"versions": [1]})).await;
        fails(server.read(&current, "shop/db").await, problem);
    }
    server.post("sys/seal", json!({})).await;
    assert!(fails(server.read(&current, "shop/db").await, "it is sealed").is_unavailable);
}

async fn check_reads(server: &Server, current: &Vault) {
    fails(
        server.read(current, "blog/db").await,
        "denied access to path 'secret/data/blog/db'",
    );
    fails(
        server.read(current, "shop/%2e%2e/blog/db").await,
        "doesn't exist",
    );
    fails(server.read(current, "shop/number").await, "not a string");
    assert_eq!(server.read(current, "shop/db").await.unwrap(), "é\n");
    assert_eq!(server.read(current, "shop/a b?c").await.unwrap(), "odd");
    assert_eq!(server.logins(), 1);
    let old = server.client(|settings| settings.mount = "old".into());
    fails(server.read(&old, "shop/missing").await, "doesn't exist");
    assert_eq!(server.read(&old, "shop/db").await.unwrap(), "one");
}

async fn check_settings(server: &Server) {
    let rejects = async |problem: &str, change: fn(&mut VaultSettings)| {
        fails(
            server.read(&server.client(change), "shop/db").await,
            problem,
        );
    };
    rejects("ignores namespaces", |settings| {
        settings.namespace = "team".into()
    })
    .await;
    rejects("denied access to mount", |settings| {
        settings.mount = "missing".into()
    })
    .await;
    rejects("path inside", |settings| {
        settings.mount = "secret/data".into()
    })
    .await;
    rejects("unsupported kind", |settings| {
        settings.mount = "auth/token".into()
    })
    .await;
    rejects("login with status 403", |settings| {
        settings.auth_mount = "missing".into()
    })
    .await;
    rejects("role doesn't exist", |settings| {
        settings.login = jwt("missing")
    })
    .await;
    rejects("bound_audiences", |settings| settings.login = jwt("other")).await;
}

async fn check_tokens(server: &Server, current: &Vault) {
    let short = server.client(|settings| settings.login = jwt("short"));
    server.read(&short, "shop/db").await.unwrap();
    let (tokens, logins) = (server.tokens().await, server.logins());
    eventually("a token expires", async || server.tokens().await < tokens).await;
    server.read(&short, "shop/db").await.unwrap();
    let revoke = "sys/leases/revoke-prefix/auth/jwt";
    server.post(revoke, json!({"sync": true})).await;
    server.read(current, "shop/db").await.unwrap();
    assert_eq!(server.logins(), logins + 2);
}

async fn check_app_role(server: &Server) {
    let path = "auth/approle/role/waxseal/secret-id";
    let created = server.post(path, json!({})).await;
    let client = |secret_id: &str| {
        let (role_id, secret_id) = ("id".to_owned(), Zeroizing::new(secret_id.to_owned()));
        server.client(|settings| settings.login = Login::AppRole { role_id, secret_id })
    };
    // Without the pause, these attempts would also lock out the correct secret ID.
    let wrong = client("wrong");
    for _ in 0..6 {
        fails(server.read(&wrong, "blog/db").await, "secret ID is invalid");
    }
    let correct = client(created["data"]["secret_id"].as_str().unwrap());
    assert_eq!(server.read(&correct, "blog/db").await.unwrap(), "blog");
}

fn jwt(role: &str) -> Login {
    let role = role.to_owned();
    Login::Jwt { role }
}

#[track_caller]
fn fails(result: Result<String, FetchError>, problem: &str) -> FetchError {
    let error = result.unwrap_err();
    assert!(error.message.contains(problem), "{problem}: {error:?}");
    error
}

async fn eventually(what: &str, is_done: impl AsyncFn() -> bool) {
    let polling = async {
        while !is_done().await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let limit = Duration::from_mins(2);
    tokio::time::timeout(limit, polling).await.expect(what);
}

struct Server {
    process: Child,
    address: String,
    http: Client,
    login_key: rcgen::KeyPair,
    logins: AtomicUsize,
    _home: tempfile::TempDir,
}

impl Server {
    async fn start() -> Server {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let target = std::env::var_os("CARGO_TARGET_DIR").map_or("target".into(), PathBuf::from);
        // Vault also uses the next port, so give it a loopback address of its own.
        let [_, high, middle, low] = std::process::id().to_be_bytes();
        let listen = format!("127.{}.{middle}.{low}:18200", high | 0x80);
        let home = tempfile::tempdir().unwrap();
        let process = Command::new(workspace.join(target).join("identity/env/bin/vault"))
            .args(["server", "-dev", "-dev-no-store-token", "-log-level=error"])
            .arg(format!("-dev-root-token-id={ROOT_TOKEN}"))
            .arg(format!("-dev-listen-address={listen}"))
            .env_clear()
            .env("HOME", home.path())
            .stdout(Stdio::null())
            .spawn()
            .expect("Vault is missing; run tests/identity/install");
        let provider = Arc::new(waxseal_key_exchange::classical_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let http = Client::builder().no_proxy().tls_backend_preconfigured(tls);
        let server = Server {
            process,
            address: format!("http://{listen}"),
            http: http.build().unwrap(),
            login_key: rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            logins: AtomicUsize::new(0),
            _home: home,
        };
        let is_ready = async || {
            server
                .call(Method::GET, "secret/config", None)
                .await
                .is_ok()
        };
        eventually("Vault starts", is_ready).await;
        server
    }

    async fn configure(&self) {
        self.post("sys/mounts/old", json!({"type": "kv"})).await;
        self.post("sys/auth/jwt", json!({"type": "jwt"})).await;
        self.post("sys/auth/approle", json!({"type": "approle"}))
            .await;
        let method = self.call(Method::GET, "sys/auth/jwt", None).await.unwrap();
        let own = POLICY.replace("ACCESSOR", method["data"]["accessor"].as_str().unwrap());
        let all = r#"path "secret/data/*" { capabilities = ["read"] }"#;
        let role = |audience: &str, ttl: &str| {
            json!({"role_type": "jwt", "user_claim": "sub", "bound_audiences": [audience],
                "token_policies": ["own"], "token_ttl": ttl})
        };
        let key = self.login_key.public_key_pem();
        let app_role = json!({"role_id": "id", "token_policies": ["all"]});
        for (path, body) in [
            ("sys/policy/own", json!({ "policy": own })),
            ("sys/policy/all", json!({ "policy": all })),
            ("auth/jwt/config", json!({"jwt_validation_pubkeys": [key]})),
            ("auth/jwt/role/waxseal", role("corp", "1h")),
            ("auth/jwt/role/short", role("corp", "3s")),
            ("auth/jwt/role/other", role("other", "1h")),
            ("auth/approle/role/waxseal", app_role),
            ("old/shop/db", json!({"a": "one"})),
            // A live version can have a deletion time in the future.
            ("secret/config", json!({"delete_version_after": "1h"})),
            ("secret/data/shop/db", json!({"data": {"a": "é\n"}})),
            ("secret/data/shop/a%20b%3Fc", json!({"data": {"a": "odd"}})),
            ("secret/data/shop/number", json!({"data": {"a": 5}})),
            ("secret/data/blog/db", json!({"data": {"a": "blog"}})),
        ] {
            self.post(path, body).await;
        }
    }

    fn client(&self, change: impl FnOnce(&mut VaultSettings)) -> Vault {
        let mut settings = VaultSettings {
            addresses: vec![self.address.clone()],
            ca_pem: String::new(),
            namespace: String::new(),
            mount: "secret".to_owned(),
            auth_mount: String::new(),
            login: jwt("waxseal"),
        };
        change(&mut settings);
        Vault::new(settings).unwrap()
    }

    /// Reads the only field of a secret, as the subject `shop`.
    async fn read(&self, vault: &Vault, reference: &str) -> Result<String, FetchError> {
        let fields = vault.read(reference, "shop", &|| Some(self.sign())).await?;
        Ok(String::from_utf8(fields.value("")?.to_vec()).unwrap())
    }

    fn sign(&self) -> Zeroizing<String> {
        self.logins.fetch_add(1, Ordering::Relaxed);
        let claims = json!({"aud": "corp", "sub": "shop", "iat": 1, "nbf": 1, "exp": u32::MAX});
        let parts = [json!({"alg": "ES256"}), claims];
        let signed = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
        let (signed, random) = (signed.join("."), SystemRandom::new());
        let der = self.login_key.serialized_der();
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der, &random).unwrap();
        let signature =
            BASE64_URL_SAFE_NO_PAD.encode(key.sign(&random, signed.as_bytes()).unwrap());
        Zeroizing::new(format!("{signed}.{signature}"))
    }

    fn logins(&self) -> usize {
        self.logins.load(Ordering::Relaxed)
    }

    async fn tokens(&self) -> usize {
        let list = self.call(Method::GET, "auth/token/accessors?list=true", None);
        list.await.unwrap()["data"]["keys"]
            .as_array()
            .unwrap()
            .len()
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        self.call(Method::POST, path, Some(body)).await.unwrap()
    }

    async fn call(&self, method: Method, path: &str, body: Option<Value>) -> Result<Value, String> {
        let url = format!("{}/v1/{path}", self.address);
        let request = self.http.request(method, url);
        let request = request.header("X-Vault-Token", ROOT_TOKEN);
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let response = request.body(body).send().await;
        let response = response.map_err(|error| error.to_string())?;
        let (status, text) = (response.status(), response.text().await.unwrap());
        if !status.is_success() {
            return Err(format!("{path}: {status}: {text}"));
        }
        Ok(serde_json::from_str(&text).unwrap_or_default())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
