//! A real Vault server with TLS, and a stand-in for a standby that redirects its clients.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use anyhow::{Context, Result, ensure};
use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use serde_json::{Value, json};
use waxseal_tests::{Running, Scene, Waxseal, eventually, require, run_with_input};

use super::{SOON, ok};
use crate::{api::tcp::Authority, installed::installed};

/// An unsealed server that keeps its data in memory. It is killed when dropped.
pub(super) struct Vault {
    pub(super) url: String,
    /// The path of the CA certificate.
    pub(super) ca_cert: String,
    address: Ipv4Addr,
    /// The directory with the server's certificate, key, and audit log.
    dir: PathBuf,
    /// The command prefix that enters the server's network namespace.
    wrapper: Vec<String>,
    unseal_key: Value,
    root_token: String,
    _server: Running,
}

impl Vault {
    pub(super) fn start(scene: &Scene, address: Ipv4Addr, wrapper: Vec<String>) -> Result<Vault> {
        let program = installed("identity/env/bin/vault", "tests/identity/install")?;
        let authority = Authority::new(scene, &format!("authority-{address}"))?;
        let extensions = format!("subjectAltName=IP:{address}\nextendedKeyUsage=serverAuth");
        let dir = authority.issue(&format!("vault-{address}"), &extensions, 10)?;
        let listener = json!({
            "address": format!("{address}:8200"),
            "tls_cert_file": dir.join("cert.pem"),
            "tls_key_file": dir.join("key.pem"),
        });
        let config = json!({
            "disable_mlock": true,
            "storage": {"inmem": {}},
            "listener": [{"tcp": listener}],
        });
        let file = dir.join("config.json");
        fs::write(&file, config.to_string())?;
        let command = [
            program.display().to_string(),
            "server".to_owned(),
            format!("-config={}", file.display()),
        ];
        let home = [("HOME", &*dir.to_string_lossy())];
        let server = Running::start(&[&wrapper, &command[..]].concat(), &home, &dir.join("log"))?;
        let mut vault = Vault {
            url: format!("https://{address}:8200"),
            ca_cert: authority.dir.join("ca.pem").display().to_string(),
            address,
            dir,
            wrapper,
            unseal_key: Value::Null,
            root_token: String::new(),
            _server: server,
        };
        vault.initialize()?;
        Ok(vault)
    }

    fn initialize(&mut self) -> Result<()> {
        eventually("Vault is listening", SOON, || self.get("sys/init"))?;
        let shares = json!({"secret_shares": 1, "secret_threshold": 1});
        let keys = self.put("sys/init", &shares)?;
        self.unseal_key = keys["keys"][0].clone();
        self.root_token = keys["root_token"].as_str().context("no token")?.to_owned();
        self.unseal()?;
        // A raw audit log shows which credentials the managers used.
        let options = json!({"file_path": self.dir.join("audit"), "log_raw": "true"});
        self.put(
            "sys/audit/file",
            &json!({"type": "file", "options": options}),
        )?;
        Ok(())
    }

    pub(super) fn unseal(&self) -> Result<()> {
        let key = json!({"key": self.unseal_key});
        self.put("sys/unseal", &key).map(drop)
    }

    pub(super) fn get(&self, path: &str) -> Result<Value> {
        self.call("GET", path, &json!({}))
    }

    pub(super) fn put(&self, path: &str, body: &Value) -> Result<Value> {
        self.call("PUT", path, body)
    }

