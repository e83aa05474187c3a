//! `waxseal source`: the outside stores that secrets can come from.

mod acme;
mod login;
mod settings;

use std::time::Duration;

use clap::{ArgGroup, Subcommand, builder::NonEmptyStringValueParser};
use serde_json::Value;
use waxseal_api_types::sources::{RefreshStatus, Source, SourceGrant, SourceRequest};
use waxseal_client::Client;
use waxseal_cluster::{exact_duration, shell_word};

use self::settings::SettingFlags;
use crate::{
    commands::batch::{Removal, inspect_each},
    dry_run,
    failure::Failure,
    output::{self, Format, ListFormat, Pairs, Table, ago, decode_response, shown},
};

pub(crate) use self::acme::stage_account_keys;

/// Manage sources, which supply secrets from Vault, an ACME CA, or another store
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add a source, which secrets can then name as their driver
    Add(Box<AddArgs>),
    /// List sources and the results of their refreshes
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show source details; credentials are never shown
    Inspect(InspectArgs),
    /// Change a source's settings
    Update(Box<UpdateArgs>),
    /// Remove sources that aren't used by any secret
    #[command(visible_alias = "remove")]
    Rm(RemoveArgs),
    /// Show or change what confined stacks may read from a source
    Allow(AllowArgs),
    /// Show or rotate the public key that verifies the cluster's logins to Vault
    Key(login::KeyArgs),
}

#[derive(Debug, clap::Args)]
#[command(
    group = ArgGroup::new("kind").args(["addresses", "exec", "directory"]).required(true),
    after_help = "\
Examples:
  waxseal source add corp --vault https://vault.example.com:8200 --jwt-role waxseal
  waxseal source add corp --vault https://vault.example.com:8200 --role-id ID --secret-id-file -
  waxseal source add aws --exec
  waxseal source add public --acme https://acme.example.com/directory --agree-tos

With --jwt-role, the cluster signs its own login tokens, so it doesn't store a Vault credential. The
command prints the Vault commands that allow these logins.

With --acme, the command registers an account, and prints the rule that your proxy needs.

By default, a Vault source reads from the mount named secret, and a source refreshes every 5
minutes. An ACME source asks its CA every 6 hours whether to renew early."
)]
pub(crate) struct AddArgs {
    /// Name, with up to 64 lowercase letters, digits, dashes, and underscores
    name: String,
    /// Run the program listed for NAME under secret-commands in each manager's configuration file
    #[arg(long, conflicts_with_all = settings::VAULT_FLAGS, conflicts_with_all = acme::FLAGS, conflicts_with = "ca_cert")]
    exec: bool,
    /// Get TLS certificates from the ACME CA that has this directory
    #[arg(long = "acme", value_name = "URL", conflicts_with_all = settings::VAULT_FLAGS)]
    directory: Option<String>,
    /// Agree to the ACME CA's terms of service
    #[arg(long, conflicts_with_all = ["addresses", "exec"])]
    agree_tos: bool,
    #[command(flatten)]
    settings: SettingFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  waxseal source update corp --refresh 1m
  waxseal source update corp --secret-id-file -
  waxseal source update public --new-account

Settings that you don't specify keep their values. --vault replaces the whole list of addresses. To
clear --ca-cert, --namespace, or --dns-program, pass an empty string.")]
pub(crate) struct UpdateArgs {
    /// Name of the source
    name: String,
    /// Replace an ACME source's account and its key, and print the proxy's new rule
    #[arg(long)]
    new_account: bool,
    #[command(flatten)]
    settings: SettingFlags,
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
    /// Names of sources
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Names of sources
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
#[command(
    group = ArgGroup::new("change").multiple(true).requires("stack"),
    after_help = "\
Examples:
  waxseal source allow corp --stack shop --prefix shop/
  waxseal source allow public --stack shop --domain shop.example.com

Without flags, the command lists the grants. A confined stack can read only the paths that a grant
allows. Prefixes match whole path segments, so shop/ allows shop/db but not shopping/db. For an
ACME source, a domain allows its own name and all names below it, including wildcards.
Secrets outside confined stacks don't need a grant."
)]
pub(crate) struct AllowArgs {
    /// Name of the source
    name: String,
    /// Confined stack whose grants you want to change
    #[arg(long, requires = "change")]
    stack: Option<String>,
    /// Allow the paths under this prefix (repeatable)
    #[arg(long = "prefix", value_name = "PREFIX", group = "change", value_parser = NonEmptyStringValueParser::new())]
    prefixes: Vec<String>,
    /// Allow certificates for this domain and its subdomains (repeatable)
    #[arg(long = "domain", value_name = "DOMAIN", group = "change", conflicts_with = "prefixes", value_parser = NonEmptyStringValueParser::new())]
    domains: Vec<String>,
    /// Remove the specified prefixes or domains, or all of the stack's grants if you specify none
    #[arg(long, group = "change")]
    remove: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Add(args) => add(client, *args).await,
        Command::Ls(args) => list(client, args).await,
        Command::Inspect(args) => {
            let read = async |name: &str| client.source(name).raw().await;
            inspect_each(&args.names, args.format, read, print).await
        }
        Command::Update(args) => update(client, *args).await,
        Command::Rm(args) => remove(client, args).await,
        Command::Allow(args) => allow(client, args).await,
        Command::Key(args) => login::keys(client, args).await,
    }
}

