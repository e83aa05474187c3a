//! `waxseal join-token`: manages limited tokens.

use clap::Subcommand;
use waxseal_api_types::{
    Concealed,
    join_tokens::{JoinToken, JoinTokenRequest, NewJoinToken, TokenStatus},
};
use waxseal_client::Client;

use crate::{
    commands::{
        batch::Removal,
        swarm::{join_commands, manager_address, waxseal_join_command},
    },
    dry_run,
    failure::Failure,
    flags::{self, pairs},
    output::{self, Format, ListFormat, Table, ago, decode_response, shown, until},
};

/// Manage limited join tokens, which expire and have a maximum number of uses
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a token and print the join command; the token is shown only once
    Create(CreateArgs),
    /// List limited join tokens, oldest first
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Revoke tokens and cancel any joins in progress that use them
    Revoke(RevokeArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: waxseal join-token create --uses 3 --ttl 30m --cidr 10.0.0.0/8

Each joining node reserves one use of the token, and consumes that use when it connects. If the join doesn't complete within 10 minutes, the use becomes available again. Rotating the root certificate invalidates the token. To print the cluster's regular tokens, which have no limits, run `waxseal swarm join-token`.")]
pub(crate) struct CreateArgs {
    /// Role of the joining nodes; a stock Docker Engine can only be a worker
    #[arg(long, default_value = "worker", value_parser = ["worker", "manager"])]
    role: String,
    /// Token lifetime, such as 30m, 1h, or 7d; the maximum is one year
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = flags::duration)]
    ttl: std::time::Duration,
    /// Number of nodes that can join with the token
    #[arg(long, default_value_t = 1, value_name = "COUNT")]
    uses: u32,
    /// Accept joins only from this network (repeatable)
    #[arg(long = "cidr", value_name = "NETWORK")]
    cidrs: Vec<String>,
    /// Set a label on the token (repeatable)
    #[arg(short, long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Print only the token
    #[arg(short, long)]
    quiet: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RevokeArgs {
    /// Token IDs or ID prefixes
    #[arg(required = true, value_name = "ID")]
    ids: Vec<String>,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Create(args) => create(client, args).await,
        Command::Ls(args) => list(client, args).await,
        Command::Revoke(args) => revoke(client, args).await,
    }
}

async fn create(client: &Client, args: CreateArgs) -> Result<(), Failure> {
    let labels = pairs(&args.labels, "--label")?;
    let body = JoinTokenRequest {
        role: args.role,
        ttl_secs: args.ttl.as_secs().try_into().unwrap_or(i64::MAX),
        uses: args.uses,
        cidrs: args.cidrs,
        labels,
    };
    let mut raw = client.create_join_token(&body).raw().await?;
    let address = async { manager_address(client, &client.info().await?.swarm.node_id).await };
    if args.format == Format::Json && !args.quiet {
        // The token is shown only once, so print it even if the address is unknown.
        raw["address"] = address.await.ok().into();
        return output::json(&raw);
    }
    let NewJoinToken {
        id,
        token: Concealed(token),
        ..
    } = decode_response(raw)?;
    if args.quiet {
        return output::line(&*token);
    }
    let address = address.await?;
    output::line(format!(
        "created token {}, which is shown only once; to add a node, run this command on it:\n",
        shown(&id)
    ))?;
    output::line(match body.role.as_str() {
        "worker" => join_commands(&token, &address),
        // A Docker Engine can only be a worker.
        _ => waxseal_join_command(&token, &address),
    })
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    let mut raw = client.join_tokens().raw().await?;
    if let Some(tokens) = raw.as_array_mut() {
        tokens.sort_by_cached_key(|token| token["created_at"].as_str().map(str::to_owned));
    }
    let tokens = args.shown.print_or_decode(raw, |tokens: &Vec<JoinToken>| {
        tokens.iter().map(|token| token.id.clone()).collect()
    });
    let Some(tokens) = tokens? else {
        return Ok(());
    };
    let mut table = Table::new(&[
        "ID", "ROLE", "STATUS", "USED", "CREATED", "EXPIRES", "NETWORKS", "LABELS",
    ]);
    for token in tokens {
        let joining = match token.reserved.len() {
            0 => String::new(),
            count => format!(" (+{count} joining)"),
        };
        table.row([
            token.id,
            token.role.to_string(),
            token.standing.to_string(),
            format!("{}/{}{joining}", token.spent, token.uses),
            ago(&token.created_at),
            until(&token.expires_at),
            token.cidrs.join(", "),
            output::labels(&token.labels),
        ]);
    }
    table.print()
}

/// Revokes every token, because a thief may have created some of them.
pub(crate) async fn revoke_all(client: &Client) -> Result<(), Failure> {
    for token in client.join_tokens().await? {
        if token.standing != TokenStatus::Revoked {
            client.revoke_join_token(&token.id).await?;
        }
    }
    Ok(())
}

async fn revoke(client: &Client, args: RevokeArgs) -> Result<(), Failure> {
    let removal = Removal {
        action: ["revoke join token", "revoked join token"],
        dry_run: args.dry_run,
    };
    removal
        .each(&args.ids, |id| client.revoke_join_token(id))
        .await
}
