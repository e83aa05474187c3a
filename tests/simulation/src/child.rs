//! Runs each simulation in a new process, because killed daemons leave threads and memory behind.
//!
//! The parent starts its own executable again in a scratch directory. The child reaches the same
//! call, finds its seed in the environment, and writes its outcome to a file.

use std::{
    env, fs, io,
    path::Path,
    process::{self, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

use crate::os;

const SEED_VARIABLE: &str = "WAXSEAL_SIMULATION_CHILD";
/// If set, the daemons log with this filter, and their logs are printed.
pub(crate) const LOG_VARIABLE: &str = "WAXSEAL_LOG";
const DEFAULT_FILTER: &str = "warn,openraft=error,openraft::replication=off,waxseal=info";
const OUTCOME_FILE: &str = "outcome";
/// A thread that doesn't block for this much real time is in a call that isn't simulated, or in an
/// endless loop. It's generous because simulations run at the lowest priority in CI.
const WATCHDOG_TIMEOUT: Duration = Duration::from_mins(5);
const STACK_BYTES: usize = 16 << 20;

/// How a simulation ended.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// What went wrong, if anything.
    pub failure: Option<String>,
    /// The hash of all TCP traffic, or 0 after a panic.
    pub traffic_hash: u64,
    /// The simulated time.
    pub elapsed: Duration,
    /// The real CPU time.
    pub cpu_time: Duration,
}

/// Runs a test in the simulator, with the seed in `WAXSEAL_SEED`. The default is 1, or a random
/// seed in a long run. This call must be the test's entire body.
///
/// # Errors
/// Returns the error from `test`, with the path of the hosts' files and logs.
pub fn simulate(test: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    run_if_child(|_| test());
    let is_chosen = waxseal_tests::long_run() || env::var_os("WAXSEAL_SEED").is_some();
    let seed = if is_chosen { waxseal_tests::seed()? } else { 1 };
    let dir = scratch_dir()?;
    let output = command(seed, dir.path())?.output()?;
    print!(
        "{}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
    match outcome(dir.path(), output.status).failure {
        None => Ok(()),
        Some(failure) => {
            let kept = dir.keep();
            bail!(
                "WAXSEAL_SEED={seed}: {failure}\nfiles and logs are in {}",
                kept.display()
            )
        }
    }
}

pub(crate) fn scratch_dir() -> io::Result<TempDir> {
    tempfile::Builder::new().prefix("wx-simulation.").tempdir()
}

/// Returns the command that starts a child. In a test binary, the child runs only the calling test.
pub(crate) fn command(seed: u64, dir: &Path) -> Result<Command> {
    if let Ok(filter) = env::var(LOG_VARIABLE) {
        filter
            .parse::<Targets>()
            .context("WAXSEAL_LOG must be a filter such as waxseal=debug")?;
    }
    // Unlike the executable's path, this link still works after a rebuild.
    let mut command = Command::new("/proc/self/exe");
    let test = thread::current()
        .name()
        .context("the thread must have the test's name")?
        .to_owned();
    command.args([
        &test,
        "--exact",
        "--include-ignored",
        "--nocapture",
        "--quiet",
    ]);
    command.current_dir(dir).stdin(Stdio::null()).env_clear();
    command
        .env(SEED_VARIABLE, seed.to_string())
        .env("HOME", os::ROOT);
    command.envs(env::vars_os().filter(|(name, _)| name == LOG_VARIABLE || name == "WAXSEAL_LONG"));
    Ok(command)
}

pub(crate) fn outcome(dir: &Path, status: process::ExitStatus) -> Outcome {
    let bytes = fs::read(dir.join(OUTCOME_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_else(|_| failed(format!("crash: {status}")))
}

/// In a child, runs the simulation and exits. In a parent, does nothing.
pub(crate) fn run_if_child(main: impl FnOnce(u64) -> Result<()> + Send + 'static) {
    let Some(seed) = env::var(SEED_VARIABLE)
        .ok()
        .and_then(|text| text.parse().ok())
    else {
        return;
    };
    std::panic::set_hook(Box::new(|panic| exit(failed(format!("panic: {panic}")))));
    let filter = env::var(LOG_VARIABLE).ok();
    prepare_process(filter.as_deref().unwrap_or(DEFAULT_FILTER)).expect("the child can be set up");
    // A new thread has no hash keys yet, so it gets them from the seed.
    let simulation = thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || {
            os::boot(seed, filter.is_some());
            exit(Outcome {
                failure: main(seed).err().map(|error| format!("{error:#}")),
                traffic_hash: os::traffic_hash(),
                elapsed: os::elapsed(),
                ..Outcome::default()
            })
        });
    simulation.expect("a thread can be created");
    loop {
        let before = os::switches();
        thread::sleep(WATCHDOG_TIMEOUT);
        if os::switches() == before {
            exit(failed(
                "hang: a thread is looping, or is in a call that isn't simulated".into(),
            ));
        }
    }
}

fn prepare_process(filter: &str) -> Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    waxseal_native::raise_open_files();
    waxseal_tests::assume_slow_checks();
    // Switching threads is much faster on one CPU.
    let mut cpus = rustix::thread::CpuSet::new();
    cpus.set(rustix::thread::sched_getcpu());
    rustix::thread::sched_setaffinity(None, &cpus)?;
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(io::stderr)
        .with_ansi(false);
    let filter: Targets = filter.parse()?;
    Ok(tracing_subscriber::registry()
        .with(filter)
        .with(lines)
        .try_init()?)
}

fn failed(failure: String) -> Outcome {
    Outcome {
        failure: Some(failure),
        ..Outcome::default()
    }
}

fn exit(mut outcome: Outcome) -> ! {
    os::leave();
    outcome.cpu_time = os::cpu_time();
    let json = serde_json::to_vec(&outcome).unwrap_or_default();
    process::exit(i32::from(fs::write(OUTCOME_FILE, json).is_err()))
}
