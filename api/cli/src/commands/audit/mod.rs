//! `waxseal audit`: searches, exports, and verifies the audit log.

mod list;
mod search;
pub(crate) mod verify;

use std::path::PathBuf;

use clap::Subcommand;
use waxseal_api_types::{DateTime, audit::AuditStatus};
use waxseal_client::{Client, next_body_chunk};
use waxseal_cluster::{
    audit::{Checkpoint, ExportLine, MAX_LINE_BYTES},
    counted,
};

use crate::{
    failure::Failure,
    output::{self, Format},
    point_in_time::{PointInTime, SINCE_HELP},
};

/// Search, export, and verify the audit log
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(visible_alias = "list")]
    Ls(Box<list::Args>),
    Export(ExportArgs),
    Verify(verify::Args),
    /// Print the public key that verifies exports and checkpoints
    Key(ShowArgs),
    /// Print a signed checkpoint; store it outside the cluster to detect later changes to the log
    Checkpoint(ShowArgs),
}

/// Print the log as JSON lines, followed by a signed checkpoint
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal audit export >audit.jsonl")]
pub(crate) struct ExportArgs {
    /// Start at this record instead of the oldest
    #[arg(long, value_name = "SEQ")]
    from: Option<u64>,
    /// Resume after the last checkpoint in this earlier export or checkpoint file, and fail if the
    /// log no longer continues it
    #[arg(long, value_name = "FILE", conflicts_with = "from")]
    after: Option<PathBuf>,
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, help = SINCE_HELP)]
    #[arg(conflicts_with_all = ["from", "after"])]
    since: Option<String>,
    /// Keep printing new records, with a checkpoint after each batch
    #[arg(short, long)]
    follow: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ShowArgs {
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Ls(args) => list::run(client, *args).await,
        Command::Export(args) => export(client, args).await,
        Command::Verify(args) => verify::run(&args),
        Command::Key(args) => show(client, args, |status| status.key).await,
        Command::Checkpoint(args) => show(client, args, |status| status.checkpoint).await,
    }
}

async fn show(
    client: &Client,
    args: ShowArgs,
    part: fn(AuditStatus) -> String,
) -> Result<(), Failure> {
    let status = client.audit_status().await?;
    match args.format {
        Format::Json => output::json(&status),
        Format::Table => {
            (part(status).lines()).try_for_each(|line| output::line(output::shown(line)))
        }
    }
}

async fn export(client: &Client, args: ExportArgs) -> Result<(), Failure> {
    let after = args.after.as_deref().map(verify::last_checkpoint);
    let mut after = after.transpose()?;
    let mut from = args
        .from
        .or(after.as_ref().map(|checkpoint| checkpoint.size));
    if let Some(from) = from {
        check_resumption(&client.audit_status().await?, from, after.as_ref())?;
    }
    if let Some(since) = PointInTime::from_flag("since", args.since.as_deref())? {
        from = search::first_since(client, since).await?;
        search::warn_about_deleted_records(client, since).await?;
    }
    let mut query = format!("follow={}", args.follow);
    query.extend(from.map(|from| format!("&from={from}")));
    let response = client.audit_export().query(&query).stream().await?;
    let mut body = response.into_body();
    let mut pending = Vec::new();
    while let Some(data) = next_body_chunk(&mut body, "audit records").await? {
        pending.extend_from_slice(&data);
        let after_last_line = |bytes: &[u8]| {
            let end = bytes.iter().rposition(|byte| *byte == b'\n');
            end.map_or(0, |end| end + 1)
        };
        let lines: Vec<u8> = pending.drain(..after_last_line(&pending)).collect();
        if let Some(earlier) = after.take_if(|_| !lines.is_empty()) {
            let first = lines.split(|byte| *byte == b'\n').next();
            match first.and_then(ExportLine::parse) {
                Some(ExportLine::Start(tree)) if tree.root() == earlier.root => {}
                _ => return Err(other_history(&earlier)),
            }
        }
        // The daemon sends nothing after an error, so only the last line can be one.
        let text = lines.trim_ascii_end();
        let (earlier, last) = text.split_at(after_last_line(text));
        if let Some(ExportLine::Error(error)) = ExportLine::parse(last) {
            output::raw(earlier)?;
            return Err(Failure::refused(format!("the export ended early: {error}")));
        }
        output::raw(&lines)?;
        if pending.len() > MAX_LINE_BYTES {
            return Err(Failure::refused(
                "the daemon sent an audit record that is too long",
            ));
        }
    }
    Ok(())
}

/// A recovery can lose records, and their sequence numbers are then used again.
fn check_resumption(
    status: &AuditStatus,
    from: u64,
    after: Option<&Checkpoint>,
) -> Result<(), Failure> {
    match (after, &status.recovered_at) {
        (Some(earlier), _) if from > status.size => return Err(other_history(earlier)),
        (Some(earlier), _) if earlier.origin != status.origin => {
            output::note("warning: the log has a new origin; save its key with `waxseal audit key`")
        }
        (None, Some(DateTime(time))) if from > status.first => output::note(format!(
            "warning: the cluster was restored or recovered at {time}. If the number {from} is from \
             before then, this export skips records; export again without --from. To resume \
             without this risk, use --after FILE"
        )),
        _ => {}
    }
    Ok(())
}

fn other_history(earlier: &Checkpoint) -> Failure {
    Failure::refused(format!(
        "the log doesn't continue the {} of {}; the cluster was restored or recovered, or the log \
         was rewritten",
        counted(earlier.size, "record"),
        earlier.origin
    ))
    .hint("keep your earlier exports, and export again without --after")
}
