//! `waxseal service`.

mod change;
mod create;
pub(crate) mod credentials;
mod flags;
mod image;
mod list;
pub(crate) mod logs;
mod progress;
pub(crate) mod reference;
pub(crate) mod tasks;

use clap::Subcommand;
use serde::Deserialize;
use serde_json::Value;
use waxseal_client::Client;

use crate::{
    commands::batch::{Removal, exists},
    dry_run,
    failure::Failure,
    objects::Version,
    output::Format,
    wait::WaitFlags,
};

pub(crate) use create::create;

const ROUTE: &str = "/services";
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

/// The service fields that the CLI displays, plus the complete spec, which updates require.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Service {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    pub(crate) spec: Value,
    previous_spec: Option<Value>,
    service_status: Option<ServiceStatus>,
    update_status: Option<UpdateStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ServiceStatus {
    running_tasks: u64,
    desired_tasks: u64,
    completed_tasks: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct UpdateStatus {
    state: String,
    message: String,
}

impl Service {
    async fn read(client: &Client, name: &str) -> Result<Service, Failure> {
        Ok(client.get_one(ROUTE, name).await?)
    }

    pub(crate) fn name(&self) -> &str {
        self.text("/Name")
    }

    fn image(&self) -> &str {
        self.text("/TaskTemplate/ContainerSpec/Image")
    }

    fn is_global(&self) -> bool {
        self.spec
            .pointer("/Mode/Global")
            .is_some_and(|global| !global.is_null())
    }

    /// Returns the desired number of tasks, or `None` if the service isn't replicated.
    fn replicas(&self) -> Option<u64> {
        self.spec
            .pointer("/Mode/Replicated/Replicas")
            .and_then(Value::as_u64)
    }

    /// Returns a job's desired completions: `Some(None)` for a global job, or `None` if not a job.
    fn completions(&self) -> Option<Option<u64>> {
        let part = |name: &str| self.spec.pointer(name).filter(|part| !part.is_null());
        match part("/Mode/ReplicatedJob") {
            Some(job) => Some(Some(
                job.pointer("/TotalCompletions")
                    .and_then(Value::as_u64)
                    .unwrap_or(1),
            )),
            None => part("/Mode/GlobalJob").map(|_| None),
        }
    }

    fn mode(&self) -> &'static str {
        match self.completions() {
            Some(Some(_)) => "replicated job",
            Some(None) => "global job",
            None if self.is_global() => "global",
            None => "replicated",
        }
    }

    fn text(&self, pointer: &str) -> &str {
        self.spec
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
    }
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
            let check = async |name: &str| exists(client, ROUTE, name).await;
            removal.delete(client, ROUTE, &args.services, check).await
        }
    }
}
