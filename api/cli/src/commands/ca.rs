//! `waxseal ca`.

mod plan;

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Subcommand, ValueEnum};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_api_types::{
    Concealed,
    ca::{
        ChangeOptions, NodeContact, NodeProgress, OpenIssuer, RootStatus, RotateRequest,
        RotationState,
    },
};
use waxseal_ca::import;
use waxseal_client::Client;
use waxseal_cluster::trust::change_policy::DEFAULT_DEADLINE;

use crate::{
    commands::swarm::warn_about_keys,
    dry_run,
    failure::{Exit, Failure},
    flags,
    input::{flag_file, import_failure, signing_pair},
    output::{self, Format, Table, decode_response, shown},
    wait::{Wait, WaitFlags},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than a node's longest delay between attempts to rejoin.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(90);
const FOLLOW: &str = "the rotation continues; run `waxseal ca status` to see its progress";
const BAR_WIDTH: usize = 32;

/// Rotate the cluster's root certificate
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Replace the root certificate, renew all node certificates, and replace the join tokens
    Rotate(Box<RotateArgs>),
    /// Show the root certificate and, during a rotation, the nodes that have not renewed and why
    Status(StatusArgs),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Laggards {
    /// Keep waiting for the nodes
    Wait,
    /// Finish without these nodes; they can rejoin with their old keys once they are online
    Quarantine,
    /// Remove these nodes if they are workers, or quarantine them if they are managers
    Evict,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  waxseal ca rotate --plan                    show which nodes are offline
  waxseal ca rotate --plan --cert chain.pem   check a CA before you install it
  waxseal ca rotate --deadline 1h             rotate, and wait up to an hour for offline nodes")]
#[command(group = ArgGroup::new("signer").multiple(true).args(["key", "external_ca_url", "plan"]))]
pub(crate) struct RotateArgs {
    /// Show whether the new CA works and how each node would follow, without changing anything
    #[arg(long, conflicts_with = "abort")]
    plan: bool,
    /// Finish after this time, such as 90s, 10m, or 2h, even if some nodes have not renewed
    /// [default: 10m with --compromised, --leave-behind, or --laggards, else none]
    #[arg(long, value_name = "DURATION", value_parser = flags::seconds)]
    deadline: Option<u64>,
    /// How to handle nodes that have not renewed by the deadline [default: quarantine with
    /// --deadline, --compromised, or --leave-behind, else wait]
    #[arg(long, value_enum)]
    laggards: Option<Laggards>,
    /// Maximum number of nodes that renew at the same time; by default, the leader chooses
    #[arg(long, value_name = "NODES", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pace: Option<u32>,
    /// Treat the current signing key as leaked. It stays trusted until the rotation finishes, and
    /// nodes that miss the deadline can't rejoin automatically
    #[arg(long)]
    compromised: bool,
    /// Change only the settings of the CA change in progress. With or without this flag, settings
    /// that you omit stay the same
    #[arg(long, conflicts_with_all = ["abort", "cert"])]
    running: bool,
    /// Cancel the rotation in progress and keep the current root
    #[arg(long, conflicts_with_all = ["deadline", "laggards", "pace", "compromised", "cert"])]
    abort: bool,
    /// Use your own root certificate, or an intermediate certificate with its chain and root
    #[arg(long, value_name = "FILE", requires = "signer")]
    cert: Option<PathBuf>,
    /// Private key for the signing certificate in --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Read the passphrase for an encrypted --key from this file, or from standard input for -
    #[arg(long, value_name = "FILE", requires = "key")]
    key_passphrase_file: Option<PathBuf>,
    /// URL of a cfssl server that has the key for the root in --cert; can be repeated
    #[arg(long, value_name = "URL", requires = "cert", conflicts_with = "key")]
    external_ca_url: Vec<String>,
    /// Switch to a generated root, even if your own intermediate signs now
    #[arg(long, conflicts_with_all = ["abort", "running", "cert"])]
    generate: bool,
    /// Rotate even if some offline nodes can't follow and must join again; --plan lists them
    #[arg(long, conflicts_with_all = ["abort", "running"])]
    leave_behind: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(mut_args = WaitFlags::optional(
    "Same as --watch",
    "Maximum time to wait; implies --wait [default: no limit]",
))]
pub(crate) struct StatusArgs {
    /// Show progress until the rotation finishes
    #[arg(long, short, conflicts_with = "detach")]
    watch: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

fn issuer_line(issuer: &OpenIssuer) -> String {
    let what = match (issuer.was_target, issuer.compromised) {
        (true, _) => "an abandoned root",
        (false, true) => "a compromised issuer",
        (false, false) => "a previous issuer",
    };
    let end = match &issuer.closes_at {
        Some(at) => format!(" until {}, or", shown(at)),
        None => String::new(),
    };
    let ids: Vec<_> = issuer.kept_open_by.iter().map(|id| shown(id)).collect();
    let held_by = if ids.is_empty() {
        "the leader's next check".to_owned()
    } else {
        format!("these nodes have renewed: {}", ids.join(" "))
    };
    let digest = shown(&issuer.digest);
    format!("Certificates from {what} ({digest}) are accepted{end} until {held_by}")
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Rotate(args) => rotate(client, *args).await,
        Command::Status(args) => status(client, &args).await,
    }
}

async fn rotate(client: &Client, args: RotateArgs) -> Result<(), Failure> {
    let laggards = args.laggards.map(|laggards| match laggards {
        Laggards::Wait => "wait",
        Laggards::Quarantine => "quarantine",
        Laggards::Evict => "evict",
    });
    let mut body = RotateRequest {
        running: args.running,
        deadline_secs: args.deadline,
        laggards: laggards.map(str::to_owned),
        pace: args.pace,
        compromised: args.compromised,
        generate: args.generate,
        leave_behind: args.leave_behind,
        external_ca_urls: Vec::from_iter(
            args.external_ca_url
                .iter()
                .map(|url| Concealed(url.clone().into())),
        ),
        ..RotateRequest::default()
    };
    match (&args.cert, &args.key) {
        (Some(cert), Some(key)) => {
            let passphrase = args.key_passphrase_file.as_deref();
            let pair = signing_pair(("--cert", cert), ("--key", key), passphrase)?;
            (body.cert, body.key) = (pair.cert_pem, Concealed(pair.key_pem));
        }
        (Some(cert), None) => {
            let chain = import::chain_pem(&flag_file(("--cert", cert))?);
            body.cert = chain.map_err(|error| import_failure(("--cert", cert), &error))?;
        }
        (None, _) => {}
    }
    if args.plan {
        return plan::show(client, &body, args.format).await;
    }
    if args.abort && args.dry_run {
        return plan::dry_run_abort(client, args.format).await;
    }
    if args.dry_run {
        return plan::dry_run(client, &args, &body).await;
    }
    args.format.aside(change(client, &args, &body)).await?;
    warn_about_keys(client).await;
    print_json(client, args.format).await
}

/// Prints the risks that come with the signing CA. The CA is installed, so an error is ignored.
pub(crate) async fn warn_about_ca(client: &Client) {
    for warning in client.root_status().await.unwrap_or_default().warnings {
        output::note(format!("warning: {}", shown(&warning)));
    }
}

async fn change(client: &Client, args: &RotateArgs, body: &RotateRequest) -> Result<(), Failure> {
    if args.abort {
        let was_compromised = client.root_status().await.unwrap_or_default().compromised;
        client.abort_rotation().await?;
        if was_compromised {
            output::note(
                "warning: the cluster still trusts the leaked key; to replace it, run `waxseal ca \
                 rotate --compromised` again with the same flags",
            );
        }
        return output::line(
            "the rotation was canceled, and the current root is kept; nodes that had already \
             renewed will renew again (see `waxseal ca status`)",
        );
    }
    post_rotation(client, body).await?;
    if args.cert.is_some() {
        warn_about_ca(client).await;
    }
    let status = client.root_status().await.unwrap_or_default();
    if status.deadline.is_some() || status.compromised {
        print_options(&options_of(&status))?;
    }
    if args.wait.detach {
        return output::line(
            "the rotation has started; run `waxseal ca status --watch` to follow its progress, and \
             create a new backup when it has finished",
        );
    }
    watch(client, args.wait.timeout).await?;
    await_renewals(client, args.wait.timeout).await
}

/// Starts or changes a rotation, and prints the reason if the new root isn't cross-signed.
async fn post_rotation(client: &Client, body: &RotateRequest) -> Result<(), Failure> {
    let response = client.rotate_root(body).optional().await?;
    if let Some(reason) = response.and_then(|response| response.method_reason) {
        output::note(format!("note: no cross-signature: {}", shown(&reason)));
    }
    Ok(())
}

async fn print_json(client: &Client, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => output::json(&client.root_status().raw().await?),
        Format::Table => Ok(()),
    }
}

/// Waits for the online nodes to renew after a change that needs no rotation, such as a new
/// intermediate. Without a timeout, fails if they stop making progress.
async fn await_renewals(client: &Client, timeout: Option<Duration>) -> Result<(), Failure> {
    let goal = "the online nodes to renew their certificates";
    let mut wait = Wait::new(goal, timeout.or(Some(RENEWAL_TIMEOUT)))
        .hint("the new CA is installed; run `waxseal ca status` to see which nodes haven't renewed")
        .every(POLL_INTERVAL);
    wait.outage_exit = Some(Exit::Refused);
    let mut done = None;
    wait.until(async |wait| {
        // The managers may briefly reject each other while they switch.
        let status = client.root_status().await;
        let status = status.map_err(|error| Failure::from(error).transient())?;
        let is_settled = |progress: &NodeProgress| {
            progress.progress == RotationState::Done
                || progress.progress == RotationState::Quarantined
                || progress.contact != NodeContact::Here
        };
        if status.rotating || status.nodes.iter().all(is_settled) {
            if done.is_some() {
                wait.line(bar(&status))?;
            }
            if status.nodes_done < status.nodes_total && !status.rotating {
                print_pending_nodes(&status)?;
            }
            return Ok(Some(()));
        }
        if Some(status.nodes_done) > done {
            done = Some(status.nodes_done);
            wait.line(bar(&status))?;
            if timeout.is_none() {
                wait.extend(RENEWAL_TIMEOUT);
            }
        }
        Ok(None)
    })
    .await
}

/// Rotates the root with the default settings, unless a rotation is already in progress.
pub(crate) async fn start_rotation(client: &Client) -> Result<(), Failure> {
    if !client.root_status().await?.rotating {
        post_rotation(client, &RotateRequest::default()).await?;
    }
    Ok(())
}

/// Replaces the root as one step of a complete rotation, or waits for an earlier replacement.
pub(crate) async fn replace_root(
    client: &Client,
    is_due: bool,
    compromised: bool,
) -> Result<(), Failure> {
    start_replacement(client, is_due, compromised).await?;
    watch(client, None).await?;
    await_renewals(client, None).await
}

/// The part of [`replace_root`] that doesn't wait.
pub(crate) async fn start_replacement(
    client: &Client,
    is_due: bool,
    compromised: bool,
) -> Result<(), Failure> {
    let status = client.root_status().await?;
    // Override the options of a rotation in progress if they contradict this command's preview.
    let limit = DEFAULT_DEADLINE.whole_seconds().unsigned_abs();
    let hurries = compromised && status.rotating && ends_after(client, &status, limit).await?;
    let waits = !compromised && !status.compromised && status.deadline.is_some();
    if is_due || (status.rotating && (hurries || waits || (compromised && !status.compromised))) {
        let body = RotateRequest {
            running: !is_due,
            compromised,
            deadline_secs: hurries.then_some(limit),
            laggards: (hurries.then_some("quarantine").or(waits.then_some("wait")))
                .map(str::to_owned),
            ..RotateRequest::default()
        };
        post_rotation(client, &body).await?;
    }
    Ok(())
}

/// Returns true if the rotation's deadline is more than `secs` away by the manager's clock.
async fn ends_after(client: &Client, status: &RootStatus, secs: u64) -> Result<bool, Failure> {
    let hurried = RotateRequest {
        running: true,
        deadline_secs: Some(secs),
        ..RotateRequest::default()
    };
    let limit = plan::fetch(client, &hurried)
        .await?
        .options
        .unwrap_or_default()
        .deadline;
    let parse = |at: Option<&str>| OffsetDateTime::parse(at?, &Rfc3339).ok();
    let deadline = parse(status.deadline.as_deref());
    Ok(parse(limit.as_deref()).is_some_and(|limit| deadline.is_none_or(|at| at > limit)))
}

async fn status(client: &Client, args: &StatusArgs) -> Result<(), Failure> {
    // Only a wait retries, so a daemon that isn't running is reported immediately.
    let raw = client.root_status().raw().await?;
    if args.watch || args.wait.is_requested() {
        let status: RootStatus = decode_response(raw)?;
        let watching = async {
            watch(client, args.wait.timeout).await?;
            if status.open_issuers.is_empty() {
                return Ok(());
            }
            await_renewals(client, args.wait.timeout).await
        };
        args.format.aside(watching).await?;
        return print_json(client, args.format).await;
    }
    if args.format == Format::Json {
        return output::json(&raw);
    }
    show(&decode_response(raw)?)
}

fn show(status: &RootStatus) -> Result<(), Failure> {
    output::line(format!("Root: {}", shown(&status.root_digest)))?;
    if let Some(end) = status
        .expires_at
        .as_ref()
        .or(status.root_expires_at.as_ref())
    {
        output::line(format!("Expires: {}", shown(end)))?;
    }
    output::line(format!("Signer: {}", shown(&status.signer)))?;
    for ca in &status.certificates {
        let (holders, kind, end) = (&ca.signs_for, &ca.kind, &*ca.expires_at);
        let line = format!(
            "CA for {holders}: {} ({kind}), valid until {end}",
            ca.subject
        );
        output::line(shown(&line))?;
    }
    let expirations = status.certificates.iter().flat_map(|ca| &ca.warning);
    for warning in expirations.chain(&status.warnings) {
        output::line(format!("Warning: {}", shown(warning)))?;
    }
    if let Some(trouble) = &status.signer_trouble {
        output::line(format!(
            "Problem: no certificates have been signed since {}: {}; nodes keep their current \
             certificates",
            shown(&trouble.since),
            shown(&trouble.error)
        ))?;
    }
    for issuer in &status.open_issuers {
        output::line(issuer_line(issuer))?;
    }
    if let Some(target) = &status.target_digest {
        output::line(format!("New root: {}", shown(target)))?;
    } else if status.open_issuers.is_empty() {
        output::line("No rotation is in progress")?;
    }
    if !status.is_changing() {
        return Ok(());
    }
    output::line(format!("Renewed: {}", bar(status)))?;
    if status.started_at.is_some() {
        print_options(&options_of(status))?;
    }
    if let Some(end) = &status.estimated_end {
        output::line(format!("Estimated end: {}", shown(end)))?;
    }
    if let Some(wait) = &status.waits_for {
        output::line(format!("Waiting for: {}", shown(wait)))?;
    }
    print_pending_nodes(status)
}

fn options_of(status: &RootStatus) -> ChangeOptions {
    ChangeOptions {
        deadline: status.deadline.clone(),
        laggards: status.laggards.clone(),
        pace: status.pace,
        compromised: status.compromised,
    }
}

fn print_options(options: &ChangeOptions) -> Result<(), Failure> {
    let deadline = shown(options.deadline.as_deref().unwrap_or("none"));
    let late = shown(&options.laggards);
    output::line(format!("Deadline: {deadline} (late nodes: {late})"))?;
    if let Some(pace) = options.pace {
        output::line(format!("Pace: {pace} at a time"))?;
    }
    if options.compromised {
        output::line("The key that is being replaced is treated as compromised")?;
    }
    Ok(())
}

/// Lists the nodes that don't have a certificate from the current issuer yet, with the reason.
fn print_pending_nodes(status: &RootStatus) -> Result<(), Failure> {
    let mut table = Table::new(&["ID", "HOSTNAME", "ROLE", "PROGRESS", "SINCE", "REASON"]);
    let nodes = status.nodes.iter();
    for node in nodes.filter(|node| node.progress != RotationState::Done) {
        table.row([
            node.id.clone(),
            node.hostname.clone(),
            node.role.clone(),
            node.progress.to_string(),
            node.since.clone().unwrap_or_default().0,
            node.reason.clone(),
        ]);
    }
    table.print()
}

/// Prints progress until the change finishes. Doesn't wait for a routine change under the same root
/// unless it has a deadline, because offline nodes can catch up at any time. Returns the digest of
/// the trusted root.
pub(crate) async fn watch(client: &Client, timeout: Option<Duration>) -> Result<String, Failure> {
    let wait = Wait::new("the rotation", timeout).hint(FOLLOW);
    let mut old_root = None;
    let root = wait.every(POLL_INTERVAL).until(async |wait| {
        let status = client.root_status().await?;
        if status.rotating {
            old_root = Some(status.root_digest.clone())
                .filter(|digest| status.target_digest.iter().any(|target| target != digest));
        } else if old_root.as_ref() == Some(&status.root_digest) {
            return Err(
                Failure::refused("the rotation was aborted, so the root is unchanged")
                    .hint("to start again, repeat the `waxseal ca rotate` command with its flags"),
            );
        }
        let is_running = status.rotating || status.deadline.is_some() || status.compromised;
        if is_running {
            wait.line(progress_line(&status))?;
        }
        Ok((!is_running).then_some(status.root_digest))
    });
    let root = root.await?;
    output::line(format!("trusted root: {}", shown(&root))).map(|()| root)
}

fn bar(status: &RootStatus) -> String {
    let filled = match status.nodes_total {
        0 => 0,
        all => BAR_WIDTH * status.nodes_done.min(all) / all,
    };
    format!(
        "[{}{}] {}/{}",
        "#".repeat(filled),
        ".".repeat(BAR_WIDTH - filled),
        status.nodes_done,
        status.nodes_total
    )
}

fn progress_line(status: &RootStatus) -> String {
    match &status.waits_for {
        Some(wait) => format!("{} waiting for {}", bar(status), shown(wait)),
        None => bar(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bar_fills_with_the_nodes() {
        let bar = |done, all| {
            let status = RootStatus {
                nodes_done: done,
                nodes_total: all,
                ..RootStatus::default()
            };
            bar(&status)
        };
        assert_eq!(bar(0, 0), format!("[{}] 0/0", ".".repeat(BAR_WIDTH)));
        assert_eq!(bar(3, 3), format!("[{}] 3/3", "#".repeat(BAR_WIDTH)));
        let half = BAR_WIDTH / 2;
        assert_eq!(
            bar(1, 2),
            format!("[{}{}] 1/2", "#".repeat(half), ".".repeat(half))
        );
    }
}
