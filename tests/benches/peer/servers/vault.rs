//! A Vault server without TLS, either in memory or with integrated Raft storage.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use waxseal_tests::{Running, Scene, eventually, run};

use super::installed;
use crate::clients::http::{self, Requests};

/// The root token of a development server, which exists only for this run.
pub(crate) const TOKEN: &str = "benchmark";
const SOCKET: &str = "s";
const PATIENCE: Duration = Duration::from_mins(2);

/// A Vault server. It is killed when dropped.
pub(crate) struct VaultServer {
    pub(crate) address: SocketAddr,
    /// The root token.
    pub(crate) token: String,
    running: Running,
    dir: PathBuf,
}

impl VaultServer {
    /// Starts a server in development mode, which keeps its data in memory, and runs the `vault`
    /// commands in `setup`. Its directory is named `name`.
    pub(crate) fn development(scene: &Scene, name: &str, setup: &[&str]) -> Result<VaultServer> {
        let dir = scene.dir().join(name);
        let address = SocketAddr::from((scene.address(), 8200));
        fs::create_dir(&dir)?;
        let flags = format!(
            "-dev -dev-no-store-token -dev-root-token-id={TOKEN} -dev-listen-address={address}"
        );
        let server = VaultServer::launch(dir, address, &flags)?;
        server.set_up(setup)?;
        println!("{}", version()?);
        Ok(server)
    }

    /// Starts, initializes, and unseals a server with integrated Raft storage, and runs the `vault`
    /// commands in `setup`. The server also listens on a unix socket.
    pub(crate) fn raft(scene: &Scene, setup: &[&str]) -> Result<VaultServer> {
        let dir = scene.dir().join("vault-raft");
        let address = SocketAddr::from((scene.address(), 8200));
        fs::create_dir_all(dir.join("data"))?;
        let configuration = json!({
            "api_addr": format!("http://{address}"),
            "cluster_addr": format!("https://{}:8201", address.ip()),
            "disable_mlock": true,
            // The multiplier shortens the first election, and doesn't affect writes.
            "storage": {"raft": {"path": "data", "performance_multiplier": "1"}},
            "listener": [
                {"tcp": {"address": address, "tls_disable": true}},
                {"unix": {"address": dir.join(SOCKET)}},
            ],
        });
        fs::write(dir.join("vault.json"), configuration.to_string())?;
        let mut server = VaultServer::launch(dir, address, "-config=vault.json")?;
        eventually("Vault listens", PATIENCE, || {
            server.run("read sys/seal-status")
        })?;
        let keys = server.run("operator init -key-shares=1 -key-threshold=1 -format=json")?;
        let keys: Value = serde_json::from_str(&keys)?;
        let key = keys["unseal_keys_hex"][0].as_str();
        server.write("key", key.context("no unseal key")?)?;
        server.run("write sys/unseal key=@key")?;
        let token = keys["root_token"].as_str();
        server.token = token.context("no root token")?.to_owned();
        server.set_up(setup)?;
        Ok(server)
    }

    fn launch(dir: PathBuf, address: SocketAddr, flags: &str) -> Result<VaultServer> {
        let mut command = vault(&dir, address, &format!("server {flags} -log-level=error"))?;
        Ok(VaultServer {
            address,
            token: TOKEN.to_owned(),
            running: Running::start_command(&mut command, &dir.join("log"))?,
            dir,
        })
    }

    fn set_up(&self, setup: &[&str]) -> Result<()> {
        eventually("Vault is ready", PATIENCE, || self.run("token lookup"))?;
        setup.iter().try_for_each(|step| self.run(step).map(drop))
    }

    /// Kills the server and deletes its data.
    pub(crate) fn remove(mut self) -> Result<()> {
        self.running.kill()?;
        Ok(fs::remove_dir_all(&self.dir)?)
    }

    /// Returns the unix socket of a server with Raft storage.
    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join(SOCKET)
    }

    /// Runs a `vault` command that must succeed, in the server's directory.
    pub(crate) fn run(&self, arguments: &str) -> Result<String> {
        let mut command = vault(&self.dir, self.address, arguments)?;
        let output = run(command.env("VAULT_TOKEN", &self.token), PATIENCE)?;
        ensure!(output.code == 0, "vault {arguments}: {}", output.err());
        Ok(output.out())
    }

    /// Writes a file that commands can refer to by its name.
    pub(crate) fn write(&self, name: &str, content: &str) -> Result<()> {
        Ok(fs::write(self.dir.join(name), content)?)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.running.pid()
    }
}

/// Sends `count` requests over this many connections, and returns the latency of each.
pub(crate) fn send(
    address: SocketAddr,
    connections: usize,
    count: usize,
    requests: impl Requests,
) -> Result<Vec<Duration>> {
    let connect = || async move {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    };
    http::run_over(connect, connections, count, requests)
}

/// Returns Vault's name and version.
pub(crate) fn version() -> Result<String> {
    let output = run(Command::new(program()?).arg("version"), PATIENCE)?;
    Ok(output.out().trim().to_owned())
}

fn program() -> Result<PathBuf> {
    installed("identity/env/bin/vault", "tests/identity/install")
}

fn vault(dir: &Path, address: SocketAddr, arguments: &str) -> Result<Command> {
    let mut command = Command::new(program()?);
    command.args(arguments.split_whitespace()).current_dir(dir);
    command.env_clear().env("HOME", dir);
    command.env("VAULT_ADDR", format!("http://{address}"));
    Ok(command)
}
