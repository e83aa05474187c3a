//! Tests that a reload signal reaches every program that expects it, and no other program.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead, BufReader, Lines};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};

use waxseal_mount::{RunningProcess, signals};

const PRELUDE: &str = "
import ctypes, os, signal, subprocess, sys, threading, time
from signal import SIGHUP, SIGTERM
ctypes.CDLL(None).prctl(1, signal.SIGKILL) # PR_SET_PDEATHSIG, as an init starts a new process group
def block(*signals): signal.pthread_sigmask(signal.SIG_BLOCK, signals)
def ready(): print('ready', flush=True)
def reloaded(*_): print('reloaded', flush=True)
";

/// Python programs that print `reloaded` when they get SIGHUP.
const HANDLER: &str = "signal.signal(SIGHUP, reloaded); ready(); time.sleep(60)";
const SIGWAIT: &str = "block(SIGHUP); ready(); signal.sigwait([SIGHUP]); reloaded()";
const SIGNALFD: &str = "block(*signal.valid_signals())
fd = ctypes.CDLL(None).signalfd(-1, ctypes.byref(ctypes.c_uint64(1)), 0)
ready(); os.read(fd, 128); reloaded()";
const WAITING_THREAD: &str = "block(*signal.valid_signals())
threading.Thread(target=lambda: reloaded(signal.sigwait([SIGHUP]))).start()
ready(); time.sleep(60)";
const POLLING: &str = "block(SIGHUP); ready()
while SIGHUP not in signal.sigpending(): time.sleep(0.05)
reloaded()";

/// Python programs that SIGHUP would kill.
const PLAIN: &str = "ready(); time.sleep(60)";
const WAITS_FOR_ANOTHER: &str = "block(SIGTERM); ready(); signal.sigwait([SIGTERM])";
const BLOCKS_IN_ONE_THREAD: &str = "
threading.Thread(target=lambda: (block(SIGHUP), ready(), signal.sigwait([SIGHUP]))).start()
time.sleep(60)";

struct Program {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Program {
    fn start(command: &mut Command) -> Self {
        let command = command.process_group(0).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
        assert_eq!(output.next().unwrap().unwrap(), "ready");
        Self { child, output }
    }

    fn python(code: &str) -> Self {
        Self::start(Command::new("python3").args(["-c", &format!("{PRELUDE}{code}")]))
    }

    /// Runs Python code under tini, which is started with the program name `name`.
    fn under_init(name: &str, code: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let init = dir.path().join(name);
        std::os::unix::fs::symlink("/usr/bin/tini-static", &init).unwrap();
        Self::start(Command::new(init).args([
            "-s",
            "--",
            "python3",
            "-c",
            &format!("{PRELUDE}{code}"),
        ]))
    }

    fn signal(&self) -> bool {
        let process = RunningProcess::open(self.child.id()).unwrap();
        process.signal_if_handled(libc::SIGHUP).unwrap()
    }

    fn reloads(&mut self) -> bool {
        self.signal() && self.output.next().unwrap().unwrap() == "reloaded"
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = signals::send(-self.child.id().cast_signed(), libc::SIGKILL);
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "needs python3; run tests/run"]
fn programs_that_expect_the_signal_get_it() {
    for code in [HANDLER, SIGWAIT, SIGNALFD, WAITING_THREAD, POLLING] {
        assert!(Program::python(code).reloads(), "{code}");
    }
}

#[test]
#[ignore = "needs python3; run tests/run"]
fn programs_that_the_signal_would_end_do_not_get_it() {
    for code in [PLAIN, WAITS_FOR_ANOTHER, BLOCKS_IN_ONE_THREAD] {
        assert!(!Program::python(code).signal(), "{code}");
    }
}

#[test]
#[ignore = "needs python3 and tini; run tests/run"]
fn the_program_below_an_init_decides() {
    for name in ["tini-static", "dumb-init", "renamed"] {
        assert!(Program::under_init(name, HANDLER).reloads(), "{name}");
        assert!(Program::under_init(name, SIGWAIT).reloads(), "{name}");
        assert!(!Program::under_init(name, PLAIN).signal(), "{name}");
    }
}

#[test]
#[ignore = "needs python3; run tests/run"]
fn a_process_that_has_ended_is_an_error() {
    let program = Program::python(HANDLER);
    let process = RunningProcess::open(program.child.id()).unwrap();
    assert!(RunningProcess::open_started(program.child.id(), 1).is_err());
    drop(program);
    assert!(!process.is_alive());
    assert!(process.signal_if_handled(libc::SIGHUP).is_err());
}
