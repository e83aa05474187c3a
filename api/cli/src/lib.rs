//! The `waxseal` command, which includes the daemon, its command-line client, and a demo.
//!
//! Each subcommand has a module in `commands`. The logic is in other crates: `waxseal_daemon` runs
//! the daemon, `waxseal_native` runs the shim for each task, and the API handles the requests.
//!
//! This crate is a library so that tests can run the same command on a different [`Underlay`].

// `println!` and `eprintln!` panic if the output is full or closed. Use `output` instead.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod args;
mod commands;
mod console;
mod context;
mod daemon;
mod demo;
mod docker_only;
mod dry_run;
mod failure;
mod flags;
#[doc(hidden)]
pub mod fuzz;
mod input;
mod memory;
mod output;
mod point_in_time;
mod wait;

use std::{ffi::OsString, process::ExitCode, sync::Arc};

use clap::{ArgMatches, FromArgMatches};
use waxseal_ca::{Clock, SystemClock};
use waxseal_daemon::{Disk, OsDisk};

use crate::{
    args::{Args, Command},
    commands::{audit, backup, completions, manual, secret, service},
    failure::{Failure, runtime_failure},
};

pub use crate::{
    args::command,
    daemon::CONFIG_KEYS,
    memory::{MEMORY, Memory},
};

/// The daemon's system dependencies, such as the disk and clock. Only tests replace them.
#[derive(Debug)]
pub struct Underlay {
    /// Disk that stores the daemon's state.
    pub disk: Arc<dyn Disk>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Overrides this binary's feature level. Only for the test harness.
    pub danger_feature_level: Option<u32>,
}

impl Default for Underlay {
    /// Uses the real file system and clock.
    fn default() -> Underlay {
        Underlay {
            disk: Arc::new(OsDisk),
            clock: Arc::new(SystemClock),
            danger_feature_level: None,
        }
    }
}

/// Parses the process's arguments and runs the command. Only the daemon calls `underlay`.
pub fn main_on(underlay: fn() -> Underlay) -> ExitCode {
    // A task's shim must be single-threaded and have no open files, so handle it first.
    let line = Vec::from_iter(std::env::args_os());
    if line.get(1).is_some_and(|word| word == "shim") {
        return waxseal_native::shim_main();
    }
    match command().try_get_matches_from(&line) {
        Ok(matches) => run_matches(matches, &line, underlay),
        Err(error) => {
            output::report(&docker_only::redirect(&error).unwrap_or_else(|| error.exit()))
        }
    }
}

/// Runs a command `line` that [`command`] has parsed, for tests that don't start a process.
pub fn run_parsed(matches: ArgMatches, line: &[OsString]) -> ExitCode {
    run_matches(matches, line, Underlay::default)
}

fn run_matches(mut matches: ArgMatches, line: &[OsString], underlay: fn() -> Underlay) -> ExitCode {
    let is_dry_run = dry_run::is_requested(&matches);
    let args = Args::from_arg_matches_mut(&mut matches);
    let args = args.map_err(|error| Failure::usage(error.to_string()));
    match args.and_then(|args| run(args, is_dry_run, line, underlay)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => output::report(&failure),
    }
}

fn run(
    args: Args,
    is_dry_run: bool,
    line: &[OsString],
    underlay: fn() -> Underlay,
) -> Result<(), Failure> {
    // Clients also handle secrets and keys, but only the daemon fails if hardening doesn't work.
    let hardened = waxseal_mount::harden::harden_process();
    if let Command::Service(service::Command::Create(create)) = &args.command {
        create.check_host_is_intended(line)?;
    }
    match args.command {
        Command::Daemon(_) | Command::Demo(_) if args.context.is_some() => Err(Failure::usage(
            "--context can't be used with this command, because it starts its own daemon",
        )),
        Command::Daemon(daemon) => daemon::run(*daemon, args.hosts, underlay(), hardened),
        Command::Demo(demo) => demo::run(demo, &args.hosts),
        Command::Console(console) => block_on(console::run(console, args.context, args.hosts)),
        Command::Completions(shell) => completions::run(&shell, command()),
        Command::Manual(manual) => manual::run(&manual, command()),
        Command::Backup(backup::Command::Verify(verify)) => backup::verify::run(&verify),
        Command::Backup(backup::Command::Extract(extract)) => backup::extract::run(&extract),
        Command::Audit(audit::Command::Verify(verify)) => audit::verify::run(&verify),
        Command::Secret(secret::Command::Seal(seal)) if seal.has_key() => seal.run_offline(),
        command => block_on(async {
            let client = context::client(args.context, args.hosts, command.scope());
            let mut client = client.await?;
            if is_dry_run {
                client = client.with_dry_run();
            }
            wait::interruptible(Box::pin(command.run(client.clone()))).await?;
            dry_run::warn_about_coverage(&client).await;
            Ok(())
        }),
    }
}

fn block_on(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime
        .map_err(|error| runtime_failure(&error))?
        .block_on(work)
}