    /// Sends a request with the root token. The body goes through standard input, so that marker
    /// values stay out of process arguments.
    pub(super) fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let mut command = Command::new("env");
        command.args(&self.wrapper).arg(require("curl", "curl")?);
        command.args(["-sS", "--fail-with-body", "--noproxy", "*"]);
        command.args(["--cacert", &self.ca_cert, "-X", method, "-d", "@-"]);
        command.args(["-H", &format!("X-Vault-Token: {}", self.root_token)]);
        command.arg(format!("{}/v1/{path}", self.url));
        let output = run_with_input(&mut command, body.to_string().as_bytes(), SOON)?;
        let (out, err) = (output.out(), output.err());
        ensure!(output.code == 0, "{method} {path}: {err} {out}");
        Ok(serde_json::from_str(&out).unwrap_or_default())
    }

    /// Enables JWT logins as the role `waxseal`, as the manual describes. The role's tokens can
    /// read `paths`, in which `STACK` stands for the token's subject.
    pub(super) fn trust(&self, node: &Waxseal, sources: &[&str], paths: &[&str]) -> Result<()> {
        self.put("sys/auth/jwt", &json!({"type": "jwt"}))?;
        self.trust_keys(&ok(&node.cli, "source key")?)?;
        let method = self.get("sys/auth/jwt")?;
        let accessor = method["accessor"].as_str().context("no accessor")?;
        let subject = format!("{{{{identity.entity.aliases.{accessor}.name}}}}");
        let paths = paths.iter().map(|path| path.replace("STACK", &subject));
        self.add_policy("waxseal", paths)?;
        let role = json!({
            "role_type": "jwt",
            "user_claim": "sub",
            "bound_audiences": sources,
            "token_policies": ["waxseal"],
        });
        self.put("auth/jwt/role/waxseal", &role).map(drop)
    }

    /// Sends the keys as one string, as `jwt_validation_pubkeys=@FILE` does.
    pub(super) fn trust_keys(&self, keys: &str) -> Result<()> {
        let config = json!({"jwt_validation_pubkeys": keys});
        self.put("auth/jwt/config", &config).map(drop)
    }

    pub(super) fn add_policy(&self, name: &str, paths: impl Iterator<Item = String>) -> Result<()> {
        let rules = paths.map(|path| format!("path \"{path}\" {{ capabilities = [\"read\"] }}\n"));
        let policy = json!({"policy": rules.collect::<String>()});
        let path = format!("sys/policies/acl/{name}");
        self.put(&path, &policy).map(drop)
    }

    /// Returns the audit records of the requests to this path that didn't use the root token.
    pub(super) fn requests(&self, path: &str) -> Result<Vec<Value>> {
        let log = fs::read_to_string(self.dir.join("audit"))?;
        // The last line can be incomplete.
        let records = log.lines().flat_map(serde_json::from_str::<Value>);
        let matching = records.filter(|record| {
            record["type"] == "response"
                && record["request"]["path"] == path
                && record["request"]["client_token"] != self.root_token
        });
        Ok(matching.collect())
    }

    /// Starts a server that redirects every request here. A real standby would need a second Vault
    /// server and shared storage.
    pub(super) fn standby(&self) -> Result<Standby> {
        let listener = TcpListener::bind((self.address, 0))?;
        let standby = Standby {
            url: format!("https://{}", listener.local_addr()?),
            redirects: Arc::default(),
        };
        let (config, target) = (tls_config(&self.dir)?, self.url.clone());
        let redirects = Arc::clone(&standby.redirects);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A failure shows up in the client's error.
                let _ = redirect(stream, &config, &target, &redirects);
            }
        });
        Ok(standby)
    }
}

/// A server that responds to every request with a redirect.
pub(super) struct Standby {
    pub(super) url: String,
    redirects: Arc<AtomicUsize>,
}

impl Standby {
    pub(super) fn redirects(&self) -> usize {
        self.redirects.load(Ordering::Relaxed)
    }
}

fn tls_config(dir: &Path) -> Result<Arc<ServerConfig>> {
    let certificate = CertificateDer::from_pem_file(dir.join("cert.pem"))?;
    let key = PrivateKeyDer::from_pem_file(dir.join("key.pem"))?;
    let config =
        ServerConfig::builder_with_provider(waxseal_key_exchange::classical_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)?;
    Ok(Arc::new(config))
}

fn redirect(
    stream: TcpStream,
    config: &Arc<ServerConfig>,
    target: &str,
    count: &AtomicUsize,
) -> Result<()> {
    stream.set_read_timeout(Some(SOON))?;
    let connection = ServerConnection::new(Arc::clone(config))?;
    let mut stream = BufReader::new(StreamOwned::new(connection, stream));
    let lines = stream.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1));
    let path = path.context("no request")?;
    // Closing a connection with unread data would reset it.
    let mut lengths = head
        .iter()
        .map(|line| line.strip_prefix("content-length: "));
    let length = lengths.find_map(|length| length?.parse().ok());
    stream.read_exact(&mut vec![0; length.unwrap_or(0)])?;
    count.fetch_add(1, Ordering::Relaxed);
    let stream = stream.get_mut();
    write!(
        stream,
        "HTTP/1.1 307 Temporary Redirect\r\nLocation: {target}{path}\r\n\
         Content-Length: 0\r\nConnection: close\r\n\r\n"
    )?;
    Ok(stream.flush()?)
}
