//! Tracks the time of the last backup.

use prost_types::Timestamp;

use super::effect::Effect;
use crate::{
    Refusal,
    objects::{Cluster, RecordBackup},
    state::{State, feature_level::LAST_BACKUP_LEVEL, meta::Stamp},
};

impl State {
    /// Returns when the last complete backup was stored. Until a restored cluster is backed up,
    /// this is the time of the backup that it was restored from.
    pub fn last_backup_at(&self) -> Option<Timestamp> {
        let cluster = self.cluster.as_deref()?;
        cluster
            .last_backup_at
            .or_else(|| cluster.restoration?.backup_at)
    }

    pub(super) fn record_backup(
        &mut self,
        op: RecordBackup,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(LAST_BACKUP_LEVEL, "recording the time of a backup")?;
        let mut new = Cluster::clone(self.cluster.as_deref().ok_or(Refusal::Stale)?);
        new.last_backup_at = Some(stamp.time);
        if self.supports_safe_rollouts() {
            let stored = match op.state_version {
                0 => stamp.version,
                version => version.min(stamp.version),
            };
            new.backup_version = new.backup_version.max(stored);
        }
        Ok(self.set_cluster(new).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{RecordBackup, UpdateCluster, command::Op},
        state::meta::version_of,
        testing::{at, bootstrapped, run},
    };

    #[test]
    fn a_backup_is_not_recorded_while_older_managers_run() {
        let mut state = bootstrapped();
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.feature_level = LAST_BACKUP_LEVEL - 1;
        state.set_cluster(cluster);
        assert!(run(&mut state, Op::RecordBackup(RecordBackup::default())).is_err());
        assert_eq!(state.last_backup_at(), None);
    }

    #[test]
    fn a_backup_and_a_concurrent_settings_update_both_take_effect() {
        let mut state = bootstrapped();
        let read = Cluster::clone(state.cluster().unwrap());
        run(&mut state, Op::RecordBackup(RecordBackup::default())).unwrap();
        let update = UpdateCluster {
            expected_version: version_of(read.meta.as_ref()),
            cluster: Some(read),
        };
        run(&mut state, Op::UpdateCluster(Box::new(update))).unwrap();
        assert_eq!(state.last_backup_at(), Some(at(1000)));
    }
}
