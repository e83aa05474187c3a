//! `waxseal stack`: confines stacks. Stacks are deployed with `docker stack deploy`.

mod grants;

use clap::Subcommand;
use waxseal_api_types::stacks::{ConfineRequest, ConfineResult, ConfinedStack, Grants, Violation};
use waxseal_client::Client;
use waxseal_cluster::counted;

use self::grants::GrantFlags;
use crate::{
    commands::batch::{inspect_each, keep_last},
    failure::Failure,
    output::{self, Format, ListFormat, Pairs, Table, ago, decode_response, shown},
};

/// Confine stacks, so that their services can't reach the host or other stacks
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Confine a stack, or add or remove its grants
    Confine(Box<ConfineArgs>),
    /// List confined stacks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show the grants of confined stacks
    Inspect(InspectArgs),
    /// Release stacks from confinement; their services keep running
    #[command(after_help = "\
Deployers lose access to a released stack, and its grants are deleted. Each service keeps its restrictions until its next deploy. Its secrets and configs stay limited to its own services until you change that with `waxseal secret allow` or `waxseal config allow`.")]
    Release(ReleaseArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: waxseal stack confine shop --port 8080 --network proxy --bind /srv/shop:ro

The flags add to the stack's existing grants, and a --max flag replaces the previous maximum. Nothing is removed unless you specify --remove. The stack doesn't have to exist yet. The rules apply to administrators too, and the command fails if an existing object would break them.")]
pub(crate) struct ConfineArgs {
    /// Name of the stack, which can't contain an underscore
    name: String,
    /// Remove the specified grants and limits instead of adding them
    #[arg(long)]
    remove: bool,
    /// Show the grants that the stack needs, without changing anything; fails if grants aren't
    /// enough
    #[arg(long)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
    #[command(flatten)]
    grants: GrantFlags,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Names of confined stacks
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReleaseArgs {
    /// Names of confined stacks
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Show the consequences, without changing anything
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Confine(args) => confine(client, *args).await,
        Command::Ls(args) => list(client, args).await,
        Command::Inspect(args) => {
            let read = async |name: &str| client.stack(name).raw().await;
            inspect_each(&args.names, args.format, read, |raw| {
                let stack: ConfinedStack = decode_response(raw)?;
                let mut pairs = grant_pairs(stack.name, &stack.grants);
                pairs.add("Confined", stack.created_at.0);
                pairs.add("Updated", stack.updated_at.0).print()
            })
            .await
        }
        Command::Release(args) => {
            let mut outcome = Ok(());
            for name in &args.names {
                if let Err(failure) = release(client, name, args.dry_run).await {
                    keep_last(&mut outcome, failure);
                }
            }
            outcome
        }
    }
}

async fn release(client: &Client, name: &str, dry_run: bool) -> Result<(), Failure> {
    let preview = client.release_preview(name).await?;
    client.release_stack(name).await?;
    if dry_run {
        let mut lines = preview.consequences.into_iter();
        output::note(shown(&format!("would release stack {name}")));
        return lines.try_for_each(|line| output::line(shown(&line)));
    }
    output::line(shown(name))?;
    output::note(shown(&format!("released stack {name}")));
    for consequence in preview.consequences {
        output::note(shown(&consequence));
    }
    Ok(())
}

async fn confine(client: &Client, args: ConfineArgs) -> Result<(), Failure> {
    let grants = args.grants.into_grants()?;
    if args.remove && grants.is_empty() {
        return Err(Failure::usage("--remove needs at least one grant")
            .hint("to end the confinement, run `waxseal stack release`"));
    }
    let mut request = ConfineRequest {
        dry_run: true,
        ..ConfineRequest::default()
    };
    if args.remove {
        request.remove = grants;
    } else {
        request.add = grants;
    }
    // Start with a dry run, because its report is easier to read than an error message.
    let sender = client.without_dry_run();
    let mut raw = sender.confine_stack(&args.name, &request).raw().await?;
    let mut result: ConfineResult = decode_response(raw.clone())?;
    if !args.dry_run && result.violations.is_empty() {
        request.dry_run = false;
        raw = client.confine_stack(&args.name, &request).raw().await?;
        result = decode_response(raw.clone())?;
    }
    match args.format {
        Format::Json => output::json(&raw)?,
        Format::Table if request.dry_run => print_review(&result, args.remove, args.dry_run)?,
        Format::Table => grant_pairs(result.name.clone(), &result.grants)
            .add_all("Also owns", &result.adopted)
            .add_all("Updated services", &result.updated_services)
            .add_all("Rollback discarded", &result.services_without_rollback)
            .add_all("Consequences", &result.consequences)
            .print()?,
    }
    let is_fixable =
        |violation: &&Violation| args.dry_run && !args.remove && violation.command.is_some();
    match result
        .violations
        .iter()
        .filter(|violation| !is_fixable(violation))
        .count()
    {
        0 => Ok(()),
        count => Err(Failure::refused(format!(
            "{} would break the rules for stack {}, so nothing was changed",
            counted(count, "setting"),
            result.name
        ))
        .hint("change or remove the listed objects, or add the grants that they need")),
    }
}

fn print_review(result: &ConfineResult, is_removal: bool, is_dry_run: bool) -> Result<(), Failure> {
    let violations = |has_command: bool| {
        let all = result.violations.iter();
        let chosen = all.filter(|violation| violation.command.is_some() == has_command);
        let lines =
            chosen.map(|violation| shown(&format!("{}: {}", violation.object, violation.problem)));
        lines.collect::<Vec<_>>()
    };
    let names = |names: &[String]| names.iter().map(|name| shown(name)).collect::<Vec<_>>();
    // A command can be longer than `shown` allows, and a shortened command would be wrong.
    // The commands would fail while a setting remains that no grant can allow.
    let is_possible = result.violations.iter().all(|it| it.command.is_some());
    let commands = result.commands.iter().filter(|_| is_possible);
    let commands = commands.map(|command| command.replace(char::is_control, " "));
    let next_step = if is_dry_run {
        "To confine the stack, run:"
    } else {
        "To try again with the missing grants, run:"
    };
    let one_line =
        |all: &[String]| Vec::from_iter((!all.is_empty()).then(|| names(all).join(", ")));
    let sections = [
        ("These settings need a grant:", violations(true)),
        (
            "No grant can allow these settings, so change them first:",
            violations(false),
        ),
        (
            "The stack's deployers will also control these objects, because of their names:",
            names(&result.adopted),
        ),
        (
            "These services will be updated:",
            one_line(&result.updated_services),
        ),
        (
            "These services will lose the spec that a rollback would restore:",
            one_line(&result.services_without_rollback),
        ),
        ("Consequences:", names(&result.summary)),
        // This comes last, so that it is still on the screen when the operator copies the command.
        (
            "WARNING: These services will restart or be disrupted:",
            names(&result.disruptions),
        ),
        (next_step, commands.collect()),
    ];
    let mut sections = sections.into_iter().filter(|(_, lines)| !lines.is_empty());
    let mut separator = "";
    sections.try_for_each(|(title, lines)| {
        let before = std::mem::replace(&mut separator, "\n");
        output::line(format!("{before}{title}\n  {}", lines.join("\n  ")))
    })?;
    if is_removal && result.violations.is_empty() {
        output::line(format!("{separator}The grants can be removed."))?;
    }
    Ok(())
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    let raw = output::by_name(client.stacks().raw().await?, "/name");
    let stacks = args
        .shown
        .print_or_decode(raw, |stacks: &Vec<ConfinedStack>| {
            stacks.iter().map(|stack| stack.name.clone()).collect()
        });
    let Some(stacks) = stacks? else {
        return Ok(());
    };
    let mut table = Table::new(&["NAME", "UPDATED", "GRANTS"]);
    for stack in stacks {
        let grants = flags(&stack.grants).join(" ");
        table.row([stack.name, ago(&stack.updated_at), grants]);
    }
    table.print()?;
    output::note("only confined stacks are listed; for deployed stacks, run `docker stack ls`");
    Ok(())
}

fn grant_pairs(name: String, grants: &Grants) -> Pairs {
    let mut pairs = Pairs::default();
    pairs.add("Stack", name).add_all("Grants", flags(grants));
    if grants.is_empty() {
        pairs.add("Grants", "none");
    }
    pairs
}

fn flags(grants: &Grants) -> Vec<String> {
    let flags = grants
        .iter()
        .flat_map(|(kind, values)| values.iter().map(move |value| format!("--{kind} {value}")));
    flags.collect()
}
