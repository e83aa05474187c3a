//! `waxseal ca`.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::{Subcommand, ValueEnum};
use serde_json::Value;
use waxseal_api_types::{
    Concealed,
    ca::{NodeProgress, OpenIssuer, RootStatus, RotateRequest},
};
use waxseal_client::Client;
use waxseal_cluster::counted;

use crate::{
    failure::Failure,
    input::signing_pair,
    output::{self, Format, Table, decode_response, shown},
};

const ROUTE: &str = "/waxseal/v1/ca";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than a node's longest delay between attempts to rejoin.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(90);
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
  waxseal ca rotate --plan           show which nodes are offline
  waxseal ca rotate --deadline 1h    rotate, and wait up to an hour for offline nodes")]
pub(crate) struct RotateArgs {
    /// Show which nodes would renew and which would delay the rotation, without changing anything
    #[arg(long, conflicts_with_all = ["abort", "running", "cert"])]
    plan: bool,
    /// Finish after this time, such as 90s, 10m, or 2h, even if some nodes have not renewed
    /// [default: 10m with --compromised or --laggards, else none]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    deadline: Option<Duration>,
    /// How to handle nodes that have not renewed by the deadline [default: quarantine with
    /// --deadline or --compromised, else wait]
    #[arg(long, value_enum)]
    laggards: Option<Laggards>,
    /// Maximum number of nodes that renew at the same time; by default, the leader chooses
    #[arg(long, value_name = "NODES", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pace: Option<u32>,
    /// Treat the current root or issuer key as leaked: the old root doesn't cross-sign the new one,
    /// and nodes that miss the deadline must join again
    #[arg(long)]
    compromised: bool,
    /// Change --deadline, --laggards, or --pace for the rotation in progress
    #[arg(long, conflicts_with_all = ["abort", "cert"])]
    running: bool,
    /// Cancel the rotation in progress and keep the current root
    #[arg(long, conflicts_with_all = ["deadline", "laggards", "pace", "compromised", "cert"])]
    abort: bool,
    /// Use your own root certificate, or an intermediate certificate (with its chain) issued by the
    /// current root. An intermediate takes over signing without changing the root or the join
    /// tokens
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Unencrypted private key for the certificate in --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Exit immediately instead of waiting for the rotation to finish
    #[arg(long, short)]
    detach: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// Show progress until the rotation finishes
    #[arg(long, short)]
    watch: bool,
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
    if args.plan {
        return plan(client, args.format).await;
    }
    if args.abort {
        client.post_empty(&format!("{ROUTE}/abort")).await?;
        return output::line(
            "the rotation was canceled, and the current root is kept; nodes that had already \
             renewed will renew again (see `waxseal ca status`)",
        );
    }
    let laggards = args.laggards.map(|laggards| match laggards {
        Laggards::Wait => "wait",
        Laggards::Quarantine => "quarantine",
        Laggards::Evict => "evict",
    });
    let mut body = RotateRequest {
        running: args.running,
        deadline_secs: args.deadline.map(|deadline| deadline.as_secs()),
        laggards: laggards.map(str::to_owned),
        pace: args.pace,
        compromised: args.compromised,
        ..RotateRequest::default()
    };
    if let (Some(cert), Some(key)) = (&args.cert, &args.key) {
        let pair = signing_pair(("--cert", cert), ("--key", key))?;
        (body.cert, body.key) = (pair.cert_pem, Concealed(pair.key_pem));
    }
    client
        .post_ignoring_response(&format!("{ROUTE}/rotate"), &body)
        .await?;
    if args.detach {
        return output::line(
            "the rotation has started; run `waxseal ca status --watch` to follow its progress",
        );
    }
    watch(client).await?;
    await_renewals(client).await
}

