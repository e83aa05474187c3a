//! `waxseal node copy-file`.

use std::path::PathBuf;

use waxseal_mount::{ChangeError, RunningProcess, read_file};

use crate::{commands::backup::create_private, failure::Failure};

/// Copy a secret or config out of a task that is running on this host
///
/// Use this command if `waxseal node export-values` can't run, such as on a locked manager. It
/// copies only the task's own secrets and configs, even if the path contains links. It requires
/// root, but not a running daemon.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: waxseal node copy-file 4242 /run/secrets/db_password db_password.txt"
)]
pub(crate) struct Args {
    /// ID of any of the task's processes, as shown by `docker top` or by `ps` on the host
    pid: u32,
    /// Absolute path of the secret or config inside the task
    path: PathBuf,
    /// File to create, which only its owner can read
    file: PathBuf,
}

pub(super) fn run(Args { pid, path, file }: &Args) -> Result<(), Failure> {
    if file.as_os_str() == "-" || file.is_dir() {
        return Err(
            Failure::usage("FILE can't be standard output or a directory")
                .hint("specify the name of a new file"),
        );
    }
    require_root()?;
    let process = RunningProcess::open(*pid).map_err(|_| ChangeError::Ended);
    let data = process.and_then(|process| read_file(&process, path));
    let data = data.map_err(|error| match error {
        ChangeError::Ended => Failure::refused(format!("process {pid} isn't running on this host"))
            .hint(
                "run this command on the task's node; if the task has exited, its files are gone",
            ),
        error => Failure::refused(error.to_string()).hint(format!(
            "`findmnt --task {pid} --types tmpfs` shows where the task's files are"
        )),
    })?;
    create_private(file, &data)
}

pub(super) fn require_root() -> Result<(), Failure> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(Failure::refused("only root can read a task's files").hint("run this command with sudo"))
}
