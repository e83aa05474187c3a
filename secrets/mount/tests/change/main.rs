//! Tests changing the files of running processes. Starting those processes requires a fork from a
//! single-threaded process, so this binary has its own `main`.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod containers;
mod readers;
mod untrusted;

use std::path::{Path, PathBuf};
use std::process::{ExitCode, exit};
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{assert_matches, fs};

use waxseal_mount::{
    ChangeError, FileOrigin, Forked, NewContent, RunningProcess, TaskFile, View, change_files,
    child_status, fork, signals,
};
use waxseal_test_runner::Runner;

/// A test case: its name, the task's code, and the test's code. The task gets an empty directory
/// and calls [`ready`] when the test can start. It keeps running until the test ends.
type Case = (&'static str, fn(&Path), fn(&Task));

struct Task {
    process: RunningProcess,
    pid: u32,
    dir: PathBuf,
}

impl Task {
    /// Returns the path at which this process can reach a file in the task's view.
    fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = self.dir.join(path);
        format!("/proc/{}/root{}", self.pid, path.display()).into()
    }

    fn read(&self, path: impl AsRef<Path>) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    fn copy(&self, path: &str) -> Result<Vec<u8>, ChangeError> {
        waxseal_mount::read_file(&self.process, &self.dir.join(path)).map(|data| data.to_vec())
    }

    fn refuses_to_copy(&self, path: &str) {
        let error = self.copy(path).unwrap_err();
        assert_matches!(error, ChangeError::OtherFile { .. });
    }

    /// Changes files, given as (name, content) pairs. The name is also the relative path.
    fn change(&self, files_of: FileOrigin, files: &[(&str, &str)]) -> Result<bool, ChangeError> {
        let files = files.iter().map(|(name, data)| NewContent {
            path: self.dir.join(name),
            name: (*name).to_owned(),
            data: data.as_bytes().to_vec().into(),
        });
        change_files(
            &self.process,
            files_of,
            &files.collect::<Vec<_>>(),
            &waxseal_mount::ReadTracker::default(),
        )
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().collect();
    if let [_, role, pid] = &arguments[..]
        && role == readers::WRITER
    {
        readers::write_until_killed(&RunningProcess::open(pid.parse().unwrap()).unwrap());
    }
    if arguments
        .get(1)
        .is_some_and(|role| role == containers::USER_NAMESPACE)
    {
        return u8::from(!containers::change_other_users_file()).into();
    }
    let mut runner = Runner::from_args();
    for (name, task, test) in [readers::CASES, untrusted::CASES, containers::CASES].concat() {
        runner.test(name, Some("needs root; run tests/run"), || {
            assert!(
                rustix::process::geteuid().is_root(),
                "run this test as root"
            );
            run(task, test)
        });
    }
    runner.finish()
}

/// Runs `task` in a new process and `test` in this one. Both must succeed.
fn run(task: fn(&Path), test: fn(&Task)) -> bool {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().canonicalize().unwrap();
    let done = dir.join("done");
    let pid = match fork(false).unwrap() {
        Forked::Child => {
            let ran = std::panic::catch_unwind(|| {
                task(&dir);
                until(|| done.exists());
            });
            exit(i32::from(ran.is_err()));
        }
        Forked::Parent(pid) => pid,
    };
    // The test's thread exits before the next fork.
    let testing = std::thread::spawn(move || {
        until(|| dir.join("ready").exists());
        let process = RunningProcess::open(pid).unwrap();
        test(&Task { process, pid, dir });
    });
    let tested = testing.join().is_ok();
    fs::write(done, "").unwrap();
    if !tested {
        let _ = signals::send(pid.cast_signed(), libc::SIGKILL);
    }
    loop {
        if let Some((_, status)) = child_status(Some(pid)).unwrap() {
            return tested && status.exit_status() == Some(0);
        }
        sleep(Duration::from_millis(2));
    }
}

fn ready(dir: &Path) {
    fs::write(dir.join("ready"), "").unwrap();
}

fn until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_mins(2);
    while !condition() {
        assert!(Instant::now() < deadline, "waited too long");
        sleep(Duration::from_millis(2));
    }
}

/// Gives this process the file system view of a native task with these files.
fn become_native_task(paths: &[PathBuf], data: &[u8]) {
    let files = paths.iter().map(|path| TaskFile {
        path: path.clone(),
        uid: 0,
        gid: 0,
        mode: 0o400,
        data: data.to_vec().into(),
    });
    let mut view = View::enter().unwrap();
    drop(view.files(&files.collect::<Vec<_>>()).unwrap());
}