async fn add(client: &Client, args: AddArgs) -> Result<(), Failure> {
    if !args.exec && args.directory.is_none() && !args.settings.has_login() {
        return Err(Failure::usage("a Vault source needs a login method")
            .hint("add --jwt-role ROLE, or add --role-id ID and --secret-id-file FILE"));
    }
    let mut request = args.settings.into_request()?;
    (request.name, request.exec) = (Some(args.name), args.exec);
    if args.directory.is_some() {
        let acme = request.acme.get_or_insert_default();
        (acme.directory, acme.agree_tos) = (args.directory, args.agree_tos);
    } else if request.acme.is_some() {
        return Err(Failure::usage("only an ACME source has ACME settings")
            .hint("remove those flags, or use --acme"));
    }
    let source = client.add_source(&request).await?;
    let name = shown(&source.name);
    args.format.print(&source, || output::line(&name))?;
    login::explain_setup(client, &source).await;
    explain_program(&source);
    if let Some(settings) = &source.acme {
        acme::explain_setup(&name, settings);
        return Ok(());
    }
    // The stack is the subject of a JWT login, and Vault's policy usually depends on it.
    let label = if source.vault.as_ref().is_some_and(|it| it.auth == "jwt") {
        " \\\n        --label com.docker.stack.namespace=STACK"
    } else {
        ""
    };
    let name = shell_word(name);
    output::note(format!(
        "\nThe store hasn't been contacted yet. To test the source, create a secret:\n\n    \
         waxseal secret create NAME --driver {name} --opt ref=PATH --opt field=FIELD{label}\n\n\
         A confined stack also needs a grant:\n\n    \
         waxseal source allow {name} --stack STACK --prefix PREFIX"
    ));
    Ok(())
}

fn explain_program(source: &Source) {
    let name = shown(
        source
            .acme
            .as_ref()
            .map_or(&source.name, |acme| &acme.dns_program),
    );
    let command = match source.acme {
        Some(_) => "update-dns KEY_FILE SERVER".to_owned(),
        None => format!("fetch-{name}"),
    };
    if !source.managers_without_program.is_empty() {
        output::note(format!(
            "\nThese managers don't have a program for this source yet: {}\nAdd it to their \
             configuration files, and run `systemctl reload waxseal`:\n\n    \
             {{ \"secret-commands\": {{ \"{name}\": \"/usr/local/bin/{command}\" }} }}",
            shown(&source.managers_without_program.join(", "))
        ));
    }
}

async fn update(client: &Client, args: UpdateArgs) -> Result<(), Failure> {
    if args.settings == SettingFlags::default() && !args.new_account {
        return Err(Failure::usage("no settings were specified")
            .hint("run `waxseal source update --help` to see the flags"));
    }
    let mut request = args.settings.into_request()?;
    if args.new_account {
        request.acme.get_or_insert_default().new_account = true;
    }
    let source = client.update_source(&args.name, &request).await?;
    let name = shown(&source.name);
    args.format.print(&source, || output::line(&name))?;
    if request.jwt_role.is_some() || request.auth_mount.is_some() {
        login::explain_setup(client, &source).await;
    }
    if let Some(settings) = &source.acme {
        if request
            .acme
            .is_some_and(|acme| acme.new_account || acme.dns_program.is_some())
        {
            explain_program(&source);
            acme::explain_rule(settings);
        }
        if !source.warning.is_empty() {
            output::note(format!("warning: {}", shown(&source.warning)));
        }
    } else if source.secrets > 0 {
        output::note(format!(
            "To test the new settings, run `waxseal secret refresh --source {}`.",
            shell_word(name)
        ));
    }
    Ok(())
}

async fn remove(client: &Client, args: RemoveArgs) -> Result<(), Failure> {
    let removal = Removal {
        action: ["remove source", "removed source"],
        dry_run: args.dry_run,
    };
    removal
        .each(&args.names, |name| client.remove_source(name))
        .await
}

