//! Writes unlock keys to the key file and through the save command.
//!
//! Other managers may share either store, so three rules apply:
//!
//! 1. Immediately before each write, a quorum confirms that the key is the cluster's current key.
//! 2. A new key is stored before this manager's key file is sealed with it. An interruption at any
//!    point leaves a stored key that opens the file.
//! 3. An old key is kept until every manager has confirmed a newer one. It is then removed, because
//!    it would still open an old copy of a disk.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use waxseal_api::health::with_fix;
use waxseal_autolock::{
    UnlockKey,
    unlock::{key_change::UnlockState, saved_keys::SavedKeys},
};
use waxseal_cluster::problem::Problem;
use waxseal_cluster::{
    chain_text,
    trust::{peer_unlock, unlock_key},
};
use waxseal_manager::Manager;
use waxseal_raft_store::{Disk, OpenMode};

use super::state::MAX_STORED_KEYS;
use crate::{
    member::node_runtime::NodeRuntime,
    unlock_methods::failed,
    unlock_methods::{
        CommandLine, KeyLocation, UnlockMethod, UnlockSettings, cluster_key::cluster_unlock_state,
        command, running_save::RunningSave,
    },
};

/// Timeout for a response from a majority of the managers.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time that a replaced key stays in a store, so that its removal doesn't race with the
/// writes of a second rotation.
const REMOVAL_DELAY: Duration = Duration::from_secs(10);

/// A destination to which this daemon writes unlock keys.
#[derive(Clone, Copy)]
pub(super) enum Store<'a> {
    File(&'a KeyLocation),
    Command(&'a CommandLine),
}

/// The reason that a key was not stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NotStored {
    /// No quorum confirmed that the key is current.
    Unconfirmed,
    /// The cluster has a newer key.
    Superseded,
    /// The write failed with this problem.
    Failed(Problem),
}

impl UnlockSettings {
    /// Returns the store that a method reads its key from, if the daemon can write to it.
    pub(super) fn store(&self, method: UnlockMethod) -> Option<Store<'_>> {
        match (method, &self.key_file) {
            (UnlockMethod::KeyFile, Some(place @ KeyLocation::File(_))) => Some(Store::File(place)),
            _ => self.save_command.as_ref().map(Store::Command),
        }
    }
}

impl NodeRuntime {
    pub(super) fn unlock_settings(&self) -> UnlockSettings {
        self.context.config.live.borrow().unlock.clone()
    }

    /// Returns the key that currently seals the key file.
    pub(crate) async fn held_key(&self) -> UnlockState {
        let keys = self.keys.lock().await;
        UnlockState {
            key: keys.unlock_key().map(UnlockKey::duplicate),
            epoch: keys.file().header.kek_epoch,
        }
    }

    /// Saves the cluster's new unlock key for every unlock method before the key file is sealed
    /// with it. A failed write is reported but doesn't stop the rotation, because the old key may
    /// be compromised.
    ///
    /// # Errors
    /// On [`NotStored::Unconfirmed`] or [`NotStored::Superseded`], don't reseal the key file.
    pub(crate) async fn store_next_key(
        &self,
        manager: &Manager,
        cluster: &UnlockState,
    ) -> Result<(), NotStored> {
        let Some(next) = &cluster.key else {
            return Ok(());
        };
        if manager.read(|state| peer_unlock::policy(state).is_some()) {
            self.confirm_current(next).await?;
            self.keep_enrolled(manager).await;
        }
        let held = self.held_key().await;
        let obsolete = self.obsolete_keys(held.epoch);
        let settings = self.unlock_settings();
        // Handle the key command first. A systemd credential may be updated by the same save
        // command, and only the key command can read back what was saved.
        for method in settings.methods().collect::<Vec<_>>().into_iter().rev() {
            let Some(store) = settings.store(method) else {
                continue;
            };
            let last_saved = self.stores.last_saved();
            if matches!(store, Store::Command(_)) && last_saved.contains(next) {
                continue;
            }
            // The store may hold another cluster's keys, for example after a restore from backup.
            let found = self.read_store(&settings, method).await.ok();
            let keys = match &found {
                Some(found) => plan_keys(next, found, &obsolete),
                None => Some(newest_first(next, held.key.iter().chain(&last_saved))),
            };
            let Some(keys) = keys else {
                if let Err(NotStored::Failed(problem)) = self.sync_store(store).await {
                    self.report_unlock_problem(method, Some(problem));
                }
                continue;
            };
            let written = self.write_store(store, next, &keys).await;
            let had_key = found.as_ref().is_some_and(|found| found.contains(next));
            self.record_write(method, had_key, &written);
            match written {
                Ok(_) => self.report_unlock_problem(method, None),
                Err(NotStored::Failed(problem)) => {
                    self.report_unlock_problem(method, Some(problem))
                }
                Err(behind) => return Err(behind),
            }
        }
        Ok(())
    }

