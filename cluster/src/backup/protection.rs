//! Decides whether a backup still protects the cluster. Every command and page that needs this
//! answer calls [`protection`].

use std::borrow::Borrow;

use prost_types::Timestamp;
use waxseal_autolock::backup::ClusterMark;

use crate::{
    State, abridged,
    objects::{Cluster, StoredBackup, timestamps::micros},
    trust::history,
};

/// Maximum number of secrets to name in a message.
const MAX_NAMED: usize = 5;

/// What the stored backups would bring back.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Protection<'a> {
    /// When the newest backup that can still be decrypted was stored. Until a restored cluster is
    /// backed up, this is the time of the backup that it was restored from.
    pub stored_at: Option<Timestamp>,
    /// Why a new backup is needed, whatever the age of the last one.
    pub outdated: Option<OutdatedBackup>,
    /// The sorted names of the live and removed secrets with a generated value that no backup
    /// contains.
    pub unsaved: Vec<&'a str>,
    /// Like `unsaved`, but ignores piped backups, whose reader may have failed after it read them.
    pub not_in_a_file: Vec<&'a str>,
}

/// Why a backup is out of date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutdatedBackup {
    /// The unlock key was replaced, and no backup is known to have another key.
    #[error("the last backup may need an unlock key that the cluster no longer uses")]
    NeedsOldKey,
    /// The backup lacks the floor of the trust history.
    #[error(
        "the last backup was created before the managers or the CA changed, so after a restore, \
         each worker would need `waxseal node rejoin`"
    )]
    StrandsWorkers,
    /// The backup has a replaced key that a restore would bring back.
    #[error("restoring the last backup would bring back a key that has been replaced")]
    RevivesKey,
}

/// Finds the newest backup that can still be decrypted, and what it lacks.
pub fn protection(state: &State) -> Protection<'_> {
    let Some(cluster) = state.cluster() else {
        return Protection::default();
    };
    let stored = cluster.stored_backups();
    // A backup is encrypted with the unlock key that its state contains.
    let opens = |backup: &&StoredBackup| {
        backup.has_recipients || backup.state_version >= cluster.unlock_key_replaced_in
    };
    let usable = stored.iter().filter(opens);
    let all = usable.clone().fold(StoredBackup::default(), combine);
    let files = usable
        .filter(|it| !it.is_piped)
        .fold(StoredBackup::default(), combine);
    let outdated = match all.at {
        Some(_) => missed_change(state, cluster, all.state_version),
        None => (stored.iter().any(|it| it.at.is_some())).then_some(OutdatedBackup::NeedsOldKey),
    };
    Protection {
        stored_at: all.at,
        outdated,
        unsaved: state.generated_since(all),
        not_in_a_file: state.generated_since(files),
    }
}

/// A slow backup can finish after a backup of a newer state.
fn combine(earlier: StoredBackup, later: &StoredBackup) -> StoredBackup {
    StoredBackup {
        state_version: earlier.state_version.max(later.state_version),
        ..*later
    }
}

impl Cluster {
    /// Records a backup in place of the previous one of the same kind. Call this before changing
    /// the fields that described backups below feature level 19.
    pub(crate) fn add_backup(&mut self, new: StoredBackup) {
        let kind = |backup: &StoredBackup| (backup.has_recipients, backup.is_piped);
        let mut backups = self.stored_backups();
        let previous = backups.extract_if(.., |it| kind(it) == kind(&new)).last();
        backups.push(combine(previous.unwrap_or_default(), &new));
        self.backups = backups;
    }

    fn stored_backups(&self) -> Vec<StoredBackup> {
        if !self.backups.is_empty() {
            return self.backups.clone();
        }
        vec![StoredBackup {
            at: self.last_backup_at.or_else(|| self.restoration?.backup_at),
            state_version: self.backup_version,
            ..StoredBackup::default()
        }]
    }
}

fn missed_change(state: &State, cluster: &Cluster, state_version: u64) -> Option<OutdatedBackup> {
    let ledger = cluster.key_ledger.as_ref();
    if history::of(state).is_some_and(|history| history.is_floor_due)
        || ledger.is_some_and(|ledger| ledger.floor_version > state_version)
    {
        return Some(OutdatedBackup::StrandsWorkers);
    }
    (ledger?.key_version > state_version).then_some(OutdatedBackup::RevivesKey)
}

