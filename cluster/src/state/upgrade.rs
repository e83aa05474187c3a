//! Which versions can share a cluster, and how a cluster from an older release catches up.
//!
//! A release can share a cluster only with the one before it, but reads the data of every release.
//! A cluster with a lower feature level first raises its level, and rejects other changes until
//! then. As a result, only the code that replays the log has to know about those levels.

use super::{
    State,
    feature_level::{FEATURE_LEVEL, announced_level},
};
use crate::{
    Refusal,
    objects::{Cluster, Node, Takeover, UpdateCluster, command::Op},
    version_of,
};

/// The oldest release that can share a cluster with this one.
pub const PREVIOUS_RELEASE: &str = "0.5.0";

/// Returns the lowest feature level that a binary with `own_level` can work with. A release adds at
/// most one level.
pub const fn oldest_level(own_level: u32) -> u32 {
    own_level.saturating_sub(1)
}

/// Returns true if a node runs a version of Waxseal from before [`PREVIOUS_RELEASE`].
pub fn is_outdated(node: &Node) -> bool {
    announced_level(node).is_some_and(|level| level < oldest_level(FEATURE_LEVEL))
}

/// Returns the command that raises a cluster's feature level. The command is rejected if the
/// cluster object has changed in the meantime.
pub fn raise_level(cluster: &Cluster, feature_level: u32) -> Op {
    Op::UpdateCluster(Box::new(UpdateCluster {
        cluster: Some(Cluster {
            feature_level,
            ..cluster.clone()
        }),
        expected_version: version_of(cluster.meta.as_ref()),
    }))
}

impl State {
    /// Returns true if a binary with `own_level` must raise the feature level before it changes
    /// anything else. A state that is being given back to Docker can't change its level.
    pub fn needs_level_raise(&self, own_level: u32) -> bool {
        (self.cluster()).is_some_and(|cluster| cluster.feature_level < oldest_level(own_level))
            && !self.takeover().is_some_and(Takeover::is_frozen)
    }

    /// Checks that a binary with `own_level` may propose `op`.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] if the feature level must rise first.
    pub fn check_level_is_supported(&self, op: &Op, own_level: u32) -> Result<(), Refusal> {
        let oldest = oldest_level(own_level);
        let is_raise = matches!(op, Op::UpdateCluster(op)
            if op.cluster.as_ref().is_some_and(|new| new.feature_level >= oldest));
        if is_raise || !self.needs_level_raise(own_level) {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "the cluster is at feature level {}, and can't accept changes until it reaches level \
             {oldest}",
            self.feature_level()
        ))
        .hint(format!(
            "start and unlock a majority of the managers with Waxseal {PREVIOUS_RELEASE} or later, \
             then try again"
        )))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        feature_level_plugin,
        objects::NodeRole,
        testing::{bootstrapped, create_secret, describe, node, run},
    };

    fn at_level(feature_level: u32, takeover: Option<Takeover>) -> State {
        let mut state = bootstrapped();
        let cluster = Cluster::clone(state.cluster().unwrap());
        state.set_cluster(Cluster {
            feature_level,
            takeover,
            ..cluster
        });
        state
    }

    proptest! {
        #[test]
        fn an_old_cluster_accepts_only_a_sufficient_raise(level in 5..=FEATURE_LEVEL, to in 5..=FEATURE_LEVEL) {
            let mut state = at_level(level, None);
            let is_allowed = |state: &State, op: &Op| state.check_level_is_supported(op, FEATURE_LEVEL).is_ok();
            let write = create_secret("s1", "db", b"x");
            let raise = raise_level(state.cluster().unwrap(), to);
            prop_assert_eq!(is_allowed(&state, &write), level >= 18);
            prop_assert_eq!(is_allowed(&state, &raise), level.max(to) >= 18);
            if is_allowed(&state, &raise) && run(&mut state, raise).is_ok() {
                prop_assert!(is_allowed(&state, &write));
            }
        }
    }

    #[test]
    fn a_frozen_state_decides_for_itself() {
        let takeover = Takeover {
            first_to_return: "n1".to_owned(),
            ..Takeover::default()
        };
        let mut state = at_level(16, Some(takeover));
        assert!(!state.needs_level_raise(FEATURE_LEVEL));
        let write = create_secret("s1", "db", b"x");
        assert_eq!(
            state.check_level_is_supported(&write, FEATURE_LEVEL),
            Ok(())
        );
        assert!(run(&mut state, write).is_err());
    }

    #[test]
    fn only_a_waxseal_node_before_the_previous_release_is_outdated() {
        let outdated = |kind, level| {
            let mut node = node("n1", NodeRole::Worker);
            describe(
                &mut node,
                &[(kind, "host"), (kind, &feature_level_plugin(level))],
            );
            is_outdated(&node)
        };
        assert!(outdated("Waxseal", 5) && outdated("Waxseal", 17));
        assert!(!outdated("Waxseal", 18) && !outdated("Waxseal", 20));
        assert!(!outdated("Network", 5));
        assert!(!is_outdated(&node("n1", NodeRole::Worker)));
    }
}
