//! The leader's loop that keeps roles, node records, and the Raft membership consistent.
//! [`plan_roles`] computes the steps, and this loop executes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use waxseal_cluster::{
    Change,
    plan::{MemberView, RoleStep, plan_roles},
};
use waxseal_raft::{RaftId, ticks::until_tick};

use crate::{
    context::Core,
    error::ProposeError,
    replica::Replica,
    runner::{LeaderLoop, Pacing, StepError},
};

/// Maximum delay before a change in reachability is recorded.
const RECORD_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of consecutive planning rounds. Each round removes at most one member.
const MAX_ROUNDS: usize = 16;

/// A learner is dropped after being silent this long. Either its join failed, or the leader that
/// added it is gone. If the node comes back online, it asks to join again.
const ABANDONED_AFTER: Duration = Duration::from_secs(20);
/// A demotion stops waiting for the audit log if no segment is copied for this long. Otherwise, a
/// manager could keep its role by withholding records. Longer than the timeout for one segment.
const AUDIT_STALL_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) struct Roles {
    core: Arc<Core>,
    replica: Replica,
    handover: AuditHandover,
    /// The time since which each learner has been unreachable.
    silent: BTreeMap<RaftId, Instant>,
}

impl LeaderLoop for Roles {
    const NAME: &'static str = "updating the managers' roles and membership";
    // Planning reads all nodes, so the pause keeps a flood of joins from starting one step each.
    // Retries don't slow down, because a stuck demotion must not delay recording reachability.
    const PACING: Pacing = Pacing {
        pause_factor: 64,
        max_pause: Duration::from_millis(50),
        wait_includes_pause: true,
        ..Pacing::retrying(RECORD_INTERVAL, RECORD_INTERVAL)
    };

    fn is_affected_by(change: &Change) -> bool {
        matches!(change, Change::Node { old: Some(_), .. })
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        self.replica.settle_membership().await;
        let settled = self.settle().await;
        let dropped = self.drop_abandoned().await;
        settled.and(dropped).map(|()| until_tick(RECORD_INTERVAL))
    }
}

impl Roles {
    pub(crate) fn new(core: Arc<Core>, replica: Replica) -> Roles {
        Roles {
            core,
            replica,
            handover: AuditHandover::default(),
            silent: BTreeMap::new(),
        }
    }

