//! Tests native tasks on this machine: as root, again without root in a user namespace, and there
//! again where the kernel refuses a new `/proc`.
//!
//! The binary is also the shim, a daemon that is killed and another user's process, so it has its
//! own `main`. Arguments on the command line select cases by name.

#![expect(clippy::unwrap_used, reason = "a test")]

mod basics;
mod covers;
mod lifetime;
mod secrecy;
mod support;

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Instant;

use support::{Case, Setting};

/// Debian's `nobody`.
const UNPRIVILEGED: u32 = 65534;

const AGAIN: &str = "--again-as-user";
const COVERED: &str = "--with-proc-covered";

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some("shim") => return waxseal_native::shim_main(),
        Some(lifetime::DAEMON) => return lifetime::daemon_that_dies(&arguments[1..]),
        Some(covers::CONNECT) => return covers::connect(&arguments[1..]),
        Some(secrecy::OTHER_USER) => return secrecy::read_processes(&arguments[1..]),
        _ => {}
    }
    // Like a daemon; the executor must work with it.
    waxseal_mount::harden::harden_process().unwrap();
    let words: Vec<_> = arguments
        .iter()
        .filter(|word| !word.starts_with('-'))
        .cloned()
        .collect();
    let covered = arguments.iter().any(|word| word == COVERED);
    let again = covered || arguments.iter().any(|word| word == AGAIN);
    let setting = Setting {
        root: rustix::process::geteuid().is_root(),
        covered,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut failed = runtime.block_on(run(setting, &words));
    drop(runtime);
    if setting.root && !again {
        failed += usize::from(!as_user(&words, AGAIN, None));
        // Mounts a tmpfs over a part of /proc in a separate mount namespace, as containers have it.
        failed += usize::from(!as_user(&words, COVERED, Some("/proc/fs")));
    }
    if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

async fn run(setting: Setting, words: &[String]) -> usize {
    let chosen = [
        basics::CASES,
        covers::CASES,
        secrecy::CASES,
        lifetime::CASES,
    ]
    .concat();
    let chosen = chosen
        .into_iter()
        .filter(|(name, _)| words.is_empty() || words.iter().any(|word| name.contains(word)));
    let mut failed = 0;
    for (name, case) in chosen {
        if !case.fits(setting) {
            println!("{setting}: {name}: ignored (needs root or a PID namespace)");
            continue;
        }
        let began = Instant::now();
        let Case { run, .. } = case;
        let passed = tokio::spawn(run(setting)).await.is_ok();
        let verdict = if passed { "ok" } else { "FAILED" };
        println!(
            "{setting}: {name}: {verdict} ({} ms)",
            began.elapsed().as_millis()
        );
        failed += usize::from(!passed);
    }
    failed
}

/// Runs this binary again as an unprivileged user.
fn as_user(words: &[String], how: &str, cover: Option<&str>) -> bool {
    let id = UNPRIVILEGED.to_string();
    let mut again = match cover {
        None => {
            let mut again = Command::new("/proc/self/exe");
            again.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
            again
        }
        Some(path) => {
            let script = format!("mount -t tmpfs none {path} && exec setpriv \"$@\"");
            let mut again = Command::new("unshare");
            again.args([
                "--mount", "sh", "-c", &script, "sh", "--reuid", &id, "--regid", &id,
            ]);
            again
                .args(["--clear-groups", "--"])
                .arg(std::env::current_exe().unwrap());
            again
        }
    };
    again.arg(how).args(words).current_dir("/");
    again.status().is_ok_and(|status| status.success())
}
