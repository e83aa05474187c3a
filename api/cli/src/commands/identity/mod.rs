//! `waxseal identity`.

mod publish;
mod rotate;

use std::time::Duration;

use clap::Subcommand;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use waxseal_api_types::identity::{IdentityStatus, IdentityUpdateRequest, TaskIdentity};
use waxseal_client::{Client, segment};
use waxseal_cluster::{counted, shell_word};

use crate::{
    commands::ca::duration,
    failure::Failure,
    output::{self, Format, ListFormat, Pairs, Table, decode_response, shown},
};

const ROUTE: &str = "/waxseal/v1/identity";
const POLL_INTERVAL: Duration = Duration::from_millis(250);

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
    Renew {
        #[command(flatten)]
        wait: Wait,
        /// Service name or ID
        service: String,
    },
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
pub(crate) struct Wait {
    /// Exit immediately instead of waiting for the nodes to confirm
    #[arg(long, short)]
    detach: bool,
    /// How long to wait for the nodes to confirm; a timeout doesn't cancel the change
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration, conflicts_with = "detach")]
    timeout: Duration,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UpdateArgs {
    /// The domain in SPIFFE IDs, such as prod.example.com. It can change only while no task has an
    /// identity, and changing it replaces a generated root
    #[arg(long, value_name = "DOMAIN")]
    trust_domain: Option<String>,
    /// The default lifetime of certificates, from 1m to 90d
    #[arg(long, value_name = "TIME", value_parser = duration)]
    lifetime: Option<Duration>,
    /// The lifetime of tokens, from 1m to 24h
    #[arg(long, value_name = "TIME", value_parser = duration)]
    jwt_lifetime: Option<Duration>,
    /// The issuer URL in tokens. This is where you publish the output of `waxseal identity oidc`
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// Allow DNS names below this domain in the waxseal.identity.dns label and in aliases
    #[arg(long, value_name = "DOMAIN")]
    dns_suffix: Vec<String>,
    /// Stop allowing DNS names below this domain
    #[arg(long, value_name = "DOMAIN")]
    dns_suffix_rm: Vec<String>,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Status { format } => {
            let raw: Value = client.get(ROUTE).await?;
            match format {
                Format::Json => output::json(&raw),
                Format::Table => print_status(&decode_response(raw)?),
            }
        }
        Command::Ps { format, service } => ps(client, &service, format).await,
        Command::Renew { wait, service } => renew(client, &service, &wait).await,
        Command::Bundle(args) => publish::bundle(client, &args).await,
        Command::Update(args) => update(client, args).await,
        Command::Oidc(args) => publish::oidc(client, &args).await,
        Command::Rotate(args) => rotate::root(client, &args).await,
        Command::RotateJwt(args) => rotate::jwt(client, &args).await,
    }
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

/// Formats a lifetime in the syntax of the flags and labels.
fn lifetime(secs: u64) -> String {
    match secs {
        _ if secs.is_multiple_of(3600) => format!("{}h", secs / 3600),
        _ if secs.is_multiple_of(60) => format!("{}m", secs / 60),
        _ => format!("{secs}s"),
    }
}

fn tasks_route(service: &str) -> String {
    format!("/waxseal/v1/services/{}/identities", segment(service))
}

async fn ps(client: &Client, service: &str, format: ListFormat) -> Result<(), Failure> {
    let raw = client.get(&tasks_route(service)).await?;
    let tasks = format.print_or_decode(raw, |tasks: &Vec<TaskIdentity>| {
        tasks.iter().map(|task| &*task.task_id).collect()
    })?;
    let Some(tasks) = tasks else { return Ok(()) };
    let Some(first) = tasks.iter().min_by_key(|task| task.state == "stopping") else {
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
            task.state.clone(),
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

async fn renew(client: &Client, service: &str, wait: &Wait) -> Result<(), Failure> {
    let route = tasks_route(service);
    client.post_empty(&format!("{route}/renew")).await?;
    let check = format!(
        "run `waxseal identity ps {}` to follow its progress",
        shell_word(service)
    );
    if wait.detach {
        return output::line(format!("the renewal has started; {check}"));
    }
    let (started, mut last) = (Instant::now(), None);
    loop {
        let tasks: Vec<TaskIdentity> = client.get(&route).await?;
        let stopping = tasks.iter().filter(|it| it.state == "stopping").count();
        // A task that isn't assigned yet gets a new certificate when it starts.
        let placed =
            (tasks.into_iter()).filter(|it| !it.node_id.is_empty() && it.state != "stopping");
        let (done, pending): (Vec<_>, Vec<_>) =
            placed.partition(|task| task.state == "current" && task.error.is_empty());
        if pending.is_empty() {
            if stopping > 0 {
                let tasks = counted(stopping, "task");
                output::note(format!(
                    "skipped {tasks} that the managers have told to stop"
                ));
            }
            return output::line(format!("renewed {}", counted(done.len(), "task")));
        }
        let waiting = counted(pending.len(), "task");
        if pending.iter().all(|task| task.state == "current") {
            print_tasks(&pending)?;
            return Err(Failure::refused(format!(
                "the renewal caused an error in {waiting}"
            )));
        }
        if started.elapsed() >= wait.timeout {
            print_tasks(&pending)?;
            let failure = Failure::refused(format!("{waiting} didn't confirm the renewal in time"));
            return Err(failure.hint(format!("the renewal continues; {check}")));
        }
        if started.elapsed() >= 8 * POLL_INTERVAL
            && last.replace(pending.len()) != Some(pending.len())
        {
            output::note(format!("waiting for {waiting}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn update(client: &Client, args: UpdateArgs) -> Result<(), Failure> {
    let body = IdentityUpdateRequest {
        trust_domain: args.trust_domain,
        lifetime_secs: args.lifetime.map(|it| it.as_secs()),
        jwt_lifetime_secs: args.jwt_lifetime.map(|it| it.as_secs()),
        issuer: args.issuer,
        add_dns_suffixes: args.dns_suffix,
        remove_dns_suffixes: args.dns_suffix_rm,
    };
    let path = format!("{ROUTE}/update");
    client.post_ignoring_response(&path, &body).await?;
    print_status(&client.get(ROUTE).await?)
}
