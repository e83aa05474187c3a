//! `waxseal daemon`: turns flags and file into a configuration for the daemon library.

mod args;
mod engine;
mod file;
mod log;
mod notify;
mod reload;
mod settings;
mod signals;
mod threads;
mod unlock;

use std::{io, sync::Arc};

use tokio::sync::Notify;

use crate::{
    Underlay,
    failure::{Failure, chain, no_runtime},
    memory,
};

pub(crate) use args::Args;
pub use file::KEYS as CONFIG_KEYS;

/// Threads for disk syncs and file reads; syncs are batched, so few wait at once.
const MAX_BLOCKING_THREADS: usize = 32;

/// A manager of some thousand nodes needs more open files than this.
const MIN_OPEN_FILES: u64 = 8192;

/// Runs a daemon until it is stopped.
pub(crate) fn run(
    args: Args,
    hosts: Vec<String>,
    underlay: Underlay,
    hardened: io::Result<()>,
) -> Result<(), Failure> {
    hardened.map_err(|error| {
        Failure::refused(format!("the memory of this process could not be protected: {error}"))
            .hint("the kernel must allow prctl(PR_SET_DUMPABLE), RLIMIT_CORE and close_range (5.11 or newer)")
    })?;
    let clock = Arc::clone(&underlay.clock);
    let settings = settings::Settings::from_flags(&args, &hosts, underlay)?;
    if settings.is_only_checked {
        if let Some((_, files)) = &settings.daemon.tcp {
            let loaded = files.load(Arc::clone(&clock), settings.daemon.allow_tls12);
            loaded.map_err(|error| Failure::usage(chain(&error)))?;
        }
        return crate::output::line("the configuration is valid");
    }
    let (filter, log) = log::start(&settings.log)?;
    raise_open_files();
    memory::start_trimming();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cores)
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_name("waxseal")
        .on_thread_park(waxseal_autolock::scrub_registers)
        .enable_all()
        .build()
        .map_err(|error| no_runtime(&error))?;
    let stop = Arc::new(Notify::new());
    let reload = reload::Reload::start(reload::Configuration {
        args,
        hosts,
        keys: settings.keys,
        live: settings.live,
        filter,
    });
    signals::answer(signals::Daemon {
        reload: reload
            .map_err(|error| Failure::refused(format!("a thread could not be started: {error}")))?,
        report: Arc::clone(&settings.daemon.report),
        stop: Arc::clone(&stop),
        runtime: runtime.handle().clone(),
        log: log.queue(),
    })?;
    runtime.block_on(async {
        let (ready, stopped) = (Box::new(notify::ready), Box::pin(stop.notified()));
        let running = waxseal_daemon::run(settings.daemon, clock, ready, stopped);
        running.await.map_err(|error| {
            let failure = Failure::refused(chain(&error));
            match chain(&error).contains("ermission denied") {
                true => failure.hint("run as root, or give directories of your own with -H, --data-root and --exec-root"),
                false => failure,
            }
        })
    })
}

/// Raises the limit on open files, and with it on connections of nodes.
fn raise_open_files() {
    let files = waxseal_native::raise_open_files();
    if let Some(files) = files.filter(|files| *files < MIN_OPEN_FILES) {
        tracing::warn!(
            "this process may open {files} files at most, one for each node that it manages and some; \
             give it more (`ulimit -Hn`, LimitNOFILE= of its service) if there are many nodes"
        );
    }
}
