//! Decides whether this manager may vote, campaign, or take over.
//!
//! openraft assumes that a member's disk keeps everything it acknowledged, and that one process
//! owns each membership. These checks stop a manager if either assumption may be false. They can
//! only reject; openraft makes all other decisions.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::RwLock;
use waxseal_raft_store::LogId;

use crate::{
    group::{AcknowledgedLog, Group},
    timing::{FOLLOWER_LEASE, UNFIT_DELAY},
    types::RaftId,
};

/// How many syncs an election may take. A vote takes two syncs, and it may be queued behind votes
/// for two other candidates.
const ELECTION_SYNCS: u32 = 6;
/// Maximum time per sync that an election allows for.
const MAX_SYNC: Duration = Duration::from_secs(5);

/// Why this manager stays out of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Ineligible {
    #[error("this manager has only just started")]
    JustStarted,
    #[error("this manager has not yet verified that its log is complete")]
    Unverified,
    #[error("the candidate is missing entries or votes that this manager had")]
    Behind,
    #[error("this manager has committed entries that the others do not have")]
    Diverged,
    #[error("the swarm was re-created without this manager")]
    LeftBehind,
    #[error("another host holds this manager's membership")]
    OwnedElsewhere,
    #[error("this manager's disk is full")]
    DiskFull,
    #[error("this manager's disk is not responding")]
    DiskStalled,
    #[error("this manager's Raft log was deleted")]
    LogRemoved,
    #[error("another election or a leadership transfer is in progress")]
    Busy,
}

/// Checks that this manager may help elect a candidate whose log ends with `last` in `term`.
pub(crate) fn may_vote(group: &Group, term: u64, last: Option<LogId>) -> Result<(), Ineligible> {
    if group.has_diverged() {
        Err(Ineligible::Diverged)
    } else if group.is_left_behind() {
        Err(Ineligible::LeftBehind)
    } else if may_have_granted_lease(group) {
        Err(Ineligible::JustStarted)
    } else {
        check_log(group.contacts.acknowledged_log(), term, last)
    }
}

/// openraft renews a lease after a restart only if the saved vote records that its candidate won. A
/// manager grants leases before it saves that result, so it must wait out any lease from before the
/// restart.
fn may_have_granted_lease(group: &Group) -> bool {
    group.contacts.led_at().is_none() && group.started.elapsed() < FOLLOWER_LEASE
}

fn check_log(
    acknowledged: Option<AcknowledgedLog>,
    term: u64,
    last: Option<LogId>,
) -> Result<(), Ineligible> {
    match acknowledged {
        None => Err(Ineligible::Unverified),
        Some(had) if had.last > last || had.term >= term => Err(Ineligible::Behind),
        Some(_) => Ok(()),
    }
}

/// Checks that this manager may accept a leadership transfer.
pub(crate) fn may_take_over(group: &Group) -> Result<(), Ineligible> {
    if group.has_stalled_disk() {
        return Err(Ineligible::DiskStalled);
    }
    may_lead(group).and_then(|()| check_disk(group))
}

fn may_lead(group: &Group) -> Result<(), Ineligible> {
    if group.hosts.refusal().is_some() {
        return Err(Ineligible::OwnedElsewhere);
    }
    may_vote(group, u64::MAX, group.last_log())
}

fn check_disk(group: &Group) -> Result<(), Ineligible> {
    if !group.has_disk_space() {
        Err(Ineligible::DiskFull)
    } else if group.has_lost_files() {
        Err(Ineligible::LogRemoved)
    } else {
        Ok(())
    }
}

/// Filters the pre-votes granted to this manager. openraft needs them to campaign.
#[derive(Debug, Default)]
pub(crate) struct PreVotes {
    /// Each pre-vote request holds a read lock until it ends.
    pub(crate) in_flight: RwLock<()>,
    /// True while this manager is transferring leadership.
    pub(crate) is_transferring: AtomicBool,
    granted_at: Mutex<BTreeMap<RaftId, Instant>>,
    voted_at: Mutex<Option<Instant>>,
}

impl PreVotes {
    /// Records that this manager is voting, for itself or for another manager.
    pub(crate) fn record_vote(&self) {
        *self.voted_at.lock() = Some(Instant::now());
    }

    /// Returns true if the last election may still produce a leader, given the disk speeds of this
    /// manager and `voter`. A new election would cancel it, and would take just as long.
    fn is_electing(&self, group: &Group, voter: RaftId) -> bool {
        let Some(voted_at) = *self.voted_at.lock() else {
            return false;
        };
        let slowest = (group.log.expected_sync_latency()).max(group.contacts.sync_latency(voter));
        let is_undecided = group.contacts.led_at() < Some(voted_at);
        let sync = slowest.filter(|_| is_undecided).unwrap_or_default();
        voted_at.elapsed() < FOLLOWER_LEASE + sync.min(MAX_SYNC) * ELECTION_SYNCS
    }

    /// Checks that openraft may count a pre-vote that `voter` has granted.
    pub(crate) async fn accept(&self, group: &Group, voter: RaftId) -> Result<(), Ineligible> {
        self.granted_at.lock().insert(voter, Instant::now());
        // After startup, wait for all responses, because another manager may have re-created the
        // swarm without this one.
        if group.contacts.led_at().is_none() || group.has_lost_files() {
            drop(self.in_flight.write().await);
        }
        may_lead(group)?;
        if self.is_electing(group, voter) || self.is_transferring.load(Ordering::Relaxed) {
            return Err(Ineligible::Busy);
        }
        // Managers with an intact log and free disk space go first. The others must campaign
        // eventually, because they don't vote for a manager with a shorter log.
        if group.contacts.led_at().unwrap_or(group.started).elapsed() < UNFIT_DELAY {
            check_disk(group)?;
        }
        // If its log was deleted, this manager counts toward a quorum only if the others need it.
        let is_recent = |at: &Instant| at.elapsed() < FOLLOWER_LEASE;
        let has_granted = |id: &RaftId| self.granted_at.lock().get(id).is_some_and(is_recent);
        if group.has_lost_files()
            && !group.with_quorum(|quorum| quorum.needs_me() || quorum.is_reached(has_granted))
        {
            return Err(Ineligible::LogRemoved);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use waxseal_raft_store::leader_id;

    use super::*;

    #[test]
    fn a_manager_on_an_older_disk_votes_as_if_it_had_all_entries() {
        let log = |term, index| Some(LogId::new(leader_id(term, 1), index));
        assert_eq!(check_log(None, 9, log(4, 150)), Err(Ineligible::Unverified));
        let had = Some(AcknowledgedLog {
            last: log(4, 200),
            term: 6,
        });
        assert_eq!(check_log(had, 9, log(4, 199)), Err(Ineligible::Behind));
        assert_eq!(check_log(had, 6, log(4, 200)), Err(Ineligible::Behind));
        assert_eq!(check_log(had, 7, log(4, 200)), Ok(()));
        assert_eq!(check_log(had, 7, log(5, 160)), Ok(()));
    }
}
