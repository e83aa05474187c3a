//! `waxseal identity`.

mod publish;
pub(crate) mod rotate;

use std::time::Duration;

use clap::Subcommand;
use waxseal_api_types::identity::{
    IdentityState::{Current, Stopping},
    IdentityStatus, IdentityUpdateRequest, TaskIdentity,
};
use waxseal_client::Client;
use waxseal_cluster::{counted, exact_duration, shell_word};

use crate::{
    commands::swarm::warn_about_keys,
    dry_run,
    failure::Failure,
    flags,
    output::{self, Format, ListFormat, Pairs, Table, decode_response, shown},
    wait::{Wait, WaitFlags},
};

/// Manage certificates and tokens for services
#[derive(Debug, Subcommand)]
#[command(after_help = "\
To give a service's tasks an identity, add the service label waxseal.identity=true. Each task then
finds its certificate, key, and trust bundle in /run/secrets/identity.")]
pub(crate) enum Command {
    /// Show the settings, roots, token keys, and earliest expiration
    Status {
        #[arg(long, value_enum, default_value_t, help = "Output format")]
        format: Format,
    },
    /// List the certificates that a service's tasks have
    Ps {
        #[command(flatten)]
        format: ListFormat,
        /// Service name or ID
        service: String,
    },
    /// Give a service's tasks new keys, certificates, and tokens now
    Renew(RenewArgs),
    /// Print the roots or token keys that verify services
    Bundle(publish::BundleArgs),
    /// Change the settings, and create the root if it doesn't exist yet
    Update(UpdateArgs),
    /// Write the OpenID Connect discovery document and keys, for a static web host
    Oidc(publish::OidcArgs),
    /// Replace the root for services without interrupting their connections
    Rotate(rotate::RootArgs),
    /// Publish a new token key, or start signing with it
    RotateJwt(rotate::JwtArgs),
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("2m")))]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
    /// Service name or ID
    service: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UpdateArgs {
    /// The domain in SPIFFE IDs, such as prod.example.com. It can change only while no task has an
    /// identity, and changing it replaces a generated root
    #[arg(long, value_name = "DOMAIN")]
    trust_domain: Option<String>,
    /// The default lifetime of certificates, from 1m to 90d
    #[arg(long, value_name = "DURATION", value_parser = flags::seconds)]
    lifetime: Option<u64>,
    /// The lifetime of tokens, from 1m to 24h
    #[arg(long, value_name = "DURATION", value_parser = flags::seconds)]
    jwt_lifetime: Option<u64>,
    /// The issuer URL in tokens. This is where you publish the output of `waxseal identity oidc`
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// Allow DNS names below this domain in the waxseal.identity.dns label and in aliases
    #[arg(long, value_name = "DOMAIN")]
    dns_suffix: Vec<String>,
    /// Stop allowing DNS names below this domain
    #[arg(long, value_name = "DOMAIN")]
    dns_suffix_rm: Vec<String>,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Status { format } => status(client, format).await,
        Command::Ps { format, service } => ps(client, &service, format).await,
        Command::Renew(args) => renew(client, &args).await,
        Command::Bundle(args) => publish::bundle(client, &args).await,
        Command::Update(args) => update(client, args).await,
        Command::Oidc(args) => publish::oidc(client, &args).await,
        Command::Rotate(args) => rotate::root(client, &args).await,
        Command::RotateJwt(args) => rotate::jwt(client, &args).await,
    }
}

async fn status(client: &Client, format: Format) -> Result<(), Failure> {
    let raw = client.identity_status().raw().await?;
    format.print(&raw, || print_status(&decode_response(raw.clone())?))
}

fn print_status(status: &IdentityStatus) -> Result<(), Failure> {
    let roots = status.roots.iter().map(|root| {
        let expires = output::until(&root.not_after);
        format!("{} ({}; expires {expires})", root.fingerprint, root.state)
    });
    let none = (status.roots.is_empty()).then(|| "none yet; it's created on first use".to_owned());
    let keys = status.jwt_keys.iter();
    let keys = keys.map(|key| format!("{} ({}; {})", key.key_id, key.state, key.algorithm));
    let tasks = match status.pending_tasks {
        0 => status.tasks.to_string(),
        pending => format!("{} ({pending} not up to date)", status.tasks),
    };
    let earliest = status.earliest_expiration.as_deref().map(output::until);
    Pairs::default()
        .add("Trust domain", &status.trust_domain)
        .add("Lifetime", lifetime(status.lifetime_secs))
        .add_all("Roots", roots.chain(none))
        .add_all("DNS suffixes", &status.dns_suffixes)
        .add("JWT issuer", &status.issuer)
        .add("JWT lifetime", lifetime(status.jwt_lifetime_secs))
        .add_all("JWT keys", keys)
        .add("Tasks", tasks)
        .add_all(
            "Tasks on down nodes",
            (status.offline_tasks > 0).then(|| status.offline_tasks.to_string()),
        )
        .add_all("Earliest expiration", earliest)
        .add_all("Rotation", rotate::progress(status))
        .add_all("Warning", status.warnings.iter().map(|it| &it.message))
        .print()?;
    if status.waiting_for.is_empty() {
        return Ok(());
    }
    output::line("")?;
    print_tasks(&status.waiting_for)
}

fn lifetime(secs: u64) -> String {
    exact_duration(Duration::from_secs(secs))
}

