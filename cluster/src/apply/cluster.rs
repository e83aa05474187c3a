//! Creates the cluster object and applies changes to its settings, keys, and tokens.

use super::effect::Effect;
use crate::{
    MAX_PAST_ROOTS, RELEASE_0_6_LEVEL, Refusal,
    objects::{Bootstrap, Cluster, NodeRole, SetNativeLimit, UpdateCluster},
    state::{
        State,
        meta::{Stamp, check_version_if_given},
        replay_levels::{
            ENGINES_LEVEL, RELEASE_0_4_LEVEL, SAFE_SECRETS_LEVEL, SOURCES_LEVEL, SPEC_CHANGES_LEVEL,
        },
    },
    trust::{floor, history, unlock_key},
};

impl State {
    /// Applies a cluster's first command, which creates the cluster and its first manager.
    pub(super) fn bootstrap(&mut self, op: Bootstrap, stamp: &Stamp) -> Result<Effect, Refusal> {
        if self.cluster.is_some() {
            return Err(Refusal::precondition("the cluster already exists"));
        }
        let mut cluster = op.cluster.ok_or(Refusal::missing("cluster"))?;
        check_required_parts(&cluster)?;
        let node = op.node.ok_or(Refusal::missing("node"))?;
        let node = self.prepare_node(node, stamp)?;
        cluster.meta = stamp.created();
        cluster.spec_changed = 0;
        cluster.key_change_unacknowledged = unlock_key::is_unacknowledged(None, &cluster);
        cluster.specs_recorded = if cluster.feature_level >= SPEC_CHANGES_LEVEL {
            stamp.version
        } else {
            0
        };
        let founding = node.clone();
        let id = node.id.clone();
        let changes = vec![self.set_cluster(cluster), self.set_node(&id, Some(node))];
        self.record_first_certificate(&founding, stamp);
        Ok(changes.into())
    }

    pub(super) fn update_cluster(
        &mut self,
        op: UpdateCluster,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let mut new = op.cluster.ok_or(Refusal::missing("cluster"))?;
        let old = self.cluster.as_deref().ok_or(Refusal::Stale)?;
        if new.id != old.id {
            return Err(Refusal::not_found("cluster", &new.id));
        }
        check_required_parts(&new)?;
        check_version_if_given(op.expected_version, old.meta.as_ref())?;
        check_counters(old, &new)?;
        // Keep these fields, which may have changed since the caller read the cluster object.
        new.network_keys.clone_from(&old.network_keys);
        new.network_mtu = old.network_mtu;
        new.restoration = old.restoration;
        new.recovery = old.recovery;
        new.last_backup_at = old.last_backup_at;
        new.backup_version = old.backup_version;
        new.backups.clone_from(&old.backups);
        let is_key_replaced = new.feature_level >= RELEASE_0_6_LEVEL
            && unlock_key::is_on(old)
            && unlock_key::epoch(&new) != unlock_key::epoch(old);
        new.unlock_key_replaced_in = if is_key_replaced {
            stamp.version
        } else {
            old.unlock_key_replaced_in
        };
        new.safe_rollouts = old.safe_rollouts;
        new.immediate_rollouts = old.immediate_rollouts;
        new.native_limit = old.native_limit;
        new.key_change_unacknowledged = unlock_key::is_unacknowledged(Some(old), &new);
        new.history_gap = old.history_gap;
        new.leaderships.clone_from(&old.leaderships);
        new.kept_values.clone_from(&old.kept_values);
        new.key_ledger.clone_from(&old.key_ledger);
        new.takeover.clone_from(&old.takeover);
        new.trust_history = history::after_change(old, &new);
        if (old.feature_level + 1..=new.feature_level).contains(&RELEASE_0_4_LEVEL)
            && let Some(history) = &mut new.trust_history
        {
            history.has_former_manager = floor::had_other_manager(self);
        }
        // If there are other managers, the manager that forces a new cluster may have been behind.
        let managers = self
            .nodes()
            .filter(|node| node.role() == NodeRole::Manager)
            .count();
        if new.incarnation > old.incarnation && self.records_version_history() && managers > 1 {
            new.history_gap = Some(self.next_history_gap(stamp.time));
        }
        new.unlock_shares = old.unlock_shares;
        new.peer_unlock.clone_from(&old.peer_unlock);
        new.meta = stamp.updated(old.meta.as_ref());
        new.spec_changed = if new.spec == old.spec {
            old.spec_changed
        } else {
            self.version_of_spec(stamp)
        };
        new.specs_recorded = match old.specs_recorded {
            0 if new.feature_level >= SPEC_CHANGES_LEVEL => stamp.version,
            since => since,
        };
        let connects = old.feature_level < ENGINES_LEVEL && new.feature_level >= ENGINES_LEVEL;
        let marks_generated = (SOURCES_LEVEL..SAFE_SECRETS_LEVEL).contains(&old.feature_level)
            && new.feature_level >= SAFE_SECRETS_LEVEL;
        let rotates =
            unlock_key::is_tracked(&new) && unlock_key::epoch(&new) != unlock_key::epoch(old);
        let [old_hash, new_hash] =
            [old, &new].map(|cluster| cluster.root_ca.as_ref().map(|root| &root.ca_cert_hash));
        let new_hash = new_hash
            .filter(|_| new_hash != old_hash && new.feature_level >= RELEASE_0_4_LEVEL)
            .cloned();
        let mut changes = vec![self.set_cluster(new)];
        if let Some(hash) = new_hash {
            changes.extend(self.revoke_revived_tokens(&hash, stamp));
        }
        if rotates {
            changes.extend(self.invalidate_enrollments());
        }
        if marks_generated {
            changes.extend(self.mark_formerly_generated());
        }
        if connects {
            changes.extend(self.connect_all_to_ingress());
        }
        Ok(changes.into())
    }

