//! Detects that the data directory's disk isn't mounted yet, which makes a member look like a new
//! node.

use std::{
    fs,
    path::{Path, PathBuf},
};

use waxseal_mount::MountTable;

/// Returns a mount point from `/etc/fstab` that contains `data_root` and has nothing mounted on it.
pub(crate) fn find(data_root: &Path) -> Option<PathBuf> {
    let expected = String::from_utf8_lossy_owned(fs::read("/etc/fstab").ok()?);
    find_in(data_root, &expected, &MountTable::own().ok()?)
}

fn find_in(data_root: &Path, expected: &str, mounted: &MountTable) -> Option<PathBuf> {
    let mounted = || mounted.all().map(|mount| &mount.path);
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let is_missing = |point: &PathBuf| !mounted().any(|other| other == point);
    let data_root = resolve(data_root);
    // Don't resolve a path that is mounted, because its file system may hang.
    mount_points(expected)
        .filter(|point| point.is_absolute() && is_missing(point))
        .map(|point| resolve(&point))
        // A chroot's mount table doesn't list its root directory.
        .filter(|point| point.parent().is_some() && data_root.starts_with(point))
        .find(|point| !mounted().any(|it| it.starts_with(point) && data_root.starts_with(it)))
}

/// Parses a table in the format of fstab(5).
fn mount_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let entries = table.lines().filter(|it| !it.trim_start().starts_with('#'));
    let points = entries.filter_map(|entry| entry.split_whitespace().nth(1));
    points.map(|point| point.replace("\\040", " ").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unmounted_disk_that_holds_the_data_directory_is_reported() {
        let expected = "UUID=1 / ext4 defaults 0 1\n\n  #/dev/sdb /old ext4 defaults\n\
            /dev/sdc\t/disks/\text4 nofail\n/dev/sdd /disks/my\\040disk xfs nofail\n\
            /dev/sde /data xfs nofail\n/swap none swap sw\n";
        let mounted = &MountTable::parse(
            b"2 1 8:2 / /disks rw - ext4 /dev/sdc rw\n3 1 8:3 / /data/volume rw - ext4 /dev/sdf rw",
        );
        for (data_root, missing) in [
            ("/data", Some("/data")),
            ("/data/waxseal", Some("/data")),
            ("/disks/my disk/waxseal", Some("/disks/my disk")),
            ("/disks/waxseal", None),
            ("/data/volume/waxseal", None),
            ("/database", None),
            ("/old/waxseal", None),
        ] {
            let found = find_in(Path::new(data_root), expected, mounted);
            assert_eq!(found, missing.map(PathBuf::from), "{data_root}");
        }
    }

    #[test]
    fn a_mount_point_can_be_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, link) = (dir.path().join("disk"), dir.path().join("link"));
        fs::create_dir_all(disk.join("waxseal")).unwrap();
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        let (disk, data_root) = (disk.canonicalize().unwrap(), link.join("waxseal"));
        let entry = |point: &Path| format!("/dev/sdc {} ext4 rw", point.display());
        let mounted = format!("2 1 8:2 / {} rw - ext4 /dev/sdc rw", disk.display());
        let mounted = MountTable::parse(mounted.as_bytes());
        assert_eq!(find_in(&data_root, &entry(&link), &mounted), None);
        for data_root in [data_root, disk.join("waxseal")] {
            assert_eq!(
                find_in(&data_root, &entry(&link), &MountTable::default()),
                Some(disk.clone())
            );
        }
    }
}