    /// Records whether a failed write left a method's store without the current key.
    pub(super) fn record_write(
        &self,
        method: UnlockMethod,
        has_key: bool,
        written: &Result<bool, NotStored>,
    ) {
        let mut unsaved = self.stores.unsaved.lock();
        if has_key || *written == Ok(true) {
            unsaved.remove(&method);
        } else if matches!(written, Err(NotStored::Failed(_))) {
            unsaved.insert(method);
        }
    }

    /// Returns the keys that a method would provide at the next start.
    pub(super) async fn read_store(
        &self,
        settings: &UnlockSettings,
        method: UnlockMethod,
    ) -> Result<Vec<UnlockKey>, Problem> {
        // Every write is based on a read, so this also orders the writes after the orphan's.
        let running = RunningSave::in_dir(self.context.storage.root.path());
        self.stores
            .orphan_ended
            .get_or_init(|| running.end_orphan())
            .await;
        // A replaced systemd credential isn't visible until a restart, so use the keys last saved.
        if method == UnlockMethod::KeyFile
            && matches!(settings.store(method), Some(Store::Command(_)))
        {
            let saved = self.stores.last_saved();
            if !saved.is_empty() {
                return Ok(saved);
            }
        }
        settings.fetch(method).await
    }

    /// Replaces a store's keys if `current` is still the cluster's key. The caller must hold
    /// `saving`. Returns false, without writing, if the file contains anything other than keys.
    pub(super) async fn write_store(
        &self,
        store: Store<'_>,
        current: &UnlockKey,
        keys: &[&UnlockKey],
    ) -> Result<bool, NotStored> {
        self.confirm_current(current).await?;
        let owned: Vec<UnlockKey> = keys.iter().map(|key| key.duplicate()).collect();
        match store {
            Store::File(place) => {
                let (disk, place) = (Arc::clone(&self.context.config.disk), place.clone());
                let writing = tokio::task::spawn_blocking(move || {
                    place.replace(&*disk, &owned.iter().collect::<Vec<_>>())
                });
                let written = writing
                    .await
                    .map_err(|error| NotStored::Failed(failed(error.to_string())))?;
                written.map_err(|error| NotStored::Failed(error.into()))
            }
            Store::Command(command) => {
                self.stores.is_saving.store(true, Ordering::Relaxed);
                let running = RunningSave::in_dir(self.context.storage.root.path());
                let saved = command::save(command, &SavedKeys::encode(keys), &running).await;
                self.stores.is_saving.store(false, Ordering::Relaxed);
                saved.map_err(|error| {
                    NotStored::Failed(failed(format!(
                        "failed to store the unlock key: {}",
                        chain_text(&error)
                    )))
                })?;
                self.sync_store(store).await?;
                *self.stores.last_saved.lock() = owned;
                tracing::info!(%command, "stored the unlock key");
                Ok(true)
            }
        }
    }

    /// Makes a store's files durable, in case the program that wrote them was killed or doesn't
    /// sync them (`systemd-creds` doesn't). For a command, syncs the files named in its arguments.
    async fn sync_store(&self, store: Store<'_>) -> Result<(), NotStored> {
        let paths: Vec<PathBuf> = match store {
            Store::File(KeyLocation::File(path)) => vec![path.clone()],
            Store::File(KeyLocation::Credential { .. }) => Vec::new(),
            Store::Command(command) => {
                let paths = command.arguments().iter().map(PathBuf::from);
                paths.filter(|path| path.is_absolute()).collect()
            }
        };
        let disk = Arc::clone(&self.context.config.disk);
        let sync = move || paths.iter().try_for_each(|path| sync_file(&*disk, path));
        let synced = tokio::task::spawn_blocking(sync).await;
        synced.map_err(|error| NotStored::Failed(failed(error.to_string())))?
    }

    async fn confirm_current(&self, key: &UnlockKey) -> Result<(), NotStored> {
        let manager = self.manager().ok_or(NotStored::Unconfirmed)?;
        if !catch_up(&manager).await {
            return Err(NotStored::Unconfirmed);
        }
        let cluster = manager.read(cluster_unlock_state);
        let cluster = cluster.ok_or(NotStored::Unconfirmed)?;
        if cluster.key.as_ref() == Some(key) {
            Ok(())
        } else {
            Err(NotStored::Superseded)
        }
    }

