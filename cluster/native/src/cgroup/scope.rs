//! Creates a systemd scope for each task, so that its cgroups don't belong to the daemon's unit.
//!
//! A unit can only be restarted when its cgroup is empty, and systemd resets the cgroups below it.
//! So a task that outlives the daemon needs its own unit, which stops with its last process:
//!
//! | In `/sys/fs/cgroup/system.slice/` | Content |
//! |---|---|
//! | `waxseal-ID.scope/shim` | the shim, which the task's limits don't apply to |
//! | `waxseal-ID.scope/task` | the task |

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use waxseal_mount::{parent_of, processes};

use super::systemd::Systemd;
use crate::cgroup::{self, Limits};

/// Timeout for systemd to move a process after it has accepted the request.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of scans for processes that were created while others were being moved.
const MAX_ROUNDS: usize = 100;

/// Creates scopes and their cgroups.
#[derive(Debug, Clone)]
pub(crate) struct Scopes {
    systemd: Systemd,
    slice: PathBuf,
}

impl Scopes {
    /// Returns `Some` if systemd manages this host and the cgroup root has the required
    /// controllers. The slice isn't checked, because it only gets them once one of its units does.
    pub(crate) fn find(mount: &Path) -> Option<Self> {
        cgroup::check_controllers(mount).ok()?;
        let systemd = Systemd::find()?;
        let slice = mount.join("system.slice");
        Some(Self { systemd, slice })
    }

    fn scope(&self, task_id: &str) -> PathBuf {
        self.slice.join(unit(task_id))
    }

    pub(crate) fn shim(&self, task_id: &str) -> PathBuf {
        self.scope(task_id).join("shim")
    }

    pub(crate) fn task(&self, task_id: &str) -> PathBuf {
        self.scope(task_id).join("task")
    }

    /// Moves a shim into its task's scope and creates the task's cgroup with its limits. Reuses the
    /// scope and cgroups if they exist. Blocks until systemd responds.
    ///
    /// # Errors
    /// Fails if systemd or the kernel rejects the change.
    pub(crate) fn create(&self, task_id: &str, shim: u32, limits: &Limits) -> io::Result<()> {
        let scope = self.scope(task_id);
        if !scope.exists() {
            let description = format!("Waxseal task {task_id}");
            self.systemd
                .start_scope(&unit(task_id), &description, shim)?;
            wait_for(shim, &scope)?;
        }
        let own = self.shim(task_id);
        cgroup::create(&own)?;
        // Only a cgroup without processes can enable controllers for its children.
        cgroup::enter(&own, shim)?;
        cgroup::enable_controllers(&scope)?;
        let task = self.task(task_id);
        cgroup::create(&task)?;
        limits.write(&task)
    }

    /// Like [`Self::create`], but also moves the processes of a running task from whichever cgroup
    /// an earlier daemon put them in.
    pub(crate) fn adopt(&self, task_id: &str, shim: u32, limits: &Limits) -> io::Result<()> {
        self.create(task_id, shim, limits)?;
        let task = self.task(task_id);
        let mut moved = BTreeSet::new();
        for _ in 0..MAX_ROUNDS {
            let found: Vec<u32> = descendants(shim, &parents()?)
                .into_iter()
                .filter(|pid| !moved.contains(pid))
                .collect();
            if found.is_empty() {
                return Ok(());
            }
            for pid in found {
                match cgroup::enter(&task, pid) {
                    // The process has exited.
                    Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                    entered => entered?,
                }
                moved.insert(pid);
            }
        }
        let text = "the task creates processes faster than they can be moved";
        Err(io::Error::new(ErrorKind::TimedOut, text))
    }
}

/// Returns the unit name of a task's scope.
fn unit(task_id: &str) -> String {
    format!("waxseal-{task_id}.scope")
}

/// Waits until the process is in the scope, because systemd responds before it moves the process.
fn wait_for(pid: u32, scope: &Path) -> io::Result<()> {
    let deadline = Instant::now() + MOVE_TIMEOUT;
    let pid = pid.to_string();
    loop {
        let there = fs::read_to_string(scope.join("cgroup.procs")).unwrap_or_default();
        if there.lines().any(|line| line == pid) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let text = "systemd did not move the task's shim into its scope";
            return Err(io::Error::new(ErrorKind::TimedOut, text));
        }
        sleep(POLL_INTERVAL);
    }
}

