//! Tests the key file and the key command when a health check asks for it, because the last
//! scheduled test may be an hour old. This only reads the stored keys, and the keeper repairs them.

use std::sync::{Arc, atomic::Ordering};

use tokio::{sync::Mutex, time::timeout};
use waxseal_manager::UnlockTest;

use crate::{member::node_runtime::NodeRuntime, unlock_methods::UnlockMethod};

impl NodeRuntime {
    /// Concurrent callers share one run, which holds `running`. A slow run continues in the
    /// background, and causes a warning until it ends.
    pub(crate) async fn probe(self: Arc<Self>, running: Arc<Mutex<()>>) {
        if let Ok(guard) = Arc::clone(&running).try_lock_owned() {
            let this = Arc::clone(&self);
            tokio::spawn(async move {
                for method in this.unlock_settings().methods() {
                    this.stopped
                        .run_until_cancelled(this.record_result(method))
                        .await;
                }
                this.context
                    .unlock_methods
                    .is_test_overdue
                    .store(false, Ordering::Relaxed);
                drop(guard);
            });
        }
        if timeout(UnlockTest::TIMEOUT, running.lock()).await.is_err() {
            self.context
                .unlock_methods
                .is_test_overdue
                .store(true, Ordering::Relaxed);
        }
    }

    async fn record_result(&self, method: UnlockMethod) {
        let Some(held) = self.held_key().await.key else {
            return;
        };
        let settings = self.unlock_settings();
        let problem = match self.read_store(&settings, method).await {
            Ok(keys) if keys.contains(&held) => None,
            Ok(_) => Some(settings.outdated(method, false)),
            Err(problem) => Some(problem),
        };
        // After a rotation or a reload, the keeper has a newer result. It also has the cause of a
        // failed save.
        let is_current =
            self.held_key().await.key == Some(held) && self.unlock_settings() == settings;
        if is_current && (problem.is_none() || !self.stores.unsaved.lock().contains(&method)) {
            self.report_unlock_problem(method, problem);
        }
    }
}
