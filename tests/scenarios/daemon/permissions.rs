//! Tests that the daemon closes its data directory to other users.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::Path,
};

use anyhow::{Result, ensure};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};
use waxseal_tests::{DaemonOptions, Waxseal, scenario};

const NOBODY: u32 = 65534;

/// Gives a tree the modes and owner that it has after a user downloads it from object storage.
fn open_up(path: &Path) -> Result<()> {
    let mode = if path.is_dir() { 0o755 } else { 0o644 };
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    chown(path, Some(NOBODY), Some(NOBODY))?;
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            open_up(&entry?.path())?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_restored_data_directory_is_closed_to_other_users() -> Result<()> {
    scenario("restored-modes", |scene| {
        let mut node = Waxseal::start(scene, "node", &DaemonOptions::default())?;
        node.init(&[])?;
        node.cli
            .ok_with_input(&["secret", "create", "key", "-"], b"x")?;
        node.stop()?;
        open_up(node.data_root())?;
        node.up()?;
        node.reaches("active")?;
        for name in [".", "swarm", "swarm/certificates/swarm-node.key"] {
            let found = fs::metadata(node.data_root().join(name))?;
            ensure!((found.uid(), found.mode() & 0o077) == (0, 0), "{name}");
        }
        ensure!(node.secret_names()? == ["key"]);
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_directory_that_cannot_be_closed_is_reported() -> Result<()> {
    scenario("fixed-modes", |scene| {
        // The sticky bit keeps the data root open, and the read-only disk rejects a new mode.
        let root = scene.dir().join("shared");
        let disk = root.join("swarm.left-1");
        fs::create_dir_all(&disk)?;
        fs::set_permissions(scene.dir(), Permissions::from_mode(0o755))?;
        fs::set_permissions(&root, Permissions::from_mode(0o1755))?;
        mount("tmpfs", &disk, "tmpfs", MountFlags::RDONLY, c"mode=755")?;
        let check = || {
            let options = DaemonOptions {
                data_root: Some(root.clone()),
                ..DaemonOptions::default()
            };
            let node = Waxseal::start(scene, "node", &options)?;
            node.init(&[])?;
            node.finds("data_directory_open")?;
            mount_remount(&disk, MountFlags::empty(), "")?;
            fs::set_permissions(&disk, Permissions::from_mode(0o700))?;
            node.clears("data_directory_open")
        };
        let outcome = check();
        unmount(&disk, UnmountFlags::DETACH)?;
        outcome
    })
}
