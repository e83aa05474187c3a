//! Checks that a running manager's key file and key command provide the current unlock key, updates
//! them where possible, and then confirms to the cluster that this manager uses that key.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::timeout;
use waxseal_autolock::{UnlockKey, unlock::key_change::UnlockState};
use waxseal_cluster::problem::{Cause, UnlockFailure};
use waxseal_cluster::{
    objects::{ConfirmUnlockKey, command::Op},
    trust::unlock_key::{self, Pending},
};

use super::{
    enrollment::propose_unlock_op,
    stores::{NotStored, Store, catch_up, plan_keys},
};
use crate::{
    member::node_runtime::NodeRuntime,
    unlock_methods::{UnlockMethod, UnlockSettings, cluster_key::cluster_unlock_state},
};

/// Interval between checks of the key file.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Retry interval while this manager is catching up.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between runs of a working key command. It is long because each run may cost money.
const COMMAND_INTERVAL: Duration = Duration::from_hours(1);
/// Interval between runs of a failing key command.
const FAILED_COMMAND_INTERVAL: Duration = Duration::from_mins(5);
/// Delay before the second check after a rotation. By then, any save command that another manager
/// started with the previous key has finished or was killed.
const FOLLOW_UP_DELAY: Duration = Duration::from_secs(45);

/// Grace period for a running save command at shutdown. The next start may need the key.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// State from the last run of the key command.
struct CommandCheck {
    at: Instant,
    /// Time until the next run, unless the command is failing.
    interval: Duration,
    /// The key that the command should print.
    key: UnlockKey,
    /// The number of obsolete keys that the command should no longer print.
    obsolete: usize,
}

/// This manager's state lags behind the cluster, so the check must be repeated later.
struct Behind;

impl NodeRuntime {
    pub(crate) async fn keep_saved_keys(self: Arc<Self>) {
        let mut live = self.context.config.live.clone();
        let mut followed = self.key_followed.subscribe();
        let stopped = &self.stopped;
        let mut checked = None;
        let mut is_behind = false;
        loop {
            live.mark_unchanged();
            followed.mark_unchanged();
            {
                let mut check = pin!(self.check_saved_keys(&mut checked, is_behind));
                let Some(result) = stopped.run_until_cancelled(check.as_mut()).await else {
                    if self.stores.is_saving() {
                        let _ = timeout(LAST_SAVE_TIMEOUT, check).await;
                    }
                    return;
                };
                is_behind = result.is_err();
            }
            let pause = if is_behind {
                RETRY_INTERVAL
            } else {
                POLL_INTERVAL
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                Ok(()) = followed.changed() => {}
                Ok(()) = live.changed() => (checked, is_behind) = (None, false),
                () = stopped.cancelled() => return,
            }
        }
    }

    async fn check_saved_keys(
        &self,
        checked: &mut Option<CommandCheck>,
        was_behind: bool,
    ) -> Result<(), Behind> {
        let is_behind = match self.manager() {
            Some(manager) => was_behind && !catch_up(&manager).await,
            None => was_behind,
        };
        let held = self.held_key().await;
        let result = match &held.key {
            // Without a quorum, rerunning the key command would not help.
            Some(key) => {
                self.check_methods(key, held.epoch, (!is_behind).then_some(checked))
                    .await
            }
            None => Ok(()),
        };
        // Set this last, once each method has been checked.
        let is_sealed = self.held_key().await.key.is_some();
        self.context.unlock_methods.set_sealed(is_sealed);
        result?;
        self.confirm_unlock_key(&held).await
    }

    /// Checks the key file. Also checks the command if `checked` is set and a run is due.
    async fn check_methods(
        &self,
        held: &UnlockKey,
        epoch: u64,
        checked: Option<&mut Option<CommandCheck>>,
    ) -> Result<(), Behind> {
        let settings = self.unlock_settings();
        let obsolete = self.obsolete_keys(epoch);
        let mut result = Ok(());
        if settings.key_file.is_some() {
            result = self
                .check_method(&settings, UnlockMethod::KeyFile, held, &obsolete)
                .await;
        }
        let checked = checked.ok_or(Behind)?;
        let is_changed = |last: &CommandCheck| last.key != *held || last.obsolete != obsolete.len();
        let problem = self.context.unlock_methods.problem(UnlockMethod::Command);
        let limit = problem.map_or(COMMAND_INTERVAL, |_| FAILED_COMMAND_INTERVAL);
        let is_due = checked
            .as_ref()
            .is_none_or(|last| is_changed(last) || last.at.elapsed() >= last.interval.min(limit));
        if settings.command.is_some() && is_due {
            self.check_method(&settings, UnlockMethod::Command, held, &obsolete)
                .await?;
            let interval = if checked.as_ref().is_some_and(is_changed) {
                FOLLOW_UP_DELAY
            } else {
                COMMAND_INTERVAL
            };
            *checked = Some(CommandCheck {
                at: Instant::now(),
                interval,
                key: held.duplicate(),
                obsolete: obsolete.len(),
            });
        }
        result
    }