async fn ps(client: &Client, service: &str, format: ListFormat) -> Result<(), Failure> {
    let raw = output::by_name(client.task_identities(service).raw().await?, "/task");
    let tasks = format.print_or_decode(raw, |tasks: &Vec<TaskIdentity>| {
        tasks.iter().map(|task| task.task_id.clone()).collect()
    })?;
    let Some(tasks) = tasks else { return Ok(()) };
    let Some(first) = tasks.iter().min_by_key(|task| task.state == Stopping) else {
        output::note(format!(
            "service {} has no unfinished tasks with an identity; only services with the label \
             waxseal.identity=true have identities",
            shown(service)
        ));
        return Ok(());
    };
    Pairs::default()
        .add("SPIFFE ID", &first.spiffe_id)
        .add("DNS names", first.dns_names.join(", "))
        .print()?;
    output::line("")?;
    print_tasks(&tasks)
}

fn print_tasks(tasks: &[TaskIdentity]) -> Result<(), Failure> {
    let mut table = Table::new(&["TASK", "NODE", "STATE", "SERIAL", "EXPIRES", "ERROR"]);
    for task in tasks {
        table.row([
            task.task.clone(),
            task.node.clone(),
            task.state.to_string(),
            task.serial.clone(),
            task.not_after
                .as_deref()
                .map(output::until)
                .unwrap_or_default(),
            task.error.clone(),
        ]);
    }
    table.print()
}

async fn renew(client: &Client, args: &RenewArgs) -> Result<(), Failure> {
    client.renew_identities(&args.service).await?;
    let mut placed = Vec::new();
    let outcome = args
        .format
        .aside(follow_renewal(client, args, &mut placed))
        .await;
    args.format.print(&placed, || Ok(())).and(outcome)
}

/// Waits for a renewal. Even if that fails, `placed` has the latest states of the tasks.
async fn follow_renewal(
    client: &Client,
    args: &RenewArgs,
    placed: &mut Vec<TaskIdentity>,
) -> Result<(), Failure> {
    let check = format!(
        "run `waxseal identity ps {}` to follow its progress",
        shell_word(&args.service)
    );
    if args.wait.detach {
        return output::line(format!("the renewal has started; {check}"));
    }
    let hint = format!("the renewal continues; {check}");
    let wait = Wait::new("the renewal", args.wait.timeout).hint(&hint);
    wait.until(async |wait| {
        let tasks = client.task_identities(&args.service).await?;
        let stopping = tasks.iter().filter(|it| it.state == Stopping).count();
        // A task that isn't assigned yet gets a new certificate when it starts.
        *placed = tasks;
        placed.retain(|identity| !identity.node_id.is_empty() && identity.state != Stopping);
        let (done, pending): (Vec<_>, Vec<_>) = placed
            .iter()
            .cloned()
            .partition(|task| task.state == Current && task.error.is_empty());
        if pending.is_empty() {
            if stopping > 0 {
                let tasks = counted(stopping, "task");
                output::note(format!(
                    "skipped {tasks} that the managers have told to stop"
                ));
            }
            output::line(format!("renewed {}", counted(done.len(), "task")))?;
            return Ok(Some(()));
        }
        let waiting = counted(pending.len(), "task");
        if pending.iter().all(|task| task.state == Current) {
            print_tasks(&pending)?;
            return Err(Failure::refused(format!(
                "the renewal caused an error in {waiting}"
            )));
        }
        if wait.is_late() {
            print_tasks(&pending)?;
            let failure = Failure::refused(format!("{waiting} didn't confirm the renewal in time"));
            return Err(failure.hint(&hint));
        }
        wait.note(format!("waiting for {waiting}"));
        Ok(None)
    })
    .await
}

async fn update(client: &Client, args: UpdateArgs) -> Result<(), Failure> {
    let body = IdentityUpdateRequest {
        trust_domain: args.trust_domain,
        lifetime_secs: args.lifetime,
        jwt_lifetime_secs: args.jwt_lifetime,
        issuer: args.issuer,
        add_dns_suffixes: args.dns_suffix,
        remove_dns_suffixes: args.dns_suffix_rm,
    };
    client.update_identity(&body).await?;
    if body.trust_domain.is_some() {
        warn_about_keys(client).await;
    }
    if args.dry_run {
        let old = client.identity_status().await?;
        return dry_run::would(args.format, preview_update(&old, body));
    }
    status(client, args.format).await
}

fn preview_update(old: &IdentityStatus, request: IdentityUpdateRequest) -> Vec<String> {
    let domain = request.trust_domain.map(|new| match &old.trust_domain {
        same if *same == new => format!("keep the trust domain {same} and its root"),
        old => format!(
            "change the trust domain from {old} to {new}, and replace the root if Waxseal \
             generated it"
        ),
    });
    let set_lifetime = |what, secs| format!("set the lifetime of {what} to {}", lifetime(secs));
    let settings = [
        (old.roots.is_empty()).then(|| "create the root for services".to_owned()),
        domain,
        (request.lifetime_secs).map(|secs| set_lifetime("certificates", secs)),
        (request.jwt_lifetime_secs).map(|secs| set_lifetime("tokens", secs)),
        (request.issuer).map(|issuer| format!("set the issuer of tokens to {issuer:?}")),
    ];
    let added = (request.add_dns_suffixes.iter()).map(|it| format!("allow DNS names below {it}"));
    let removed = request.remove_dns_suffixes.iter();
    let removed = removed.map(|it| format!("stop allowing DNS names below {it}"));
    (settings.into_iter().flatten().chain(added).chain(removed)).collect()
}
