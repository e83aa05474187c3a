//! `waxseal node`.

mod address;
mod copy_file;
mod export_values;
mod import_values;
mod rejoin;
mod renew;
pub(crate) mod returns;
pub(crate) mod unsaved;

use clap::Subcommand;
use serde_json::{Value, json};
use waxseal_api_types::docker::{Node, NodeRole};
use waxseal_client::Client;
use waxseal_cluster::{rounded_duration, shell_word};

use crate::{
    commands::{
        batch::{Removal, inspect_each},
        lost_tokens::ManagerTokens,
        service::tasks,
        swarm::{SUGGESTION, warn_about_keys},
    },
    dry_run,
    failure::Failure,
    flags::{check_filter, filter_query, pairs},
    output::{self, Format, ListFormat, Pairs, Table, decode_response, shown},
};

// A command's position here determines its heading in the help.
/// Manage cluster nodes
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show detailed information about nodes
    Inspect(InspectArgs),
    /// Change a node's availability, role, or labels
    #[command(arg_required_else_help = true)]
    Update(UpdateArgs),
    /// Promote workers to managers
    Promote(RoleArgs),
    /// Demote managers to workers and delete their copy of the cluster state
    Demote(DemoteArgs),
    /// Remove nodes from the cluster and revoke their certificates
    #[command(visible_alias = "remove")]
    Rm(RemoveArgs),
    /// List the tasks on nodes
    Ps(PsArgs),
    /// Renew node certificates now and wait for the new ones
    #[command(arg_required_else_help = true)]
    Renew(renew::Args),
    Address(address::Args),
    /// List nodes that are waiting to rejoin and nodes whose disk may have been cloned
    Returns(returns::ListArgs),
    /// Approve a node that is waiting to rejoin (see `waxseal node returns`)
    Approve(returns::ApproveArgs),
    /// Show or set how long a node with an expired certificate can rejoin without approval
    ReturnWindow(returns::WindowArgs),
    Rejoin(rejoin::Args),
    ExportValues(export_values::Args),
    ImportValues(import_values::Args),
    CopyFile(copy_file::Args),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
    /// Filter by id, name, role, membership, node.label, or label
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Node names, IDs, or ID prefixes, or self for this node
    #[arg(default_value = "self", value_name = "NODE")]
    nodes: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal node update --label-add disk=ssd node-3")]
