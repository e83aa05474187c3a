//! `waxseal daemon`: builds the daemon's configuration from flags and the configuration file.

mod access;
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

use std::{future::poll_fn, io, pin::pin, sync::Arc};

use tokio::sync::Notify;
use waxseal_autolock::scrub::scrub_registers;

use crate::{
    Underlay,
    failure::{Failure, chain, runtime_failure},
    memory,
};

pub(crate) use args::Args;
pub use file::KEYS as CONFIG_KEYS;

/// Thread limit for disk syncs and file reads. Syncs are batched, so few run concurrently.
const MAX_BLOCKING_THREADS: usize = 32;

/// Open file limit below which the daemon warns, because each connected node needs a file.
const MIN_OPEN_FILES: u64 = 8192;

/// Returns the configuration for a daemon that has this configuration file and no flags.
pub(crate) fn config_from(file: &[u8]) -> Result<waxseal_daemon::DaemonConfig, Failure> {
    let file = file::parse(file).map_err(Failure::usage)?;
    let settings = settings::Settings::merge(&Args::default(), &[], file, Underlay::default());
    Ok(settings?.daemon)
}

pub(crate) fn run(
    args: Args,
    hosts: Vec<String>,
    underlay: Underlay,
    hardened: io::Result<()>,
) -> Result<(), Failure> {
    hardened.map_err(|error| {
        Failure::refused(format!("failed to protect this process's memory: {error}")).hint(
            "the kernel must allow prctl(PR_SET_DUMPABLE), RLIMIT_CORE, and close_range (Linux \
             5.11 or later)",
        )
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
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    memory::limit_heaps(cores);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cores)
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_name("waxseal")
        .on_thread_start(scrub_registers)
        .on_thread_park(scrub_registers)
        // Stop idle threads in the blocking pool quickly, because their registers aren't scrubbed.
        // Such a thread may have been a worker thread that handled secrets.
        .thread_keep_alive(std::time::Duration::from_millis(500))
        .enable_all()
        .build()
        .map_err(|error| runtime_failure(&error))?;
    memory::start_trimming();
    let stop = Arc::new(Notify::new());
    let reload = reload::Reload::start(reload::Configuration {
        args,
        hosts,
        keys: settings.keys,
        live: settings.live,
        filter,
    });
    signals::handle(signals::SignalTargets {
        reload: reload
            .map_err(|error| Failure::refused(format!("failed to start a thread: {error}")))?,
        report: Arc::clone(&settings.daemon.report),
        stop: Arc::clone(&stop),
        runtime: runtime.handle().clone(),
        log: log.queue(),
    })?;
    runtime.block_on(async {
        let (ready, stopped) = (Box::new(notify::ready), Box::pin(stop.notified()));
        let mut running = pin!(waxseal_daemon::run(settings.daemon, clock, ready, stopped));
        // The runtime's hooks don't cover the main thread, which replays the log at startup.
        let running = poll_fn(|context| {
            let poll = running.as_mut().poll(context);
            scrub_registers();
            poll
        });
        running.await.map_err(|error| {
            let failure = Failure::refused(chain(&error));
            if chain(&error).contains("ermission denied") {
                failure.hint(
                    "run as root, or use -H, --data-root, and --exec-root to choose paths that \
                     you can write to",
                )
            } else {
                failure
            }
        })
    })
}

/// Raises the open file limit, which also limits the number of node connections.
fn raise_open_files() {
    let files = waxseal_native::raise_open_files();
    if let Some(files) = files.filter(|files| *files < MIN_OPEN_FILES) {
        tracing::warn!(
            "the open file limit is only {files}, and a manager needs one file per node plus a \
             few more; for a large cluster, raise the limit (`ulimit -Hn`, or LimitNOFILE= in the \
             systemd unit)"
        );
    }
}
