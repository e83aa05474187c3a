//! `waxseal backup create`.

use std::{
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
};

use serde_json::json;
use waxseal_autolock::backup::ClusterMark;
use waxseal_client::{Client, next_body_chunk};
use waxseal_cluster::counted;

use super::{
    folder::{self, Traits},
    new_file::NewFile,
    openers::SealFlags,
    stdout::{Destination, Stdout},
};
use crate::{
    dry_run,
    failure::Failure,
    output::{self, Format, now},
    wait::Wait,
};

/// Back up the cluster's state to an encrypted file
///
/// You can run this on any manager, and the cluster keeps accepting changes in the meantime. The
/// file contains every key and secret, so store its decryption key or passphrase separately.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: waxseal backup create --recipient age1… --keep 14 /srv/backups

If you specify a directory, the file gets a timestamped name. To check a backup, run
`waxseal backup verify`."
)]
pub(crate) struct Args {
    #[command(flatten)]
    seal: SealFlags,
    /// Keep only this many of the cluster's newest automatically named backups in the directory
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
    /// File to create, an existing directory, or - for standard output
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let is_stdout = args.file == Path::new("-");
    if args.keep.is_some() && !args.file.is_dir() {
        let hint = if is_stdout || args.file.exists() {
            "run the command again with a directory as its last argument"
        } else {
            "create the directory with `mkdir -p -m 0700 DIR`, or specify another one"
        };
        return Err(Failure::usage("--keep requires an existing directory").hint(hint));
    }
    if is_stdout && io::stdout().is_terminal() {
        return Err(Failure::usage("cannot write a backup to a terminal").hint(
            "specify a file, or add a pipe to the command, such as `| ssh HOST 'cat >FILE'`",
        ));
    }
    let body = args.seal.body()?;
    if args.dry_run {
        let claim = |path: &Path| Ok(NewFile::is_available(path)?.then_some(()));
        let path = claim_file(&args.file, claim).await?.map(|(path, ())| path);
        client.create_backup(&body).await?;
        return preview(client, &args, path, !body.recipients.is_empty()).await;
    }
    let failed = |error| cannot_write(&args.file, &error);
    let new = claim_file(&args.file, NewFile::begin).await?;
    let (head, mut response) = client.create_backup(&body).stream().await?.into_parts();
    let version = head
        .headers
        .get("waxseal-state-version")
        .and_then(|value| value.to_str().ok()?.parse().ok());
    let Some((path, mut new)) = new else {
        let mut out = Stdout::open().map_err(not_received)?;
        let destination = out.destination().map_err(not_received)?;
        while let Some(part) = next_body_chunk(&mut response, "the backup").await? {
            out.write(&part).map_err(not_received)?;
        }
        out.finish().map_err(not_received)?;
        record_backup_stored(client, version, destination).await;
        return Ok(());
    };
    let mut bytes = 0;
    while let Some(part) = next_body_chunk(&mut response, "the backup").await? {
        new.file.write_all(&part).map_err(failed)?;
        bytes += part.len();
    }
    new.finish().map_err(failed)?;
    record_backup_stored(client, version, Destination::File).await;
    let removed = match args.keep {
        Some(keep) => remove_old(&args.file, &path, &Traits::read(&path), keep, false)?,
        None => Vec::new(),
    };
    match args.format {
        Format::Json => {
            let told = json!({"file": path, "bytes": bytes, "removed": removed});
            output::line(told.to_string())
        }
        Format::Table => {
            for old in &removed {
                output::line(format!("removed {}", old.display()))?;
            }
            output::line(format!("wrote {} ({bytes} bytes)", path.display()))
        }
    }
}

async fn preview(
    client: &Client,
    args: &Args,
    path: Option<PathBuf>,
    has_recipients: bool,
) -> Result<(), Failure> {
    let Some(path) = path else {
        return dry_run::would(args.format, ["write a backup to standard output"]);
    };
    let mut actions = vec![format!("write {}", path.display())];
    if let Some(keep) = args.keep {
        let mark = client.status().await?.group.and_then(|it| it.backup_mark);
        let new = Traits {
            mark: mark.as_deref().and_then(ClusterMark::parse),
            has_recipients,
        };
        let old = remove_old(&args.file, &path, &new, keep, true)?;
        actions.extend(old.iter().map(|path| format!("remove {}", path.display())));
    }
    dry_run::would(args.format, actions)
}

