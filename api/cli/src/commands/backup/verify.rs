//! `waxseal backup verify`, which works without a daemon or a cluster.

use std::path::PathBuf;

use serde_json::json;
use waxseal_cluster::{backup::inspect, counted, date_time};

use super::{file, openers::OpenFlags};
use crate::{
    failure::{Exit, Failure},
    output::{self, Format, Pairs, format_timestamp, now, shown},
};

/// Check that a backup is intact and can be decrypted, and summarize its contents
///
/// Reads every record, and checks that keys match their certificates and that all referenced
/// objects exist. This command doesn't need a daemon.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    open: OpenFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
    /// Backup file, or - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let opened = file::open(&args.file, &args.open)?;
    let openers = opened.header.openers();
    let (head, state) = opened.read_state(&args.file)?;
    let found = inspect(&state, now());
    let made_at = head.made_at.as_ref().and_then(date_time);
    let made_at = made_at.map_or_else(String::new, format_timestamp);
    if args.format == Format::Json {
        let counts: serde_json::Map<_, _> = found
            .counts
            .iter()
            .map(|(kind, count)| ((*kind).to_owned(), json!(count)))
            .collect();
        output::line(
            json!({
                "made_at": made_at, "cluster_id": head.cluster_id, "manager": head.hostname,
                "version": head.binary, "managers": found.managers, "workers": found.workers,
                "objects": counts, "autolock": found.autolock, "problems": found.problems,
                "audit_checkpoint": head.audit_checkpoint, "opens_with": openers,
                "has_root_key": found.has_root_key,
                "root_expires_at": found.root_expires_at.map(format_timestamp),
            })
            .to_string(),
        )?;
    } else {
        let counts = found.counts.iter().filter(|(_, count)| *count > 0);
        let counts: Vec<_> = counts
            .map(|(kind, count)| match count {
                1 => format!("1 {}", kind.trim_end_matches('s')),
                _ => format!("{count} {kind}"),
            })
            .collect();
        let root = match (found.has_root_key, found.root_expires_at) {
            (true, Some(end)) => format!("valid until {}, key included", end.date()),
            (true, None) => {
                "not currently valid, key included; a restore replaces the root".to_owned()
            }
            (false, _) => "key not included because an external CA signs certificates; a restore \
                 replaces the root"
                .to_owned(),
        };
        let mut pairs = Pairs::default();
        pairs
            .add(
                "Created",
                format!("{made_at}, by {} ({})", shown(&head.hostname), head.binary),
            )
            .add("Cluster", head.cluster_id)
            .add("Opens with", openers)
            .add("Managers", found.managers.join(", "))
            .add("Workers", found.workers.join(", "))
            .add("Contents", counts.join(", "))
            .add("Root", root)
            .add("Audit log", describe_checkpoint(&head.audit_checkpoint))
            .add_all("Problem", &found.problems);
        pairs.print()?;
    }
    if !found.problems.is_empty() {
        return Err(Failure::already_reported(Exit::Refused));
    }
    match args.format {
        Format::Json => Ok(()),
        Format::Table => output::line(
            "\nthe backup is intact; to restore it, run `waxseal backup restore` on a node \
                 that isn't part of a cluster",
        ),
    }
}

/// Summarizes a checkpoint, whose first lines are the origin and the number of records.
fn describe_checkpoint(checkpoint: &str) -> String {
    let mut lines = checkpoint.lines();
    let parts = lines.next().zip(lines.next());
    parts.map_or_else(String::new, |(origin, size)| {
        format!("checkpoint of {origin} at {}", counted(size, "record"))
    })
}
