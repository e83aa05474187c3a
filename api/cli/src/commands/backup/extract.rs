//! `waxseal backup extract`, which works without a daemon or a cluster.

use std::{
    io::{self, IsTerminal},
    path::{Path, PathBuf},
};

use serde::Serialize;
use waxseal_cluster::{
    backup::{StoredObject, stored_objects},
    date_time,
};
use waxseal_secrets::Kind;

use super::{file, new_file::create_private, openers::OpenFlags, stdout::Stdout};
use crate::{
    failure::Failure,
    output::{self, Format, Table, format_timestamp},
};

/// Copy one secret or config out of a backup
///
/// Writes the value's exact bytes, without adding a newline. This command needs the backup's key,
/// but not a daemon.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  waxseal backup extract --identity key.txt --list cluster.backup
  waxseal backup extract --identity key.txt cluster.backup db_password --output db_password.txt")]
pub(crate) struct Args {
    #[command(flatten)]
    open: OpenFlags,
    /// Extract a config instead of a secret
    #[arg(long)]
    config: bool,
    /// Extract this version instead of the current one
    #[arg(long, value_name = "N")]
    version: Option<u64>,
    /// Extract the retained value of a removed secret or config; use --retained=2 for the
    /// second most recent removal
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true,
        default_missing_value = "1")]
    retained: Option<usize>,
    /// Write the value to this new file, which only its owner can read, instead of standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// List the secrets, configs, and versions in the backup, without their values
    #[arg(long, conflicts_with_all = ["config", "version", "retained", "output"])]
    list: bool,
    #[arg(long, value_enum, help = "Output format for --list", requires = "list")]
    format: Option<Format>,
    /// Backup file, or - for standard input
    #[arg(value_name = "BACKUP")]
    file: PathBuf,
    /// Name or ID of the secret or config
    #[arg(required_unless_present = "list")]
    name: Option<String>,
}

/// One row of `--list`.
#[derive(Serialize)]
struct Listed<'a> {
    kind: &'static str,
    name: &'a str,
    version: u64,
    current: bool,
    rejected: bool,
    /// The value for `--retained`.
    retained: Option<usize>,
    created_at: Option<String>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let (_, state) = file::open(&args.file, &args.open)?.read_state(&args.file)?;
    let mut objects = stored_objects(&state);
    if let Some(name) = &args.name {
        objects.retain(|it| it.name.eq_ignore_ascii_case(name) || it.id() == Some(name));
        if objects.is_empty() {
            let text = format!("the backup has no secret or config named {name}");
            return Err(Failure::refused(text).hint("use --list without a name to see all objects"));
        }
    }
    if args.list {
        return list(&objects, args.format.unwrap_or_default());
    }
    let object = select(&objects, args)?;
    let (kind, name) = (object.kind.as_str(), object.name);
    let version = args.version.unwrap_or(object.current());
    let data = object.data(version).ok_or_else(|| {
        Failure::refused(format!(
            "the backup has no version {version} of {kind} {name}"
        ))
        .hint("use --list to see its versions")
    })?;
    if data.is_empty() {
        let text =
            format!("the cluster didn't store a value for version {version} of {kind} {name}");
        return Err(Failure::refused(text).hint("get the value from the secret's driver or source"));
    }
    if (object.versions().iter()).any(|it| it.number == version && it.is_rejected) {
        output::note(format!(
            "warning: version {version} was rejected during its rollout; use --list to see the others"
        ));
    }
    match args.output.as_deref().filter(|it| *it != Path::new("-")) {
        Some(path) => create_private(path, &data),
        None => print(&data),
    }
}

/// Picks the object that the flags select from those that have the requested name.
fn select<'a, 'b>(
    namesakes: &'a [StoredObject<'b>],
    args: &Args,
) -> Result<&'a StoredObject<'b>, Failure> {
    let kind = if args.config {
        Kind::Config
    } else {
        Kind::Secret
    };
    let is_selected = |it: &&StoredObject| it.kind == kind && it.retained_rank() == args.retained;
    namesakes.iter().find(is_selected).ok_or_else(|| {
        let choices = namesakes.iter().map(|it| {
            let flags = [
                (it.kind == Kind::Config).then(|| "--config".to_owned()),
                retained_flag(it.retained_rank()),
            ];
            match Vec::from_iter(flags.into_iter().flatten()).join(" ") {
                flags if flags.is_empty() => "neither --config nor --retained".to_owned(),
                flags => flags,
            }
        });
        let removed = args.retained.map_or("", |_| "retained ");
        let name = args.name.as_deref().unwrap_or_default();
        Failure::refused(format!(
            "the backup has no such {removed}{}: {name}",
            kind.as_str()
        ))
        .hint(format!(
            "to extract another value with that name, use {}",
            Vec::from_iter(choices).join(", or ")
        ))
    })
}

fn retained_flag(rank: Option<usize>) -> Option<String> {
    rank.map(|rank| match rank {
        1 => "--retained".to_owned(),
        rank => format!("--retained={rank}"),
    })
}

fn print(data: &[u8]) -> Result<(), Failure> {
    let written = Stdout::open().and_then(|out| out.write_unconfirmed(data));
    written.map_err(|error| Failure::output(&error))?;
    // Otherwise, the shell's prompt would look like a part of the value.
    if io::stdout().is_terminal() && !data.ends_with(b"\n") {
        output::note("");
    }
    Ok(())
}

fn list(objects: &[StoredObject], format: Format) -> Result<(), Failure> {
    let rows = Vec::from_iter(objects.iter().flat_map(|object| {
        object.versions().into_iter().map(|version| Listed {
            kind: object.kind.as_str(),
            name: object.name,
            version: version.number,
            current: version.number == object.current(),
            rejected: version.is_rejected,
            retained: object.retained_rank(),
            created_at: (version.created_at.as_ref().and_then(date_time)).map(format_timestamp),
        })
    }));
    format.print(&rows, || {
        let mut table = Table::new(&["KIND", "NAME", "VERSION", "CREATED", "STATUS"]);
        for row in &rows {
            let retained = retained_flag(row.retained).map(|flag| format!("removed (use {flag})"));
            let status = [
                row.current.then_some("current"),
                row.rejected.then_some("rejected"),
                retained.as_deref(),
            ];
            table.row([
                row.kind.to_owned(),
                row.name.to_owned(),
                row.version.to_string(),
                row.created_at.clone().unwrap_or_default(),
                Vec::from_iter(status.into_iter().flatten()).join(", "),
            ]);
        }
        table.print()
    })
}
