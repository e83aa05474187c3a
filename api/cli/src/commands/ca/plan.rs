//! `waxseal ca rotate --plan` and `--dry-run`.

use serde_json::json;
use waxseal_api_types::ca::{
    ChangeOptions, NodeContact, NodeProgress, RootStatus, RotateRequest, RotationMethod,
    RotationPlan, RotationState,
};
use waxseal_client::{Client, without_rpc_prefix};
use waxseal_cluster::counted;

use super::{RotateArgs, post_rotation, print_options};
use crate::{
    commands::{lost_tokens, swarm::warn_about_keys},
    dry_run,
    failure::Failure,
    output::{self, Format, Table, decode_response, shown},
};

/// Prints the plan. Fails if the operator chose a CA, and the change would be rejected.
pub(super) async fn show(
    client: &Client,
    body: &RotateRequest,
    format: Format,
) -> Result<(), Failure> {
    let mut raw = client.root_status().raw().await?;
    let plan = fetch(client, body).await?;
    if format == Format::Json {
        raw["plan"] = json!(plan);
        output::json(&raw)?;
    } else {
        print_plan(&plan, !body.cert.is_empty())?;
        print_nodes(&decode_response(raw)?)?;
    }
    match plan.error {
        Some(error) if !body.cert.is_empty() || body.generate || body.running => {
            return Err(Failure::refused(error));
        }
        Some(error) => output::note(format!(
            "warning: this would be rejected: {}",
            shown(&error)
        )),
        None => {}
    }
    Ok(())
}

pub(super) async fn fetch(client: &Client, body: &RotateRequest) -> Result<RotationPlan, Failure> {
    let mut plan = client.without_dry_run().plan_rotation(body).await?;
    plan.error = plan
        .error
        .map(|error| without_rpc_prefix(&error).to_owned());
    Ok(plan)
}

fn describe(method: &RotationMethod) -> &'static str {
    match method {
        RotationMethod::SameRoot => "keep the root and the join tokens",
        RotationMethod::CrossSigned => {
            "cross-sign the new root, and then replace the root and the join tokens"
        }
        RotationMethod::Announced => {
            "have the nodes trust both roots, because the new one can't be cross-signed, and then \
             replace the root and the join tokens"
        }
        _ => "replace the root and the join tokens immediately",
    }
}

fn print_plan(plan: &RotationPlan, has_own_ca: bool) -> Result<(), Failure> {
    for verdict in plan.verdicts.iter().filter(|_| has_own_ca) {
        let result = if verdict.problems.is_empty() {
            "Accepted"
        } else {
            "Rejected"
        };
        output::line(format!("{result} by {}", shown(&verdict.program)))?;
        for problem in &verdict.problems {
            output::line(format!("  {}", shown(problem)))?;
        }
    }
    for warning in other_warnings(plan) {
        output::line(format!("Warning: {}", shown(warning)))?;
    }
    plan.options.iter().try_for_each(print_options)?;
    let Some(method) = &plan.method else {
        return Ok(());
    };
    output::line(format!("The rotation would {}", describe(method)))?;
    if let Some(reason) = &plan.method_reason {
        output::line(format!("No cross-signature: {}", shown(reason)))?;
    }
    if !plan.must_rejoin.is_empty() {
        let nodes = plan.must_rejoin.join(", ");
        output::line(format!(
            "These nodes can't follow, and must join again: {}",
            shown(&nodes)
        ))?;
    } else if plan.error.is_none() {
        output::line("Every node that is online can follow")?;
    }
    Ok(())
}

fn print_nodes(status: &RootStatus) -> Result<(), Failure> {
    output::line(format!(
        "{} would need to renew, and {} of them can't right now",
        counted(status.nodes.len(), "node"),
        hindered(status)
    ))?;
    let mut table = Table::new(&[
        "ID", "HOSTNAME", "ROLE", "KIND", "STATUS", "SINCE", "PROBLEM",
    ]);
    for node in &status.nodes {
        table.row([
            node.id.clone(),
            node.hostname.clone(),
            node.role.clone(),
            node.kind.clone(),
            node.contact.to_string(),
            node.since.clone().unwrap_or_default().0,
            node.reason.clone(),
        ]);
    }
    table.print()
}

pub(super) async fn dry_run_abort(client: &Client, format: Format) -> Result<(), Failure> {
    client.abort_rotation().await?;
    let status = client.root_status().await?;
    let root = status.root_digest;
    let cancel = format!("cancel the rotation, and keep the root {root}");
    let leaked = (status.compromised).then(|| "keep trusting the leaked key".to_owned());
    dry_run::would(format, [cancel].into_iter().chain(leaked))
}

pub(super) async fn dry_run(
    client: &Client,
    args: &RotateArgs,
    body: &RotateRequest,
) -> Result<(), Failure> {
    let tokens = lost_tokens::preview_new_root(client).await;
    post_rotation(client, body).await?;
    let (status, plan) = (client.root_status().await?, fetch(client, body).await?);
    if let Some(error) = plan.error {
        return Err(Failure::refused(error));
    }
    for warning in other_warnings(&plan) {
        output::note(format!("warning: {}", shown(warning)));
    }
    warn_about_keys(client).await;
    let options = plan.options.iter().flat_map(describe_options);
    if args.running {
        let action = "change the settings of the rotation in progress".to_owned();
        return dry_run::would(args.format, [action].into_iter().chain(options));
    }
    let (change, tokens) = match plan.method {
        Some(RotationMethod::SameRoot) => ("sign with the CA in --cert, and keep", Vec::new()),
        _ => ("replace", tokens?),
    };
    let actions = [
        format!(
            "{change} the root {} and the join tokens",
            status.root_digest
        ),
        format!(
            "renew the certificates of {}; {} can't renew right now (see --plan)",
            counted(status.nodes.len(), "node"),
            hindered(&status)
        ),
    ];
    let left = plan
        .must_rejoin
        .iter()
        .map(|node| format!("leave node {node} behind"));
    let actions = actions.into_iter().chain(tokens).chain(left).chain(options);
    dry_run::would(args.format, actions)
}

fn describe_options(options: &ChangeOptions) -> impl Iterator<Item = String> {
    let late = |at| {
        format!(
            "{} the nodes that haven't renewed by {at}",
            options.laggards
        )
    };
    let pace = |pace| format!("renew {} at a time", counted(pace, "node"));
    let leaked = "treat the key that is being replaced as compromised";
    let actions = [
        options.deadline.as_deref().map(late),
        options.pace.map(pace),
        options.compromised.then(|| leaked.to_owned()),
    ];
    actions.into_iter().flatten()
}

/// Counts the nodes that would delay a rotation.
fn hindered(status: &RootStatus) -> usize {
    let trouble = |node: &&NodeProgress| {
        node.contact != NodeContact::Here || node.progress == RotationState::Silent
    };
    status.nodes.iter().filter(trouble).count()
}

/// Returns the warnings that don't repeat the reason for the method.
fn other_warnings(plan: &RotationPlan) -> impl Iterator<Item = &String> {
    (plan.warnings.iter()).filter(|warning| plan.method_reason.as_ref() != Some(warning))
}
