//! Starts a locked manager with its unlock key.

mod attempts;
mod readiness;
mod shares;

use std::{sync::Arc, time::Duration};

use waxseal_api::{ClusterError, Unlocked};
use waxseal_autolock::{LocalNodeEvent, UnlockKey, unlock::shares::Share};
use waxseal_cluster::chain_text;
use zeroize::Zeroizing;

use crate::{
    daemon::{Control, Daemon},
    error::internal,
    files::keys::Keys,
    unlock_methods::UnlockMethod,
};

/// Delay after an incorrect unlock key.
const UNLOCK_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Daemon {
    /// Unlocks a locked manager with the key that an operator entered.
    pub(crate) async fn unlock_with(
        self: &Arc<Daemon>,
        key: Zeroizing<String>,
    ) -> Result<(), ClusterError> {
        let mut control = self.control.lock().await;
        let is_for_takeover = self.is_move_locked();
        if !is_for_takeover {
            self.check_locked(&control)?;
        }
        let key = UnlockKey::parse(&key).map_err(|_| malformed(&key))?;
        // The lock serializes attempts, and each failure delays the next attempt by a second.
        let failed = *self.unlock_failed.lock();
        if let Some(failed) = failed {
            tokio::time::sleep_until(failed + UNLOCK_RETRY_DELAY).await;
        }
        let opened = if is_for_takeover {
            self.unlock_move(key)
        } else {
            let (method, from) = (UnlockMethod::Operator, "the unlock key".to_owned());
            self.open_locked(&mut control, key, method, from).await
        };
        if matches!(opened, Err(ClusterError::WrongUnlockKey)) {
            *self.unlock_failed.lock() = Some(tokio::time::Instant::now());
        }
        opened
    }

    /// Checks that this node is a locked manager.
    ///
    /// # Errors
    /// Returns an error that describes the node's actual state.
    pub(crate) fn check_locked(&self, control: &Control) -> Result<(), ClusterError> {
        match control {
            Control::Locked { .. } => Ok(()),
            Control::Inactive => Err(ClusterError::NotInSwarm),
            Control::Member(member) if member.node_runtime.is_manager() => {
                Err(ClusterError::NotLocked)
            }
            _ => Err(ClusterError::NotManager),
        }
    }

    /// Unlocks the manager with the first correct key, unless it has already been unlocked.
    pub(crate) async fn unlock_with_saved(
        self: &Arc<Daemon>,
        keys: &[UnlockKey],
        method: UnlockMethod,
        from: String,
    ) -> Result<(), ClusterError> {
        let mut control = self.control.lock().await;
        if !matches!(*control, Control::Locked { .. }) {
            return Ok(());
        }
        let (disk, swarm) = (&self.context.config.disk, self.context.storage.root.swarm());
        let mut keys = keys.iter();
        let right = keys.find(|key| Keys::open(disk, &swarm, Some(key.duplicate())).is_ok());
        match right {
            Some(key) => {
                let key = key.duplicate();
                self.open_locked(&mut control, key, method, from).await
            }
            None => Err(ClusterError::WrongUnlockKey),
        }
    }

    /// Starts the locked member with a key. On failure, it stays locked, because another key or a
    /// later attempt may succeed.
    pub(crate) async fn open_locked(
        self: &Arc<Daemon>,
        control: &mut Control,
        key: UnlockKey,
        method: UnlockMethod,
        from: String,
    ) -> Result<(), ClusterError> {
        let file = self
            .member_file()
            .map_err(internal)?
            .ok_or_else(|| ClusterError::Internal("the key file is missing".to_owned()))?;
        let locked = self.view();
        self.publish_transition(LocalNodeEvent::Unlock);
        match self.member_from_files(file, Some(key)).await {
            Ok(member) => {
                self.enter_member_state(control, member);
                self.record_unlock(method, from);
                Ok(())
            }
            Err(error) => {
                self.set_view(locked.as_ref().clone());
                if error.needs_key() {
                    return Err(ClusterError::WrongUnlockKey);
                }
                let cause = chain_text(&error);
                Err(error.with_repair(format!("swarm component could not be started: {cause}")))
            }
        }
    }
    fn record_unlock(&self, method: UnlockMethod, from: String) {
        tracing::info!(way = method.name(), %from, "this manager was unlocked");
        let entry = Unlocked {
            at: self.now(),
            method: method.name().to_owned(),
            from,
        };
        let (disk, root) = (&*self.context.config.disk, self.context.storage.root.path());
        if let Err(error) = self.context.unlocks.add(disk, root, entry) {
            tracing::warn!(%error, "failed to save this unlock to the history; it won't be listed after a restart");
        }
    }
}

/// `docker swarm unlock` reports success as soon as its input is accepted, so it can't take a share.
fn malformed(text: &str) -> ClusterError {
    if Share::parse(text).is_err() {
        return ClusterError::MalformedUnlockKey;
    }
    ClusterError::InvalidArgument(
        "this is a share of the unlock key, not the key itself".to_owned(),
    )
    .hint("run `waxseal unlock`, and enter the share there")
}
