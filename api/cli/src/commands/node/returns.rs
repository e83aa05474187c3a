//! `waxseal node returns`, `approve` and `return-window`.

use std::time::Duration;

use serde_json::Value;
use waxseal_api_types::nodes::{
    Approval, Approvals, ApproveRequest, PossibleClone, ReturnWindowRequest, Returns, Waiting,
};
use waxseal_client::{Client, segment};
use waxseal_cluster::counted;

use super::unsaved;
use crate::{
    commands::secret::versions::restored,
    failure::Failure,
    output::{self, Format, Table, decode_response, shown},
};

pub(crate) const ROUTE: &str = "/waxseal/v1/returns";

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ApproveArgs {
    /// Approve only if the node's key has this SHA-256 digest or digest prefix
    #[arg(long, value_name = "SHA256")]
    key: Option<String>,
    /// Node name, ID, or ID prefix
    #[arg(value_name = "NODE", required_unless_present = "restored")]
    node: Option<String>,
    /// Approve all nodes that have been waiting since the cluster was restored from a backup
    #[arg(long, conflicts_with_all = ["node", "key"])]
    restored: bool,
    /// Let the node rejoin even if its tasks have the only copy of a generated value
    #[arg(long, conflicts_with = "restored")]
    discard_generated: bool,
    /// Don't ask for confirmation if a node can't report its generated values
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct WindowArgs {
    /// Time allowed to rejoin, such as 30d or 12h; with 0s, every rejoin requires `waxseal node
    /// approve`
    #[arg(value_name = "SPAN", value_parser = humantime::parse_duration)]
    span: Option<Duration>,
}

fn waiting_text(waiting: &Waiting) -> String {
    let approved = if waiting.approved { "approved, " } else { "" };
    format!("{approved}key sha256:{}: {}", waiting.key, waiting.reason)
}

fn clone_text(clone: &PossibleClone) -> String {
    let PossibleClone { serial, count, .. } = clone;
    match clone.replaced {
        Some(false) => format!(
            "may have been cloned: two hosts have its certificate (serial {serial}); run `docker \
             swarm leave --force` on the unwanted host"
        ),
        _ => format!(
            "may have been cloned: a superseded certificate (serial {serial}) was presented{}",
            match count {
                0 | 1 => String::new(),
                count => format!(" {count} times"),
            }
        ),
    }
}

pub(super) async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    let raw: Value = client.get(ROUTE).await?;
    if args.format == Format::Json {
        return output::json(&raw);
    }
    let returns: Returns = decode_response(raw)?;
    let mut table = Table::new(&["ID", "HOSTNAME", "FROM", "LAST ASKED", "WHAT"]);
    for node in &returns.nodes {
        if let Some(waiting) = &node.waiting {
            table.row([
                node.node_id.clone(),
                node.hostname.clone(),
                waiting.addr.clone(),
                waiting.asked_at.to_string(),
                waiting_text(waiting),
            ]);
        }
        if node.restored {
            table.row([
                node.node_id.clone(),
                node.hostname.clone(),
                String::new(),
                String::new(),
                "restored from a backup; run `waxseal node approve` to let it rejoin".to_owned(),
            ]);
        }
        if !node.unsaved_values.is_empty() {
            table.row([
                node.node_id.clone(),
                node.hostname.clone(),
                String::new(),
                String::new(),
                "has the only copy of a generated value; see below".to_owned(),
            ]);
        }
        if let Some(clone) = &node.possible_clone {
            table.row([
                node.node_id.clone(),
                node.hostname.clone(),
                clone.addr.clone(),
                clone.at.to_string(),
                clone_text(clone),
            ]);
        }
    }
    table.print()?;
    output::line(window_text(returns.window_secs))?;
    unsaved::warn_unreported(&returns);
    unsaved::explain(&returns)
}

fn window_text(secs: u64) -> String {
    match secs {
        0 => "Window: none, every rejoin requires `waxseal node approve`".to_owned(),
        secs => format!(
            "Window: {}",
            humantime::format_duration(Duration::from_secs(secs))
        ),
    }
}

pub(super) async fn approve(client: &Client, args: ApproveArgs) -> Result<(), Failure> {
    if !args.discard_generated {
        unsaved::confirm_approval(client, args.node.as_deref(), args.yes).await?;
    }
    let approved = approve_nodes(client, args).await?;
    unsaved::check(client, approved.as_deref()).await?;
    restored::report(client, true).await
}

pub(crate) async fn approve_restored(client: &Client) -> Result<(), Failure> {
    let Approvals { node_ids } = client
        .post_for(&format!("{ROUTE}/approve-restored"))
        .await?;
    match node_ids.len() {
        0 => output::line("no nodes are waiting for approval after a restore"),
        count => output::line(format!(
            "approved {}; reconnecting takes a few seconds",
            counted(count, "node")
        )),
    }
}

/// Returns the ID of the node, if the arguments name one.
async fn approve_nodes(client: &Client, args: ApproveArgs) -> Result<Option<String>, Failure> {
    let Some(node) = args.node else {
        return approve_restored(client).await.map(|()| None);
    };
    let body = ApproveRequest {
        key: args.key.unwrap_or_default(),
        discard_generated: args.discard_generated,
    };
    let path = format!("/waxseal/v1/nodes/{}/approve", segment(&node));
    let Approval { node_id, key, addr } = client.post(&path, &body).await?;
    if key.is_empty() {
        return output::line(format!(
            "approved {}; it will rejoin within a few seconds",
            shown(&node_id)
        ))
        .map(|()| Some(node_id));
    }
    output::line(format!(
        "approved {} to rejoin with key sha256:{} within one day; its last request came from {}",
        shown(&node_id),
        shown(&key),
        shown(&addr)
    ))?;
    Ok(Some(node_id))
}

pub(super) async fn window(client: &Client, args: WindowArgs) -> Result<(), Failure> {
    if let Some(span) = args.span {
        let body = ReturnWindowRequest {
            secs: Some(span.as_secs()),
        };
        client
            .post_ignoring_response(&format!("{ROUTE}/window"), &body)
            .await?;
    }
    let returns: Returns = client.get(ROUTE).await?;
    output::line(window_text(returns.window_secs))
}
