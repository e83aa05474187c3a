//! `waxseal node`.

mod renew;
mod returns;

use clap::Subcommand;
use serde_json::{Value, json};
use waxseal_client::{Client, filters, segment};

use crate::{
    commands::{
        batch::{inspect_each, remove_each},
        service::tasks,
    },
    failure::Failure,
    flags::{filter_query, pairs},
    objects::{Node, SwarmInfo},
    output::{self, Format, ListFormat, Pairs, Table, shown, typed},
};

const ROUTE: &str = "/nodes";
/// Smaller clock differences are shown as ok, as the difference of an engine is not known better.
const MAX_CLOCK_OFFSET_SECONDS: u64 = 10;
/// Warning after a demotion or removal: the manager's disk and memory may have been copied.
const FORMER_MANAGER: &str = "
a former manager has seen the cluster's state: root key, unlock key, join tokens, secrets. If you do
not trust it any more, rotate them:

    waxseal swarm join-token --rotate manager
    waxseal swarm join-token --rotate worker
    waxseal swarm unlock-key --rotate";

/// Manage the nodes of the cluster
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show all details of nodes
    Inspect(InspectArgs),
    /// Change a node's availability, role or labels
    #[command(arg_required_else_help = true)]
    Update(UpdateArgs),
    /// Promote workers to managers
    Promote(RoleArgs),
    /// Demote managers to workers; their copy of the cluster's state is deleted
    Demote(RoleArgs),
    /// Remove nodes from the cluster and revoke their certificates
    #[command(visible_alias = "remove")]
    Rm(RemoveArgs),
    /// List the tasks on nodes
    Ps(PsArgs),
    /// Renew the certificates of nodes now, and wait for the new ones
    #[command(arg_required_else_help = true)]
    Renew(renew::Args),
    /// List nodes that wait to rejoin, and nodes whose disk may have been copied
    Returns(returns::ListArgs),
    /// Approve a node that waits to rejoin (see `waxseal node returns`)
    Approve(returns::ApproveArgs),
    /// Show or set how long after its certificate expired a node may rejoin by itself
    ReturnWindow(returns::WindowArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
    /// Only matching nodes: id, name, role, membership, node.label, label
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Names, ids, starts of ids, or self for this node
    #[arg(default_value = "self", value_name = "NODE")]
    nodes: Vec<String>,
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "For example: waxseal node update --label-add disk=ssd node-3")]
pub(crate) struct UpdateArgs {
    /// Whether the node runs tasks: pause gives it no new ones, drain also ends those it has
    #[arg(long, value_parser = ["active", "pause", "drain"])]
    availability: Option<String>,
    /// Role of the node
    #[arg(long, value_parser = ["worker", "manager"])]
    role: Option<String>,
    /// Set a label (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a label (repeatable)
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Name, id, start of an id, or self for this node
    #[arg(value_name = "NODE")]
    node: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RoleArgs {
    /// Names, ids, starts of ids, or self for this node
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Also remove a node that is up
    #[arg(short, long)]
    force: bool,
    /// Names, ids, starts of ids, or self for this node
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PsArgs {
    /// Names, ids, starts of ids, or self for this node
    #[arg(default_value = "self", value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    shown: ListFormat,
}

/// Its state among the managers; empty for a worker.
fn manager_text(node: &Node) -> &str {
    match &node.manager_status {
        None => "",
        Some(status) if status.leader => "leader",
        Some(status) => &status.reachability,
    }
}

/// The difference of its clock, `+` for ahead; `ok` if it is too small to matter.
fn clock_text(node: &Node) -> String {
    let Some(clock) = &node.clock else {
        return "unknown".to_owned();
    };
    let seconds = clock.ahead_millis.unsigned_abs() / 1000;
    if seconds < MAX_CLOCK_OFFSET_SECONDS {
        return "ok".to_owned();
    }
    let sign = if clock.ahead_millis < 0 { '-' } else { '+' };
    match seconds {
        0..120 => format!("{sign}{seconds} s"),
        120..7_200 => format!("{sign}{} min", seconds / 60),
        7_200..172_800 => format!("{sign}{} h", seconds / 3_600),
        _ => format!("{sign}{} d", seconds / 86_400),
    }
}

pub(crate) async fn run(client: &Client, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Ls(args) => list(client, args).await,
        Verb::Inspect(args) => inspect(client, args).await,
        Verb::Update(args) => update(client, args).await,
        Verb::Promote(args) => change_roles(client, &args.nodes, "manager").await,
        Verb::Demote(args) => change_roles(client, &args.nodes, "worker").await,
        Verb::Rm(args) => {
            let query = if args.force { "?force=1" } else { "" };
            remove_each(client, ROUTE, &args.nodes, query).await
        }
        Verb::Ps(args) => ps(client, args).await,
        Verb::Renew(args) => renew::run(client, args).await,
        Verb::Returns(args) => returns::list(client, args).await,
        Verb::Approve(args) => returns::approve(client, args).await,
        Verb::ReturnWindow(args) => returns::window(client, args).await,
    }
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    let raw: Value = client
        .get(&format!("{ROUTE}?{}", filter_query(&args.filters)?))
        .await?;
    let nodes = args.shown.print_or_decode(raw, |nodes: &Vec<Node>| {
        nodes.iter().map(|node| node.id.as_str()).collect()
    });
    let Some(nodes) = nodes? else {
        return Ok(());
    };
    let own_id = SwarmInfo::read(client).await?.node_id;
    let headings = [
        "ID",
        "",
        "HOSTNAME",
        "STATUS",
        "AVAILABILITY",
        "MANAGER",
        "CLOCK",
        "VERSION",
    ];
    let mut table = Table::new(&headings);
    let messages: Vec<_> = nodes
        .iter()
        .filter(|node| !node.status.message.is_empty())
        .map(|node| format!("{}: {}", shown(&node.id), shown(&node.status.message)))
        .collect();
    for node in nodes {
        let own = if node.id == own_id { "*" } else { "" };
        let manager = manager_text(&node).to_owned();
        let clock = clock_text(&node);
        table.row([
            node.id,
            own.to_owned(),
            node.description.hostname,
            node.status.state,
            node.spec.availability,
            manager,
            clock,
            node.description.engine.engine_version,
        ]);
    }
    table.print()?;
    messages.iter().try_for_each(output::line)
}

/// Replaces `self` by this node's id.
async fn resolved(client: &Client, node: &str) -> Result<String, Failure> {
    if node != "self" {
        return Ok(node.to_owned());
    }
    let local = SwarmInfo::read(client).await?;
    if local.node_id.is_empty() {
        // The daemon's error explains why there is no id.
        client.get::<Value>(ROUTE).await?;
        return Err(
            Failure::refused("this node has no id yet").hint("`waxseal status` shows its state")
        );
    }
    Ok(local.node_id)
}

async fn read<T: serde::de::DeserializeOwned>(client: &Client, node: &str) -> Result<T, Failure> {
    Ok(client
        .get_one(ROUTE, &resolved(client, node).await?)
        .await?)
}

async fn inspect(client: &Client, args: InspectArgs) -> Result<(), Failure> {
    let read = async |node: &str| read(client, node).await;
    inspect_each(&args.nodes, args.format, read, |node| print(&typed(node)?)).await
}

fn print(node: &Node) -> Result<(), Failure> {
    let engine = &node.description.engine;
    let platform = &node.description.platform;
    let plugins = engine.plugins.iter().flatten();
    let manager = node.manager_status.as_ref();
    let mut pairs = Pairs::default();
    pairs
        .add("ID", &node.id)
        .add("Hostname", &node.description.hostname)
        .add("Joined", &node.created_at)
        .add("State", &node.status.state)
        .add("Message", &node.status.message)
        .add("Availability", &node.spec.availability)
        .add("Role", &node.spec.role)
        .add("Manager", manager_text(node))
        .add_all("Manager address", manager.map(|status| &status.addr))
        .add("Address", &node.status.addr)
        .add("Clock", clock_text(node))
        .add("Labels", output::labels(&node.spec.labels.0))
        .add("Engine", &engine.engine_version)
        .add("Engine labels", output::labels(&engine.labels.0))
        .add(
            "Platform",
            format!("{}/{}", platform.os, platform.architecture),
        )
        .add_all(
            "Plugins",
            plugins.map(|plugin| format!("{}/{}", plugin.r#type, plugin.name)),
        );
    pairs.print()
}

/// Reads a node, and its whole specification, which an update sends back.
async fn read_spec(client: &Client, node: &str) -> Result<(Node, Value), Failure> {
    let raw: Value = read(client, node).await?;
    let spec = raw.get("Spec").cloned().unwrap_or_else(|| json!({}));
    Ok((typed(raw)?, spec))
}

async fn replace_spec(client: &Client, node: &Node, spec: &Value) -> Result<(), Failure> {
    let (id, version) = (segment(&node.id), node.version.index);
    let path = format!("{ROUTE}/{id}/update?version={version}");
    Ok(client.post_quietly(&path, spec).await?)
}

async fn update(client: &Client, args: UpdateArgs) -> Result<(), Failure> {
    let (node, mut spec) = read_spec(client, &args.node).await?;
    if let Some(availability) = args.availability {
        spec["Availability"] = availability.into();
    }
    if let Some(role) = args.role {
        spec["Role"] = role.into();
    }
    let mut labels = spec["Labels"].as_object().cloned().unwrap_or_default();
    labels.extend(pairs(&args.label_add, "--label-add")?);
    for key in &args.label_rm {
        if labels.remove(key).is_none() {
            return Err(
                Failure::usage(format!("the node has no label {key}")).hint(format!(
                    "`waxseal node inspect {}` shows those it has",
                    args.node
                )),
            );
        }
    }
    spec["Labels"] = labels.into();
    replace_spec(client, &node, &spec).await?;
    output::line(shown(&node.id))
}

/// Requests another role, which the node gets a moment later.
async fn change_roles(client: &Client, nodes: &[String], role: &str) -> Result<(), Failure> {
    let mut demoted = false;
    for wanted in nodes {
        let (node, mut spec) = read_spec(client, wanted).await?;
        if node.spec.role == role {
            output::line(format!("{} is a {role} already", shown(wanted)))?;
            continue;
        }
        spec["Role"] = role.into();
        replace_spec(client, &node, &spec).await?;
        output::line(format!("{} becomes a {role}", shown(wanted)))?;
        demoted |= role == "worker";
    }
    match demoted {
        true => output::line(FORMER_MANAGER),
        false => Ok(()),
    }
}

async fn ps(client: &Client, args: PsArgs) -> Result<(), Failure> {
    let mut ids = Vec::with_capacity(args.nodes.len());
    for node in &args.nodes {
        ids.push(read::<Node>(client, node).await?.id);
    }
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    let path = format!("/tasks?{}", filters(&[("node", &ids)]));
    tasks::show(client, &path, args.shown).await
}
