//! `waxseal swarm join`.

use serde::Serialize;
use serde_json::json;
use waxseal_client::Client;

use super::AddressFlags;
use crate::{
    commands::status::warn_about_live_restore,
    failure::Failure,
    input::TokenFlags,
    output::{self, Format, shown},
};

/// Join a cluster with a token
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: waxseal swarm join --token-file join-token 10.0.0.1:2377

To print the full join command, run `waxseal swarm join-token worker` on a manager.")]
pub(crate) struct Args {
    #[command(flatten)]
    token: TokenFlags,
    #[command(flatten)]
    addresses: AddressFlags,
    /// Whether this node runs tasks
    #[arg(long, value_parser = ["active", "pause", "drain"], default_value = "active")]
    availability: String,
    /// Manager addresses; the port is optional
    #[arg(value_name = "HOST:PORT", required = true)]
    managers: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

/// Body of `POST /swarm/join`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Join<'a> {
    pub(crate) listen_addr: &'a str,
    pub(crate) advertise_addr: &'a str,
    pub(crate) remote_addrs: &'a [String],
    pub(crate) join_token: &'a str,
    pub(crate) availability: &'a str,
}

/// Joins a cluster. Returns once the node has its certificate.
pub(crate) async fn enter(client: &Client, join: &Join<'_>) -> Result<(), Failure> {
    Ok(client.post("/swarm/join", join).await?)
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let token = args.token.read()?;
    let join = Join {
        listen_addr: &args.addresses.listen_addr,
        advertise_addr: &args.addresses.advertise_addr,
        remote_addrs: &args.managers,
        join_token: &token,
        availability: &args.availability,
    };
    enter(client, &join).await?;
    warn_about_live_restore(client).await;
    let local = client.info().await?.swarm;
    let role = if local.control_available {
        "manager"
    } else {
        "worker"
    };
    if args.format == Format::Json {
        return output::json(&json!({"node_id": local.node_id, "role": role}));
    }
    output::line(format!(
        "this node ({}) has joined as a {role}",
        shown(&local.node_id)
    ))
}
