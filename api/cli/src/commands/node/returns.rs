//! `waxseal node returns`, `approve` and `return-window`.

use std::time::Duration;

use serde_json::json;
use waxseal_api_types::nodes::{
    Approval, Approvals, ApproveRequest, PossibleClone, ReturnWindowRequest, ReturningNode,
    Returns, Waiting,
};
use waxseal_client::Client;
use waxseal_cluster::{counted, exact_duration};

use super::unsaved;
use crate::{
    commands::secret::versions::restored,
    dry_run,
    failure::Failure,
    flags,
    output::{self, Format, ListFormat, Table, shown},
    wait::WaitFlags,
};

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.help(unsaved::TIMEOUT_HELP)))]
pub(crate) struct ApproveArgs {
    /// Approve only if the node's key has this SHA-256 digest or digest prefix; required if the
    /// cluster can't verify the key
    #[arg(long, value_name = "SHA256")]
    key: Option<String>,
    /// Node name, ID, or ID prefix
    #[arg(value_name = "NODE", required_unless_present = "restored")]
    node: Option<String>,
    /// Approve all nodes that are waiting after a restore, and all nodes whose values you've saved
    #[arg(long, conflicts_with_all = ["node", "key"])]
    restored: bool,
    /// Discard the node's secret and config values that the managers lack, and let it rejoin
    #[arg(long, conflicts_with = "restored")]
    discard_unsaved: bool,
    /// Don't ask for confirmation after a warning about the tasks' values
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

impl ApproveArgs {
    fn request(&self) -> ApproveRequest {
        ApproveRequest {
            key: self.key.clone().unwrap_or_default(),
            discard_unsaved: self.discard_unsaved,
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct WindowArgs {
    /// Time allowed to rejoin, such as 30d or 12h; with 0s, every rejoin requires `waxseal node
    /// approve`
    #[arg(value_name = "DURATION", value_parser = flags::duration)]
    span: Option<Duration>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

fn waiting_text(waiting: &Waiting) -> String {
    let approved = if waiting.approved { "approved, " } else { "" };
    format!("{approved}key sha256:{}: {}", waiting.key, waiting.reason)
}

fn has_unverified_key(node: &ReturningNode) -> bool {
    node.waiting
        .as_ref()
        .is_some_and(|waiting| waiting.is_unverified)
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
    let mut raw = client.returns().raw().await?;
    if let Some(nodes) = raw.get_mut("nodes") {
        *nodes = output::by_name(nodes.take(), "/hostname");
    }
    let returns = args.shown.print_or_decode(raw, |returns: &Returns| {
        returns.nodes.iter().map(|it| it.node_id.clone()).collect()
    });
    let Some(returns) = returns? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "HOSTNAME", "FROM", "LAST REQUEST", "STATUS"]);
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
        if node.restored && !has_unverified_key(node) {
            table.row([
                node.node_id.clone(),
                node.hostname.clone(),
                String::new(),
                String::new(),
                "restored from a backup; run `waxseal node approve` to let it rejoin".to_owned(),
            ]);
        }
        if node.has_values() {
            let text = if node.is_saved() && node.may_rejoin {
                "its values are saved; run `waxseal node approve` to release them"
            } else if node.is_saved() {
                "its values are saved; run `waxseal node approve` to let it rejoin"
            } else {
                "has values that the managers lack; see below"
            };
            table.row([
                node.node_id.clone(),
                node.hostname.clone(),
                String::new(),
                String::new(),
                text.to_owned(),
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
    unsaved::warn_not_current(&returns);
    unsaved::explain(&returns)
}

fn window_text(secs: u64) -> String {
    match secs {
        0 => "Window: none, every rejoin requires `waxseal node approve`".to_owned(),
        secs => format!("Window: {}", exact_duration(Duration::from_secs(secs))),
    }
}

pub(super) async fn approve(client: &Client, args: ApproveArgs) -> Result<(), Failure> {
    if !args.discard_unsaved {
        unsaved::confirm_approval(client, args.node.as_deref(), args.yes || args.dry_run).await?;
    } else if let Ok(returns) = client.returns().await {
        unsaved::warn_not_current(&returns);
    }
    if args.dry_run {
        return preview_approval(client, &args).await;
    }
    let mut result = args.format.aside(approve_nodes(client, &args)).await?;
    if args.discard_unsaved {
        output::note("any secret or config values that exist only on this node will be discarded");
    }
    let checks = async {
        if args.wait.detach {
            return Ok(());
        }
        let node_id = result["node_ids"][0]
            .as_str()
            .filter(|_| args.node.is_some());
        let waited = unsaved::wait(client, node_id, args.wait.timeout).await;
        result["nodes_with_unsaved_values"] = json!(waited.as_ref().map(|returns| &returns.nodes));
        unsaved::check(waited.as_ref())?;
        result["restored_tasks"] = json!(restored::report(client, args.wait.timeout).await?);
        Ok(())
    };
    let outcome = args.format.aside(checks).await;
    args.format.print(&result, || Ok(())).and(outcome)
}

async fn preview_approval(client: &Client, args: &ApproveArgs) -> Result<(), Failure> {
    let mut returns = client.returns().await?;
    // If the daemon doesn't support dry runs, there is no response.
    let approved = match &args.node {
        Some(node) => {
            let approval = client
                .approve_node(node, &args.request())
                .optional()
                .await?;
            approval.map(|approval| vec![approval.node_id])
        }
        None => {
            let approvals = client.approve_restored().optional().await?;
            approvals.map(|approvals| approvals.node_ids)
        }
    };
    returns.nodes.retain(|node| match (&approved, &args.node) {
        (Some(ids), _) => ids.contains(&node.node_id),
        (None, Some(name)) => node.node_id.starts_with(name) || node.hostname == *name,
        (None, None) => node.restored || node.has_values() && node.is_saved(),
    });
    let mut actions = Vec::new();
    for node in &returns.nodes {
        actions.push(format!("approve node {} ({})", node.node_id, node.hostname));
        let lost = node
            .unsaved_values
            .iter()
            .filter(|value| args.discard_unsaved && !value.is_saved);
        actions.extend(lost.map(|value| {
            format!(
                "discard version {} of {} {} (used by task {})",
                value.version,
                unsaved::kind(value),
                value.name,
                value.task
            )
        }));
    }
    if args.discard_unsaved {
        let unreported = "discard any unsaved values that aren't listed here";
        actions.push(unreported.to_owned());
    }
    if actions.is_empty() {
        actions.push("approve nothing, because no such node is waiting".to_owned());
    }
    dry_run::would(args.format, actions)
}

pub(crate) async fn approve_restored(client: &Client) -> Result<Vec<String>, Failure> {
    let Approvals { node_ids } = client.approve_restored().await?;
    match node_ids.len() {
        0 => output::line("no nodes are waiting for approval after a restore"),
        count => output::line(format!(
            "approved {}; reconnecting takes a few seconds",
            counted(count, "node")
        )),
    }?;
    // The approval has taken effect even if this list can't be read.
    for node in client.returns().await.iter().flat_map(|it| &it.nodes) {
        if let Some(waiting) = node.waiting.as_ref().filter(|it| !it.approved) {
            output::line(format!(
                "node {0} is still waiting because its key needs approval; if `waxseal status` on \
                 that node shows the same key, run `waxseal node approve {0} --key {1}`",
                shown(&node.node_id),
                shown(&waiting.key)
            ))?;
        }
    }
    Ok(node_ids)
}

/// Returns the command's JSON result.
async fn approve_nodes(client: &Client, args: &ApproveArgs) -> Result<serde_json::Value, Failure> {
    let Some(node) = &args.node else {
        return Ok(json!({"node_ids": approve_restored(client).await?}));
    };
    approve_node(client, node, &args.request()).await
}

pub(super) async fn approve_node(
    client: &Client,
    node: &str,
    body: &ApproveRequest,
) -> Result<serde_json::Value, Failure> {
    let Approval { node_id, key, addr } = client.approve_node(node, body).await?;
    if key.is_empty() {
        return output::line(format!(
            "approved {}; reconnecting takes a few seconds",
            shown(&node_id)
        ))
        .map(|()| json!({"node_ids": [node_id]}));
    }
    output::line(format!(
        "approved {} to rejoin with key sha256:{} within one day; its last request came from {}",
        shown(&node_id),
        shown(&key),
        shown(&addr)
    ))?;
    Ok(json!({"node_ids": [node_id], "key": key, "addr": addr}))
}

pub(super) async fn window(client: &Client, args: WindowArgs) -> Result<(), Failure> {
    if let Some(span) = args.span {
        let body = ReturnWindowRequest {
            secs: Some(span.as_secs()),
        };
        client.set_return_window(&body).await?;
    }
    let returns = client.returns().await?;
    let result = json!({"window_secs": returns.window_secs});
    args.format
        .print(&result, || output::line(window_text(returns.window_secs)))
}
