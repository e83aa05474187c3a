//! Quorum calculation.

use waxseal_raft_store::Membership;

use crate::types::RaftId;

/// The voters and this manager's ID, used to check for a quorum.
pub struct Quorum<'a> {
    /// The voters and learners.
    pub membership: &'a Membership,
    /// This manager's Raft ID.
    pub me: RaftId,
}

impl Quorum<'_> {
    /// Returns true if the voters that agree form a quorum. During a membership change, they must
    /// be a majority of both the old and the new voters.
    pub fn is_reached(&self, agrees: impl Fn(&RaftId) -> bool) -> bool {
        let configs = self.membership.get_joint_config();
        !configs.is_empty()
            && configs.iter().all(|voters| {
                let agreed = voters.iter().filter(|raft_id| agrees(raft_id)).count();
                agreed * 2 > voters.len()
            })
    }

    /// Returns the voters except this manager.
    pub fn other_voters(&self) -> Vec<RaftId> {
        let voters = self.membership.voter_ids();
        voters.filter(|voter| *voter != self.me).collect()
    }

    /// Returns true if this manager is a voter.
    pub fn includes_me(&self) -> bool {
        self.membership.voter_ids().any(|voter| voter == self.me)
    }

    /// Returns true if the other voters can't form a quorum, even if all of them are running.
    pub fn needs_me(&self) -> bool {
        !self.is_reached(|raft_id| *raft_id != self.me)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn both_sides_of_a_change_must_agree() {
        let members = [1, 2, 3, 4].map(|id| (id, waxseal_raft_store::Member::default()));
        let membership = Membership::new(
            vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3, 4])],
            BTreeMap::from(members),
        )
        .unwrap();
        let quorum = Quorum {
            membership: &membership,
            me: 1,
        };
        assert!(!quorum.is_reached(|id| [1, 2].contains(id)));
        assert!(quorum.is_reached(|id| [2, 3].contains(id)));
        assert!(quorum.is_reached(|id| [1, 2, 4].contains(id)));
    }
}
