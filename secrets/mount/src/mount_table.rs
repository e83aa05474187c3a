//! Parses a namespace's mounts from `/proc/PID/mountinfo`.
//!
//! The table shows where a task's files are currently mounted, after any symbolic links and
//! renames. Reading it doesn't touch the task's file systems.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs;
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

/// One line of a mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    id: u64,
    parent: u64,
    pub(crate) device: u64,
    /// The directory or file within the file system that forms the root of this mount.
    pub root: PathBuf,
    /// The mount point.
    pub path: PathBuf,
    /// The file system's type, such as `ext4` or `cgroup2`.
    pub file_system: String,
    /// The mount's options and then the file system's, separated by commas.
    options: Vec<u8>,
    /// True for a tmpfs that Waxseal created, as identified by its source name.
    pub(crate) is_ours: bool,
}

impl Mount {
    /// Returns true if the mount or its file system has an option, such as `ro` or `noswap`.
    pub fn has_option(&self, name: &str) -> bool {
        let mut options = self.options.split(|byte| *byte == b',');
        options.any(|option| option == name.as_bytes())
    }

    pub(crate) fn is_tmpfs(&self) -> bool {
        self.file_system == "tmpfs"
    }

    pub(crate) fn is_cgroup(&self) -> bool {
        matches!(self.file_system.as_str(), "cgroup" | "cgroup2")
    }
}

/// The mounts of one namespace, in the kernel's order.
#[derive(Debug, Default)]
pub struct MountTable(Vec<Mount>);

impl MountTable {
    /// The file that lists this process's mounts.
    pub(crate) const OWN_PATH: &str = "/proc/self/mountinfo";

    /// Reads all of this process's mounts.
    ///
    /// # Errors
    /// Fails if `/proc` can't be read.
    pub fn own() -> io::Result<Self> {
        Ok(Self::parse(&fs::read(Self::OWN_PATH)?))
    }

    /// Reads another process's mounts. The size is limited, because a task controls its table.
    pub(crate) fn read(mountinfo: impl Read) -> io::Result<Self> {
        let mut text = Vec::new();
        mountinfo.take(MAX_TABLE_BYTES).read_to_end(&mut text)?;
        Ok(Self::parse(&text))
    }

    /// Parses the format in proc_pid_mountinfo(5), and skips malformed lines.
    pub fn parse(mountinfo: &[u8]) -> Self {
        let lines = mountinfo.split(|byte| *byte == b'\n');
        Self(lines.filter_map(parse_line).collect())
    }

    /// Returns all mounts, including hidden ones.
    pub fn all(&self) -> impl Iterator<Item = &Mount> {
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
    let mount_options = fields.next()?;
    let mut rest = fields.skip_while(|field| *field != b"-").skip(1);
    let file_system = String::from_utf8_lossy(rest.next()?).into_owned();
    let is_ours = rest.next()? == syscalls::SOURCE.as_bytes() && file_system == "tmpfs";
    let options = [mount_options, rest.next()?].join(&b',');
    Some(Mount {
        id,
        // The first mount of a namespace is its own parent.
        parent: if parent == id { u64::MAX } else { parent },
        device,
        root,
        path,
        file_system,
        options,
        is_ours,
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
        assert!(mount.is_tmpfs() && !mount.is_ours);
        assert!(mount.has_option("relatime") && mount.has_option("noswap"));
        assert!(!mount.has_option("swap") && !mount.has_option("master:1"));
        for broken in [
            &b""[..],
            b"36 35 0:52 / /",
            b"x 35 0:52 / / ro - tmpfs tmpfs ro",
        ] {
            assert_eq!(parse_line(broken), None);
        }
    }

    #[test]
    fn control_group_hierarchies_are_found() {
        let table = MountTable::parse(
            b"31 23 0:28 / /sys/fs/cgroup rw - tmpfs cgroup rw\n\
              32 31 0:29 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu\n\
              40 31 0:38 / /no/source rw - cgroup2  rw\n\
              41 31 0:38 / /mnt/a\\040b\\134\\09 rw shared:1 - cgroup2 none rw\n",
        );
        let found = table.all().filter(|mount| mount.is_cgroup());
        assert_eq!(
            Vec::from_iter(found.map(|mount| mount.path.as_path())),
            ["/sys/fs/cgroup/cpu", "/no/source", r"/mnt/a b\\09"].map(Path::new)
        );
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
        let visible = table.visible(Mount::is_tmpfs);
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
        assert!(table.visible(Mount::is_tmpfs).is_empty());
    }
}