/// Chooses the backup's path, or returns `None` for standard output. `claim` returns `None` if a
/// name is taken.
async fn claim_file<T>(
    file: &Path,
    claim: impl Fn(&Path) -> io::Result<Option<T>>,
) -> Result<Option<(PathBuf, T)>, Failure> {
    let claim = |path: &Path| claim(path).map_err(|error| cannot_write(file, &error));
    if file == Path::new("-") {
        return Ok(None);
    }
    if file.is_dir() {
        return unused_path(file, claim).await.map(Some);
    }
    let claimed = claim(file)?.ok_or_else(|| {
        let file = file.display();
        Failure::usage(format!(
            "{file} already exists or is being written by another process"
        ))
        .hint(
            "specify a new file, a directory so that each backup gets a unique name, or - for \
             standard output",
        )
    })?;
    Ok(Some((file.to_owned(), claimed)))
}

fn cannot_write(file: &Path, error: &io::Error) -> Failure {
    Failure::refused(format!("cannot write {}: {error}", file.display()))
}

/// Finds a timestamped name that `claim` accepts. If another manager has taken the name, waits for a
/// later timestamp, so that names sort in creation order.
async fn unused_path<T>(
    dir: &Path,
    claim: impl Fn(&Path) -> Result<Option<T>, Failure>,
) -> Result<(PathBuf, T), Failure> {
    Wait::new("an unused file name", None)
        .until(async |_| {
            let path = folder::name(now()).map(|name| dir.join(name));
            let path = path
                .ok_or_else(|| Failure::refused("this host's clock is set to an invalid time"))?;
            Ok(claim(&path)?.map(|claimed| (path, claimed)))
        })
        .await
}

/// Applies `--keep` and returns the removed files.
fn remove_old(
    dir: &Path,
    written: &Path,
    new: &Traits,
    keep: u32,
    dry_run: bool,
) -> Result<Vec<PathBuf>, Failure> {
    let keep = usize::try_from(keep).unwrap_or(usize::MAX);
    let pruned = folder::prune(dir, written, new, keep, now(), dry_run).map_err(|error| {
        if dry_run {
            return Failure::refused(format!("cannot read {}: {error}", dir.display()));
        }
        Failure::refused(format!(
            "the backup was written, but older backups in {} could not be removed: {error}",
            dir.display()
        ))
    })?;
    for path in &pruned.postdated {
        output::note(format!(
            "warning: --keep ignores {} because it is dated in the future; check this host's clock",
            path.display()
        ));
    }
    if let Some(oldest) = pruned.unknown.first() {
        output::note(format!(
            "warning: --keep ignores {} that it can't identify as this cluster's, starting with {}; \
             delete such files yourself when no cluster needs them",
            counted(pruned.unknown.len(), "backup"),
            oldest.display()
        ));
    }
    Ok(pruned.removed)
}

/// Records in the cluster that the backup was stored. The backup is valid even if this fails.
async fn record_backup_stored(
    client: &Client,
    state_version: Option<u64>,
    destination: Destination,
) {
    if destination == Destination::Null {
        return output::note("warning: this doesn't count as a backup; the output is /dev/null");
    }
    let version = state_version
        .map(|version| version.to_string())
        .unwrap_or_default();
    let query = format!(
        "state_version={version}&piped={}",
        destination == Destination::Pipe
    );
    if let Err(error) = client.record_backup().query(&query).await {
        output::note(format!(
            "warning: the backup is complete, but `waxseal status` may not show it: {}",
            Failure::from(error).message
        ));
    }
}

fn not_received(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::refused(
            "the backup is incomplete, because the program reading it closed the pipe early",
        )
        .hint("fix that program's error, and create the backup again"),
        _ => Failure::refused(format!(
            "cannot write the backup to standard output: {error}"
        )),
    }
}
