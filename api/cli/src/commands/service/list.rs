//! `waxseal service ls`, `ps` and `inspect`.

use serde_json::Value;
use waxseal_client::{Client, filters};
use waxseal_cluster::counted;

use super::{ROUTE, Service, tasks};
use crate::{
    commands::batch::inspect_each,
    failure::Failure,
    flags::filter_query,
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
    let path = format!("{ROUTE}?status=true&{}", filter_query(&args.filters)?);
    let raw = by_name(client.get(&path).await?, "/Spec/Name");
    let services = args.shown.print_or_decode(raw, |services: &Vec<Service>| {
        services.iter().map(|service| service.id.clone()).collect()
    });
    let Some(services) = services? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "NAME", "MODE", "TASKS", "IMAGE"]);
    for service in &services {
        let tasks = service
            .service_status
            .as_ref()
            .map_or(String::new(), |status| {
                let running = format!("{}/{}", status.running_tasks, status.desired_tasks);
                let done = status.completed_tasks;
                match service.completions() {
                    Some(Some(all)) => format!("{running} ({done}/{all} completed)"),
                    Some(None) => format!("{running} ({done} completed)"),
                    None => running,
                }
            });
        table.row([
            service.id.clone(),
            service.name().to_owned(),
            service.mode().to_owned(),
            tasks,
            without_digest(service.image()).to_owned(),
        ]);
    }
    table.print()
}

/// Strips the digest, which is too long for the table. `inspect` still shows it.
fn without_digest(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

pub(super) async fn ps(client: &Client, args: PsArgs) -> Result<(), Failure> {
    let mut ids = Vec::with_capacity(args.services.len());
    for name in &args.services {
        ids.push(Service::read(client, name).await?.id);
    }
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    let path = format!("/tasks?{}", filters(&[("service", &ids)]));
    tasks::show(client, &path, args.shown).await
}

pub(super) async fn inspect(client: &Client, args: InspectArgs) -> Result<(), Failure> {
    let read = async |name: &str| client.get_one(ROUTE, name).await;
    inspect_each(&args.services, args.format, read, |raw| {
        print(&decode_response(raw)?)
    })
    .await
}

fn print(service: &Service) -> Result<(), Failure> {
    let texts = |pointer: &str| -> Vec<String> {
        let list = service.spec.pointer(pointer).and_then(Value::as_array);
        list.into_iter()
            .flatten()
            .filter_map(|text| text.as_str().map(str::to_owned))
            .collect()
    };
    let references = |pointer: &str, name: &str| -> Vec<String> {
        let list = service.spec.pointer(pointer).and_then(Value::as_array);
        let shown = |reference: &Value| {
            let text = |pointer| {
                reference
                    .pointer(pointer)
                    .and_then(Value::as_str)
                    .unwrap_or_default()
            };
            format!("{} as {}", text(name), text("/File/Name"))
        };
        list.into_iter().flatten().map(shown).collect()
    };
    let replicas = service
        .replicas()
        .map(|count| format!(", {}", counted(count, "task")))
        .unwrap_or_default();
    let update = service.update_status.as_ref();
    let update = update.map(|update| format!("{} ({})", update.state, update.message));
    let mut pairs = Pairs::default();
    pairs
        .add("ID", &service.id)
        .add("Name", service.name())
        .add("Created", ago(&service.created_at))
        .add("Updated", ago(&service.updated_at))
        .add("Mode", format!("{}{replicas}", service.mode()))
        .add("Image", service.image())
        .add(
            "Command",
            texts("/TaskTemplate/ContainerSpec/Command").join(" "),
        )
        .add(
            "Arguments",
            texts("/TaskTemplate/ContainerSpec/Args").join(" "),
        )
        .add("User", service.text("/TaskTemplate/ContainerSpec/User"))
        .add("Directory", service.text("/TaskTemplate/ContainerSpec/Dir"))
        .add_all("Environment", texts("/TaskTemplate/ContainerSpec/Env"))
        .add_all(
            "Secrets",
            references("/TaskTemplate/ContainerSpec/Secrets", "/SecretName"),
        )
        .add_all(
            "Configs",
            references("/TaskTemplate/ContainerSpec/Configs", "/ConfigName"),
        )
        .add_all("Constraints", texts("/TaskTemplate/Placement/Constraints"))
        .add_all("Last change", update)
        .add_all(
            "Former version",
            service
                .previous_spec
                .as_ref()
                .map(|_| "available for --rollback"),
        );
    pairs.print()
}
