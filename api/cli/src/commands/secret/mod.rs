//! `waxseal secret` and `waxseal config`, whose shared commands differ only by [`Kind`].

mod allow;
mod import;
mod kind;
mod origin;
mod refresh;
mod remove;
mod seal;
pub(crate) mod versions;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Subcommand;
pub(crate) use kind::{CONFIG, Kind, SECRET};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use waxseal_api_types::{
    docker::{Labels, PayloadSummary},
    sources::{Origins, SecretOrigin},
    versions::{CurrentValue, StoredCertificate, Unused},
};
use waxseal_client::Client;
use zeroize::Zeroizing;

use self::{
    origin::Details,
    versions::{PruneArgs, RegenerateArgs, RollbackArgs, ShowArgs, UpdateArgs},
};
use crate::{
    commands::{batch::inspect_each, source::status_cells},
    dry_run,
    failure::Failure,
    flags::{self, filter_query, pairs},
    input,
    output::{self, Format, ListFormat, Pairs, Table, ago, decode_response},
};

/// Manage secrets, which only the tasks that use them can read
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a secret from standard input, a file, or a driver, never from the command line
    Create(CreateSecretArgs),
    /// List secrets
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show secret details; the data is never shown
    Inspect(InspectArgs),
    /// Remove secrets that aren't used by any service
    #[command(visible_alias = "remove")]
    Rm(RemoveSecretsArgs),
    #[command(flatten)]
    Shared(SharedCommand),
    /// Read secrets from their sources now
    Refresh(refresh::RefreshArgs),
    /// Give generated secrets new values
    Regenerate(RegenerateArgs),
    /// Encrypt a value for this cluster, so that you can store it in git
    Seal(seal::SealArgs),
    /// Show or rotate the public key that files are sealed with
    SealKey(seal::KeyArgs),
    /// Create or update one secret for each variable in a .env file
    Import(import::ImportArgs),
}

/// Manage configs, which are mounted in tasks as files
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Create a config from standard input or a file
    #[command(after_help = "Example: waxseal config create nginx.conf ./nginx.conf")]
    Create(CreateArgs),
    /// List configs
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show config details, including the data
    Inspect(InspectArgs),
    /// Remove configs that aren't used by any service
    #[command(visible_alias = "remove")]
    #[command(after_help = "\
If a stack's config differs from the file that it was deployed from, its versions are retained for
30 days. The stack's next deploy reuses them.")]
    Rm(RemoveArgs),
    #[command(flatten)]
    Shared(SharedCommand),
}

// These commands have the same flags for secrets and configs.
#[derive(Debug, Subcommand)]
pub(crate) enum SharedCommand {
    /// Update secret data, and roll it back if a task fails
    Update(UpdateArgs),
    /// List the versions of a secret, newest first
    History(ShowArgs),
    /// Restore an earlier version
    Rollback(RollbackArgs),
    /// Delete the data of old versions
    Prune(PruneArgs),
    /// Show which version each task is using
    Ps(ShowArgs),
    /// Show or change which services may use a secret
    Allow(allow::AllowArgs),
}

/// Adapts the help of a [`SharedCommand`], which describes secrets, to `waxseal config`.
pub(crate) fn config_help(command: clap::Command) -> clap::Command {
    match command.get_name() {
        "update" => command.about("Update config data, and roll it back if a task fails"),
        "history" => command.about("List the versions of a config, newest first"),
        "allow" => command.about("Show or change which services may use a config"),
        _ => command,
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  openssl rand -hex 16 | waxseal secret create db_password
  waxseal secret create api_key api_key.sealed
  waxseal secret create cookie_key --driver generate --opt format=hex --opt length=64
  waxseal secret create db_password --driver corp --opt ref=shop/db --opt field=password

Options for the generate driver:
  format    alphanumeric (the default), hex, or base64
  length    number of characters, from 8 to 1024 (default: 32)
  rotate    how often to generate a new value, such as 30d (default: never)

Options for a source:
  ref       path of the value in the store
  field     field to read, if the path has several")]
pub(crate) struct CreateSecretArgs {
    #[command(flatten)]
    common: CreateArgs,
    /// Get the data from a driver: generate, or a name from `waxseal source ls`
    #[arg(short, long, conflicts_with = "file", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    driver: Option<String>,
    /// Set a driver option (repeatable)
    #[arg(
        long = "opt",
        value_name = "KEY=VALUE",
        requires = "driver",
        conflicts_with = "file"
    )]
    options: Vec<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
When you remove a generated secret, its versions are retained for 30 days, because a volume may
still need one of them. A stack's next deploy reuses the value. Outside a stack, a new generated
secret with the same name gets a new value, and `waxseal secret rollback` restores the retained one.

Certificates from an ACME source are retained too. So is a stack's secret whose value isn't the one
in its file or source, and the stack's next deploy continues with it.")]
pub(crate) struct RemoveSecretsArgs {
    #[command(flatten)]
    common: RemoveArgs,
    /// Erase the values now instead of retaining them, and erase any that are already retained
    #[arg(long)]
    purge: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Name, with up to 64 letters, digits, dots, dashes, and underscores
    name: String,
    /// File that contains the data, or - for standard input
    #[arg(default_value = "-")]
    file: String,
    /// Set a label (repeatable)
    #[arg(short, long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Expand the data as a template for each task, using this driver (only golang is supported)
    #[arg(long, value_name = "DRIVER")]
    template_driver: Option<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
    /// Filter by id, name (or name prefix), or label
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
    /// List only objects that no service or task has used for this long, such as 90d
    #[arg(long, value_name = "DURATION", value_parser = flags::duration)]
    #[arg(conflicts_with = "filters")]
    unused_for: Option<std::time::Duration>,
    /// List the removed objects whose values are retained
    #[arg(long, conflicts_with_all = ["filters", "unused_for"])]
    retained: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Names, IDs, or ID prefixes
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Names, IDs, or ID prefixes
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Erase only the retained values, and keep any objects that have the same names
    #[arg(long)]
    retained: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Spec<'a> {
    name: &'a str,
    labels: Labels,
    #[serde(skip_serializing_if = "str::is_empty")]
    data: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    driver: Option<Driver<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    templating: Option<Driver<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Driver<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    options: Labels,
}

impl Driver<'_> {
    fn without_options(name: &str) -> Driver<'_> {
        let options = Labels::new();
        Driver { name, options }
    }
}

