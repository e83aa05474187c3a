//! Checks free space on the file systems that the daemon and its engine write to.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::{
    fs::{Mode, OFlags, StatVfs, StatVfsMountFlags},
    io::Errno,
};
use waxseal_cluster::problem::{Cause, Problem};
use waxseal_raft_store::Disk;

/// With less free space than this, writing the Raft log or task output can fail at any time.
pub(super) const LOW_SPACE_BYTES: u64 = 16 << 20;
/// The exec root is usually a small tmpfs, and a task needs only a few small files there.
pub(super) const LOW_EXEC_SPACE_BYTES: u64 = 256 << 10;
/// A disk is filling up with less free space than this, but the limit is kept between 5% and 15% of
/// the disk's size. That suits both a small partition and a large volume.
const FILLING_BYTES: u64 = 5 << 30;
/// Minimum interval between checks of the engine's disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between write probes of a healthy disk, because each one updates its journal.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// A disk is reported if a check takes longer than this.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// The containerd image store, whose location the engine doesn't report. This directory exists only
/// if containerd has stored an image.
const CONTAINERD_ROOT: &str = "/var/lib/containerd/io.containerd.content.v1.content/blobs";

/// The checks that can hang, such as on an engine's volumes on a network file system.
#[derive(Default)]
pub(crate) struct SlowChecks {
    engine_space: Arc<BackgroundCheck>,
    writes: Arc<BackgroundCheck>,
}

impl SlowChecks {
    /// Returns the last result without waiting.
    pub(super) fn problem(
        &self,
        disk: &Arc<dyn Disk>,
        data_root: &Path,
        engine_root: Option<PathBuf>,
    ) -> Option<Problem> {
        // A simulated disk has no statistics, and its results must not depend on the real disk.
        if matches!(disk.statistics(data_root), Ok(None)) {
            return None;
        }
        let (disk, mut dirs) = (Arc::clone(disk), engine_dirs(engine_root));
        let space = move |dir: &Path| problem(&*disk, dir, LOW_SPACE_BYTES);
        let space = (self.engine_space).problem(CHECK_INTERVAL, dirs.clone(), space);
        dirs.push(data_root.to_owned());
        worst([space, self.writes.problem(PROBE_INTERVAL, dirs, probe)])
    }
}

fn engine_dirs(root: Option<PathBuf>) -> Vec<PathBuf> {
    let dirs = root.map(|path| vec![path.clone(), path.join("volumes"), CONTAINERD_ROOT.into()]);
    dirs.unwrap_or_default()
}

#[derive(Default)]
struct BackgroundCheck(Mutex<LastCheck>);

#[derive(Default)]
struct LastCheck {
    started: Option<Instant>,
    /// The directory that is being checked.
    running: Option<PathBuf>,
    problem: Option<Problem>,
}

impl BackgroundCheck {
    /// Returns the last result without waiting, and starts another check if one is due.
    fn problem(
        self: &Arc<Self>,
        healthy_interval: Duration,
        dirs: Vec<PathBuf>,
        check: impl Fn(&Path) -> Option<Problem> + Send + 'static,
    ) -> Option<Problem> {
        let first = dirs.first()?.clone();
        let mut last = self.0.lock();
        let age = last.started.map_or(Duration::MAX, |at| at.elapsed());
        if let Some(dir) = last.running.as_ref().filter(|_| age >= CHECK_TIMEOUT) {
            let text = format!("the disk for {} isn't responding", dir.display());
            return Some(Cause::LowDiskSpace.problem(text));
        }
        let interval = (last.problem.as_ref()).map_or(healthy_interval, |_| CHECK_INTERVAL);
        if last.running.is_none() && age >= interval {
            let this = Arc::clone(self);
            // Unlike a blocking task, a thread that hangs doesn't delay the daemon's shutdown.
            let spawned = thread::Builder::new().spawn(move || {
                let found = worst(dirs.iter().map(|dir| {
                    this.0.lock().running = Some(dir.clone());
                    check(dir)
                }));
                let mut last = this.0.lock();
                (last.running, last.problem) = (None, found);
            });
            (last.started, last.running) = (Some(Instant::now()), spawned.ok().map(|_| first));
        }
        last.problem.clone()
    }
}

/// Returns the first of the most serious problems, because the directories often share a disk.
pub(super) fn worst(problems: impl IntoIterator<Item = Option<Problem>>) -> Option<Problem> {
    let problems = problems.into_iter().flatten();
    problems.min_by_key(|problem| problem.cause != Cause::LowDiskSpace)
}

/// Returns a problem if the disk is filling up, full, read-only, or failing.
pub(super) fn problem(disk: &dyn Disk, dir: &Path, min_bytes: u64) -> Option<Problem> {
    let (cause, state) = match disk.statistics(dir) {
        Ok(statistics) => shortage(&statistics?, min_bytes)?,
        Err(error) => return failure(dir, &error),
    };
    Some(cause.problem(format!("the disk of {} is {state}", dir.display())))
}

/// Opens a file without a name. Since Linux 6.12, ext4 rejects writes after an error without
/// setting the read-only flag.
fn probe(dir: &Path) -> Option<Problem> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    probe_failure(dir, rustix::fs::open(dir, flags, Mode::RUSR).err()?)
}

/// Other errors don't show a fault. For example, NFS doesn't support the probe.
fn probe_failure(dir: &Path, error: Errno) -> Option<Problem> {
    failure(dir, &error.into()).filter(|_| matches!(error, Errno::ROFS | Errno::IO))
}

