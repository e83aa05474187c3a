//! `waxseal service update` and `scale`.

use serde_json::json;
use waxseal_api_types::docker::ServiceSpec;
use waxseal_client::Client;

use super::{
    WaitArgs,
    credentials::Credentials,
    flags::{RegistryFlags, TaskFlags, add_env, remove_env},
    health::Health,
    image, print_warnings,
    reference::{Reference, resolve},
    requested::Requested,
    wait,
};
use crate::{
    commands::secret::{CONFIG, Kind, SECRET},
    failure::Failure,
    flags::pairs,
    output::{self, Format, shown},
};

/// Update a service, replacing its tasks if necessary
#[derive(Debug, clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Example: waxseal service update --secret-rm db_pw --secret-add db_pw2 web"
)]
pub(crate) struct Args {
    /// Number of tasks
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u64>,
    /// Image to run
    #[arg(long)]
    image: Option<String>,
    /// Command and arguments as one string, which is split on whitespace; use "" for none
    #[arg(long, value_name = "COMMAND")]
    args: Option<String>,
    /// Set an environment variable; don't use this for secrets
    #[arg(long, value_name = "NAME=VALUE")]
    env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Add a secret, as in `service create --secret`
    #[arg(long, value_name = "NAME")]
    secret_add: Vec<String>,
    /// Remove a secret
    #[arg(long, value_name = "NAME")]
    secret_rm: Vec<String>,
    /// Add a config, as in `service create --config`
    #[arg(long, value_name = "NAME")]
    config_add: Vec<String>,
    /// Remove a config
    #[arg(long, value_name = "NAME")]
    config_rm: Vec<String>,
    /// Add a constraint, as in `service create --constraint`
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_add: Vec<String>,
    /// Remove a constraint, written exactly as `service inspect` shows it
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_rm: Vec<String>,
    /// Set a service label
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a service label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    #[command(flatten)]
    registry: RegistryFlags,
    /// Replace all tasks even if nothing has changed
    #[arg(long)]
    force: bool,
    /// Roll back to the settings from before the last update
    #[arg(long, conflicts_with = "with_registry_auth")]
    rollback: bool,
    #[command(flatten)]
    task: TaskFlags,
    #[command(flatten)]
    wait: WaitArgs,
    /// Service name, ID, or ID prefix
    #[arg(value_name = "SERVICE")]
    service: String,
}

/// Scale services to a number of tasks
#[derive(Debug, clap::Args)]
pub(crate) struct ScaleArgs {
    /// Services and their new task counts, such as web=3
    #[arg(required = true, value_name = "SERVICE=COUNT")]
    scales: Vec<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let mut edited = client.editable_service(&args.service).await?;
    let before = edited.service.spec.clone();
    let spec = &mut edited.service.spec;
    let image = args.image.as_deref().unwrap_or(image::from_spec(spec));
    let credentials = args.registry.credentials(image).await?;
    if !args.rollback {
        edit(client, spec, &args).await?;
        if args.image.is_some() {
            args.registry.pin(client, spec, credentials.as_ref()).await;
        }
    }
    let header = credentials.as_ref().map(Credentials::header).transpose()?;
    let id = &edited.service.id;
    let previous = edited.service.previous_spec.as_deref();
    let after = previous
        .filter(|_| args.rollback)
        .unwrap_or(&edited.service.spec);
    let earlier = Health::before_scale_down(client, id, &before, after, &args.wait).await?;
    let warnings = client
        .update_service(&edited, args.rollback, header)
        .await?;
    print_warnings(warnings);
    let result = json!({"ID": id});
    args.wait
        .format
        .print(&result, || output::line(shown(id)))?;
    let update = wait::Update {
        sent: &edited.service,
        is_rollback: args.rollback,
    };
    let requested = requested(before, after, &args);
    wait::wait(
        client,
        id,
        Some(update),
        Some(&requested),
        &earlier,
        &args.wait,
    )
    .await
}

/// Returns the settings that must still apply when the update has finished.
fn requested(mut before: ServiceSpec, after: &ServiceSpec, args: &Args) -> Requested {
    // These constraints must stay absent even if an earlier command removed them.
    let placement = before.task_template.placement.get_or_insert_default();
    placement.constraints.extend_from_slice(&args.constraint_rm);
    let mut requested = Requested::new(&before, after);
    requested.pin(&["TaskTemplate"]);
    // Flags can clear these fields.
    for field in ["Args", "Dir", "Env", "StopSignal", "User"] {
        requested.pin(&["TaskTemplate", "ContainerSpec", field]);
    }
    if args.replicas.is_some() {
        requested.pin(&["Mode"]);
    }
    for label in args.label_add.iter().chain(&args.label_rm) {
        requested.pin(&["Labels", label.split_once('=').map_or(label, |pair| pair.0)]);
    }
    requested
}

