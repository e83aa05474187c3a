//! Notifications for the service manager, if there is one.

use std::io;

use sd_notify::NotifyState;

/// Reports that the API is accepting requests.
pub(super) fn ready() {
    tracing::info!("ready");
    if let Err(error) = notify(&[NotifyState::Ready]) {
        tracing::warn!(%error, "failed to notify the service manager that the daemon is ready");
    }
}

/// Reports the shutdown. Errors are ignored because the service manager sees the process exit.
pub(super) fn stopping() {
    let _ = notify(&[NotifyState::Stopping]);
}

/// Reports a reload in progress while `read` runs. `systemctl reload` waits for it to finish.
pub(super) fn reloading(read: impl FnOnce()) {
    let begun =
        NotifyState::monotonic_usec_now().and_then(|now| notify(&[NotifyState::Reloading, now]));
    read();
    if let Err(error) = begun.and_then(|()| notify(&[NotifyState::Ready])) {
        tracing::debug!(%error, "failed to notify the service manager of the reload");
    }
}

fn notify(states: &[NotifyState<'_>]) -> io::Result<()> {
    if std::env::var_os("NOTIFY_SOCKET").is_some_and(|socket| !socket.is_empty()) {
        sd_notify::notify(states)
    } else {
        Ok(())
    }
}
