//! Finds the limits on this process's own memory.

use std::{fs, path::Path};

use rustix::process::{Resource, getrlimit};
use waxseal_mount::{Mount, MountTable};

/// Returns the smallest of `RLIMIT_DATA` and the limits of this process's cgroup and its ancestors.
/// The result can exceed the host's memory.
pub fn memory_limit() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let data = getrlimit(Resource::Data).current;
    let mounts = MountTable::own().unwrap_or_default();
    cgroup_limit(&mounts, read).into_iter().chain(data).min()
}

fn cgroup_limit(mounts: &MountTable, read: impl Fn(&Path) -> String) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"));
    let limit_below = |mount: &Mount| {
        // The unified hierarchy has an empty list of controllers.
        let (controller, files): (_, &[&str]) = match mount.file_system.as_str() {
            "cgroup2" => ("", &["memory.max", "memory.high"]),
            "cgroup" if mount.has_option("memory") => ("memory", &["memory.limit_in_bytes"]),
            _ => return None,
        };
        let group = groups.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
            (controllers.split(',').any(|it| it == controller)).then_some(Path::new(group))
        })?;
        let limit = |group: &Path, file: &str| {
            let text = read(&mount.path.join(group).join(file));
            text.trim().parse::<u64>().ok()
        };
        let groups = group.strip_prefix(&mount.root).ok()?.ancestors();
        let limits = groups.flat_map(|group| files.iter().map(move |file| (group, file)));
        limits.filter_map(|(group, file)| limit(group, file)).min()
    };
    mounts.all().filter_map(limit_below).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(mounts: &str, groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let proc = [("/proc/self/cgroup", groups)];
        cgroup_limit(&MountTable::parse(mounts.as_bytes()), |path| {
            let file = (proc.iter().chain(files)).find(|(name, _)| Path::new(name) == path);
            file.map_or(String::new(), |(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn the_smallest_limit_among_the_ancestors_applies() {
        let mounts = "1 0 0:1 / /cg rw shared:4 - cgroup2 cgroup2 rw";
        let files = [
            ("/cg/a/b/c/memory.max", "max"),
            ("/cg/a/b/memory.max", "900"),
            ("/cg/a/memory.max", "500"),
            ("/cg/other/memory.max", "1"),
        ];
        assert_eq!(limit(mounts, "0::/a/b/c", &files), Some(500));
        assert_eq!(limit(mounts, "0::/a/b/c", &files[..1]), None);
        assert_eq!(limit("", "", &files), None);
        assert_eq!(
            limit(mounts, "0::/a", &[("/cg/a/memory.high", "9")]),
            Some(9)
        );
        // In a cgroup namespace, the container's cgroup is the root.
        assert_eq!(limit(mounts, "0::/", &[("/cg/memory.max", "7")]), Some(7));
    }

    #[test]
    fn a_version_1_hierarchy_is_read_below_the_root_of_its_mount() {
        let mounts = "1 0 0:1 / /cg/unified rw - cgroup2 cgroup2 rw\n\
                      2 0 0:2 / /cg/cpu rw - cgroup cgroup rw,cpu\n\
                      3 0 0:3 /box /cg/memory rw - cgroup cgroup rw,memory";
        let groups = "4:memory:/box/a\n1:cpu:/\n0::/";
        let files = [
            ("/cg/memory/a/memory.limit_in_bytes", "9223372036854771712"),
            ("/cg/memory/memory.limit_in_bytes", "500"),
        ];
        assert_eq!(limit(mounts, groups, &files), Some(500));
    }
}
