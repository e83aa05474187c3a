//! `waxseal user`: manages users, their roles, and their certificates.

mod context;
mod former_admin;

use clap::Subcommand;
use serde_json::Value;
use waxseal_api_types::users::{
    Role, User, UserCertificate, UserRequest, UserRevokeRequest, UserUpdateRequest,
};
use waxseal_client::Client;
use waxseal_cluster::{counted, shell_word};

use self::former_admin::Administrators;
use crate::{
    commands::batch::{Removal, inspect_each},
    dry_run,
    failure::Failure,
    input::confirm,
    output::{self, Format, ListFormat, Pairs, Table, ago, decode_response, shown, until},
};

const ROLES: [&str; 5] = ["admin", "deployer", "viewer", "discovery", "auditor"];

/// Manage users, their roles, and their Docker contexts
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Example:
  waxseal user add alice --role deployer --stack shop
  waxseal user context alice --host swarm.example >alice.tar
  docker context import prod alice.tar

Users connect to a manager that runs with --user-api.")]
pub(crate) enum Command {
    /// Add a user; to let the user connect, run `waxseal user context` next
    Add(AddArgs),
    /// List users
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show users and their certificates
    Inspect(InspectArgs),
    /// Change a user's role or stacks; the change applies to existing contexts immediately
    Update(UpdateArgs),
    /// Remove users and close their connections
    #[command(visible_alias = "remove")]
    Rm(RemoveArgs),
    Context(context::Args),
    /// Revoke a user's certificates and close the connections that use them
    Revoke(RevokeArgs),
    /// Replace the CA for users, which invalidates every context
    ///
    /// Every manager and every backup has this CA's key, and anyone with the key can pose as a user
    /// or as a manager's user API. Replace the CA if a backup was stolen or you no longer trust a
    /// former manager. Users keep their roles, but each user needs a new context.
    RotateCa(RotateArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Roles:
  admin       can do everything, which amounts to root access to the cluster
  deployer    manages the services, secrets, configs, and networks of its confined stacks
  viewer      reads those objects, their events, and logs, but not environments or config data
  discovery   makes the calls that Traefik and Prometheus need
  auditor     reads the audit log")]
pub(crate) struct AddArgs {
    /// Name of the user
    name: String,
    /// Role of the user
    #[arg(long, value_parser = ROLES)]
    role: String,
    /// Limit a deployer or viewer to this stack; a deployer needs at least one (repeatable)
    #[arg(long = "stack", value_name = "STACK")]
    stacks: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// User names, IDs, or ID prefixes
    #[arg(required = true, value_name = "USER")]
    users: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct UpdateArgs {
    /// User name, ID, or ID prefix
    user: String,
    /// New role; any role except deployer or viewer clears the user's list of stacks
    #[arg(long, value_parser = ROLES, group = "change")]
    role: Option<String>,
    /// Add a stack (repeatable)
    #[arg(long, value_name = "STACK", group = "change")]
    stack_add: Vec<String>,
    /// Remove a stack (repeatable)
    #[arg(long, value_name = "STACK", group = "change")]
    stack_rm: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// User names, IDs, or ID prefixes
    #[arg(required = true, value_name = "USER")]
    users: Vec<String>,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RevokeArgs {
    /// User name, ID, or ID prefix
    user: String,
    /// Revoke only the certificate with this serial number or prefix, from `waxseal user inspect`
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    serial: Option<String>,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RotateArgs {
    /// Don't ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Add(args) => add(client, args).await,
        Command::Ls(args) => list(client, args).await,
        Command::Inspect(args) => {
            let read = async |name: &str| client.user(name).raw().await;
            inspect_each(&args.users, args.format, read, print_user).await
        }
        Command::Update(args) => update(client, args).await,
        Command::Rm(args) => {
            let removal = Removal {
                action: ["remove user", "removed user"],
                dry_run: args.dry_run,
            };
            let administrators = Administrators::read(client).await;
            let outcome = removal
                .each(&args.users, |name| client.remove_user(name))
                .await;
            outcome.and(administrators.report_losses(client).await)
        }
        Command::Context(args) => context::run(client, args).await,
        Command::Revoke(args) => revoke(client, args).await,
        Command::RotateCa(args) => rotate_ca(client, &args).await,
    }
}

async fn add(client: &Client, args: AddArgs) -> Result<(), Failure> {
    let body = UserRequest {
        name: args.name,
        role: args.role,
        stacks: args.stacks,
    };
    print_change(client.add_user(&body).raw().await?, args.format)
}

async fn update(client: &Client, args: UpdateArgs) -> Result<(), Failure> {
    let body = UserUpdateRequest {
        role: args.role.unwrap_or_default(),
        add_stacks: args.stack_add,
        remove_stacks: args.stack_rm,
    };
    let administrators = Administrators::read(client).await;
    let user = client.update_user(&args.user, &body).raw().await?;
    print_change(user, args.format)?;
    administrators.report_losses(client).await
}

/// Prints the user's role after a change, and warns about stacks that the user can't use yet.
fn print_change(raw: Value, format: Format) -> Result<(), Failure> {
    let user: User = decode_response(raw.clone())?;
    let name = shown(&user.name);
    for stack in user.unconfined_stacks.iter().map(shell_word) {
        output::note(format!(
            "warning: {name} can't use stack {stack} until it is confined; run `waxseal stack \
             confine {stack}`"
        ));
    }
    if format == Format::Json {
        return output::json(&raw);
    }
    let scope = match stacks_text(&user) {
        stacks if stacks.is_empty() => stacks,
        stacks => format!(" for {stacks}"),
    };
    output::line(shown(&format!(
        "user {name} has the {} role{scope}",
        user.role
    )))
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    let raw = output::by_name(client.users().raw().await?, "/name");
    let users = args.shown.print_or_decode(raw, |users: &Vec<User>| {
        users.iter().map(|user| user.id.clone()).collect()
    });
    let Some(users) = users? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "NAME", "ROLE", "STACKS", "CERTIFICATES", "EXPIRES"]);
    for user in users {
        let valid = || user.certificates.iter().filter(|cert| cert.is_valid());
        let last = valid().map(|cert| &*cert.expires_at).max();
        table.row([
            user.id.clone(),
            user.name.clone(),
            user.role.to_string(),
            stacks_text(&user),
            valid().count().to_string(),
            last.map(until).unwrap_or_default(),
        ]);
    }
    table.print()
}

fn print_user(raw: Value) -> Result<(), Failure> {
    let user: User = decode_response(raw)?;
    let certificates = user.certificates.iter().map(certificate_text);
    Pairs::default()
        .add("ID", &user.id)
        .add("Name", &user.name)
        .add("Role", user.role.as_str())
        .add("Stacks", stacks_text(&user))
        .add("Not confined", user.unconfined_stacks.join(", "))
        .add("Created", ago(&user.created_at))
        .add_all("Certificates", certificates)
        .print()
}

fn stacks_text(user: &User) -> String {
    if user.role == Role::Viewer && user.stacks.is_empty() {
        return "all stacks".to_owned();
    }
    user.stacks.join(", ")
}

fn certificate_text(certificate: &UserCertificate) -> String {
    let status = match &certificate.revoked_at {
        Some(at) => format!("revoked {}", ago(at)),
        None if certificate.is_valid() => format!("valid until {}", until(&certificate.expires_at)),
        None => certificate.status.to_string(),
    };
    format!("{} for {}, {status}", certificate.serial, certificate.host)
}

async fn revoke(client: &Client, args: RevokeArgs) -> Result<(), Failure> {
    let body = UserRevokeRequest {
        serial: args.serial,
    };
    let administrators = Administrators::read(client).await;
    client.revoke_user(&args.user, &body).await?;
    let verb = if args.dry_run {
        "would revoke"
    } else {
        "revoked"
    };
    output::line(shown(&match body.serial {
        Some(serial) => format!("{verb} certificate {serial} for user {}", args.user),
        None => format!("{verb} all certificates for user {}", args.user),
    }))?;
    administrators.report_losses(client).await
}

async fn rotate_ca(client: &Client, args: &RotateArgs) -> Result<(), Failure> {
    if args.dry_run {
        let users = client.users().await;
        client.rotate_user_ca().await?;
        let users = users?;
        let certificates = users.iter().flat_map(|user| &user.certificates);
        let valid = counted(
            certificates.filter(|cert| cert.status.is_live()).count(),
            "context",
        );
        let action = format!("replace the CA for users, which invalidates {valid}");
        return dry_run::would(Format::Table, [action]);
    }
    confirm(
        "Every user's context will stop working. Replace the CA?",
        args.yes,
    )?;
    client.rotate_user_ca().await?;
    output::line(
        "replaced the CA for users, so all contexts are invalid; create new ones with `waxseal \
         user context` on a manager",
    )
}
