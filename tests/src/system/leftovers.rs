//! Finds and removes processes and mounts left in a scratch directory.

use std::{fs, path::Path};

use anyhow::Result;
use rustix::{
    mount::{UnmountFlags, unmount},
    process::{Pid, Signal, kill_process},
};

/// Returns the mount points at or below `dir` that this process can see, newest first.
///
/// # Errors
/// Fails if the mount table can't be read.
pub fn mounts_below(dir: &Path) -> Result<Vec<String>> {
    let table = fs::read_to_string("/proc/self/mounts")?;
    let points = table.lines().filter_map(|line| line.split(' ').nth(1));
    let mut points: Vec<String> = points
        .filter(|point| Path::new(point).starts_with(dir))
        .map(str::to_owned)
        .collect();
    points.reverse();
    Ok(points)
}

/// Returns the processes that have `dir` in their command line, or their working directory in it.
///
/// # Errors
/// Fails if /proc can't be read.
pub fn processes_below(dir: &Path) -> Result<Vec<(u32, String)>> {
    let text = dir.to_string_lossy();
    processes(|proc, words| {
        let is_inside =
            |link: &&str| fs::read_link(proc.join(link)).is_ok_and(|path| path.starts_with(dir));
        words.contains(&*text) || ["cwd", "root"].iter().any(is_inside)
    })
}

/// Returns the children of a process.
pub(crate) fn children(parent: u32) -> Result<Vec<(u32, String)>> {
    processes(|proc, _| parent_if_alive(proc) == Some(parent))
}

/// Returns true if the process exists and isn't a zombie.
pub(crate) fn is_alive(pid: u32) -> bool {
    parent_if_alive(Path::new(&format!("/proc/{pid}"))).is_some()
}

/// Returns the PID and command line of each live process that `matches` accepts, except this one.
fn processes(matches: impl Fn(&Path, &str) -> bool) -> Result<Vec<(u32, String)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else {
            continue;
        };
        let words = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let words = String::from_utf8_lossy(&words).replace('\0', " ");
        if pid != std::process::id() && matches(&entry.path(), &words) && is_alive(pid) {
            found.push((pid, words));
        }
    }
    Ok(found)
}

fn parent_if_alive(proc: &Path) -> Option<u32> {
    let stat = fs::read(proc.join("stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let (state, parent) = (fields.next()?, fields.next()?);
    parent.parse().ok().filter(|_| !matches!(state, "Z" | "X"))
}

/// Kills all processes still running under `dir`, and unmounts anything still mounted there.
pub fn clear(dir: &Path) {
    for _ in 0..20 {
        let running = processes_below(dir).unwrap_or_default();
        for (pid, _) in &running {
            if let Some(pid) = i32::try_from(*pid).ok().and_then(Pid::from_raw) {
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        let mounted = mounts_below(dir).unwrap_or_default();
        for point in &mounted {
            let _ = unmount(point.as_str(), UnmountFlags::DETACH);
        }
        if running.is_empty() && mounted.is_empty() {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}