pub(crate) struct UpdateArgs {
    /// Whether the node runs tasks: pause assigns no new tasks, and drain also stops existing ones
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
    /// Node name, ID, or ID prefix, or self for this node
    #[arg(value_name = "NODE")]
    node: String,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RoleArgs {
    /// Node names, IDs, or ID prefixes, or self for this node
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DemoteArgs {
    #[command(flatten)]
    common: RoleArgs,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Remove a node even if it is online
    #[arg(short, long)]
    force: bool,
    /// Node names, IDs, or ID prefixes, or self for this node
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PsArgs {
    /// Node names, IDs, or ID prefixes, or self for this node
    #[arg(default_value = "self", value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    shown: ListFormat,
}

/// Returns the manager status, which is empty for a worker.
fn manager_text(node: &Node) -> &str {
    match &node.manager_status {
        None => "",
        Some(status) if status.leader => "leader",
        Some(status) => status.reachability.as_str(),
    }
}

/// Formats the clock offset, with `+` if the node is ahead, or `ok` if it is negligible.
fn clock_text(node: &Node) -> String {
    let Some(clock) = &node.clock else {
        return "unknown".to_owned();
    };
    let Some(offset) = clock.offset() else {
        return "ok".to_owned();
    };
    let sign = if clock.ahead_millis < 0 { '-' } else { '+' };
    format!("{sign}{}", rounded_duration(offset))
}

/// Adds the versions of Waxseal and Docker Engine to a node's JSON.
fn add_versions(raw: &mut Value) {
    // JSON output also works for a node that can't be decoded.
    if let Ok(node) = decode_response::<Node>(raw.clone()) {
        let (waxseal, docker) = node.versions();
        raw["WaxsealVersion"] = json!(waxseal);
        raw["DockerVersion"] = json!(docker);
    }
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Ls(args) => list(client, args).await,
        Command::Inspect(args) => inspect(client, args).await,
        Command::Update(args) => update(client, args).await,
        Command::Promote(args) => change_roles(client, &args.nodes, NodeRole::Manager, false).await,
        Command::Demote(args) => {
            change_roles(client, &args.common.nodes, NodeRole::Worker, args.dry_run).await
        }
        Command::Rm(args) => remove(client, &args).await,
        Command::Ps(args) => ps(client, args).await,
        Command::Renew(args) => renew::run(client, args).await,
        Command::Address(args) => address::run(client, args).await,
        Command::Rejoin(args) => rejoin::run(client, args).await,
        Command::ExportValues(args) => export_values::run(client, &args).await,
        Command::ImportValues(args) => import_values::run(client, &args).await,
        Command::CopyFile(args) => copy_file::run(&args),
        Command::Returns(args) => returns::list(client, args).await,
        Command::Approve(args) => returns::approve(client, args).await,
        Command::ReturnWindow(args) => returns::window(client, args).await,
    }
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    // The daemon ignores case and empty values.
    let given = args.filters.iter().filter(|filter| !filter.ends_with('='));
    let given: Vec<_> = given.map(|filter| filter.to_lowercase()).collect();
    check_filter(&given, "role", "manager worker")?;
    check_filter(&given, "membership", "accepted pending")?;
    let request = client.nodes().query(&filter_query(&args.filters)?);
    let mut raw = output::by_name(request.raw().await?, "/Description/Hostname");
    let own_id = match client.info().await {
        Err(error) if args.shown.is_table() => return Err(error.into()),
        info => info.unwrap_or_default().swarm.node_id,
    };
    for node in raw.as_array_mut().into_iter().flatten() {
        node["Self"] = (node["ID"] == own_id).into();
        add_versions(node);
    }
    let nodes = args.shown.print_or_decode(raw, |nodes: &Vec<Node>| {
        nodes.iter().map(|node| node.id.clone()).collect()
    });
    let Some(nodes) = nodes? else {
        return Ok(());
    };
    let headings = [
        "ID",
        "",
        "HOSTNAME",
        "STATUS",
        "AVAILABILITY",
        "MANAGER",
        "CLOCK",
        "WAXSEAL",
        "ENGINE",
    ];
    let mut table = Table::new(&headings);
    let messages: Vec<_> = nodes
        .iter()
        .filter(|node| !node.status.message.is_empty())
        .map(|node| format!("{}: {}", shown(&node.id), shown(&node.status.message)))
        .collect();
    for node in &nodes {
        let own = if node.id == own_id { "*" } else { "" };
        let (waxseal, docker) = node.versions();
        table.row([
            node.id.clone(),
            own.to_owned(),
            node.description.hostname.clone(),
            node.status.state.to_string(),
            node.spec.availability.to_string(),
            manager_text(node).to_owned(),
            clock_text(node),
            waxseal.unwrap_or("-").to_owned(),
            docker.unwrap_or("-").to_owned(),
        ]);
    }
    table.print()?;
    messages.iter().try_for_each(output::line)
}

async fn resolve_self(client: &Client, node: &str) -> Result<String, Failure> {
    if node != "self" {
        return Ok(node.to_owned());
    }
    let local = client.info().await?.swarm;
    if local.node_id.is_empty() {
        // This request fails with an error that explains why the node has no ID.
        client.nodes().await?;
        return Err(Failure::refused("this node doesn't have an ID yet")
            .hint("run `waxseal status` to see its state"));
    }
    Ok(local.node_id)
}

async fn read(client: &Client, node: &str) -> Result<Node, Failure> {
    Ok(client.node(&resolve_self(client, node).await?).await?)
}

async fn inspect(client: &Client, args: InspectArgs) -> Result<(), Failure> {
    let read = async |node: &str| {
        let name = resolve_self(client, node).await?;
        let mut raw = client.node(&name).raw().await?;
        add_versions(&mut raw);
        Ok::<_, Failure>(raw)
    };
    inspect_each(&args.nodes, args.format, read, |node| {
        print(&decode_response(node)?)
    })
    .await
}

fn print(node: &Node) -> Result<(), Failure> {
    let engine = &node.description.engine;
    let platform = &node.description.platform;
    let plugins = engine.plugins.iter();
    let manager = node.manager_status.as_ref();
    let (waxseal, docker) = node.versions();
    let mut pairs = Pairs::default();
    pairs
        .add("ID", &node.id)
        .add("Hostname", &node.description.hostname)
        .add("Joined", &*node.created_at)
        .add("State", node.status.state.as_str())
        .add("Message", &node.status.message)
        .add("Availability", node.spec.availability.as_str())
        .add("Role", node.spec.role.as_str())
        .add("Manager", manager_text(node))
        .add_all("Manager address", manager.map(|status| &status.addr))
        .add("Address", &node.status.addr)
        .add_all("Advertised address", &node.advertise_addr)
        .add("Clock", clock_text(node))
        .add("Labels", output::labels(&node.spec.labels))
        .add_all("Waxseal", waxseal)
        .add_all("Engine", docker)
        .add("Engine labels", output::labels(&engine.labels))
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

async fn update(client: &Client, args: UpdateArgs) -> Result<(), Failure> {
    let mut node = read(client, &args.node).await?;
    let old_role = node.spec.role.clone();
    if let Some(availability) = args.availability.clone() {
        node.spec.availability = availability.into();
    }
    if let Some(role) = args.role.clone() {
        node.spec.role = role.into();
    }
    let labels = &mut node.spec.labels;
    labels.extend(pairs(&args.label_add, "--label-add")?);
    for key in &args.label_rm {
        if labels.remove(key).is_none() {
            return Err(
                Failure::usage(format!("the node has no label {key}")).hint(format!(
                    "run `waxseal node inspect {}` to list its labels",
                    shell_word(&args.node)
                )),
            );
        }
    }
    client.update_node(&node).await?;
    let role = &node.spec.role;
    if *role != old_role && !args.dry_run {
        output::note(shown(&format!("{} is becoming a {role}", args.node)));
    }
    if *role != old_role && old_role == NodeRole::Manager {
        output::note(SUGGESTION);
        warn_about_keys(client).await;
    }
    if args.dry_run {
        return dry_run::would(args.format, preview_update(&args, &old_role, &node));
    }
    let result = json!({"ID": node.id});
    args.format.print(&result, || output::line(shown(&node.id)))
}

async fn remove(client: &Client, args: &RemoveArgs) -> Result<(), Failure> {
    let query = if args.force { "force=1" } else { "" };
    let remove = |name: &str| client.remove_node(name).query(query);
    let removal = Removal {
        action: ["remove node", "removed node"],
        dry_run: args.dry_run,
    };
    // Only Waxseal's managers know which workers used to be managers.
    let former = async || Some(client.cluster_keys().await.ok()?.former_managers.len());
    let (before, tokens) = (former().await, ManagerTokens::read(client).await);
    let outcome = removal.each(&args.nodes, remove).await;
    let reported = tokens.report_losses(client).await;
    if before > Some(0) && former().await < before {
        output::note(SUGGESTION);
        warn_about_keys(client).await;
    }
    outcome.and(reported)
}

fn preview_update(args: &UpdateArgs, old_role: &NodeRole, node: &Node) -> Vec<String> {
    let name = &args.node;
    let mut actions = vec![match &node.spec.role {
        role if role == old_role => format!("keep {name} as a {role}"),
        NodeRole::Manager => format!("promote {name}"),
        _ => preview_demotion(name),
    }];
    actions.extend((args.availability.iter()).map(|it| format!("set its availability to {it}")));
    actions.extend((args.label_add.iter()).map(|it| format!("set its label {it}")));
    actions.extend((args.label_rm.iter()).map(|it| format!("remove its label {it}")));
    actions
}

fn preview_demotion(name: &str) -> String {
    format!("demote {name}, and delete its copy of the cluster state")
}

/// Requests a role change. The daemon responds to a demotion once the node is out of the Raft
/// group, or else explains what the demotion is waiting for.
async fn change_roles(
    client: &Client,
    nodes: &[String],
    role: NodeRole,
    is_dry_run: bool,
) -> Result<(), Failure> {
    let mut demoted = false;
    let mut nodes: Vec<_> = nodes.iter().collect();
    if role == NodeRole::Worker && nodes.len() > 1 {
        // This node goes last, because a worker can't demote the others.
        let own = read(client, "self").await?;
        nodes.sort_by_key(|id| {
            *id == "self" || **id == own.description.hostname || own.id.starts_with(*id)
        });
    }
    for wanted in nodes {
        let mut node = read(client, wanted).await?;
        let is_waiting = role == NodeRole::Worker && node.manager_status.is_some();
        if node.spec.role == role && !is_waiting {
            let state = if is_dry_run {
                "would remain"
            } else {
                "is already"
            };
            output::line(format!("{} {state} a {role}", shown(wanted)))?;
            continue;
        }
        node.spec.role = role.clone();
        client.update_node(&node).await?;
        if is_dry_run {
            dry_run::would(Format::Table, [preview_demotion(wanted)])?;
        } else {
            output::line(format!("{} is becoming a {role}", shown(wanted)))?;
        }
        demoted |= role == NodeRole::Worker;
    }
    if demoted {
        output::line(SUGGESTION)?;
        warn_about_keys(client).await;
    }
    Ok(())
}

async fn ps(client: &Client, args: PsArgs) -> Result<(), Failure> {
    let mut ids = Vec::with_capacity(args.nodes.len());
    for node in &args.nodes {
        ids.push(read(client, node).await?.id);
    }
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    let request = client.tasks().filters(&[("node", &ids)]);
    tasks::show(client, request, args.shown).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stock_engine_has_no_waxseal_version() {
        let mut node = json!({"Description": {"Engine": {"EngineVersion": "28.5.1"}}});
        add_versions(&mut node);
        assert_eq!(node.get("WaxsealVersion"), Some(&Value::Null));
        assert_eq!(node["DockerVersion"], "28.5.1");
    }
}