/// Response to a create request.
#[derive(Debug, Deserialize)]
pub(crate) struct Created {
    #[serde(rename = "ID", default)]
    pub(crate) id: String,
}

impl Created {
    fn print(&self, format: Format) -> Result<(), Failure> {
        format.print(&json!({"ID": self.id}), || output::line(&self.id))
    }
}

/// A secret or config, with the fields that the CLI adds from other routes.
#[derive(Debug, Deserialize)]
struct Listed {
    #[serde(flatten)]
    payload: PayloadSummary,
    #[serde(rename = "Origin")]
    origin: Option<SecretOrigin>,
    #[serde(rename = "Certificate")]
    certificate: Option<StoredCertificate>,
    #[serde(rename = "Usage")]
    value: Option<CurrentValue>,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Create(args) => create_secret(client, args).await,
        Command::Ls(args) => list(client, SECRET, args).await,
        Command::Inspect(args) => inspect(client, SECRET, args).await,
        Command::Rm(args) if args.purge => remove::purge(client, SECRET, &args.common).await,
        Command::Rm(args) => remove::run(client, SECRET, &args.common).await,
        Command::Shared(command) => run_shared(client, SECRET, command).await,
        Command::Refresh(args) => refresh::run(client, args).await,
        Command::Regenerate(args) => versions::regenerate(client, args).await,
        Command::Seal(args) => args.run(client).await,
        Command::SealKey(args) => seal::keys(client, args).await,
        Command::Import(args) => import::run(client, args).await,
    }
}

pub(crate) async fn run_config(client: &Client, command: ConfigCommand) -> Result<(), Failure> {
    match command {
        ConfigCommand::Create(args) => create(client, CONFIG, args).await,
        ConfigCommand::Ls(args) => list(client, CONFIG, args).await,
        ConfigCommand::Inspect(args) => inspect(client, CONFIG, args).await,
        ConfigCommand::Rm(args) => remove::run(client, CONFIG, &args).await,
        ConfigCommand::Shared(command) => run_shared(client, CONFIG, command).await,
    }
}

async fn run_shared(client: &Client, kind: Kind, command: SharedCommand) -> Result<(), Failure> {
    match command {
        SharedCommand::Update(args) => versions::update(client, kind, args).await,
        SharedCommand::History(args) => versions::history(client, kind, args).await,
        SharedCommand::Rollback(args) => versions::rollback(client, kind, args).await,
        SharedCommand::Prune(args) => versions::prune(client, kind, args).await,
        SharedCommand::Allow(args) => allow::run(client, kind, args).await,
        SharedCommand::Ps(args) => versions::tasks(client, kind, args).await,
    }
}

async fn create_secret(client: &Client, args: CreateSecretArgs) -> Result<(), Failure> {
    let Some(name) = &args.driver else {
        return create(client, SECRET, args.common).await;
    };
    let options = pairs(&args.options, "--opt")?;
    let templating = args.common.template_driver.as_deref();
    let spec = Spec {
        name: &args.common.name,
        labels: pairs(&args.common.labels, "--label")?,
        data: "",
        driver: Some(Driver { name, options }),
        templating: templating.map(Driver::without_options),
    };
    let created: Created = client.post("/secrets/create", &spec).returning().await?;
    // The secret exists, so if this read fails, only a warning is missing.
    let versions = client.versions(SECRET.api, &args.common.name).await;
    versions.iter().for_each(origin::mention_placeholder);
    created.print(args.common.format)
}

async fn create(client: &Client, kind: Kind, args: CreateArgs) -> Result<(), Failure> {
    let labels = pairs(&args.labels, "--label")?;
    let data = input::payload(&args.file, kind, &args.name)?;
    let driver = args.template_driver.as_deref();
    let created = send(client, kind, &args.name, labels, driver, &data).await?;
    created.print(args.format)
}

