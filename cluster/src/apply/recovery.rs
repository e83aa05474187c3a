//! Records the recoveries that keep the cluster's credentials.
//!
//! Like a restore, they can undo a revocation. Unlike a restore, they must not disconnect the nodes
//! and users, so the cluster warns until an operator has reviewed its credentials.

use prost_types::Timestamp;

use super::effect::Effect;
use crate::{
    Change, Refusal,
    objects::{
        Cluster, Recovery, RequireValueCheck, SetRecovery, recovery::Cause, timestamps::later,
    },
    state::{
        State,
        meta::Stamp,
        replay_levels::{AUDIT_DETAILS_LEVEL, VARIABLES_LEVEL},
    },
};

impl State {
    /// Returns when the cluster last continued from a state that may lack later changes.
    pub fn recovered_at(&self) -> Option<Timestamp> {
        let cluster = self.cluster()?;
        let restored_at = cluster.restoration.and_then(|restoration| restoration.at);
        let recovered_at = cluster.recovery.and_then(|recovery| recovery.at);
        let times = [restored_at, cluster.history_gap, recovered_at];
        times.into_iter().flatten().reduce(later)
    }

    /// Marks a state that isn't replicated yet as imported from a Docker manager's files.
    pub fn mark_imported(&mut self, now: Timestamp) {
        self.store_recovery(unreviewed(Cause::Import, now));
    }

    pub(super) fn set_recovery(
        &mut self,
        op: SetRecovery,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(AUDIT_DETAILS_LEVEL, "recording a recovery")?;
        let recovery = if op.cause.is_some() {
            // The original of a copy may have signed records that the copy lacks.
            if let Some(log) = self.audit.as_mut().filter(|_| op.cause() == Cause::Copy) {
                log.retire_origin();
            }
            unreviewed(op.cause(), stamp.time)
        } else {
            let last = self.cluster().and_then(|cluster| cluster.recovery);
            let last = last
                .filter(|recovery| !recovery.reviewed)
                .ok_or(Refusal::precondition(
                    "there is no recovery warning to dismiss",
                ))?;
            Recovery {
                reviewed: true,
                ..last
            }
        };
        let mut changes = vec![self.store_recovery(recovery).ok_or(Refusal::Stale)?];
        if op.cause.is_some() && self.feature_level() >= VARIABLES_LEVEL {
            changes.extend(self.require_value_checks(stamp));
        }
        Ok(changes.into())
    }

    /// Makes each node's next session wait if its tasks have values that the managers have lost.
    fn require_value_checks(&mut self, stamp: &Stamp) -> Vec<Change> {
        let nodes = self
            .nodes()
            .filter(|node| node.reports_values() && node.unsaved_values.is_none());
        let ids: Vec<_> = nodes.map(|node| node.id.clone()).collect();
        let effect = self.change_nodes(&ids, stamp, |node| {
            node.require_value_check(stamp.time);
            Some(())
        });
        effect.changes
    }

    /// Requires a value check for one node that has seen a state that the managers have lost.
    pub(super) fn check_values_of(&mut self, op: &RequireValueCheck, stamp: &Stamp) -> Effect {
        self.change_nodes([&op.node_id], stamp, |node| {
            node.require_value_check(op.since.unwrap_or(stamp.time));
            node.checked_position = op.seen;
            Some(())
        })
    }

    fn store_recovery(&mut self, recovery: Recovery) -> Option<Change> {
        let mut cluster = Cluster::clone(self.cluster()?);
        cluster.recovery = Some(recovery);
        Some(self.set_cluster(cluster))
    }
}

fn unreviewed(cause: Cause, at: Timestamp) -> Recovery {
    Recovery {
        at: Some(at),
        cause: cause.into(),
        reviewed: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{UpdateCluster, command::Op},
        testing::{bootstrapped, run},
    };

    fn set(cause: Option<Cause>) -> Op {
        let cause = cause.map(Into::into);
        Op::SetRecovery(SetRecovery { cause })
    }

    #[test]
    fn a_recovery_is_not_recorded_while_older_managers_run() {
        let mut state = bootstrapped();
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.feature_level = AUDIT_DETAILS_LEVEL - 1;
        state.set_cluster(cluster);
        run(&mut state, set(Some(Cause::Copy))).unwrap_err();
        assert_eq!(state.recovered_at(), None);
    }

    #[test]
    fn only_an_operator_ends_the_warning_and_only_until_the_next_recovery() {
        let mut state = bootstrapped();
        let is_reviewed = |state: &State| state.cluster().unwrap().recovery.unwrap().reviewed;
        run(&mut state, set(None)).unwrap_err();
        let update = UpdateCluster {
            cluster: Some(Cluster::clone(state.cluster().unwrap())),
            expected_version: 0,
        };
        run(&mut state, set(Some(Cause::ForceNewCluster))).unwrap();
        run(&mut state, Op::UpdateCluster(Box::new(update))).unwrap();
        assert!(!is_reviewed(&state));
        run(&mut state, set(None)).unwrap();
        assert!(is_reviewed(&state) && state.recovered_at().is_some());
        run(&mut state, set(Some(Cause::Copy))).unwrap();
        assert!(!is_reviewed(&state));
    }
}
