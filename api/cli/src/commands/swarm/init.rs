//! `waxseal swarm init`.

use std::path::PathBuf;

use serde::Serialize;
use serde_json::{Value, json};
use waxseal_api_types::docker::LocalNodeState;
use waxseal_client::Client;

use super::{AddressFlags, delivery, is_auto_locked, settings::SettingFlags};
use crate::{
    commands::ca::warn_about_ca,
    commands::status::{warn_about_live_restore, warn_about_recovery},
    commands::swarm::keys,
    dry_run,
    failure::Failure,
    input::signing_pair,
    output::{self, Format, shown},
};

const ROUTE: &str = "/swarm/init";

/// Create a cluster with this node as its first manager
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal swarm init --autolock --advertise-addr 10.0.0.1")]
pub(crate) struct Args {
    #[command(flatten)]
    addresses: AddressFlags,
    /// Encrypt manager data with an unlock key, which is then required each time a manager restarts
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    autolock: Option<bool>,
    /// Whether this node runs tasks; tasks that run as root on a manager can read its secrets
    /// [default: active; unchanged with --force-new-cluster]
    #[arg(long, value_parser = ["active", "pause", "drain"])]
    availability: Option<String>,
    #[command(flatten)]
    settings: SettingFlags,
    /// Use your own root certificate instead of generating one. To keep the root key outside the
    /// cluster, specify an intermediate certificate with its chain
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    ca_cert: Option<PathBuf>,
    /// Private key for the signing certificate in --ca-cert
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// Read the passphrase for an encrypted --ca-key from this file, or from standard input for -
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    key_passphrase_file: Option<PathBuf>,
    /// Recover from the permanent loss of the other managers by making this node the only manager,
    /// with its current cluster state
    #[arg(long)]
    force_new_cluster: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

/// Body of `POST /swarm/init`.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Init {
    pub(crate) listen_addr: String,
    pub(crate) advertise_addr: String,
    pub(crate) force_new_cluster: bool,
    pub(crate) spec: Value,
    pub(crate) auto_lock_managers: bool,
    pub(crate) availability: String,
}

/// Creates a cluster and returns this node's ID.
pub(crate) async fn create(client: &Client, init: &Init) -> Result<String, Failure> {
    Ok(client.post(ROUTE, init).returning().await?)
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let init = request(&args)?;
    if args.dry_run {
        let tried = client.post(ROUTE, &init).await;
        tried.map_err(|error| suggest_address(error.into()))?;
        return dry_run::would(args.format, preview(client, &args).await?);
    }
    let steps = async |result: &mut Value| initialize(client, &args, &init, result).await;
    delivery::report(client, args.format, steps).await
}

async fn preview(client: &Client, args: &Args) -> Result<Vec<String>, Failure> {
    let mut actions = Vec::new();
    if args.force_new_cluster && client.status().await?.state != LocalNodeState::Inactive {
        // This route works without a quorum.
        let group = client.managers().await?;
        let others = group.managers.iter().filter(|manager| !manager.is_self);
        actions.extend(others.map(|it| format!("remove manager {} ({})", it.node_id, it.hostname)));
        let own = "make this node the only manager, and lose any changes that it hasn't received";
        actions.push(own.to_owned());
    } else {
        actions.push("create a cluster with this node as its first manager".to_owned());
    }
    let advertise = Some(&args.addresses.advertise_addr).filter(|it| !it.is_empty());
    actions.extend(advertise.map(|address| format!("advertise {address}")));
    actions.extend((args.autolock == Some(true)).then(|| "turn autolock on".to_owned()));
    actions.extend(
        (args.availability.iter()).map(|it| format!("set this node's availability to {it}")),
    );
    actions.extend((args.ca_cert.iter()).map(|it| format!("sign with the CA in {}", it.display())));
    actions.extend(args.settings.preview());
    Ok(actions)
}