    /// Plans and executes steps until none are left. Each is either fully committed or not at all.
    async fn settle(&mut self) -> Result<(), StepError> {
        for _ in 0..MAX_ROUNDS {
            // Lock the membership so that no node becomes a voter before its record is updated.
            let replica = self.replica.clone();
            let still = replica.lock_membership().await;
            let steps = self.plan().await;
            if steps.is_empty() {
                return Ok(());
            }
            let mut change = None;
            for step in steps {
                match step {
                    RoleStep::Propose(op) => self.propose(*op).await?,
                    // A membership change is always the last step.
                    other => change = Some(other),
                }
            }
            drop(still);
            match change {
                Some(RoleStep::RemoveMember { raft_id }) => {
                    self.replica.remove_member(raft_id).await?;
                }
                Some(RoleStep::TransferLeadership { to }) => {
                    tracing::info!(
                        "the leader is being demoted to a worker; transferring leadership"
                    );
                    if self.replica.transfer_leadership(Some(to)).await.is_err() {
                        self.replica.transfer_leadership(None).await?;
                    }
                }
                Some(RoleStep::Propose(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Plans the next steps. Before a voter leaves, the others must confirm that they're ready,
    /// because a member still counts as reachable for a few seconds after it fails.
    async fn plan(&mut self) -> Vec<RoleStep> {
        let level = self.core.feature_level;
        let plan = |members: &[MemberView]| {
            self.core
                .read(|state| plan_roles(state, members, level).steps)
        };
        let mut members = self.replica.members();
        let steps = plan(&members);
        if matches!(steps.last(), None | Some(RoleStep::Propose(_))) {
            self.handover = AuditHandover::default();
            return steps;
        }
        let mut confirmed = self.replica.confirm_voters(&self.core, &members).await;
        for member in &mut members {
            member.writable &= confirmed.contains_key(&member.raft_id);
        }
        let steps = plan(&members);
        // A leaving manager that was merely slow to respond may have every record.
        if let Some(RoleStep::RemoveMember { raft_id }) = steps.last()
            && members
                .iter()
                .any(|member| member.raft_id == *raft_id && member.voter && member.reachable)
        {
            confirmed.entry(*raft_id).or_insert(0);
        }
        match steps.last() {
            Some(RoleStep::RemoveMember { raft_id })
                if self
                    .handover
                    .must_wait(*raft_id, &confirmed, Instant::now()) =>
            {
                // No member can take over yet, but the other steps are still due.
                members
                    .iter_mut()
                    .for_each(|member| member.writable = false);
                plan(&members)
            }
            _ => steps,
        }
    }

    /// Removes learners whose join was abandoned.
    async fn drop_abandoned(&mut self) -> Result<(), StepError> {
        let members = self.replica.members();
        for raft_id in abandoned(&mut self.silent, &members, Instant::now()) {
            tracing::warn!(
                raft_id,
                "a manager started to join but is no longer reachable; removing it from the Raft \
                 group"
            );
            self.replica.remove_member(raft_id).await?;
        }
        Ok(())
    }

    async fn propose(&self, op: waxseal_cluster::objects::command::Op) -> Result<(), StepError> {
        match self.core.propose_as("roles", op).await {
            Ok(_) => Ok(()),
            Err(ProposeError::Refused(refusal)) => {
                tracing::debug!(%refusal, "a planned role change was rejected");
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the learners that have been unreachable for at least `ABANDONED_AFTER`.
fn abandoned(
    silent: &mut BTreeMap<RaftId, Instant>,
    members: &[MemberView],
    now: Instant,
) -> Vec<RaftId> {
    let learners = members
        .iter()
        .filter(|member| !member.voter && !member.reachable);
    let learners: BTreeSet<_> = learners.map(|member| member.raft_id).collect();
    silent.retain(|raft_id, _| learners.contains(raft_id));
    let is_given_up = |raft_id: &RaftId| {
        let since = *silent.entry(*raft_id).or_insert(now);
        now.saturating_duration_since(since) >= ABANDONED_AFTER
    };
    learners.into_iter().filter(is_given_up).collect()
}

/// The smallest audit gap among the remaining managers, and the time when it last shrank.
#[derive(Default)]
struct AuditHandover(Option<(u64, Instant)>);

impl AuditHandover {
    /// Returns true if only `leaving` has some audit records, and the others may still get them.
    /// `gap_ends` covers the voters that responded.
    fn must_wait(
        &mut self,
        leaving: RaftId,
        gap_ends: &BTreeMap<RaftId, u64>,
        now: Instant,
    ) -> bool {
        let remaining = gap_ends.iter().filter(|(id, _)| **id != leaving);
        let best = remaining.map(|(_, end)| *end).min().unwrap_or(0);
        if gap_ends.get(&leaving).is_none_or(|own| *own >= best) {
            return false;
        }
        self.0.take_if(|(known, _)| best < *known);
        let (_, since) = *self.0.get_or_insert((best, now));
        now.saturating_duration_since(since) < AUDIT_STALL_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(raft_id: RaftId, voter: bool, reachable: bool) -> MemberView {
        MemberView {
            raft_id,
            node_id: format!("n{raft_id}"),
            addr: "192.0.2.1:2377".to_owned(),
            voter,
            leader: raft_id == 1,
            reachable,
            writable: true,
        }
    }

    #[test]
    fn a_demotion_waits_for_the_audit_log_only_while_it_is_being_copied() {
        let (mut handover, begun) = (AuditHandover::default(), Instant::now());
        let mut waits = |ends: &[(RaftId, u64)], seconds| {
            let now = begun + Duration::from_secs(seconds);
            handover.must_wait(1, &ends.iter().copied().collect(), now)
        };
        assert!(!waits(&[(2, 9)], 0), "the manager is offline");
        assert!(!waits(&[(1, 9), (2, 9)], 0), "nobody has the records");
        assert!(!waits(&[(1, 0), (2, 9), (3, 0)], 0));
        assert!(waits(&[(1, 0), (2, 9)], 0));
        assert!(waits(&[(1, 0), (2, 5)], 80));
        assert!(waits(&[(1, 0), (2, 5)], 169));
        assert!(!waits(&[(1, 0), (2, 5)], 170));
    }

    #[test]
    fn a_silent_learner_is_dropped_after_a_while() {
        let mut silent = BTreeMap::new();
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let members = [
            member(1, true, true),
            member(2, true, false),
            member(3, false, true),
            member(4, false, false),
        ];
        assert!(abandoned(&mut silent, &members, at(0)).is_empty());
        assert!(abandoned(&mut silent, &members, at(19)).is_empty());
        assert_eq!(abandoned(&mut silent, &members, at(20)), [4]);
        // The learner responded, so the timer restarts.
        let back = [member(4, false, true)];
        assert!(abandoned(&mut silent, &back, at(21)).is_empty());
        assert!(abandoned(&mut silent, &members, at(22)).is_empty());
        assert_eq!(abandoned(&mut silent, &members, at(42)), [4]);
    }
}
