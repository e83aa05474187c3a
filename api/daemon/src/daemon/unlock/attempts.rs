//! Automatic unlock: a locked manager keeps trying its enabled methods until one works.

use std::{sync::Arc, time::Duration};

use waxseal_api::ClusterError;
use waxseal_api::health::with_fix;
use waxseal_cluster::problem::Problem;
use waxseal_cluster::{Backoff, chain_text};

use crate::{
    daemon::{Control, Daemon},
    member::unlock_upkeep::peers::PeersError,
    unlock_methods::failed,
    unlock_methods::{UnlockMethod, UnlockSettings},
};

/// Delay after the first failed round. It doubles after each further failure.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
/// Maximum delay between attempts, which limits how long unlocking takes after a KMS outage.
const MAX_PAUSE: Duration = Duration::from_secs(60);

const NO_PEERS: &str =
    "no other manager is reachable for peer unlock; they may be locked too, or offline";

impl Daemon {
    /// Starts trying to fetch the unlock key in the background, once a manager is found locked.
    pub(crate) fn start_auto_unlock(self: &Arc<Daemon>) {
        let daemon = Arc::downgrade(self);
        let stopped = self.stopped.clone();
        let mut live = self.context.config.live.clone();
        tokio::spawn(async move {
            let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE);
            loop {
                let settings = live.borrow_and_update().unlock.clone();
                {
                    let Some(daemon) = daemon.upgrade() else {
                        return;
                    };
                    // Check `control`, because the view shows "pending" during a manual unlock that
                    // may fail.
                    if !matches!(*daemon.control.lock().await, Control::Locked { .. }) {
                        return;
                    }
                    let round = daemon.try_all_methods(&settings);
                    match stopped.run_until_cancelled(round).await {
                        Some(false) => {}
                        Some(true) | None => return,
                    }
                }
                let pause = backoff.advance();
                tokio::select! {
                    () = tokio::time::sleep(pause) => {}
                    // New settings may fix the problem, so retry immediately.
                    changed = live.changed() => match changed {
                        Ok(()) => backoff.reset(),
                        Err(_) => tokio::time::sleep(pause).await,
                    },
                    () = stopped.cancelled() => return,
                }
            }
        });
    }

    /// Tries each enabled method once. Returns true if the manager was unlocked.
    async fn try_all_methods(self: &Arc<Daemon>, settings: &UnlockSettings) -> bool {
        let peers = self
            .context
            .has_machine_file()
            .then_some(UnlockMethod::Peers);
        for method in settings.methods().chain(peers) {
            let problem = match self.try_method(settings, method).await {
                Ok(()) => return true,
                Err(problem) => problem,
            };
            if self
                .context
                .unlock_methods
                .set(method, Some(problem.clone()))
            {
                tracing::warn!(
                    way = method.name(),
                    "this manager is still locked: {}",
                    with_fix(&problem)
                );
            }
        }
        false
    }

    async fn try_method(
        self: &Arc<Daemon>,
        settings: &UnlockSettings,
        method: UnlockMethod,
    ) -> Result<(), Problem> {
        let keys = match method {
            UnlockMethod::Peers => match self.context.ask_managers().await {
                Ok(keys) => keys,
                // A locked manager doesn't accept connections, so the error alone is misleading.
                Err(PeersError::Unreachable(error)) => {
                    tracing::info!(%error, "failed to ask the other managers for the unlock key");
                    return Err(failed(NO_PEERS));
                }
                Err(error) => return Err(failed(chain_text(&error))),
            },
            method => settings.fetch(method).await?,
        };
        let from = settings.describe(method).map(|(from, _)| from);
        let from = from.unwrap_or_default();
        let daemon = Arc::clone(self);
        // Spawned so that a daemon shutdown doesn't drop a partially started manager.
        let unlocking =
            tokio::spawn(async move { daemon.unlock_with_saved(&keys, method, from).await });
        match unlocking.await.map_err(|error| failed(error.to_string()))? {
            Ok(()) => Ok(()),
            Err(ClusterError::WrongUnlockKey) => Err(settings.outdated(method, true)),
            Err(error) => Err(failed(chain_text(&error))),
        }
    }
}
