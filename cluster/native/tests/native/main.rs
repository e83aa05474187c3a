//! Tests native tasks on this machine in three settings: as root, as an unprivileged user in a user
//! namespace, and as that user when the kernel doesn't allow mounting a new `/proc`.
//!
//! The test binary also acts as the shim, as a daemon that gets killed, and as another user's
//! process, so it has its own `main`. Command-line arguments select cases by name.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod basics;
mod covers;
mod lifetime;
mod secrecy;
mod support;

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use support::{Case, Setting};
use waxseal_test_runner::Runner;

/// Debian's `nobody`.
const UNPRIVILEGED: u32 = 65534;

/// Makes this binary run the test that the next argument names.
const RUN_TEST: &str = "--run-test";

/// The settings in which each case runs, and why `cargo test` skips them.
const SETTINGS: [(Setting, &str); 3] = [
    (
        Setting {
            root: true,
            covered: false,
        },
        "needs root; run tests/run",
    ),
    (
        Setting {
            root: false,
            covered: false,
        },
        "needs user namespaces; run tests/run",
    ),
    (
        Setting {
            root: false,
            covered: true,
        },
        "needs root and user namespaces; run tests/run",
    ),
];

struct Test {
    name: String,
    case: Case,
    setting: Setting,
    ignore: &'static str,
}

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some("shim") => return waxseal_native::shim_main(),
        Some(lifetime::DAEMON) => return lifetime::daemon_that_dies(&arguments[1..]),
        Some(covers::CONNECT) => return covers::connect(&arguments[1..]),
        Some(secrecy::OTHER_USER) => return secrecy::read_processes(&arguments[1..]),
        Some(RUN_TEST) => return run(&arguments[1]),
        _ => {}
    }
    let mut runner = Runner::from_args();
    for test in tests() {
        runner.test(&test.name, Some(test.ignore), || run_in_child(&test));
    }
    runner.finish()
}

/// Returns each case in every setting that it applies to.
fn tests() -> Vec<Test> {
    let cases = [
        basics::CASES,
        covers::CASES,
        secrecy::CASES,
        lifetime::CASES,
    ]
    .concat();
    let mut tests = Vec::new();
    for (setting, ignore) in SETTINGS {
        let fitting = cases.iter().filter(|(_, case)| case.fits(setting));
        tests.extend(fitting.map(|(name, case)| Test {
            name: format!("{setting}::{name}"),
            case: *case,
            setting,
            ignore,
        }));
    }
    tests
}

/// Runs a test in this process.
fn run(name: &str) -> ExitCode {
    let test = tests().into_iter().find(|test| test.name == name).unwrap();
    let is_root = rustix::process::geteuid().is_root();
    assert_eq!(is_root, test.setting.root, "run this test as root");
    // Harden the process as the daemon does, because the executor must work under hardening.
    waxseal_mount::harden::harden_process().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    let outcome = runtime.block_on(runtime.spawn((test.case.run)(test.setting)));
    ExitCode::from(u8::from(outcome.is_err()))
}

/// Runs this binary again in the test's setting.
fn run_in_child(test: &Test) -> bool {
    let mut again = Command::new("/proc/self/exe");
    if test.setting.covered {
        // Mount a tmpfs over part of /proc in a separate mount namespace, as containers do.
        let script = "mount -t tmpfs none /proc/fs && exec setpriv \"$@\"";
        let id = UNPRIVILEGED.to_string();
        again = Command::new("unshare");
        again.args([
            "--mount", "sh", "-c", script, "sh", "--reuid", &id, "--regid", &id,
        ]);
        again
            .args(["--clear-groups", "--"])
            .arg(std::env::current_exe().unwrap());
    } else if !test.setting.root && rustix::process::geteuid().is_root() {
        again.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
    }
    again.args([RUN_TEST, &test.name]).current_dir("/");
    again.status().is_ok_and(|status| status.success())
}