    pub(super) fn set_native_limit(&mut self, op: SetNativeLimit) -> Result<Effect, Refusal> {
        self.require_level(RELEASE_0_4_LEVEL, "a cluster-wide limit on native tasks")?;
        let mut new = Cluster::clone(self.cluster().ok_or(Refusal::Stale)?);
        new.set_native_limit(op.limit());
        Ok(self.set_cluster(new).into())
    }
}

/// Checks that the cluster has the parts that readers of the state rely on.
fn check_required_parts(cluster: &Cluster) -> Result<(), Refusal> {
    if cluster.id.is_empty() {
        return Err(Refusal::missing("cluster ID"));
    }
    if cluster.spec.is_none() {
        return Err(Refusal::missing("cluster spec"));
    }
    if cluster.root_ca.is_none() {
        return Err(Refusal::missing("root CA"));
    }
    if cluster.past_roots.len() > MAX_PAST_ROOTS {
        return Err(Refusal::invalid("a cluster can have at most 16 past roots"));
    }
    Ok(())
}

/// Checks that the unlock key epoch, feature level, and incarnation don't decrease. A lower value
/// could allow a retired key or an older binary to be used again.
fn check_counters(old: &Cluster, new: &Cluster) -> Result<(), Refusal> {
    let key = |cluster: &Cluster| cluster.unlock_key.clone().unwrap_or_default();
    let (old_key, new_key) = (key(old), key(new));
    if new_key.epoch < old_key.epoch
        || (new_key.epoch == old_key.epoch && new_key.key != old_key.key)
    {
        return Err(Refusal::invalid(
            "the unlock key cannot change without a higher epoch",
        ));
    }
    if new.feature_level < old.feature_level {
        return Err(Refusal::invalid(
            "the cluster's feature level cannot decrease",
        ));
    }
    if new.incarnation < old.incarnation {
        return Err(Refusal::invalid(
            "the cluster's incarnation cannot decrease",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{
        objects::{
            AcknowledgeKeyChange, NativePolicy, NoteUnlockShares, UnlockKeyRecord, command::Op,
        },
        state::meta::version_of,
        testing::{bootstrapped, run, with_running_service},
    };

    fn update(state: &mut State, cluster: Cluster, version: u64) -> Result<u64, Refusal> {
        let op = Op::UpdateCluster(Box::new(UpdateCluster {
            cluster: Some(cluster),
            expected_version: version,
        }));
        run(state, op).map(|applied| applied.version)
    }

    fn current(state: &State) -> Cluster {
        state.cluster().unwrap().as_ref().clone()
    }

    #[test]
    fn another_id_a_stale_version_and_missing_parts_are_refused() {
        let mut state = bootstrapped();
        let mut other = current(&state);
        other.id = "other".into();
        let refusal = update(&mut state, other, 0).unwrap_err();
        assert_matches!(
            refusal,
            Refusal::NotFound {
                kind: "cluster",
                ..
            }
        );
        let same = current(&state);
        for version in [2, u64::MAX] {
            assert_eq!(
                update(&mut state, same.clone(), version),
                Err(Refusal::Stale)
            );
        }
        let mut hollow = current(&state);
        hollow.root_ca = None;
        assert_matches!(update(&mut state, hollow, 0), Err(Refusal::Invalid { .. }));
    }

    #[test]
    fn a_retired_unlock_key_does_not_come_back() {
        let mut state = bootstrapped();
        let with_key = |state: &State, key: &[u8], epoch| {
            let mut cluster = current(state);
            cluster.unlock_key = Some(UnlockKeyRecord {
                key: key.into(),
                epoch,
            });
            cluster
        };
        let first = with_key(&state, b"first", 1);
        assert_eq!(update(&mut state, first.clone(), 1), Ok(2));
        let swapped = with_key(&state, b"second", 1);
        assert!(update(&mut state, swapped, 0).is_err());
        let second = with_key(&state, b"second", 2);
        assert_eq!(update(&mut state, second, 0), Ok(3));
        assert!(update(&mut state, first, 0).is_err());
        let mut none = current(&state);
        none.unlock_key = None;
        assert!(update(&mut state, none, 0).is_err());
        let off = with_key(&state, b"", 3);
        assert_eq!(update(&mut state, off, 0), Ok(4));
    }

    fn change_key(state: &mut State, key: &[u8]) {
        let mut cluster = current(state);
        let (key, epoch) = (key.into(), unlock_key::epoch(&cluster) + 1);
        cluster.unlock_key = Some(UnlockKeyRecord { key, epoch });
        update(state, cluster, 0).unwrap();
    }

    fn acknowledge(state: &mut State, epoch: u64) -> Result<(), Refusal> {
        let op = Op::AcknowledgeKeyChange(AcknowledgeKeyChange { epoch });
        run(state, op).map(drop)
    }

    fn undelivered_and_lost(state: &State) -> (bool, bool) {
        (state.is_unlock_key_undelivered(), state.has_lost_autolock())
    }

    #[test]
    fn each_change_of_the_unlock_key_must_be_acknowledged() {
        let mut state = bootstrapped();
        assert_eq!(undelivered_and_lost(&state), (false, false));
        change_key(&mut state, b"first");
        let unacknowledged = current(&state);
        acknowledge(&mut state, 1).unwrap();
        // The object keeps its version, and an outdated copy doesn't undo the acknowledgment.
        update(&mut state, unacknowledged, 2).unwrap();
        assert_eq!(undelivered_and_lost(&state), (false, false));

        change_key(&mut state, b"second");
        assert_eq!(acknowledge(&mut state, 1), Err(Refusal::Stale));
        assert_eq!(undelivered_and_lost(&state), (true, false));
        let shares = NoteUnlockShares {
            epoch: 2,
            shares: 3,
            threshold: 2,
        };
        run(&mut state, Op::NoteUnlockShares(shares)).unwrap();
        assert_eq!(undelivered_and_lost(&state), (false, false));

        change_key(&mut state, b"");
        let same = current(&state);
        update(&mut state, same, 0).unwrap();
        assert_eq!(undelivered_and_lost(&state), (false, true));
        acknowledge(&mut state, 3).unwrap();
        assert_eq!(undelivered_and_lost(&state), (false, false));
    }

    #[test]
    fn an_upgrade_reports_lost_autolock_but_trusts_an_earlier_key() {
        for (key, is_lost) in [(&b"key"[..], false), (b"", true)] {
            let mut state = bootstrapped();
            let mut cluster = current(&state);
            cluster.feature_level = RELEASE_0_4_LEVEL - 1;
            state.set_cluster(cluster);
            change_key(&mut state, b"first");
            change_key(&mut state, key);
            assert_eq!(undelivered_and_lost(&state), (false, false));
            assert!(acknowledge(&mut state, 2).is_err());
            assert!(run(&mut state, Op::SetNativeLimit(SetNativeLimit::default())).is_err());
            let mut raised = current(&state);
            raised.feature_level = RELEASE_0_4_LEVEL;
            update(&mut state, raised, 0).unwrap();
            assert_eq!(undelivered_and_lost(&state), (false, is_lost));
        }
    }

    #[test]
    fn the_native_limit_survives_an_update_and_is_sent_with_native_tasks() {
        let mut state = with_running_service();
        let before = current(&state);
        let limit = NativePolicy::NonRoot.into();
        run(&mut state, Op::SetNativeLimit(SetNativeLimit { limit })).unwrap();
        update(&mut state, before, 0).unwrap();
        let mut task = state.tasks().next().unwrap().as_ref().clone();
        for (image, sent) in [("host", NativePolicy::NonRoot), ("bb", NativePolicy::Any)] {
            let container = task.spec.as_mut().unwrap().container.as_mut().unwrap();
            container.image = image.to_owned();
            assert_eq!(state.task_for_node(&task).native_limit(), sent);
        }
    }

    #[test]
    fn feature_level_and_incarnation_only_rise() {
        let mut state = bootstrapped();
        let mut lower = current(&state);
        lower.feature_level = 0;
        assert!(update(&mut state, lower, 0).is_err());
        let mut lower = current(&state);
        lower.incarnation = 0;
        assert!(update(&mut state, lower, 0).is_err());
    }

    #[test]
    fn an_update_keeps_the_time_of_creation() {
        let mut state = bootstrapped();
        let mut cluster = current(&state);
        cluster.meta = None;
        assert_eq!(update(&mut state, cluster, 1), Ok(2));
        let cluster = current(&state);
        assert_eq!(version_of(cluster.meta.as_ref()), 2);
        assert!(cluster.meta.unwrap().created_at.is_some());
    }
}
