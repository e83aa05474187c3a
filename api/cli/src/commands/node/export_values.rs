//! `waxseal node export-values`.
//!
//! The daemon only lists the files. This process reads them, so no value passes through the API.

use std::{
    collections::BTreeSet, io, os::fd::AsFd, path::PathBuf, sync::mpsc, thread, time::Duration,
};

use rustix::fs::{FileType, fstat};
use serde::{Deserialize, Serialize};
use waxseal_api_types::{
    Base64,
    nodes::{DaemonFile, TaskFile},
};
use waxseal_client::Client;
use waxseal_mount::{RunningProcess, read_file, read_memory_file};
use zeroize::Zeroizing;

use super::copy_file;
use crate::{
    commands::{
        backup::create_private,
        secret::{CONFIG, Kind, SECRET},
    },
    failure::Failure,
    output::{self, shown},
};

/// How long a task's file system can hang. The daemon gives up on an update after the same time.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// Copy the secrets and configs of this node's tasks to a file, after a recovery
///
/// The file also has the newer values that the daemon has kept from tasks that exited. It contains
/// every value in plaintext. Pass it to `waxseal node import-values` on a manager, and then delete
/// it. This command requires root and the daemon's main socket.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal node export-values worker1.values")]
pub(crate) struct Args {
    /// File to create, which only its owner can read, or - to write to a pipe
    file: PathBuf,
}

/// The content of the file.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Export {
    pub(super) node_id: String,
    pub(super) values: Vec<Exported>,
}

/// One value and the tasks that have it. The other fields are copied from [`TaskFile`].
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Exported {
    pub(super) tasks: BTreeSet<String>,
    pub(super) name: String,
    pub(super) object_id: String,
    pub(super) is_config: bool,
    pub(super) version: u64,
    pub(super) check: u64,
    pub(super) data: Base64,
}

pub(super) fn kind(is_config: bool) -> Kind {
    if is_config { CONFIG } else { SECRET }
}

pub(super) async fn run(client: &Client, Args { file }: &Args) -> Result<(), Failure> {
    let is_piped = file.as_os_str() == "-";
    let stdout = fstat(io::stdout().as_fd()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    if is_piped && !matches!(stdout, Ok(FileType::Fifo | FileType::Socket)) {
        return Err(Failure::usage("standard output isn't a pipe")
            .hint("specify the name of a new file, so that only you can read the values"));
    }
    copy_file::require_root()?;
    let listed = client.task_files().await?;
    let mut is_complete = !listed.is_partial;
    let mut values: Vec<Exported> = Vec::new();
    // A task has only a template's output, which can't replace the template.
    for file in listed.files.iter().filter(|file| !file.is_template) {
        match read(file) {
            Ok(data) => add(&mut values, file, data),
            Err(problem) => {
                let (path, task) = (&file.path, &file.task);
                output::note(shown(&format!("can't copy {path} from {task}: {problem}")));
                is_complete = false;
            }
        }
    }
    let node_id = listed.node_id;
    let json = serde_json::to_vec(&Export { node_id, values }).map(Zeroizing::new);
    let json = json.map_err(|_| Failure::refused("can't encode the values"))?;
    if is_piped {
        output::raw(&json)?;
    } else {
        create_private(file, &json)?;
        output::note("the file isn't encrypted; delete it after you import it");
    }
    if is_complete {
        return Ok(());
    }
    Err(Failure::refused("the export may lack some values")
        .hint("import it anyway; `waxseal node returns` then lists any that the managers need"))
}

fn add(values: &mut Vec<Exported>, file: &TaskFile, data: Base64) {
    let same = values.iter_mut().find(|exported| {
        (&exported.object_id, exported.version, exported.check)
            == (&file.object_id, file.version, file.check)
            && exported.data == data
    });
    match same {
        Some(same) => _ = same.tasks.insert(file.task.clone()),
        None => values.push(Exported {
            tasks: [file.task.clone()].into(),
            name: file.name.clone(),
            object_id: file.object_id.clone(),
            is_config: file.is_config,
            version: file.version,
            check: file.check,
            data,
        }),
    }
}

/// Reads a file on its own thread, so that one task's hung mount doesn't block the other tasks.
fn read(file: &TaskFile) -> Result<Base64, String> {
    if file.pid == 0 {
        return Err("the container is paused; run `docker unpause`".to_owned());
    }
    let process = RunningProcess::open_started(file.pid, file.started);
    let process = process.map_err(|_| "the task isn't running on this host")?;
    if let Some(DaemonFile { descriptor, inode }) = file.in_memory {
        let data = read_memory_file(file.pid, descriptor, inode);
        return (data.map(Base64))
            .map_err(|error| format!("can't read the daemon's copy: {error}"));
    }
    let (path, (sender, receiver)) = (PathBuf::from(&file.path), mpsc::channel());
    thread::spawn(move || drop(sender.send(read_file(&process, &path))));
    let read = receiver.recv_timeout(READ_TIMEOUT);
    let read = read.map_err(|_| "the task's file system isn't responding")?;
    let data = read.map_err(|error| error.to_string())?;
    if !(1..=kind(file.is_config).max_bytes).contains(&data.len()) {
        return Err("the file is empty or too large".to_owned());
    }
    Ok(Base64(data))
}