/// Returns the parent of each process.
fn parents() -> io::Result<BTreeMap<u32, u32>> {
    let parent = |pid| Some((pid, parent_of(pid)?));
    Ok(processes()?.into_iter().filter_map(parent).collect())
}

fn descendants(of: u32, parents: &BTreeMap<u32, u32>) -> BTreeSet<u32> {
    let mut found = BTreeSet::new();
    let mut last = vec![of];
    while !last.is_empty() {
        let next = parents
            .iter()
            .filter(|(pid, parent)| last.contains(parent) && !found.contains(*pid));
        last = next.map(|(pid, _)| *pid).collect();
        found.extend(&last);
    }
    found
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::cgroup::systemd::tests::responding;

    const LIMITS: Limits = Limits {
        nano_cpus: Some(500_000_000),
        memory_bytes: Some(64 << 20),
        pids: None,
    };

    /// Sets up scopes under a directory that looks like a cgroup, and a fake systemd that creates
    /// one scope.
    fn scopes(dir: &Path, pid: u32) -> (Scopes, std::thread::JoinHandle<()>) {
        let slice = dir.join("system.slice");
        let scope = slice.join("waxseal-t1.scope");
        let (systemd, serving) = responding(dir, None, move |message| {
            let has = |part: &[u8]| message.windows(part.len()).any(|window| window == part);
            assert!(has(b"StartTransientUnit") && has(b"waxseal-t1.scope"));
            assert!(has(&pid.to_le_bytes()));
            fs::create_dir_all(&scope).unwrap();
            fs::write(scope.join("cgroup.procs"), format!("{pid}\n")).unwrap();
        });
        (Scopes { systemd, slice }, serving)
    }

    fn read(path: PathBuf) -> String {
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    #[test]
    fn a_shim_stays_in_its_cgroup_if_systemd_refuses() {
        let dir = tempfile::tempdir().unwrap();
        let (systemd, serving) = responding(dir.path(), Some("Access denied"), |_| {});
        let slice = dir.path().join("system.slice");
        let scopes = Scopes { systemd, slice };
        let refused = scopes.create("t1", 7, &LIMITS).unwrap_err();
        assert_eq!(refused.to_string(), "Access denied");
        assert!(!scopes.task("t1").exists());
        serving.join().unwrap();
    }

    #[test]
    fn the_limits_of_a_task_do_not_cover_its_shim() {
        let dir = tempfile::tempdir().unwrap();
        let (scopes, serving) = scopes(dir.path(), 7);
        scopes.create("t1", 7, &LIMITS).unwrap();
        serving.join().unwrap();
        let scope = scopes.scope("t1");
        assert_eq!(read(scope.join("shim/cgroup.procs")), "7");
        let on = read(scope.join("cgroup.subtree_control"));
        assert_eq!(on, "+cpu +memory +pids");
        assert_eq!(read(scope.join("task/memory.max")), "67108864");
        assert!(!scope.join("shim/memory.max").exists());
        // systemd isn't called again. The fake no longer responds on its socket.
        fs::remove_file(scope.join("task/memory.max")).unwrap();
        scopes.create("t1", 7, &LIMITS).unwrap();
        assert_eq!(read(scope.join("task/memory.max")), "67108864");
    }

    #[test]
    fn a_running_task_moves_with_all_its_processes() {
        // Simulate a shim and its task that an earlier daemon left in the daemon's own unit.
        let mut shim = Command::new("sh")
            .args(["-c", "sleep 60 & echo $!; wait"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        let mut output = io::BufReader::new(shim.stdout.take().unwrap());
        io::BufRead::read_line(&mut output, &mut line).unwrap();
        let child: u32 = line.trim().parse().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (scopes, serving) = scopes(dir.path(), shim.id());
        let adopted = scopes.adopt("t1", shim.id(), &LIMITS);
        let _ = waxseal_mount::signals::send(child.cast_signed(), libc::SIGKILL);
        shim.wait().unwrap();
        adopted.unwrap();
        serving.join().unwrap();
        let scope = scopes.scope("t1");
        assert_eq!(read(scope.join("task/cgroup.procs")), child.to_string());
        assert_eq!(read(scope.join("task/cpu.max")), "50000 100000");
    }

    #[test]
    fn descendants_include_grandchildren() {
        let parents = [(2, 1), (3, 2), (4, 3), (5, 1), (6, 9)].into();
        assert_eq!(descendants(2, &parents), [3, 4].into());
        assert!(descendants(7, &parents).is_empty());
    }
}
