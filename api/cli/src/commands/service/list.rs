//! `waxseal service ls`, `ps` and `inspect`.

use waxseal_api_types::docker::{FileTarget, Service, ServiceMode, ServiceSummary};
use waxseal_client::Client;
use waxseal_cluster::counted;

use super::{completions, replicas, tasks};
use crate::{
    commands::batch::inspect_each,
    failure::Failure,
    flags::{check_filter, filter_query},
    output::{Format, ListFormat, Pairs, Table, ago, by_name, decode_response},
};

/// List services
#[derive(Debug, clap::Args)]
#[command(visible_alias = "list")]
pub(crate) struct Args {
    #[command(flatten)]
    shown: ListFormat,
    /// Filter by id, name (or name prefix), label, or mode
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
}

/// List the tasks of services
#[derive(Debug, clap::Args)]
pub(crate) struct PsArgs {
    /// Service names, IDs, or ID prefixes
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    shown: ListFormat,
}

/// Show detailed information about services
#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Service names, IDs, or ID prefixes
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let modes = "replicated global replicated-job global-job";
    check_filter(&args.filters, "mode", modes)?;
    check_filter(&args.filters, "runtime", "container plugin")?;
    let filters = filter_query(&args.filters)?;
    let request = client.services().query("status=true").query(&filters);
    let raw = by_name(request.raw().await?, "/Spec/Name");
    let services = args
        .shown
        .print_or_decode(raw, |services: &Vec<ServiceSummary>| {
            services.iter().map(|service| service.id.clone()).collect()
        });
    let Some(services) = services? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "NAME", "MODE", "TASKS", "IMAGE"]);
    for service in &services {
        let spec = &service.spec;
        let tasks = service
            .service_status
            .as_ref()
            .map_or(String::new(), |status| {
                let running = format!("{}/{}", status.running_tasks, status.desired_tasks);
                let done = status.completed_tasks;
                match completions(&spec.mode) {
                    Some(Some(all)) => format!("{running} ({done}/{all} completed)"),
                    Some(None) => format!("{running} ({done} completed)"),
                    None => running,
                }
            });
        table.row([
            service.id.clone(),
            spec.name.clone(),
            mode_text(&spec.mode).to_owned(),
            tasks,
            without_digest(&spec.task_template.container_spec.image).to_owned(),
        ]);
    }
    table.print()
}

fn mode_text(mode: &ServiceMode) -> &'static str {
    match (mode.is_global(), mode.is_job()) {
        (false, false) => "replicated",
        (false, true) => "replicated job",
        (true, false) => "global",
        (true, true) => "global job",
    }
}

/// Strips the digest, which is too long for the table. `inspect` still shows it.
fn without_digest(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

pub(super) async fn ps(client: &Client, args: PsArgs) -> Result<(), Failure> {
    let mut ids = Vec::with_capacity(args.services.len());
    for name in &args.services {
        ids.push(client.service(name).await?.id);
    }
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    let request = client.tasks().filters(&[("service", &ids)]);
    tasks::show(client, request, args.shown).await
}

pub(super) async fn inspect(client: &Client, args: InspectArgs) -> Result<(), Failure> {
    let read = async |name: &str| client.service(name).raw().await;
    inspect_each(&args.services, args.format, read, |raw| {
        print(decode_response(raw)?)
    })
    .await
}

fn print(service: Service) -> Result<(), Failure> {
    let spec = service.spec;
    let container = spec.task_template.container_spec.unwrap_or_default();
    let placement = spec.task_template.placement.unwrap_or_default();
    let secrets = container.secrets.iter();
    let secrets = secrets.map(|secret| reference_text(&secret.secret_name, secret.file.as_ref()));
    let configs = container.configs.iter();
    let configs = configs.map(|config| reference_text(&config.config_name, config.file.as_ref()));
    let count = replicas(&spec.mode)
        .map(|count| format!(", {}", counted(count, "task")))
        .unwrap_or_default();
    let update = service.update_status;
    let update = update.map(|update| format!("{} ({})", update.state, update.message));
    let previous = service.previous_spec.map(|_| "available for --rollback");
    let mut pairs = Pairs::default();
    pairs
        .add("ID", &service.id)
        .add("Name", &spec.name)
        .add("Created", ago(&service.created_at))
        .add("Updated", ago(&service.updated_at))
        .add("Mode", format!("{}{count}", mode_text(&spec.mode)))
        .add("Image", &container.image)
        .add("Command", container.command.join(" "))
        .add("Arguments", container.args.join(" "))
        .add("User", &container.user)
        .add("Directory", &container.dir)
        .add_all("Environment", &container.env)
        .add_all("Secrets", secrets)
        .add_all("Configs", configs)
        .add_all("Constraints", &placement.constraints)
        .add_all("Last change", update)
        .add_all("Previous version", previous);
    pairs.print()
}

fn reference_text(name: &str, file: Option<&FileTarget>) -> String {
    let target = file.map_or("", |file| file.name.as_str());
    format!("{name} as {target}")
}
