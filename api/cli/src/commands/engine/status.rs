//! `waxseal engine status`: shows the daemon's engine and what serves the standard socket.

use std::{path::Path, time::Duration};

use serde_json::{Value, json};
use tokio::time::timeout;
use waxseal_api_types::status::HostEngine;
use waxseal_client::Client;
use waxseal_daemon::{authorization_problem, with_fix};

use super::{
    host::{Host, SocketId},
    mounts, plan,
};
use crate::{
    failure::Failure,
    output::{self, Format, Pairs, decode_response},
};

/// Timeout for listing containers, so that this command still works when the engine is hung.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const HALFWAY: &str = "the engine is only partially attached; run `waxseal engine attach` or `waxseal engine \
     detach` to finish";
const OUTDATED: &str = "the systemd units for the engine are out of date; run `waxseal engine \
     attach` to update them, which doesn't restart anything";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

/// Describes the engine's version, connection state, and socket.
pub(crate) fn engine_text(engine: &HostEngine) -> String {
    let state = match (&engine.version, engine.connected) {
        (Some(version), true) => version.clone(),
        (Some(version), false) => format!("{version}, reconnecting"),
        (None, _) => "not running this node's containers".to_owned(),
    };
    format!("{state} ({})", engine.socket)
}

pub(super) async fn run(client: &Client, args: &Args) -> Result<(), Failure> {
    // The sockets of a remote host can't be inspected.
    let host = client.is_local().then(Host::read);
    if host.as_ref().is_some_and(plan::is_partially_attached) {
        output::note(format!("warning: {HALFWAY}"));
    } else if host.as_ref().is_some_and(plan::needs_attach) {
        output::note(format!("warning: {OUTDATED}"));
    }
    let mut raw = client.status().raw().await?;
    let mut raw = raw.get_mut("engine").map(Value::take).unwrap_or_default();
    let Some(engine) = decode_response::<Option<HostEngine>>(raw.clone())? else {
        return match args.format {
            Format::Json => output::json(&raw),
            Format::Table => output::line(
                "This daemon doesn't use the host's Docker Engine. To use it, run `waxseal engine \
                 attach`, or start the daemon with --engine auto.",
            ),
        };
    };
    let mut pairs = Pairs::default();
    pairs.add("Docker Engine", engine_text(&engine));
    if let Some(host) = host.filter(|host| SocketId::at(&host.standard_socket()).is_some()) {
        let to_restart = to_restart(&host, Path::new(&engine.socket)).await;
        raw["is_attached"] = json!(host.is_engine_attached());
        raw["containers_to_restart"] = json!(to_restart.as_ref().ok());
        raw["containers_to_restart_error"] = json!(to_restart.as_ref().err());
        let owner = if host.is_engine_attached() {
            "served by Waxseal, in front of the engine"
        } else {
            "served by the engine itself"
        };
        pairs.add("Usual socket", owner);
        let to_restart = to_restart.unwrap_or_else(|reason| vec![format!("unknown: {reason}")]);
        pairs.add_all("Restart for the socket", to_restart);
    }
    pairs.add_all("Problem", &engine.problem);
    pairs.add_all(
        "Warning",
        authorization_problem(&engine.authorization_plugins)
            .as_ref()
            .map(with_fix),
    );
    match args.format {
        Format::Json => output::json(&raw),
        Format::Table => pairs.print(),
    }
}

/// Returns the containers that mount an old socket, or the reason they can't be listed.
async fn to_restart(host: &Host, engine: &Path) -> Result<Vec<String>, &'static str> {
    let listed = mounts::with_other_socket(engine, SocketId::at(&host.standard_socket()));
    match timeout(LIST_TIMEOUT, listed).await {
        Ok(Ok(names)) => Ok(names),
        _ if !rustix::process::geteuid().is_root() => Err("only root can inspect container mounts"),
        _ => Err("the engine is not responding"),
    }
}
