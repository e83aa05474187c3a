//! Records the backups that clients have stored.

use super::effect::Effect;
use crate::{
    Refusal,
    objects::{Cluster, RecordBackup, StoredBackup},
    state::{
        State, feature_level::RELEASE_0_6_LEVEL, meta::Stamp, replay_levels::LAST_BACKUP_LEVEL,
    },
};

impl State {
    pub(super) fn record_backup(
        &mut self,
        op: RecordBackup,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(LAST_BACKUP_LEVEL, "recording the time of a backup")?;
        let mut new = Cluster::clone(self.cluster.as_deref().ok_or(Refusal::Stale)?);
        let state_version = match op.state_version {
            0 => stamp.version,
            version => version.min(stamp.version),
        };
        if new.feature_level >= RELEASE_0_6_LEVEL || !new.backups.is_empty() {
            new.add_backup(StoredBackup {
                at: Some(stamp.time),
                state_version,
                has_recipients: op.has_recipients,
                is_piped: op.is_piped,
            });
        }
        new.last_backup_at = Some(stamp.time);
        if self.supports_safe_rollouts() {
            new.backup_version = new.backup_version.max(state_version);
        }
        Ok(self.set_cluster(new).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backup::protection,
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
        assert_eq!(protection(&state).stored_at, None);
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
        assert_eq!(protection(&state).stored_at, Some(at(1000)));
    }
}