fn failure(dir: &Path, error: &io::Error) -> Option<Problem> {
    let is_fault = !matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::PermissionDenied
    );
    let text = format!("the disk of {} is failing: {error}", dir.display());
    is_fault.then(|| Cause::LowDiskSpace.problem(text))
}

/// Reserved blocks don't count as space, even for root. Tasks may run as other users, and ext4
/// keeps some of those blocks from everyone.
fn shortage(disk: &StatVfs, min_bytes: u64) -> Option<(Cause, String)> {
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        let text = "read-only, so tasks can't start".to_owned();
        return Some((Cause::LowDiskSpace, text));
    }
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let available = bytes(disk.f_bavail);
    let size = available.saturating_add(bytes(disk.f_blocks.saturating_sub(disk.f_bfree)));
    let full = |left: String| {
        let effect = "so task output may be lost and changes may fail";
        (
            Cause::LowDiskSpace,
            format!("full or almost full ({left} left), {effect}"),
        )
    };
    let filling = |left: String| (Cause::DiskFilling, format!("filling up ({left} left)"));
    // Some file systems don't count inodes, and report 0 of 0.
    Some(if available < min_bytes {
        full(format!("{} KiB", available >> 10))
    } else if disk.f_files > 0 && disk.f_ffree == 0 {
        full("no inodes".to_owned())
    } else if available < FILLING_BYTES.clamp(size / 20, size / 20 * 3) {
        filling(format!("{} of {} MiB", available >> 20, size >> 20))
    } else if disk.f_ffree < disk.f_files / 20 {
        filling(format!("{} of {} inodes", disk.f_ffree, disk.f_files))
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use rustix::fs::statvfs;
    use waxseal_raft_store::OsDisk;

    use super::*;

    #[test]
    fn an_engine_disk_that_is_full_or_hangs_is_reported() {
        let (checks, real) = (SlowChecks::default(), Arc::new(OsDisk) as Arc<dyn Disk>);
        // This file system has no free blocks.
        let found = || checks.problem(&real, Path::new("/proc"), Some("/proc".into()));
        assert_eq!(found(), None);
        while Arc::strong_count(&checks.engine_space) > 1 {
            thread::yield_now();
        }
        assert!(found().unwrap().text.contains("the disk of /proc is"));
        let hanging = BackgroundCheck(Mutex::new(LastCheck {
            started: Some(Instant::now() - CHECK_TIMEOUT),
            running: Some(CONTAINERD_ROOT.into()),
            problem: None,
        }));
        let dirs = engine_dirs(Some("/srv/docker".into()));
        assert!(dirs.contains(&CONTAINERD_ROOT.into()));
        let found = Arc::new(hanging).problem(CHECK_INTERVAL, dirs, |_| None);
        assert!(found.unwrap().text.contains("blobs isn't responding"));
    }

    #[test]
    fn a_disk_that_fails_is_reported_but_a_missing_directory_is_not() {
        let check = |dir| problem(&OsDisk, Path::new(dir), 0);
        assert_eq!(check("/proc/missing"), None);
        assert!(check("/dev/null/x").unwrap().text.contains("is failing"));
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(probe(dir.path()), None);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        for error in [Errno::ROFS, Errno::IO] {
            assert!(probe_failure(dir.path(), error).is_some());
        }
        for error in [Errno::ACCESS, Errno::OPNOTSUPP, Errno::NOSPC] {
            assert_eq!(probe_failure(dir.path(), error), None);
        }
    }

    /// Returns the problem of a disk with these sizes in MiB, and this percentage of free inodes.
    fn check(size: u64, free: u64, available: u64, inodes: u64) -> Option<(Cause, String)> {
        let mut disk = statvfs("/").unwrap();
        (disk.f_flag, disk.f_frsize) = (StatVfsMountFlags::empty(), 1 << 20);
        (disk.f_blocks, disk.f_bfree, disk.f_bavail) = (size, free, available);
        (disk.f_files, disk.f_ffree) = (100, inodes);
        shortage(&disk, LOW_SPACE_BYTES)
    }

    #[test]
    fn a_full_ext4_disk_is_reported_despite_its_reserved_blocks() {
        for reserved in [16, 116] {
            let (code, text) = check(2000, reserved, 0, 50).unwrap();
            assert_eq!(code, Cause::LowDiskSpace);
            assert!(text.contains("(0 KiB left)"), "{text}");
        }
        let (_, text) = check(2000, 1000, 1000, 0).unwrap();
        assert!(text.contains("no inodes left"), "{text}");
    }

    #[test]
    fn a_disk_is_reported_well_before_it_is_full() {
        for (size, enough, little) in [
            (2000, 310, 290),
            (50_000, 5200, 5000),
            (1_000_000, 51_000, 49_000),
        ] {
            assert_eq!(check(size, enough, enough, 50), None);
            let (code, _) = check(size, little, little, 50).unwrap();
            assert_eq!(code, Cause::DiskFilling);
        }
        assert_eq!(check(2000, 1000, 1000, 4).unwrap().0, Cause::DiskFilling);
    }

    #[test]
    fn a_filling_disk_does_not_hide_a_full_one() {
        let codes = [Cause::DiskFilling, Cause::LowDiskSpace];
        assert_eq!(
            worst(codes.map(|code| Some(code.problem(""))))
                .unwrap()
                .cause,
            Cause::LowDiskSpace
        );
    }
}