/// Says which generated values no backup contains. Returns `None` if `names` is empty.
pub fn describe_unsaved(names: &[impl Borrow<str>]) -> Option<String> {
    let list = || abridged(names, MAX_NAMED);
    (!names.is_empty()).then(|| format!("no backup contains the generated value of {}", list()))
}

/// Explains why the last manager can't leave. Returns `None` if all values are in a file.
pub fn leave_refusal(not_in_a_file: &[impl Borrow<str>], has_autolock: bool) -> Option<String> {
    let names = (!not_in_a_file.is_empty()).then(|| abridged(not_in_a_file, MAX_NAMED))?;
    let backup = if has_autolock {
        "run `waxseal backup create FILE`, keep the key that `waxseal swarm unlock-key` prints"
    } else {
        "run `waxseal backup create --passphrase-file PASSPHRASE_FILE FILE`"
    };
    Some(format!(
        "this node did not leave, because it is the last manager, and no backup file contains the \
         generated value of {names}. Volumes may still need these values, and a piped backup \
         isn't enough. To keep the values, {backup}, and try again. To discard them, run \
         `waxseal swarm leave --force --discard-unsaved`."
    ))
}

/// Returns the mark that tells this cluster's backups from any other's. A restore or a forced new
/// cluster keeps the cluster's ID, but the original may still be running.
pub fn cluster_mark(cluster: &Cluster) -> ClusterMark {
    let restored_at = cluster.restoration.and_then(|restoration| restoration.at);
    let restored_at = restored_at.as_ref().map_or(0, micros);
    let lineage = format!("{}-{restored_at}", cluster.incarnation);
    ClusterMark::new(&cluster.id, &lineage)
}

#[cfg(test)]
mod tests {
    use proptest::{
        collection::vec,
        prelude::*,
        test_runner::{Config, RngSeed},
    };

    use super::*;
    use crate::{
        FirstManager, RELEASE_0_5_LEVEL, RestoredRoot,
        objects::{
            JoinTokens, NodeRole, RecordBackup, UnlockKeyRecord, UpdateCluster, command::Op,
        },
        sources::tests::{create, generated},
        testing::{at, bootstrapped, node, run},
        trust::unlock_key,
    };

    #[derive(Clone, Copy, Debug)]
    enum Event {
        Generate,
        Autolock(bool),
        Start {
            has_recipients: bool,
            is_piped: bool,
        },
        Finish,
    }

    /// A backup as an operator sees it.
    struct File {
        record: RecordBackup,
        epoch: u64,
        secrets: usize,
    }

    fn set_key(state: &mut State, is_on: bool) {
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.unlock_key = Some(UnlockKeyRecord {
            key: vec![7; 32 * usize::from(is_on)],
            epoch: unlock_key::epoch(&cluster) + 1,
        });
        let op = UpdateCluster {
            expected_version: 0,
            cluster: Some(cluster),
        };
        run(state, Op::UpdateCluster(Box::new(op))).unwrap();
    }

    fn generate(state: &mut State, name: &str) {
        run(state, create(name, name, b"password", Some(generated()))).unwrap();
    }

    fn back_up(state: &mut State, has_recipients: bool) {
        let record = RecordBackup {
            state_version: state.version(),
            has_recipients,
            is_piped: false,
        };
        run(state, Op::RecordBackup(record)).unwrap();
    }

