//! Removes other users' access to the data root, such as after a restore that lost its permissions.

use std::{
    fs::{self, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::{Path, PathBuf},
};

use rustix::process::geteuid;

/// The names of the daemon's entries in the data root, except for those with [`STATE_PREFIX`].
const OWN_ENTRIES: [&str; 8] = [
    "daemon-id",
    "engine-api-version",
    "engine.pb",
    "takeover",
    "tasks",
    "unlock-save.pid",
    "unlocks",
    "waxseal.lock",
];

/// Also matches the state that was set aside, and an operator's copies such as `swarm.bak`.
const STATE_PREFIX: &str = "swarm";

const KEY_FILE: &str = "swarm/certificates/swarm-node.key";
/// Paths that may be links to another disk, where closing their parents doesn't protect them.
const NESTED: [&str; 4] = [
    "swarm/certificates",
    KEY_FILE,
    "swarm/raft",
    "swarm/raft/audit",
];

/// The mode bits for the group and for others. Clearing them also masks every ACL entry.
const OTHERS: u32 = 0o077;
const OTHERS_SEARCH: u32 = 0o011;
const STICKY: u32 = 0o1000;

/// Makes the daemon's files private, and returns the paths for which that failed.
///
/// The root itself stays open if others need it, which is the case if it has the sticky bit, other
/// files, or one of the `sockets`.
pub(super) fn close_data_root(root: &Path, sockets: &[PathBuf]) -> Vec<PathBuf> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    let (mut paths, others): (Vec<_>, Vec<_>) =
        entries.map(|it| it.path()).partition(|it| is_own(it));
    let is_shared = others.iter().any(|it| !is_litter(it))
        || fs::metadata(root).is_ok_and(|it| it.mode() & STICKY != 0)
        || sockets.iter().any(|socket| is_inside(socket, root));
    if !is_shared {
        paths.insert(0, root.to_owned());
    }
    paths.extend(NESTED.map(|path| root.join(path)));
    // A link such as `daemon-id` may lead to a file that belongs to the host.
    paths.retain(|path| !path.is_symlink() || path.is_dir() || path.ends_with(KEY_FILE));
    paths.retain(|path| {
        let (shown, was_exposed) = (path.display(), is_exposed(path));
        match close(path) {
            Ok(()) if was_exposed && !is_exposed(path) => {
                tracing::warn!(path = %shown, "removed other users' access to the daemon's files");
            }
            Err(error) if was_exposed => {
                tracing::error!(path = %shown, %error, "cannot remove other users' access");
            }
            _ => {}
        }
        // Some file systems report success and ignore the change.
        is_open(path)
    });
    paths
}

/// Returns true if other users have access to `path`, and no directory above it keeps them out.
pub(super) fn is_exposed(path: &Path) -> bool {
    let is_passable = |dir: &Path| fs::metadata(dir).is_ok_and(|it| admits(&it, OTHERS_SEARCH));
    let path = path.canonicalize();
    path.is_ok_and(|path| is_open(&path) && path.ancestors().skip(1).all(is_passable))
}

fn is_open(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| admits(&metadata, OTHERS))
}

fn admits(metadata: &Metadata, bits: u32) -> bool {
    metadata.mode() & bits != 0 || has_another_owner(metadata)
}

fn has_another_owner(metadata: &Metadata) -> bool {
    ![0, geteuid().as_raw()].contains(&metadata.uid())
}

fn close(path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    if metadata.mode() & OTHERS != 0 {
        fs::set_permissions(path, Permissions::from_mode(metadata.mode() & !OTHERS))?;
    }
    if has_another_owner(&metadata) {
        chown(path, Some(geteuid().as_raw()), None)?;
    }
    Ok(())
}

fn is_own(entry: &Path) -> bool {
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    OWN_ENTRIES.contains(&name.trim_suffix(".tmp")) || name.starts_with(STATE_PREFIX)
}

/// Returns true for what file systems and copy tools add, such as `.keep`.
fn is_litter(entry: &Path) -> bool {
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    name == "lost+found" || (name.starts_with('.') && entry.is_file())
}

/// Returns true if `path`, which may not exist yet, is below `dir`.
fn is_inside(path: &Path, dir: &Path) -> bool {
    let existing = path.ancestors().find_map(|it| it.canonicalize().ok());
    let both = existing.zip(dir.canonicalize().ok());
    both.is_some_and(|(path, dir)| path.starts_with(dir))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    /// Creates a data root like one from storage that doesn't keep modes.
    fn restored() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let dirs = "swarm swarm/certificates swarm/raft swarm.left-1 swarm.bak tasks lost+found .";
        for dir in dirs.split(' ').map(|dir| root.path().join(dir)) {
            fs::create_dir_all(&dir).unwrap();
            set_mode(&dir, 0o755);
        }
        for file in [KEY_FILE, "unlocks", "engine.pb.tmp", ".keep"].map(|it| root.path().join(it)) {
            fs::write(&file, "").unwrap();
            set_mode(&file, 0o644);
        }
        root
    }

    fn assert_closed(root: &Path, sockets: &[PathBuf]) {
        assert!(close_data_root(root, sockets).is_empty());
        for dir in ["swarm", "swarm/raft", "swarm.left-1", "swarm.bak", "tasks"] {
            assert_eq!(mode(&root.join(dir)), 0o700, "{dir}");
        }
        for file in [KEY_FILE, "unlocks"] {
            assert_eq!(mode(&root.join(file)), 0o600, "{file}");
        }
    }

    #[test]
    fn a_restored_directory_is_closed() {
        let root = restored();
        assert_closed(root.path(), &["/run/waxseal/waxseal.sock".into()]);
        assert_eq!(mode(root.path()), 0o700);
    }

    #[test]
    fn in_a_shared_directory_only_the_daemons_files_are_closed() {
        let root = restored();
        let other = root.path().join("tasks.json");
        fs::write(&other, "").unwrap();
        set_mode(&other, 0o644);
        assert_closed(root.path(), &[]);
        assert_eq!((mode(root.path()), mode(&other)), (0o755, 0o644));

        let root = restored();
        assert_closed(root.path(), &[root.path().join("run/api.sock")]);
        assert_eq!(mode(root.path()), 0o755);

        let root = restored();
        set_mode(root.path(), 0o1777);
        assert_closed(root.path(), &[]);
        assert_eq!(mode(root.path()), 0o1777);
    }

    #[test]
    fn links_to_state_are_followed_and_links_to_other_files_are_not() {
        let (root, disk) = (restored(), restored());
        for name in ["swarm/raft", KEY_FILE, "unlocks"] {
            let link = root.path().join(name);
            fs::remove_file(&link)
                .or_else(|_| fs::remove_dir(&link))
                .unwrap();
            symlink(disk.path().join(name), link).unwrap();
        }
        let link = disk.path().join("root");
        symlink(root.path(), &link).unwrap();
        assert!(close_data_root(&link, &[]).is_empty());
        let modes = ["root", "swarm/raft", KEY_FILE, "unlocks", "."];
        let modes = modes.map(|name| mode(&disk.path().join(name)));
        assert_eq!(modes, [0o700, 0o700, 0o600, 0o644, 0o755]);
    }

    #[test]
    fn a_file_in_a_closed_directory_is_not_exposed() {
        let root = restored();
        set_mode(root.path(), 0o700);
        let key = root.path().join(KEY_FILE);
        assert!(is_open(&key) && !is_exposed(&key));
    }
}
