//! `waxseal cert`.

use clap::Subcommand;
use waxseal_api_types::certificates::{Certificate, Certificates, Revocation, RevokeRequest};
use waxseal_client::Client;
use waxseal_cluster::counted;

use crate::{
    commands::{batch::inspect_each, lost_tokens::ManagerTokens, swarm::warn_about_keys},
    dry_run,
    failure::Failure,
    flags::filter_query,
    output::{self, Format, ListFormat, Pairs, Table, ago, decode_response, shown, until},
};

/// Number of serial digits shown in the table, which is enough for `inspect` and `revoke`.
const SHORT_SERIAL_DIGITS: usize = 16;

/// Default number of certificates in a table.
const TABLE_LIMIT: u32 = 1000;
/// The highest limit that the daemon accepts.
const MAX_LIMIT: u32 = 10_000;

/// List and revoke node certificates
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List certificates, newest first
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show certificate details, including the address and token used to request it
    Inspect(InspectArgs),
    /// Revoke certificates; all managers reject them and close the connections that use them
    Revoke(RevokeArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Show only this node's certificates (name, ID, or ID prefix)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Filter by node, role, status (valid, not yet valid, revoked, superseded, expired,
    /// requested), origin (init, join, renewal, operator, rotation, return), token, or serial
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
    /// Maximum number of certificates to show [default: 1000 in a table, otherwise 10000]
    #[arg(long, value_name = "COUNT")]
    limit: Option<u32>,
    #[command(flatten)]
    shown: ListFormat,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Serial numbers or their prefixes, in hexadecimal
    #[arg(required = true, value_name = "SERIAL")]
    serials: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
If you revoke a node's newest certificate, the node can't renew it and loses access to the cluster.
To add it again, run `waxseal swarm leave --force` on it, join with a token, and remove its old
entry with `waxseal node rm --force NODE`. If the key leaked but you still trust the node, run
`waxseal node renew NODE` first, and then revoke the previous certificate.

If you revoke a manager's certificate because its host was stolen, also remove the node, and run
`waxseal swarm rotate-keys --compromised`.")]
pub(crate) struct RevokeArgs {
    /// Serial numbers or their prefixes, in hexadecimal
    #[arg(
        required_unless_present = "node",
        conflicts_with = "node",
        value_name = "SERIAL"
    )]
    serials: Vec<String>,
    /// Revoke all of this node's valid certificates (name, ID, or ID prefix)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Reason to record with the revocation
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Allow revoking a manager's newest certificate, which disconnects it from the other managers
    #[arg(short, long)]
    force: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Ls(args) => list(client, args).await,
        Command::Inspect(args) => inspect(client, args).await,
        Command::Revoke(args) => revoke(client, args).await,
    }
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    let mut filters = args.filters;
    filters.extend(args.node.map(|node| format!("node={node}")));
    let query = filter_query(&filters)?;
    let limit = args.limit.unwrap_or(if args.shown.is_table() {
        TABLE_LIMIT
    } else {
        MAX_LIMIT
    });
    let request = client.certificates().query(&format!("limit={limit}"));
    let raw = request.query(&query).raw().await?;
    let count = raw["certificates"].as_array().map_or(0, Vec::len) as u64;
    let omission = raw["total"]
        .as_u64()
        .filter(|total| count < *total)
        .map(|total| {
            format!(
                "showing the newest {count} of {total}; use --filter to narrow the list, or raise \
             --limit"
            )
        });
    let list = args.shown.print_or_decode(raw, |list: &Certificates| {
        let certificates = list.certificates.iter();
        certificates.map(|one| one.serial.clone()).collect()
    });
    let Some(list) = list? else {
        omission.into_iter().for_each(output::note);
        return Ok(());
    };
    let mut table = Table::new(&[
        "SERIAL", "NODE", "ROLE", "STATUS", "ORIGIN", "ISSUED", "EXPIRES",
    ]);
    for one in list.certificates {
        table.row([
            one.serial.chars().take(SHORT_SERIAL_DIGITS).collect(),
            if one.hostname.is_empty() {
                one.node_id
            } else {
                one.hostname
            },
            one.role.to_string(),
            one.standing.to_string(),
            origin(one.origin),
            one.requested_at.as_deref().map_or(String::new(), ago),
            one.not_after.as_deref().map_or(String::new(), until),
        ]);
    }
    table.print()?;
    omission.map_or(Ok(()), output::line)
}

