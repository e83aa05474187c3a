//! Turns Ctrl-C into an error, so that each run removes its scratch directory.

use std::{
    io,
    os::unix::process::ExitStatusExt,
    process::ExitStatus,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use tokio::{
    runtime,
    signal::unix::{SignalKind, signal},
};

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// The user pressed Ctrl-C.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub struct Interrupted;

/// Makes Ctrl-C end all runs with [`Interrupted`], instead of killing this process.
///
/// # Errors
/// Fails if the signal handler can't be installed.
pub fn stop_on_ctrl_c() -> io::Result<()> {
    let runtime = runtime::Builder::new_current_thread().enable_io().build()?;
    let mut interrupts = runtime.block_on(async { signal(SignalKind::interrupt()) })?;
    thread::Builder::new().spawn(move || {
        runtime.block_on(interrupts.recv());
        IS_INTERRUPTED.store(true, Ordering::Relaxed);
    })?;
    Ok(())
}

/// The terminal also signals the children, and one can exit before the flag is set.
pub(super) fn check(child: ExitStatus) -> Result<(), Interrupted> {
    if child.signal() == Some(libc::SIGINT) || IS_INTERRUPTED.load(Ordering::Relaxed) {
        return Err(Interrupted);
    }
    Ok(())
}
