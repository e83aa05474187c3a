//! Chooses the daemon to connect to, from flags, the environment, and Docker contexts.
//!
//! The order is the same as in the Docker CLI: `--context` or `-H`, then `DOCKER_HOST`, then
//! `DOCKER_CONTEXT`, then the current context. `WAXSEAL_HOST` comes just before `DOCKER_HOST`.
//!
//! The last two were chosen for `docker`, and may have nothing to do with Waxseal. [`choose`]
//! decides whether they apply to a command.

use std::{
    env,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use sha2::{Digest, Sha256};
use waxseal_client::{Client, DEFAULT_SOCKET, Socket};
use waxseal_cluster::shell_word;
use zeroize::Zeroizing;

use crate::{failure::Failure, flags, output};

/// Start of the description in contexts from `waxseal user context`.
pub(crate) const DESCRIPTION_PREFIX: &str = "Waxseal user ";
/// The context that stands for the environment variables and the default socket.
const DEFAULT: &str = "default";
/// Maximum size of `config.json` and `meta.json`.
const MAX_FILE_BYTES: usize = 1 << 20;

/// What a command acts on. This determines whether it uses the selected Docker context.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The cluster. A remote context is never replaced with this host's cluster.
    Cluster,
    /// This host, whichever context is selected.
    Host,
    /// This host's membership. The command deletes its state, so it doesn't guess which host the
    /// user means.
    Leave,
    /// The programs' versions. The command follows the context if it can.
    Version,
}

/// The daemon that a command uses.
enum Choice {
    Context(Client),
    /// This host's daemon, with the reason if the user may expect another host.
    ThisHost(Option<String>),
    /// The command fails for this reason.
    Neither(String),
}

/// The reason that a context can't be loaded.
struct Unusable {
    problem: String,
    /// True if the context is known to name a Unix socket.
    is_local: bool,
}

impl From<String> for Unusable {
    fn from(problem: String) -> Unusable {
        let is_local = false;
        Unusable { problem, is_local }
    }
}

/// A context that this CLI can connect with.
struct Context {
    client: Client,
    /// True if the context came from `waxseal user context`.
    is_waxseal: bool,
}

/// The parts of a context's `meta.json` that select the daemon.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Meta {
    metadata: Value,
    endpoints: Endpoints,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Endpoints {
    docker: Endpoint,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Endpoint {
    #[serde(rename = "Host")]
    host: String,
    #[serde(rename = "SkipTLSVerify")]
    skip_tls_verify: bool,
}

/// The part of `config.json` that `docker context use` sets.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    current_context: String,
}

/// Returns the client for a command.
pub(crate) async fn client(
    context: Option<String>,
    hosts: Vec<String>,
    scope: Scope,
) -> Result<Client, Failure> {
    Ok(resolve(context, hosts, scope).await?.0)
}

/// Returns the client for a command, and the name of the Docker context if one applies.
pub(crate) async fn resolve(
    context: Option<String>,
    hosts: Vec<String>,
    scope: Scope,
) -> Result<(Client, Option<String>), Failure> {
    if context.is_some() && !hosts.is_empty() {
        return Err(Failure::usage("--context and -H can't be used together")
            .hint("a context includes the daemon's address, so use only one of them"));
    }
    if let Some(name) = context.as_ref().filter(|name| *name != DEFAULT) {
        let loaded = load(name).map_err(|Unusable { problem, .. }| {
            cannot_use(name, &problem)
                .hint("run `docker context ls` to list the contexts, or specify a socket with -H")
        });
        return Ok((loaded?.client, Some(name.clone())));
    }
    if let Some(socket) = flags::socket(hosts)? {
        return Ok((Client::new(socket), context));
    }
    if let Some(name) = selected_context().filter(|_| context.is_none()) {
        match choose(&name, load(&name), scope).await {
            Choice::Context(client) => return Ok((client, Some(name))),
            Choice::ThisHost(None) => {}
            Choice::ThisHost(Some(reason)) => output::note(output::shown(&format!(
                "warning: using this host's daemon instead of the Docker context {name:?}: {reason}"
            ))),
            Choice::Neither(reason) => {
                return Err(cannot_use(&name, &reason).hint(
                    "to use this host's daemon, add `--context default` before the command; to \
                     list the contexts, run `docker context ls`",
                ));
            }
        }
    }
    Ok((Client::new(Socket::at(DEFAULT_SOCKET)), context))
}