async fn inspect(client: &Client, args: InspectArgs) -> Result<(), Failure> {
    let read = async |serial: &str| client.certificate(serial).raw().await;
    let print = |raw| details(decode_response(raw)?).print();
    inspect_each(&args.serials, args.format, read, print).await
}

/// Names the first manager's certificate after the command that requested it.
fn origin(name: String) -> String {
    match name.as_str() {
        "founding" => "init".to_owned(),
        _ => name,
    }
}

fn details(certificate: Certificate) -> Pairs {
    let mut pairs = Pairs::default();
    pairs
        .add("Serial", certificate.serial)
        .add("Node", certificate.node_id)
        .add("Hostname", certificate.hostname)
        .add("Role", certificate.role.as_str())
        .add("Status", certificate.standing.as_str())
        .add("Origin", origin(certificate.origin))
        .add_all("Address", certificate.address)
        .add_all("Token", certificate.token)
        .add_all("Issuer's key", certificate.issuer)
        .add("Public key", certificate.public_key)
        .add_all("Requested", certificate.requested_at.as_deref())
        .add_all("Valid from", certificate.not_before.as_deref())
        .add_all("Expires", certificate.not_after.as_deref().map(until))
        .add_all("First session", certificate.used_at.as_deref())
        .add_all("Superseded", certificate.superseded_at.as_deref());
    if let Some(revoked) = certificate.revoked {
        pairs
            .add_all("Revoked", revoked.at.as_deref())
            .add("Revoked by", revoked.by)
            .add("Reason", revoked.reason);
    }
    pairs
}

async fn revoke(client: &Client, args: RevokeArgs) -> Result<(), Failure> {
    let body = RevokeRequest {
        serials: args.serials,
        node: args.node.unwrap_or_default(),
        reason: args.reason,
        force: args.force,
    };
    let tokens = ManagerTokens::read(client).await;
    let request = client.revoke_certificates(&body);
    if args.dry_run {
        let mut actions = preview_revocation(&body, request.optional().await?);
        actions.extend(tokens.preview_losses(client).await);
        dry_run::would(args.format, actions)?;
        warn_about_keys(client).await;
        return Ok(());
    }
    let done = request.await?;
    output::note(format!(
        "revoked {}",
        counted(done.revoked.len(), "certificate")
    ));
    args.format.print(&done, || print_revocation(&done))?;
    tokens.report_losses(client).await?;
    warn_about_keys(client).await;
    Ok(())
}

/// `result` is `None` if the daemon doesn't support dry runs.
fn preview_revocation(request: &RevokeRequest, result: Option<Revocation>) -> Vec<String> {
    let revoke = |serial| format!("revoke certificate {serial}");
    match result {
        None if request.node.is_empty() => request.serials.iter().map(revoke).collect(),
        None => vec![format!("revoke the certificates of node {}", request.node)],
        Some(result) if result.revoked.is_empty() => {
            vec!["not revoke any recorded certificates".to_owned()]
        }
        Some(result) => {
            let cut_off =
                (result.cut_off.iter()).map(|id| format!("cut node {id} off from the cluster"));
            result.revoked.iter().map(revoke).chain(cut_off).collect()
        }
    }
}

fn print_revocation(done: &Revocation) -> Result<(), Failure> {
    for serial in &done.revoked {
        output::line(shown(serial))?;
    }
    for node in &done.cut_off {
        let is_manager = done.managers.contains(node);
        let node = shown(node);
        // A manager has to be demoted before it is removed.
        let demote = if is_manager {
            format!("`docker node demote {node}`, then ")
        } else {
            String::new()
        };
        output::line(format!(
            "node {node} has lost access to the cluster. To add it again, run `docker swarm leave \
             --force` on it and join with a token. On this node, run {demote}`docker node rm \
             --force {node}`"
        ))?;
    }
    Ok(())
}