async fn allow(client: &Client, mut args: AllowArgs) -> Result<(), Failure> {
    let source = if let Some(stack) = args.stack {
        if args.prefixes.is_empty() && args.domains.is_empty() {
            // The API removes all of the stack's grants for an empty prefix.
            args.prefixes.push(String::new());
        }
        let prefixes = args
            .prefixes
            .into_iter()
            .map(|prefix| (prefix, String::new()));
        let domains = args
            .domains
            .into_iter()
            .map(|domain| (String::new(), domain));
        let grants = prefixes.chain(domains).map(|(prefix, domain)| SourceGrant {
            stack: stack.clone(),
            prefix,
            domain,
        });
        let mut request = SourceRequest::default();
        if args.remove {
            request.grants_rm = grants.collect();
        } else {
            request.grants_add = grants.collect();
        }
        client.update_source(&args.name, &request).await?
    } else {
        client.source(&args.name).await?
    };
    if args.format == Format::Json {
        return output::json(&source.grants);
    }
    let mut table = Table::new(&["STACK", source.acme.map_or("PREFIX", |_| "DOMAIN")]);
    for grant in source.grants {
        table.row([grant.stack, grant.prefix + &grant.domain]);
    }
    table.print()
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    let raw = output::by_name(client.sources().raw().await?, "/name");
    let sources = args.shown.print_or_decode(raw, |sources: &Vec<Source>| {
        sources.iter().map(|source| source.name.clone()).collect()
    });
    let Some(sources) = sources? else {
        return Ok(());
    };
    let headings = [
        "NAME",
        "KIND",
        "REFRESH",
        "SECRETS",
        "FAILING",
        "LAST SUCCESS",
        "LAST ERROR",
    ];
    let mut table = Table::new(&headings);
    for source in sources {
        let [success, error] = status_cells(&source.status);
        let (secrets, failing) = (source.secrets.to_string(), source.failing.to_string());
        let refresh = refresh_interval(&source);
        table.row([
            source.name,
            source.kind,
            refresh,
            secrets,
            failing,
            success,
            error,
        ]);
    }
    table.print()
}

fn print(raw: Value) -> Result<(), Failure> {
    let source: Source = decode_response(raw)?;
    let mut pairs = Pairs::default();
    pairs.add("Name", &source.name).add("Kind", &source.kind);
    if let Some(vault) = &source.vault {
        let trust = if vault.ca_cert.is_empty() {
            "the host's"
        } else {
            "custom"
        };
        pairs
            .add_all("Addresses", &vault.addresses)
            .add("CA certificates", trust)
            .add("Namespace", &vault.namespace)
            .add("Mount", &vault.mount)
            .add("Login", &vault.auth)
            .add("Auth mount", &vault.auth_mount)
            .add("Role", &vault.role)
            .add("JWT issuer", &vault.jwt_issuer)
            .add("JWT audience", &vault.jwt_audience);
    }
    if let Some(settings) = &source.acme {
        acme::describe(&mut pairs, settings);
    }
    let flag = source.acme.as_ref().map_or("--prefix", |_| "--domain");
    let grants = source.grants.iter();
    pairs
        .add_all("Program missing on", &source.managers_without_program)
        .add("Refresh", refresh_interval(&source))
        .add_all(
            "Grants",
            grants.map(|grant| {
                format!(
                    "--stack {} {flag} {}{}",
                    grant.stack, grant.prefix, grant.domain
                )
            }),
        )
        .add("Secrets", source.secrets.to_string())
        .add("Failing", source.failing.to_string());
    describe_status(&mut pairs, &source.status);
    pairs
        .add("Created", source.created_at.0)
        .add("Updated", source.updated_at.0)
        .print()?;
    source.acme.iter().for_each(acme::explain_rule);
    Ok(())
}

fn refresh_interval(source: &Source) -> String {
    exact_duration(Duration::from_secs(source.refresh_secs))
}

/// Returns the table cells for the last success and the last error.
pub(crate) fn status_cells(status: &RefreshStatus) -> [String; 2] {
    let success = status.last_success.as_deref().map(|time| {
        if status.overridden {
            format!("{} (overridden)", ago(time))
        } else {
            ago(time)
        }
    });
    let error = status.last_error_at.as_deref().map(|time| {
        if status.failing {
            format!("{}: {}", ago(time), status.last_error)
        } else {
            format!("{} (resolved)", ago(time))
        }
    });
    [success, error].map(Option::unwrap_or_default)
}

/// Adds the last success and the last error, including the text of an error that is resolved.
pub(crate) fn describe_status(pairs: &mut Pairs, status: &RefreshStatus) {
    let [success, mut error] = status_cells(status);
    if !status.failing && !error.is_empty() {
        error = format!("{error}: {}", status.last_error);
    }
    pairs.add("Last success", success).add("Last error", error);
}