fn cannot_use(name: &str, problem: &str) -> Failure {
    Failure::usage(format!("cannot use the Docker context {name:?}: {problem}"))
}

/// Decides which daemon a command uses when a context was selected for `docker`.
async fn choose(name: &str, loaded: Result<Context, Unusable>, scope: Scope) -> Choice {
    let follows_context = matches!(scope, Scope::Cluster | Scope::Version);
    let reason = match loaded {
        // A socket such as rootless Docker's is on this host too, so a warning isn't needed.
        Ok(Context { client, .. }) if client.is_local() => {
            return if follows_context && is_waxseal(&client).await == Some(true) {
                Choice::Context(client)
            } else {
                Choice::ThisHost(None)
            };
        }
        Ok(_) if !follows_context => {
            format!(
                "this command acts on one host; to override, add --context {} before the command",
                shell_word(name)
            )
        }
        // If the daemon doesn't respond, the command must fail instead of changing another cluster.
        Ok(found) if found.is_waxseal || is_waxseal(&found.client).await != Some(false) => {
            return Choice::Context(found.client);
        }
        Ok(_) => "it doesn't point to a Waxseal daemon".to_owned(),
        Err(unusable) if unusable.is_local => return Choice::ThisHost(Some(unusable.problem)),
        Err(unusable) => unusable.problem,
    };
    match scope {
        Scope::Cluster | Scope::Leave => Choice::Neither(reason),
        Scope::Host | Scope::Version => Choice::ThisHost(Some(reason)),
    }
}

/// Returns the directory with the Docker CLI's settings, or `None` without a home directory.
pub(crate) fn docker_config_dir() -> Option<PathBuf> {
    match env::var_os("DOCKER_CONFIG") {
        Some(dir) if !dir.is_empty() => Some(PathBuf::from(dir)),
        _ => Some(env::home_dir()?.join(".docker")),
    }
}

/// Returns the context that `docker` would use, unless it is the default. Like `docker`, continues
/// without `config.json` if the file is unreadable.
fn selected_context() -> Option<String> {
    let variable = env::var_os("DOCKER_CONTEXT").map(|name| name.to_string_lossy().into_owned());
    let name = variable.filter(|name| !name.is_empty()).or_else(|| {
        let config: Config = read_json(&docker_config_dir()?.join("config.json")).ok()?;
        Some(config.current_context)
    });
    name.filter(|name| !name.is_empty() && name != DEFAULT)
}

/// Reads a context from Docker's store, where directories are named after the context name's hash.
fn load(name: &str) -> Result<Context, Unusable> {
    let store = docker_config_dir().ok_or("neither HOME nor DOCKER_CONFIG is set".to_owned())?;
    let (store, id) = (store.join("contexts"), hex::encode(Sha256::digest(name)));
    let path = store.join("meta").join(&id).join("meta.json");
    let meta: Meta = read_json(&path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => "it doesn't exist".to_owned(),
        _ => format!("cannot read {}: {error}", path.display()),
    })?;
    let endpoint = meta.endpoints.docker;
    let socket = Socket::parse(&endpoint.host, "its host").map_err(|error| Unusable {
        problem: error.problem,
        is_local: endpoint.host.starts_with("unix://"),
    })?;
    let tls = store.join("tls").join(&id).join("docker");
    if matches!(socket, Socket::Tcp(_)) {
        if endpoint.skip_tls_verify {
            return Err("it doesn't verify the daemon's certificate"
                .to_owned()
                .into());
        }
        let mut files = ["ca.pem", "cert.pem", "key.pem"].into_iter();
        if let Some(file) = files.find(|file| !tls.join(file).exists()) {
            return Err(format!("TCP requires mutual TLS, but it has no {file}").into());
        }
    }
    let description = meta.metadata["Description"].as_str().unwrap_or_default();
    Ok(Context {
        client: Client::new(socket).with_tls_dir(tls),
        is_waxseal: description.starts_with(DESCRIPTION_PREFIX),
    })
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    // `config.json` can contain registry passwords.
    let mut text = Zeroizing::new(Vec::new());
    let mut file = File::open(path)?.take(MAX_FILE_BYTES as u64);
    file.read_to_end(&mut text)?;
    waxseal_registry::read_json(&text).map_err(|error| io::Error::other(error.to_string()))
}

