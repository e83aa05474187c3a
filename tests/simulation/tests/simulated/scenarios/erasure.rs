//! Tests that the data of removed secrets leaves the disk.

use std::{collections::BTreeSet, ffi::OsString, fs, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::eventually;

/// Timeout for the snapshot that follows one minute after a removal.
const ERASED: Duration = Duration::from_mins(2);

#[test]
fn a_restart_does_not_cancel_the_erasure_of_a_removed_secret() -> Result<()> {
    simulate(|| {
        let mut manager = Node::start("manager")?;
        manager.init(&[])?;
        let create = ["secret", "create", "old", "-"];
        manager.cli.ok_with_input(&create, b"data")?;
        eventually("the first snapshot is taken", ERASED, || {
            ensure!(!files(&manager, ".snap")?.is_empty(), "no snapshot");
            Ok(())
        })?;
        manager.cli.ok_line("secret rm old")?;
        manager.restart()?;
        manager.reaches("active")?;
        // An unfinished snapshot has a random name, and it must not count as a replacement.
        let before = eventually("no snapshot is being written", ERASED, || {
            let before = [files(&manager, "log-")?, files(&manager, ".snap")?];
            let mut names = before.iter().flatten();
            ensure!(names.all(|name| !name.to_string_lossy().ends_with(".tmp")));
            Ok(before)
        })?;
        // The replaced files stay for ten more minutes, so look for their replacements.
        eventually("the log and the snapshot are replaced", ERASED, || {
            let now = [files(&manager, "log-")?, files(&manager, ".snap")?];
            let mut pairs = now.iter().zip(&before);
            ensure!(pairs.all(|(now, old)| now.last() > old.last()), "{now:?}");
            Ok(())
        })
    })
}

/// Returns the names in the Raft directory that contain `part`.
fn files(manager: &Node, part: &str) -> Result<BTreeSet<OsString>> {
    let entries = fs::read_dir(manager.data_root().join("swarm/raft"))?;
    let names = entries.flatten().map(|entry| entry.file_name());
    Ok(names
        .filter(|name| name.to_string_lossy().contains(part))
        .collect())
}