pub(super) async fn scale(client: &Client, args: ScaleArgs) -> Result<(), Failure> {
    let parsed: Vec<(&str, u64)> = args
        .scales
        .iter()
        .map(|text| {
            let pair = text
                .rsplit_once('=')
                .and_then(|(name, count)| Some((name, count.parse().ok()?)));
            pair.ok_or_else(|| {
                Failure::usage(format!("{text}: expected SERVICE=COUNT")).hint("for example, web=3")
            })
        })
        .collect::<Result<_, _>>()?;
    let (mut waits, mut results) = (Vec::new(), Vec::new());
    for (name, count) in parsed {
        let mut edited = client.editable_service(name).await?;
        let before = edited.service.spec.clone();
        set_replicas(&mut edited.service.spec, count)?;
        let (id, after) = (&edited.service.id, &edited.service.spec);
        let earlier = Health::before_scale_down(client, id, &before, after, &args.wait).await?;
        print_warnings(client.update_service(&edited, false, None).await?);
        let service = edited.service;
        let done = format!("{} scaled to {count}", shown(&service.spec.name));
        match args.wait.format {
            Format::Table => output::line(done)?,
            Format::Json => output::note(done),
        }
        results.push(json!({"ID": service.id, "Name": service.spec.name, "Replicas": count}));
        let mut requested = Requested::new(&before, &service.spec);
        requested.pin(&["Mode"]);
        waits.push((service.id, requested, earlier));
    }
    args.wait.format.print(&results, || Ok(()))?;
    for (id, _, earlier) in &waits {
        // If a service is listed twice, the last count applies.
        let requested = waits.iter().rfind(|wait| wait.0 == *id).map(|wait| &wait.1);
        wait::wait(client, id, None, requested, earlier, &args.wait).await?;
    }
    Ok(())
}

fn set_replicas(spec: &mut ServiceSpec, count: u64) -> Result<(), Failure> {
    if let Some(job) = &mut spec.mode.replicated_job {
        job.total_completions = Some(count);
        return Ok(());
    }
    if spec.mode.is_global() {
        return Err(Failure::refused(format!(
            "{} is a global service, which runs one task on every node",
            shown(&spec.name)
        ))
        .hint(
            "only replicated services can be scaled; use --constraint-add to limit where a global \
             service runs",
        ));
    }
    spec.mode.replicated.get_or_insert_default().replicas = Some(count);
    Ok(())
}

async fn edit(client: &Client, spec: &mut ServiceSpec, args: &Args) -> Result<(), Failure> {
    if let Some(count) = args.replicas {
        set_replicas(spec, count)?;
    }
    args.task.write(spec);
    let task = &mut spec.task_template;
    let container = task.container_spec.get_or_insert_default();
    if let Some(image) = &args.image {
        container.image = image.clone();
    }
    if let Some(command) = &args.args {
        container.args = command.split_whitespace().map(str::to_owned).collect();
    }
    for name in &args.env_rm {
        remove_env(&mut container.env, name);
    }
    add_env(&mut container.env, &args.env_add)?;
    let constraints = &mut task.placement.get_or_insert_default().constraints;
    constraints.retain(|constraint| !args.constraint_rm.contains(constraint));
    constraints.extend_from_slice(&args.constraint_add);
    spec.labels.retain(|key, _| !args.label_rm.contains(key));
    spec.labels.extend(pairs(&args.label_add, "--label-add")?);

    let secrets = &mut container.secrets;
    let added = resolve(client, SECRET, &args.secret_add, Reference::secret).await?;
    remove_references(secrets, SECRET, &args.secret_rm, |secret| {
        &secret.secret_name
    })?;
    secrets.extend(added);
    let configs = &mut container.configs;
    let added = resolve(client, CONFIG, &args.config_add, Reference::config).await?;
    remove_references(configs, CONFIG, &args.config_rm, |config| {
        &config.config_name
    })?;
    configs.extend(added);
    if args.force {
        task.force_update += 1;
    }
    Ok(())
}

fn remove_references<T>(
    list: &mut Vec<T>,
    kind: Kind,
    names: &[String],
    name_of: fn(&T) -> &String,
) -> Result<(), Failure> {
    for name in names {
        let before = list.len();
        list.retain(|reference| name_of(reference) != name);
        if list.len() == before {
            return Err(Failure::usage(format!(
                "the service does not use the {} {name}",
                kind.noun
            ))
            .hint("run `waxseal service inspect` to list its secrets and configs"));
        }
    }
    Ok(())
}