/// Creates a secret or config with the given data.
pub(crate) async fn send(
    client: &Client,
    kind: Kind,
    name: &str,
    labels: Labels,
    template_driver: Option<&str>,
    data: &[u8],
) -> Result<Created, Failure> {
    let data = Zeroizing::new(STANDARD.encode(data));
    let spec = Spec {
        name,
        labels,
        data: &data,
        driver: None,
        templating: template_driver.map(Driver::without_options),
    };
    let path = format!("/{}/create", kind.api.plural());
    Ok(client.post(&path, &spec).returning().await?)
}

async fn list(client: &Client, kind: Kind, args: ListArgs) -> Result<(), Failure> {
    if args.retained {
        return origin::list_retained(client, kind, args.shown).await;
    }
    if let Some(time) = args.unused_for {
        return list_unused(client, kind, args.shown, time).await;
    }
    let request = client
        .payloads(kind.api)
        .query(&filter_query(&args.filters)?);
    let mut raw = output::by_name(request.raw().await?, "/Spec/Name");
    let details = Details::read(client, kind).await;
    details.attach(raw.as_array_mut().into_iter().flatten());
    let objects = args.shown.print_or_decode(raw, |objects: &Vec<Listed>| {
        objects.iter().map(|it| it.payload.id.clone()).collect()
    });
    let Some(objects) = objects? else {
        return Ok(());
    };
    print_list(objects, &details.origins)
}

fn print_list(objects: Vec<Listed>, origins: &Origins) -> Result<(), Failure> {
    let mut headings = vec!["ID", "NAME", "CREATED", "UPDATED"];
    let has_values = objects.iter().any(|object| object.value.is_some());
    headings.extend(has_values.then_some("VALUE CHANGED"));
    let has_certificates = objects.iter().any(|object| object.certificate.is_some());
    headings.extend(has_certificates.then_some("CERTIFICATE EXPIRES"));
    if objects.iter().any(|object| object.origin.is_some()) {
        headings.extend(["SOURCE", "LAST SUCCESS", "LAST ERROR"]);
    }
    let mut table = Table::new(&headings);
    for Listed {
        payload,
        origin,
        certificate,
        value,
    } in objects
    {
        let (created, updated) = (ago(&payload.created_at), ago(&payload.updated_at));
        let origin = origin.unwrap_or_default();
        let [success, error] = status_cells(&origin.status);
        let mut cells = vec![payload.id, payload.spec.name, created, updated];
        if has_values {
            cells.push(
                value
                    .map(|it| origin::last_change(&it, ago))
                    .unwrap_or_default(),
            );
        }
        if has_certificates {
            cells.push(certificate.map(origin::expiration).unwrap_or_default());
        }
        table.row(cells.into_iter().chain([origin.driver, success, error]));
    }
    table.print()?;
    origin::mention_retained(origins);
    Ok(())
}

async fn inspect(client: &Client, kind: Kind, args: InspectArgs) -> Result<(), Failure> {
    let details = OnceCell::new();
    let read = async |name: &str| {
        let mut object = client.payload(kind.api, name).raw().await?;
        let details = details.get_or_init(|| Details::read(client, kind));
        details.await.attach([&mut object]);
        Ok::<_, Failure>(object)
    };
    inspect_each(&args.names, args.format, read, print).await
}

async fn list_unused(
    client: &Client,
    kind: Kind,
    shown: ListFormat,
    time: std::time::Duration,
) -> Result<(), Failure> {
    let query = format!("seconds={}", time.as_secs());
    let request = client.unused(kind.api).query(&query);
    let raw = output::by_name(request.raw().await?, "/name");
    let objects = shown.print_or_decode(raw, |objects: &Vec<Unused>| {
        objects.iter().map(|object| object.id.clone()).collect()
    });
    let Some(objects) = objects? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "NAME", "CREATED", "LAST USED", "BY SERVICE"]);
    for object in objects {
        let last = object
            .last_used
            .as_deref()
            .map_or_else(|| "not recorded".to_owned(), ago);
        let created = ago(&object.created_at);
        table.row([object.id, object.name, created, last, object.service]);
    }
    table.print()
}

fn print(raw: Value) -> Result<(), Failure> {
    let data = raw.pointer("/Spec/Data").and_then(|data| data.as_str());
    let data = data.and_then(|data| STANDARD.decode(data).ok());
    let Listed {
        payload,
        origin,
        certificate,
        value,
    } = decode_response(raw)?;
    let mut pairs = Pairs::default();
    pairs
        .add("ID", payload.id)
        .add("Name", payload.spec.name)
        .add("Labels", output::labels(&payload.spec.labels))
        .add("Created", payload.created_at.0)
        .add("Updated", payload.updated_at.0)
        .add_all("Certificate expires", certificate.map(origin::expiration));
    if let Some(value) = value {
        pairs
            .add("Value changed", origin::last_change(&value, str::to_owned))
            .add_all("Services", value.services);
    }
    if let Some(origin) = &origin {
        origin::describe(&mut pairs, origin);
    }
    if let Some(data) = data {
        pairs.add("Data", String::from_utf8_lossy(&data));
    }
    pairs.print()
}
