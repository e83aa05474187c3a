//! Signal handling for the daemon.
//!
//! Signals are handled on a dedicated thread, so a hung daemon can still log a report and be
//! stopped.

use std::{io, ops::RangeInclusive, sync::Arc, thread};

use tokio::{
    runtime::Handle,
    signal::unix::{Signal, SignalKind, signal},
    sync::Notify,
};

use super::{log::LogQueue, notify, reload::Reload, threads};
use crate::failure::Failure;

/// Number of stop signals that forces an immediate exit, as in dockerd.
const FORCED_STOP_SIGNALS: u32 = 3;

/// Signals that are ignored because they would otherwise terminate the process. The kernel never
/// sends SIGSTKFLT. Exceeding the file size limit (SIGXFSZ) also fails the system call, so that
/// error is still reported.
const IGNORED: [i32; 9] = [
    libc::SIGUSR2,
    libc::SIGALRM,
    libc::SIGVTALRM,
    libc::SIGPROF,
    libc::SIGIO,
    libc::SIGPWR,
    libc::SIGSTKFLT,
    libc::SIGXCPU,
    libc::SIGXFSZ,
];

/// The parts of the daemon that signals act on.
pub(super) struct SignalTargets {
    /// Triggered by SIGHUP.
    pub(super) reload: Reload,
    /// Notified when the daemon should log its state.
    pub(super) report: Arc<Notify>,
    /// Notified when the daemon should stop.
    pub(super) stop: Arc<Notify>,
    pub(super) runtime: Handle,
    /// The log queue, which must be flushed before the process exits.
    pub(super) log: LogQueue,
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
    quit: Signal,
    hangup: Signal,
    report: Signal,
}

/// Installs the signal handlers. Until this is called, most signals terminate the process.
pub(super) fn handle(daemon: SignalTargets) -> Result<(), Failure> {
    let refused =
        |error: io::Error| Failure::refused(format!("failed to install signal handlers: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .map_err(refused)?;
    let signals = {
        let _context = runtime.enter();
        Signals::catch().map_err(refused)?
    };
    let thread = thread::Builder::new().name("signals".to_owned());
    let handling = move || runtime.block_on(signals.handle(daemon));
    thread.spawn(handling).map(drop).map_err(refused)
}

/// Returns the real-time signals, except the two that libc reserves. They are ignored, as in
/// dockerd.
fn real_time() -> RangeInclusive<i32> {
    libc::SIGRTMIN()..=libc::SIGRTMAX()
}

impl Signals {
    fn catch() -> io::Result<Signals> {
        // With `stty tostop`, a terminal suspends a background process that writes to it. That
        // would suspend a manager at its next log line.
        waxseal_mount::signals::ignore(libc::SIGTTOU)?;
        for number in IGNORED.into_iter().chain(real_time()) {
            // The handler stays installed after the listener is dropped, so the signal is ignored.
            drop(signal(SignalKind::from_raw(number))?);
        }
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            quit: signal(SignalKind::quit())?,
            hangup: signal(SignalKind::hangup())?,
            report: signal(SignalKind::user_defined1())?,
        })
    }

    async fn handle(mut self, daemon: SignalTargets) {
        let mut stops = 0;
        loop {
            let (name, number) = tokio::select! {
                _ = self.terminate.recv() => ("SIGTERM", libc::SIGTERM),
                _ = self.interrupt.recv() => ("SIGINT", libc::SIGINT),
                _ = self.quit.recv() => {
                    threads::report(&daemon.runtime);
                    tracing::error!("received SIGQUIT, exiting immediately");
                    daemon.log.finish();
                    std::process::exit(128 + libc::SIGQUIT);
                }
                _ = self.hangup.recv() => {
                    daemon.reload.ask();
                    continue;
                }
                _ = self.report.recv() => {
                    threads::report(&daemon.runtime);
                    daemon.report.notify_one();
                    continue;
                }
            };
            stops += 1;
            if stops == FORCED_STOP_SIGNALS {
                tracing::warn!("received {stops} stop signals, exiting immediately");
                daemon.log.finish();
                std::process::exit(128 + number);
            }
            match stops {
                1 => tracing::info!("received {name}, shutting down"),
                _ => tracing::info!(
                    "already shutting down; one more signal forces an immediate exit"
                ),
            }
            notify::stopping();
            daemon.stop.notify_one();
        }
    }
}
