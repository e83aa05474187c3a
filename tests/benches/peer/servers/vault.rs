//! A Vault server that is as fast as it can be: in memory, and without TLS or an audit log.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::net::TcpStream;
use waxseal_tests::{Running, Scene, eventually, run};

use crate::clients::http::{self, Requests};

/// The root token of a server that exists only for this run.
pub(crate) const TOKEN: &str = "benchmark";
const PATIENCE: Duration = Duration::from_secs(120);

/// A Vault server in development mode. It is killed when dropped.
pub(crate) struct DevServer {
    pub(crate) address: SocketAddr,
    running: Running,
    dir: PathBuf,
}

impl DevServer {
    /// Starts a server in a directory with this name, and runs the `vault` commands in `setup`.
    pub(crate) fn start(scene: &Scene, name: &str, setup: &[&str]) -> Result<DevServer> {
        let dir = scene.dir().join(name);
        let address = SocketAddr::from((scene.address(), 8200));
        fs::create_dir(&dir)?;
        let arguments = format!(
            "server -dev -dev-no-store-token -dev-listen-address={address} -log-level=error"
        );
        let mut command = vault(&dir, address, &arguments)?;
        command.env("VAULT_DEV_ROOT_TOKEN_ID", TOKEN);
        let server = DevServer {
            address,
            running: Running::start_command(&mut command, &dir.join("log"))?,
            dir,
        };
        eventually("Vault is ready", PATIENCE, || server.run("token lookup"))?;
        for arguments in setup {
            server.run(arguments)?;
        }
        println!("{}", server.run("version")?.trim());
        Ok(server)
    }

    /// Runs a `vault` command that must succeed, in the server's directory.
    pub(crate) fn run(&self, arguments: &str) -> Result<String> {
        let output = run(&mut vault(&self.dir, self.address, arguments)?, PATIENCE)?;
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

fn vault(dir: &Path, address: SocketAddr, arguments: &str) -> Result<Command> {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent();
    let program = target.context("no target directory")?;
    let program = program.join("identity/env/bin/vault");
    ensure!(
        program.exists(),
        "{} is missing; install it with tests/identity/install",
        program.display()
    );
    let mut command = Command::new(program);
    command.args(arguments.split_whitespace()).current_dir(dir);
    command.env_clear().env("HOME", dir);
    command.env("VAULT_ADDR", format!("http://{address}"));
    command.env("VAULT_TOKEN", TOKEN);
    Ok(command)
}
