//! `waxseal service`.

mod change;
mod create;
pub(crate) mod credentials;
mod flags;
mod health;
mod image;
mod list;
pub(crate) mod logs;
mod progress;
pub(crate) mod reference;
mod requested;
pub(crate) mod tasks;
mod wait;

use clap::Subcommand;
use waxseal_api_types::docker::{ServiceMode, Warnings};
use waxseal_client::Client;

use crate::{
    commands::batch::Removal,
    dry_run,
    failure::Failure,
    output::{Format, note, shown},
    wait::WaitFlags,
};

pub(crate) use create::create;

/// The reserved image name for native tasks, which run directly on the node.
pub(crate) const HOST_IMAGE: &str = "host";

/// Manage services, which keep tasks running on the cluster
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Create(Box<create::Args>),
    Ls(list::Args),
    Ps(list::PsArgs),
    Inspect(list::InspectArgs),
    Logs(logs::Args),
    Update(Box<change::Args>),
    Scale(change::ScaleArgs),
    Rm(RemoveArgs),
}

/// Remove services and stop their tasks
#[derive(Debug, clap::Args)]
#[command(visible_alias = "remove")]
pub(crate) struct RemoveArgs {
    /// Service names, IDs, or ID prefixes
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

/// Flags for commands that wait for tasks.
#[derive(Clone, Debug, clap::Args)]
struct WaitArgs {
    #[command(flatten)]
    flags: WaitFlags,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Create(args) => create::run(client, *args).await,
        Command::Ls(args) => list::run(client, args).await,
        Command::Ps(args) => list::ps(client, args).await,
        Command::Inspect(args) => list::inspect(client, args).await,
        Command::Logs(args) => logs::run(client, args).await,
        Command::Update(args) => change::run(client, *args).await,
        Command::Scale(args) => change::scale(client, args).await,
        Command::Rm(args) => {
            let removal = Removal {
                action: ["remove service", "removed service"],
                dry_run: args.dry_run,
            };
            removal
                .each(&args.services, |name| client.remove_service(name))
                .await
        }
    }
}

/// Returns the desired number of tasks, or `None` if the service isn't replicated.
fn replicas(mode: &ServiceMode) -> Option<u64> {
    mode.replicated.as_ref()?.replicas
}

/// Returns a job's desired completions: `Some(None)` for a global job, or `None` if not a job.
fn completions(mode: &ServiceMode) -> Option<Option<u64>> {
    let job = mode.replicated_job.as_ref();
    let total = job.map(|job| job.total_completions.unwrap_or(1));
    mode.is_job().then_some(total)
}

fn print_warnings(response: Warnings) {
    for warning in response.warnings.unwrap_or_default() {
        note(format!("warning: {}", shown(&warning)));
    }
}