    fn restore(backup: &State, seconds: i64, has_recipients: bool) -> State {
        let mut restored = backup.clone();
        let first = FirstManager {
            node: node("new", NodeRole::Manager),
            now: at(seconds),
            backup_at: Some(at(1000)),
            has_recipients,
            tokens: JoinTokens::default(),
            unlock_key: backup.cluster().unwrap().unlock_key.clone(),
            root: RestoredRoot::Kept,
            approves_nodes: false,
        };
        restored.restart_with(first).unwrap();
        restored
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), ..Config::default() })]

        #[test]
        fn a_value_is_saved_exactly_if_a_backup_that_still_opens_contains_it(
            events in vec(prop_oneof![
                Just(Event::Generate),
                any::<bool>().prop_map(Event::Autolock),
                any::<(bool, bool)>()
                    .prop_map(|(has_recipients, is_piped)| Event::Start { has_recipients, is_piped }),
                Just(Event::Finish),
            ], 0..30),
        ) {
            let mut state = bootstrapped();
            let (mut names, mut running, mut stored) = (Vec::new(), Vec::new(), Vec::<File>::new());
            let epoch = |state: &State| unlock_key::epoch(state.cluster().unwrap());
            for event in events {
                match event {
                    Event::Generate => {
                        names.push(format!("pw{:02}", names.len()));
                        generate(&mut state, names.last().unwrap());
                    }
                    Event::Autolock(is_on) => set_key(&mut state, is_on),
                    Event::Start { has_recipients, is_piped } => running.push(File {
                        record: RecordBackup {
                            state_version: state.version(),
                            has_recipients: has_recipients
                                || !unlock_key::is_on(state.cluster().unwrap()),
                            is_piped,
                        },
                        epoch: epoch(&state),
                        secrets: names.len(),
                    }),
                    // The backup that started last finishes first.
                    Event::Finish => {
                        let Some(file) = running.pop() else { continue };
                        run(&mut state, Op::RecordBackup(file.record)).unwrap();
                        stored.push(file);
                    }
                }
                let opens = |file: &&File| file.record.has_recipients || file.epoch == epoch(&state);
                let saved = stored.iter().filter(opens).map(|file| file.secrets).max();
                let found = protection(&state);
                prop_assert_eq!(found.stored_at.is_some(), saved.is_some());
                prop_assert_eq!(&found.unsaved, &names[saved.unwrap_or(0)..]);
                let files = stored.iter().filter(opens).filter(|file| !file.record.is_piped);
                let in_a_file = files.map(|file| file.secrets).max().unwrap_or(0);
                prop_assert_eq!(&found.not_in_a_file, &names[in_a_file..]);
                let is_orphaned = saved.is_none() && !stored.is_empty();
                prop_assert_eq!(found.outdated, is_orphaned.then_some(OutdatedBackup::NeedsOldKey));
            }
        }
    }

    #[test]
    fn a_restore_replaces_the_unlock_key_of_its_own_backup() {
        let mut state = bootstrapped();
        set_key(&mut state, true);
        generate(&mut state, "pw");
        let mut restored = restore(&state, 5000, false);
        assert_eq!(protection(&restored).unsaved, ["pw"]);
        assert_eq!(protection(&restored).stored_at, None);
        back_up(&mut restored, false);
        assert_eq!(protection(&restored).unsaved, [""; 0]);

        let mut restored = restore(&state, 5000, true);
        set_key(&mut restored, true);
        assert_eq!(protection(&restored).unsaved, [""; 0]);
        assert_eq!(protection(&restored).stored_at, Some(at(1000)));
    }

    #[test]
    fn nothing_new_is_recorded_while_older_managers_run() {
        let mut state = bootstrapped();
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.feature_level = RELEASE_0_5_LEVEL;
        state.set_cluster(cluster);
        set_key(&mut state, true);
        back_up(&mut state, true);
        set_key(&mut state, true);
        let cluster = state.cluster().unwrap();
        assert!(cluster.backups.is_empty());
        assert_eq!(cluster.unlock_key_replaced_in, 0);
    }

    #[test]
    fn a_backup_from_before_the_upgrade_counts_until_the_unlock_key_is_replaced() {
        let mut state = bootstrapped();
        set_key(&mut state, true);
        generate(&mut state, "pw");
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        (cluster.last_backup_at, cluster.backup_version) = (Some(at(10)), state.version());
        state.set_cluster(cluster);
        let piped = RecordBackup {
            state_version: state.version(),
            has_recipients: true,
            is_piped: true,
        };
        run(&mut state, Op::RecordBackup(piped)).unwrap();
        assert_eq!(protection(&state).not_in_a_file, [""; 0]);
        set_key(&mut state, true);
        assert_eq!(protection(&state).not_in_a_file, ["pw"]);
    }

    #[test]
    fn each_restore_of_a_backup_has_its_own_mark() {
        let mut state = bootstrapped();
        let mark = |state: &State| cluster_mark(state.cluster().unwrap());
        let original = mark(&state);
        let [first, second] = [5000, 5001].map(|seconds| mark(&restore(&state, seconds, true)));
        assert!(original != first && first != second && second != original);
        set_key(&mut state, true);
        assert_eq!(mark(&state), original);
    }
}