    /// Returns the keys that this manager used before and that no manager needs anymore.
    pub(super) fn obsolete_keys(&self, held_epoch: u64) -> Vec<UnlockKey> {
        if self.others_need_older_keys(held_epoch) {
            return Vec::new();
        }
        let retired = self.stores.retired.lock();
        let due = retired
            .iter()
            .filter(|(_, since)| since.elapsed() >= REMOVAL_DELAY);
        due.map(|(key, _)| key.duplicate()).collect()
    }

    fn others_need_older_keys(&self, held_epoch: u64) -> bool {
        let Some((manager, node_id)) = self.manager_and_id() else {
            return true;
        };
        manager.read(|state| unlock_key::others_need_older_keys(state, &node_id, held_epoch))
    }

    /// Sets or clears a method's problem, and logs the problem if it is new.
    pub(super) fn report_unlock_problem(&self, method: UnlockMethod, problem: Option<Problem>) {
        let is_news = self.context.unlock_methods.set(method, problem.clone());
        if let Some(problem) = problem.filter(|_| is_news) {
            tracing::warn!(way = method.name(), "{}", with_fix(&problem));
        }
    }
}

/// Syncs a regular file and its directory, unless the daemon can't access or sync them.
fn sync_file(disk: &dyn Disk, path: &Path) -> Result<(), NotStored> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    let Some(target) = path.canonicalize().ok().filter(|path| path.is_file()) else {
        return Ok(());
    };
    let synced = disk
        .open(&target, OpenMode::Read)
        .and_then(|file| file.sync_data())
        .and_then(|()| target.parent().map_or(Ok(()), |dir| disk.sync_dir(dir)));
    synced.or_else(|error| match error.kind() {
        InvalidInput | PermissionDenied | ReadOnlyFilesystem => Ok(()),
        _ => Err(NotStored::Failed(failed(format!(
            "failed to sync {}: {error}",
            path.display()
        )))),
    })
}

/// Returns true once the manager's state includes everything that the cluster acknowledged.
pub(crate) async fn catch_up(manager: &Manager) -> bool {
    let caught_up = tokio::time::timeout(QUORUM_TIMEOUT, manager.linearize()).await;
    matches!(caught_up, Ok(Ok(())))
}

/// Returns the keys to write to a store that holds `found`, or `None` if no change is needed.
/// Unknown keys are kept, because an offline manager or another cluster may need them.
pub(super) fn plan_keys<'k>(
    current: &'k UnlockKey,
    found: &'k [UnlockKey],
    obsolete: &[UnlockKey],
) -> Option<Vec<&'k UnlockKey>> {
    let is_obsolete = |key: &UnlockKey| key != current && obsolete.contains(key);
    let is_due = !found.contains(current) || found.iter().any(is_obsolete);
    is_due.then(|| newest_first(current, found.iter().filter(|key| !is_obsolete(key))))
}

fn newest_first<'k>(
    current: &'k UnlockKey,
    earlier: impl IntoIterator<Item = &'k UnlockKey>,
) -> Vec<&'k UnlockKey> {
    let mut keys = vec![current];
    for key in earlier {
        if keys.len() < MAX_STORED_KEYS && !keys.contains(&key) {
            keys.push(key);
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(bytes: &[u8]) -> Vec<UnlockKey> {
        let key = |byte: &u8| UnlockKey::from_slice(&[*byte; 32]).unwrap();
        bytes.iter().map(key).collect()
    }

    fn plan(current: u8, found: &[u8], obsolete: &[u8]) -> Option<Vec<u8>> {
        let (current, found) = (keys(&[current]), keys(found));
        let planned = plan_keys(&current[0], &found, &keys(obsolete))?;
        Some(planned.iter().map(|key| key.expose_bytes()[0]).collect())
    }

    #[test]
    fn a_store_loses_only_keys_that_are_known_to_be_obsolete() {
        assert_eq!(plan(3, &[3, 2], &[]), None);
        assert_eq!(plan(3, &[3], &[2, 3]), None);
        assert_eq!(plan(3, &[], &[]), Some(vec![3]));
        assert_eq!(plan(3, &[9, 2], &[]), Some(vec![3, 9, 2]));
        assert_eq!(plan(3, &[3, 2, 9, 1], &[1, 2]), Some(vec![3, 9]));
    }

    #[test]
    fn a_full_store_stays_readable() {
        let (current, found) = (keys(&[9]), keys(&[8, 7, 6, 5, 4, 3, 2, 1]));
        let planned = plan_keys(&current[0], &found, &[]).unwrap();
        let read = SavedKeys::parse(SavedKeys::encode(&planned).as_bytes()).unwrap();
        assert_eq!(read.keys(), keys(&[9, 8, 7, 6, 5, 4, 3, 2]));
    }
}