/// Waits for the online nodes to renew after a change that needs no rotation, such as a new
/// intermediate. Fails if they stop making progress.
async fn await_renewals(client: &Client) -> Result<(), Failure> {
    let (mut done, mut progressed_at) = (None, Instant::now());
    while progressed_at.elapsed() < RENEWAL_TIMEOUT {
        // The managers may briefly reject each other while they switch.
        if let Ok(status) = client.get::<RootStatus>(ROUTE).await {
            if status.rotating
                || status.nodes.iter().all(|it| {
                    it.progress == "done" || it.progress == "quarantined" || it.contact != "here"
                })
            {
                if done.is_some() {
                    output::line(bar(&status))?;
                    if status.nodes_done < status.nodes_total {
                        print_pending_nodes(&status)?;
                    }
                }
                return Ok(());
            }
            if Some(status.nodes_done) > done {
                (done, progressed_at) = (Some(status.nodes_done), Instant::now());
                output::line(bar(&status))?;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Failure::refused(
        "the new CA is installed, but some online nodes haven't renewed; run `waxseal ca status` \
         to see why",
    ))
}

/// Rotates the root with the default settings, unless a rotation is already in progress, and waits
/// for it to finish.
pub(crate) async fn rotate_and_wait(client: &Client) -> Result<(), Failure> {
    if !client.get::<RootStatus>(ROUTE).await?.rotating {
        let (path, body) = (format!("{ROUTE}/rotate"), RotateRequest::default());
        client.post_ignoring_response(&path, &body).await?;
    }
    watch(client).await
}

async fn plan(client: &Client, format: Format) -> Result<(), Failure> {
    let raw: Value = client.get(ROUTE).await?;
    if format == Format::Json {
        return output::json(&raw);
    }
    let status: RootStatus = decode_response(raw)?;
    let trouble = |node: &&NodeProgress| node.contact != "here" || node.progress == "silent";
    let hindered = status.nodes.iter().filter(trouble).count();
    output::line(format!(
        "{} would need to renew, and {hindered} of them can't right now",
        counted(status.nodes.len(), "node")
    ))?;
    let mut table = Table::new(&["ID", "HOSTNAME", "ROLE", "KIND", "NOW", "SINCE", "PROBLEM"]);
    for node in &status.nodes {
        table.row([
            node.id.clone(),
            node.hostname.clone(),
            node.role.clone(),
            node.kind.clone(),
            node.contact.clone(),
            node.since.clone().unwrap_or_default().0,
            node.reason.clone(),
        ]);
    }
    table.print()
}

async fn status(client: &Client, args: &StatusArgs) -> Result<(), Failure> {
    if args.watch {
        return watch(client).await;
    }
    let raw: Value = client.get(ROUTE).await?;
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
    for warning in status.certificates.iter().flat_map(|ca| &ca.warning) {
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
    if !status.rotating {
        output::line("No rotation is in progress")?;
        if status.nodes_done == status.nodes_total {
            return Ok(());
        }
        // Reached after an abort, or while switching to another issuer under the same root.
        output::line(format!("Renewed: {}", bar(status)))?;
        return print_pending_nodes(status);
    }
    let target = status.target_digest.as_deref().unwrap_or_default();
    output::line(format!("Rotates to: {}", shown(target)))?;
    output::line(format!("Renewed: {}", bar(status)))?;
    let deadline = status.deadline.as_deref().unwrap_or("none");
    output::line(format!(
        "Deadline: {} ({})",
        shown(deadline),
        shown(&status.laggards)
    ))?;
    if status.compromised {
        output::line("The current root is treated as compromised")?;
    }
    if let Some(end) = &status.estimated_end {
        output::line(format!("Estimated end: {}", shown(end)))?;
    }
    if let Some(wait) = &status.waits_for {
        output::line(format!("Waits for: {}", shown(wait)))?;
    }
    print_pending_nodes(status)
}

/// Lists the nodes that don't have a certificate from the current issuer yet, with the reason.
fn print_pending_nodes(status: &RootStatus) -> Result<(), Failure> {
    let mut table = Table::new(&["ID", "HOSTNAME", "ROLE", "PROGRESS", "SINCE", "REASON"]);
    for node in status.nodes.iter().filter(|node| node.progress != "done") {
        table.row([
            node.id.clone(),
            node.hostname.clone(),
            node.role.clone(),
            node.progress.clone(),
            node.since.clone().unwrap_or_default().0,
            node.reason.clone(),
        ]);
    }
    table.print()
}

/// Prints progress until the rotation finishes.
async fn watch(client: &Client) -> Result<(), Failure> {
    let mut last = String::new();
    loop {
        let status: RootStatus = client.get(ROUTE).await?;
        if !status.rotating {
            return output::line(format!("trusted root: {}", shown(&status.root_digest)));
        }
        let line = progress_line(&status);
        if line != last {
            output::line(&line)?;
            last = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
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

/// Parses an integer followed by a unit: s, m, h, or d.
pub(super) fn duration(text: &str) -> Result<Duration, &'static str> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    match (digits, &text[digits..]) {
        (1.., "s" | "m" | "h" | "d") => {
            humantime::parse_duration(text).map_err(|_| "the duration is too long")
        }
        _ => Err("expected a number and a unit, such as 90s, 10m, or 2h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        for bad in [
            "",
            "5",
            "m",
            "-5m",
            "5 m",
            "1.5h",
            "99999999999999999999s",
            "5µ",
        ] {
            assert!(duration(bad).is_err(), "{bad}");
        }
        assert_eq!(duration("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("2h"), Ok(Duration::from_secs(7200)));
        assert_eq!(duration("0s"), Ok(Duration::ZERO));
    }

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