/// Returns whether the server is a Waxseal daemon, or `None` if it doesn't report its version.
async fn is_waxseal(client: &Client) -> Option<bool> {
    let version: Value = client.get("/version").await.ok()?;
    // With an engine attached, the daemon is one of the engine's components.
    let components = version["Components"].as_array().into_iter().flatten();
    let mut parts = components.chain([&version["Platform"]]);
    Some(parts.any(|part| part["Name"] == "Waxseal"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixListener,
    };

    use super::*;

    const SCOPES: [Scope; 4] = [Scope::Cluster, Scope::Leave, Scope::Host, Scope::Version];

    /// Returns the outcome for each of the [`SCOPES`].
    async fn outcomes(load: impl Fn() -> Result<Context, Unusable>) -> String {
        let mut outcomes = Vec::new();
        for scope in SCOPES {
            outcomes.push(match choose("prod", load(), scope).await {
                Choice::Context(_) => "context",
                Choice::ThisHost(None) => "host",
                Choice::ThisHost(Some(_)) => "warns",
                Choice::Neither(_) => "fails",
            });
        }
        outcomes.join(" ")
    }

    async fn outcomes_with(client: Client) -> String {
        outcomes(|| {
            let (client, is_waxseal) = (client.clone(), false);
            Ok(Context { client, is_waxseal })
        })
        .await
    }

    /// Returns a client for a server that always responds with `version`.
    fn server(path: PathBuf, version: &'static str) -> Client {
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                let length = version.len();
                let text = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{version}");
                stream.write_all(text.as_bytes()).await.unwrap();
            }
        });
        Client::new(Socket::at(path))
    }

    #[tokio::test]
    async fn a_current_context_on_this_host_applies_only_if_it_leads_to_waxseal() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let stopped = Client::new(Socket::at(at("stopped")));
        let rootless = server(at("rootless"), r#"{"Components": [{"Name": "Engine"}]}"#);
        for client in [stopped, rootless] {
            assert_eq!(outcomes_with(client).await, "host host host host");
        }
        let attached = server(at("attached"), r#"{"Components": [{"Name": "Waxseal"}]}"#);
        let alone = server(at("alone"), r#"{"Platform": {"Name": "Waxseal"}}"#);
        for client in [attached, alone] {
            assert_eq!(outcomes_with(client).await, "context host host context");
        }
    }

    #[tokio::test]
    async fn an_unusable_context_stops_cluster_commands_unless_it_is_local() {
        for (is_local, expected) in [
            (false, "fails fails warns warns"),
            (true, "warns warns warns warns"),
        ] {
            let load = || {
                let problem = String::new();
                Err(Unusable { problem, is_local })
            };
            assert_eq!(outcomes(load).await, expected);
        }
    }

    #[tokio::test]
    async fn a_remote_context_that_fails_is_not_replaced_with_this_host() {
        // The directory has no TLS files, so the client fails before it connects.
        let dir = tempfile::tempdir().unwrap();
        let socket = Socket::parse("tcp://127.0.0.1:1", "").unwrap();
        let remote = Client::new(socket).with_tls_dir(dir.path().to_owned());
        assert_eq!(outcomes_with(remote).await, "context fails warns context");
    }

    #[test]
    fn commands_for_one_host_are_recognized() {
        for (line, expected) in [
            ("swarm leave --force", Scope::Leave),
            ("version", Scope::Version),
            ("swarm init", Scope::Host),
            ("unlock", Scope::Host),
            ("engine detach", Scope::Host),
            ("backup create -", Scope::Host),
            ("takeover run", Scope::Host),
            ("manager peer 10.0.0.1", Scope::Host),
            ("node rejoin --token-file token 10.0.0.1:2377", Scope::Host),
            ("node address", Scope::Host),
            ("node export-values values", Scope::Host),
            ("node import-values values", Scope::Cluster),
            ("swarm inspect", Scope::Cluster),
            ("service ls", Scope::Cluster),
            ("user ls", Scope::Cluster),
        ] {
            let words = ["waxseal"].into_iter().chain(line.split(' '));
            let args = crate::args::Args::try_parse_from(words).unwrap();
            assert_eq!(args.command.scope(), expected, "{line}");
        }
    }
}