fn request(args: &Args) -> Result<Init, Failure> {
    let mut spec = json!({});
    args.settings.write(&mut spec);
    if let (Some(cert), Some(key)) = (&args.ca_cert, &args.ca_key) {
        let pair = signing_pair(
            ("--ca-cert", cert),
            ("--ca-key", key),
            args.key_passphrase_file.as_deref(),
        )?;
        spec["CAConfig"]["SigningCACert"] = pair.cert_pem.into();
        spec["CAConfig"]["SigningCAKey"] = pair.key_pem.as_str().into();
    }
    Ok(Init {
        listen_addr: args.addresses.listen_addr.clone(),
        advertise_addr: args.addresses.advertise_addr.clone(),
        force_new_cluster: args.force_new_cluster,
        spec,
        auto_lock_managers: args.autolock == Some(true),
        availability: args.availability.clone().unwrap_or_default(),
    })
}

fn suggest_address(failure: Failure) -> Failure {
    let addresses = [
        "could not choose an IP address",
        "could not find the system's IP address",
    ];
    if (addresses.iter()).any(|text| failure.message.starts_with(text)) {
        failure.hint("specify an address with --advertise-addr")
    } else {
        failure
    }
}

async fn initialize(
    client: &Client,
    args: &Args,
    init: &Init,
    result: &mut Value,
) -> Result<(), Failure> {
    let mut created = create(client, init).await;
    // After a failure, the key would belong to an existing cluster that only a recovery changes.
    if init.auto_lock_managers && (created.is_ok() || init.force_new_cluster) {
        created = delivery::after_change(result, created);
    }
    let node_id = created.map_err(suggest_address)?;
    let what = if init.force_new_cluster {
        "only manager of its cluster; the other managers must leave and join again"
    } else {
        "first manager of a new cluster"
    };
    output::line(format!("this node ({}) is now the {what}", shown(&node_id)))?;
    if init.force_new_cluster {
        warn_about_recovery(client).await;
        super::warn_about_keys(client).await;
    }
    warn_about_live_restore(client).await;
    if args.ca_cert.is_some() {
        warn_about_ca(client).await;
    }
    let swarm = client.swarm().await?;
    let address = manager_address(client, &node_id).await?;
    output::line("\nto add a worker, run this command on it:\n")?;
    let token = swarm.join_tokens.worker.0.as_str();
    output::secret_line(keys::join_commands(token, &address))?;
    result["node_id"] = json!(node_id);
    result["address"] = json!(address);
    result["worker_token"] = json!(token);
    result["autolock"] = json!(is_auto_locked(&swarm));
    if init.auto_lock_managers {
        output::line(
            "\nstore this unlock key somewhere other than this host's disk; you need it for \
             `waxseal unlock` after each restart:\n",
        )?;
        keys::show_unlock_key(client, result).await?;
    } else if is_auto_locked(&swarm) {
        output::line(
            "\nautolock stays on, because --force-new-cluster never turns it off; to turn it off, \
             run:\n",
        )?;
        output::line("    waxseal swarm update --autolock=false")?;
    }
    if !is_auto_locked(&swarm) {
        output::line(
            "\nautolock is off, so a copy of this host's disk exposes every key and secret; to \
             encrypt them, run:\n",
        )?;
        output::line("    waxseal swarm update --autolock true")?;
    }
    if init.availability != "drain" {
        output::line(
            "\ntasks that run as root on a manager can read its secrets; to keep tasks off this \
             node, run:\n",
        )?;
        output::line("    waxseal node update --availability drain self")?;
    }
    Ok(())
}

/// Returns a manager's advertised address.
pub(crate) async fn manager_address(client: &Client, node_id: &str) -> Result<String, Failure> {
    let status = client.node(node_id).await?.manager_status;
    let address = status
        .map(|status| status.addr)
        .filter(|addr| !addr.is_empty());
    Ok(address.unwrap_or_else(|| "MANAGER:2377".to_owned()))
}
