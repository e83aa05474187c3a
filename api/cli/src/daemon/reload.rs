//! Reloads the configuration of a running daemon.

use std::{
    collections::BTreeSet,
    io,
    sync::mpsc::{SyncSender, sync_channel},
    thread,
};

use serde_json::{Map, Value};
use tokio::sync::watch;
use waxseal_daemon::LiveConfig;

use super::notify;
use super::{
    args::Args,
    log::{Filter, TARGET},
    settings::Settings,
};
use crate::{Underlay, failure::Failure};

/// Configuration keys that take effect without a restart.
const RELOADABLE_KEYS: [&str; 14] = [
    "debug",
    "log-level",
    "labels",
    "node-generic-resources",
    "native-tasks",
    "metrics-addr",
    "shutdown-timeout",
    "insecure-registries",
    "registry-mirrors",
    "unlock-key-file",
    "unlock-key-command",
    "unlock-key-save-command",
    "secret-commands",
    "secret-command-user",
];

/// The startup configuration, and the handles for applying changes to it.
pub(super) struct Configuration {
    pub(super) args: Args,
    pub(super) hosts: Vec<String>,
    /// The file's keys and values as of the last reload.
    pub(super) keys: Map<String, Value>,
    pub(super) live: watch::Sender<LiveConfig>,
    pub(super) filter: Filter,
}

/// Runs reloads on a separate thread, so that a hung network file system blocks nothing else.
pub(super) struct Reload(SyncSender<()>);

impl Reload {
    /// Starts the reload thread.
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub(super) fn start(mut configuration: Configuration) -> io::Result<Reload> {
        Reload::spawn_with(move || notify::reloading(|| configuration.reload_file()))
    }

    fn spawn_with(mut read: impl FnMut() + Send + 'static) -> io::Result<Reload> {
        let (ask, asked) = sync_channel(1);
        let reading = move || asked.iter().for_each(|()| read());
        thread::Builder::new()
            .name("reload".to_owned())
            .spawn(reading)?;
        Ok(Reload(ask))
    }

    /// Requests a reload. Requests that arrive during a reload are coalesced into one more reload.
    pub(super) fn ask(&self) {
        let _one_waits_already = self.0.try_send(());
    }
}

impl Configuration {
    /// Applies changes from the file. If the file is invalid, nothing changes.
    pub(super) fn reload_file(&mut self) {
        if let Err(failure) = self.try_read() {
            let hint = failure
                .hint
                .as_deref()
                .unwrap_or("fix the configuration and send SIGHUP again");
            tracing::error!(
                "failed to reload the configuration: {}; {hint}",
                failure.message
            );
        }
    }

    fn try_read(&mut self) -> Result<(), Failure> {
        let settings = Settings::from_flags(&self.args, &self.hosts, Underlay::default())?;
        let (followed, fixed): (Vec<_>, Vec<_>) = changed_keys(&self.keys, &settings.keys)
            .into_iter()
            .partition(|key| RELOADABLE_KEYS.contains(&key.as_str()));
        self.filter.follow(&settings.log)?;
        let new = settings.live.borrow().clone();
        self.live.send_modify(|live| live.reload(new));
        let what = match followed.join(", ") {
            none if none.is_empty() => "no reloadable settings".to_owned(),
            keys => keys,
        };
        tracing::info!(target: TARGET, "reloaded the configuration; changed: {what}");
        if !fixed.is_empty() {
            let keys = fixed.join(", ");
            tracing::warn!(
                target: TARGET,
                "changes to {keys} take effect after the daemon restarts"
            );
        }
        // Keys that need a restart keep their old values, so the next reload reports them again.
        for key in followed {
            match settings.keys.get(&key) {
                Some(value) => self.keys.insert(key, value.clone()),
                None => self.keys.remove(&key),
            };
        }
        Ok(())
    }
}

/// Returns the keys whose values differ, in alphabetical order.
fn changed_keys(former: &Map<String, Value>, now: &Map<String, Value>) -> Vec<String> {
    let keys: BTreeSet<&String> = former.keys().chain(now.keys()).collect();
    let is_changed = |key: &&String| former.get(*key) != now.get(*key);
    keys.into_iter().filter(is_changed).cloned().collect()
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;

    #[test]
    fn requests_during_a_reload_cause_one_more() {
        let (begun, readings) = mpsc::channel();
        let (finish, finished) = mpsc::channel();
        let reload = Reload::spawn_with(move || {
            begun.send(()).unwrap();
            finished.recv().unwrap();
        })
        .unwrap();
        let limit = Duration::from_secs(20);
        reload.ask();
        readings.recv_timeout(limit).unwrap();
        for _ in 0..3 {
            reload.ask();
        }
        finish.send(()).unwrap();
        readings.recv_timeout(limit).unwrap();
        finish.send(()).unwrap();
        // The thread exits when all senders are dropped.
        drop(reload);
        assert_eq!(
            readings.recv_timeout(limit),
            Err(mpsc::RecvTimeoutError::Disconnected)
        );
    }
}
