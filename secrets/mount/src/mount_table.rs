//! Parses a namespace's mounts from `/proc/PID/mountinfo`.
//!
//! The table shows where a task's files are currently mounted, after any symbolic links and
//! renames. Reading it doesn't touch the task's file systems.

use std::collections::HashMap;
use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use crate::syscalls;

/// Maximum bytes to read: 100,000 mounts (the kernel's default limit) at 300 bytes each.
const MAX_TABLE_BYTES: u64 = 32 << 20;
/// Maximum number of stacked mounts to follow at one path. Real stacks have two or three.
const MAX_STACKED: usize = 64;
/// The kernel's `PATH_MAX`. A task can move a mount point to a much longer path by renaming its
/// directory, and the time to follow a path grows with the square of its length.
const MAX_PATH_BYTES: usize = 4096;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    id: u64,
    parent: u64,
    pub(crate) device: u64,
    /// The directory or file within the file system that forms the root of this mount.
    pub(crate) root: PathBuf,
    pub(crate) path: PathBuf,
    pub(crate) is_tmpfs: bool,
    /// True for a tmpfs that Waxseal created, as identified by its source name.
    pub(crate) is_ours: bool,
    /// True if the kernel keeps the file system's pages out of swap.
    pub(crate) noswap: bool,
}

pub(crate) struct MountTable(Vec<Mount>);

impl MountTable {
    pub(crate) fn read(mountinfo: impl Read) -> io::Result<Self> {
        let mut text = Vec::new();
        mountinfo.take(MAX_TABLE_BYTES).read_to_end(&mut text)?;
        let lines = text.split(|byte| *byte == b'\n');
        Ok(Self(lines.filter_map(parse_line).collect()))
    }

    /// Returns all mounts, including hidden ones.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Mount> {
        self.0.iter()
    }

    /// Returns the `wanted` mounts that aren't hidden by another mount. A mount whose path is too
    /// long to open counts as hidden.
    pub(crate) fn visible(&self, wanted: impl Fn(&Mount) -> bool) -> Vec<&Mount> {
        let Some(root) = self.all().find(|mount| mount.path == Path::new("/")) else {
            return Vec::new();
        };
        let children: HashMap<(u64, &Path), u64> = self
            .all()
            .map(|mount| ((mount.parent, mount.path.as_path()), mount.id))
            .collect();
        let is_visible = |mount: &Mount| {
            let prefixes: Vec<&Path> = mount.path.ancestors().collect();
            let mut reached = root.id;
            for prefix in prefixes.into_iter().rev() {
                for _ in 0..MAX_STACKED {
                    match children.get(&(reached, prefix)) {
                        Some(child) => reached = *child,
                        None => break,
                    }
                }
            }
            reached == mount.id
        };
        self.all()
            .filter(|mount| mount.path.as_os_str().len() < MAX_PATH_BYTES)
            .filter(|mount| wanted(mount) && is_visible(mount))
            .collect()
    }
}

fn parse_line(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ');
    let mut text = || str::from_utf8(fields.next()?).ok();
    let (id, parent) = (text()?.parse().ok()?, text()?.parse().ok()?);
    let (major, minor) = text()?.split_once(':')?;
    let device = rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?);
    let (root, path) = (unescaped(fields.next()?), unescaped(fields.next()?));
    let mut rest = fields.skip_while(|field| *field != b"-").skip(1);
    let is_tmpfs = rest.next()? == b"tmpfs";
    let is_ours = rest.next()? == syscalls::SOURCE.as_bytes() && is_tmpfs;
    let mut options = rest.next()?.split(|byte| *byte == b',');
    Some(Mount {
        id,
        // The first mount of a namespace is its own parent.
        parent: if parent == id { u64::MAX } else { parent },
        device,
        root,
        path,
        is_tmpfs,
        is_ours,
        noswap: options.any(|option| option == b"noswap"),
    })
}

/// Decodes a path in which spaces and newlines are escaped in octal, such as `\040`.
fn unescaped(field: &[u8]) -> PathBuf {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((first, after)) = rest.split_first() {
        let code = (*first == b'\\')
            .then(|| str::from_utf8(after.get(..3)?).ok())
            .flatten()
            .and_then(|digits| u8::from_str_radix(digits, 8).ok());
        match code {
            Some(code) => {
                bytes.push(code);
                rest = &after[3..];
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    PathBuf::from(OsString::from_vec(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_mountinfo_are_read() {
        let line =
            b"36 35 0:52 /a\\040b /run/secrets/x ro,relatime master:1 - tmpfs tmpfs ro,noswap";
        let mount = parse_line(line).unwrap();
        assert_eq!((mount.id, mount.device), (36, rustix::fs::makedev(0, 52)));
        assert_eq!(mount.root, Path::new("/a b"));
        assert_eq!(mount.path, Path::new("/run/secrets/x"));
        assert!(mount.is_tmpfs && mount.noswap && !mount.is_ours);
        for broken in [
            &b""[..],
            b"36 35 0:52 / /",
            b"x 35 0:52 / / ro - tmpfs tmpfs ro",
        ] {
            assert_eq!(parse_line(broken), None);
        }
    }

    #[test]
    fn a_mount_is_hidden_by_mounts_on_it_or_on_a_parent_directory() {
        let text = "1 1 8:1 / / rw - ext4 disk rw\n\
            2 1 0:9 /a /etc/app/a ro - tmpfs tmpfs ro\n\
            3 1 0:9 /b /etc/b ro - tmpfs tmpfs ro\n\
            4 1 0:9 /c /etc/application ro - tmpfs tmpfs ro\n\
            5 1 8:1 /volume /etc/app rw - ext4 disk rw\n\
            6 3 8:1 /other /etc/b rw - ext4 disk rw\n\
            7 5 0:9 /d /etc/app/d ro - tmpfs tmpfs ro\n";
        let table = MountTable::read(text.as_bytes()).unwrap();
        let visible = table.visible(|mount| mount.is_tmpfs);
        let ids: Vec<u64> = visible.iter().map(|mount| mount.id).collect();
        assert_eq!(ids, [4, 7]);
    }

    #[test]
    fn a_mount_whose_path_is_too_long_to_open_is_hidden() {
        let text = format!(
            "1 1 8:1 / / rw - ext4 disk rw\n2 1 0:9 /a {} ro - tmpfs tmpfs ro\n",
            "/a".repeat(MAX_PATH_BYTES / 2)
        );
        let table = MountTable::read(text.as_bytes()).unwrap();
        assert_eq!(table.all().count(), 2);
        assert!(table.visible(|mount| mount.is_tmpfs).is_empty());
    }
}