    /// Checks one method, updates its store if necessary, and reports the result in the status.
    async fn check_method(
        &self,
        settings: &UnlockSettings,
        method: UnlockMethod,
        held: &UnlockKey,
        obsolete: &[UnlockKey],
    ) -> Result<(), Behind> {
        let mut found = self.read_store(settings, method).await;
        let updated = match settings.store(method) {
            Some(store) => {
                self.update_store(store, held, found.as_deref().ok(), obsolete)
                    .await
            }
            None => Ok(false),
        };
        if updated == Ok(true) {
            found = self.read_store(settings, method).await;
        }
        let has_key = found.as_ref().is_ok_and(|found| found.contains(held));
        self.record_write(method, has_key, &updated);
        let is_behind = matches!(updated, Err(NotStored::Unconfirmed | NotStored::Superseded));
        let problem = match (found, updated) {
            (_, Err(NotStored::Failed(problem))) | (Err(problem), _) => Some(problem),
            (Ok(found), _) if found.contains(held) => None,
            (Ok(_), Ok(_)) => Some(settings.outdated(method, false)),
            (Ok(_), Err(_)) => Some(Cause::UnlockMethod(UnlockFailure::Behind).problem(format!( "{} does not unlock this manager, and the stored key won't be updated until the \
                 manager catches up with the cluster",
                settings
                    .describe(method)
                    .map_or_else(String::new, |(from, _)| from) ))),
        };
        self.report_unlock_problem(method, problem);
        if is_behind { Err(Behind) } else { Ok(()) }
    }

    /// Adds `held`, the unlock key in use, to a store and removes obsolete keys. `found` is `None`
    /// if the store could not be read. Returns true if the store was written.
    async fn update_store(
        &self,
        store: Store<'_>,
        held: &UnlockKey,
        found: Option<&[UnlockKey]>,
        obsolete: &[UnlockKey],
    ) -> Result<bool, NotStored> {
        let last_saved = self.stores.last_saved();
        let keys = match (found, store) {
            (Some(found), _) => plan_keys(held, found, obsolete),
            (None, Store::File(_)) => Some(vec![held]),
            // A failing command may mean that the store is empty, but the store could also hold a
            // key that an offline manager needs.
            (None, Store::Command(_)) if self.is_previous_key_needed() => None,
            (None, Store::Command(_)) => plan_keys(held, &last_saved, &[]),
        };
        let Some(keys) = keys else {
            return Ok(false);
        };
        // Some stores never delete keys, so try to remove obsolete keys only once.
        let has_key = found.is_some_and(|found| found.contains(held));
        let was_asked = last_saved.first() == Some(held)
            && !last_saved.iter().any(|key| obsolete.contains(key));
        if matches!(store, Store::Command(_)) && has_key && was_asked {
            return Ok(false);
        }
        let _turn = self.saving.lock().await;
        self.write_store(store, held, &keys).await
    }

    fn is_previous_key_needed(&self) -> bool {
        let Some((manager, node_id)) = self.manager_and_id() else {
            return false;
        };
        manager.read(|state| {
            let mut others = unlock_key::managers(state).filter(|node| node.id != node_id);
            others.any(|node| unlock_key::pending(state, node) == Some(Pending::PreviousKey))
        })
    }

    /// Records in the cluster state that this manager uses the current key, and whether it failed
    /// to save that key, unless both are already recorded.
    async fn confirm_unlock_key(&self, held: &UnlockState) -> Result<(), Behind> {
        let Some((manager, node_id)) = self.manager_and_id() else {
            return Ok(());
        };
        let mut methods = self.unlock_settings().methods();
        let save_failed = held.key.is_some()
            && methods.any(|method| self.stores.unsaved.lock().contains(&method));
        let due = manager.read(|state| {
            let node = state.node(&node_id)?;
            let cluster = cluster_unlock_state(state)?;
            let is_due = cluster.key == held.key
                && (node.unlock_key_epoch, node.unlock_key_unsaved) != (cluster.epoch, save_failed);
            is_due.then_some(cluster.epoch)
        });
        let Some(epoch) = due else {
            return Ok(());
        };
        let op = Op::ConfirmUnlockKey(ConfirmUnlockKey {
            node_id,
            epoch,
            save_failed,
        });
        propose_unlock_op(&manager, op).await.map_err(|_| Behind)
    }
}
