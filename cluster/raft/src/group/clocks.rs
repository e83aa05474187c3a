//! Compares the leader's clock with the clocks that the followers report in their heartbeats.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::sync::Notify;

use crate::{quorum::Quorum, types::RaftId};

/// A leader whose clock is further than this from the median of its peers stops proposing and
/// transfers leadership.
const MAX_CLOCK_DEVIATION: time::Duration = time::Duration::minutes(5);
/// Number of other clocks needed to determine which clock is wrong.
const WITNESSES: usize = 2;

/// Warning shown when the leader's clock is wrong.
pub const CLOCK_WARNING: &str =
    "this manager's clock differs from the other managers' clocks by more than 5 min";

/// The other members' clocks, as the leader sees them. Cloning shares the state.
#[derive(Clone, Debug, Default)]
pub struct Clocks(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    leading: Option<Term>,
    /// The current members, once they are known.
    members: Option<Vec<RaftId>>,
    is_only_voter: bool,
    /// True if the other managers have agreed with this clock since this manager started.
    was_confirmed: bool,
    changed: Arc<Notify>,
}

/// The comparisons since this manager became the leader.
#[derive(Debug, Default)]
struct Term {
    number: u64,
    /// How far each member's clock is ahead of this manager's.
    ahead: BTreeMap<RaftId, time::Duration>,
    /// This manager's time at the last clock comparison that didn't detect a jump.
    compared: Option<(OffsetDateTime, Instant)>,
    jumped: bool,
}

impl Clocks {
    /// Sets the term in which this manager is the leader, or `None` if it isn't the leader.
    pub fn lead(&self, term: Option<u64>) {
        let mut state = self.0.lock();
        if state.leading.as_ref().map(|term| term.number) != term {
            state.leading = term.map(|number| Term {
                number,
                ..Term::default()
            });
        }
    }

    /// Waits for the next comparison. Only one task may wait.
    pub(crate) async fn changed(&self) {
        let changed = Arc::clone(&self.0.lock().changed);
        changed.notified().await;
    }

    /// Records that a member's clock read `theirs` when ours read `own`, at the instant `at`.
    pub fn compare(
        &self,
        member: RaftId,
        theirs: OffsetDateTime,
        own: OffsetDateTime,
        at: Instant,
    ) {
        let state = &mut *self.0.lock();
        // A response can arrive after its sender was removed.
        let is_member = state
            .members
            .as_ref()
            .is_none_or(|all| all.contains(&member));
        if is_member && let Some(leading) = &mut state.leading {
            leading.ahead.insert(member, theirs - own);
            state.changed.notify_one();
            if state.is_only_voter {
                return;
            }
            state.was_confirmed |= leading.ahead.len() >= WITNESSES && leading.agrees_with_median();
            if leading.has_jumped(own, at) {
                leading.jumped = true
            } else {
                leading.compared = Some((own, at))
            }
        }
    }

    /// Records whether this manager is the only voter. The only voter keeps leading after a clock
    /// jump, because no other manager can take over.
    pub(crate) fn set_only_voter(&self, is_only_voter: bool) {
        let mut state = self.0.lock();
        state.is_only_voter = is_only_voter;
        if is_only_voter && let Some(leading) = &mut state.leading {
            leading.compared = None;
            leading.jumped = false;
        }
    }

    /// Returns true if this leader's clock, which reads `now`, has jumped since it was last
    /// compared with another clock.
    pub fn has_jumped(&self, now: OffsetDateTime, at: Instant) -> bool {
        let state = self.0.lock();
        let leading = state.leading.as_ref();
        leading.is_some_and(|leading| leading.has_jumped(now, at))
    }

    /// Returns true if enough members have sent their time to determine which clock is wrong.
    pub fn is_checked(&self) -> bool {
        let state = self.0.lock();
        let leading = state.leading.as_ref();
        !state.is_only_voter && leading.is_some_and(|leading| leading.ahead.len() >= WITNESSES)
    }

    /// Returns true if the other managers have agreed with this clock, even in an earlier term.
    pub fn was_confirmed(&self) -> bool {
        self.0.lock().was_confirmed
    }

    /// Returns whether this leader's clock agrees with the others, or `None` until a quorum has
    /// sent its time. With only two clocks, ours is assumed to be right unless it has jumped.
    pub(crate) fn has_right_time(&self, quorum: &Quorum<'_>) -> Option<bool> {
        let state = self.0.lock();
        let leading = state.leading.as_ref()?;
        let is_known =
            |raft_id: &RaftId| *raft_id == quorum.me || leading.ahead.contains_key(raft_id);
        if leading.jumped {
            return Some(false);
        }
        if !quorum.is_reached(is_known) {
            return None;
        }
        Some(state.is_only_voter || leading.ahead.len() < WITNESSES || leading.agrees_with_median())
    }

    /// Returns true if a member has sent its time to this leader.
    pub(crate) fn knows(&self, member: RaftId) -> bool {
        let state = self.0.lock();
        state
            .leading
            .as_ref()
            .is_some_and(|term| term.ahead.contains_key(&member))
    }

    /// Returns true unless a member's clock is known to differ from this leader's.
    pub(crate) fn shares_time_with(&self, member: RaftId) -> bool {
        let state = self.0.lock();
        let ahead = state.leading.as_ref().and_then(|it| it.ahead.get(&member));
        ahead.is_none_or(|it| it.abs() <= MAX_CLOCK_DEVIATION)
    }

    pub(crate) fn retain(&self, members: &[RaftId]) {
        let mut state = self.0.lock();
        state.members = Some(members.to_vec());
        if let Some(leading) = &mut state.leading {
            leading.ahead.retain(|id, _| members.contains(id));
        }
    }
}

impl Term {
    /// Returns true if this clock is close to the median of the others. With an even number of
    /// clocks, either middle value counts.
    fn agrees_with_median(&self) -> bool {
        let mut ahead: Vec<_> = self.ahead.values().copied().collect();
        ahead.sort_unstable();
        let middle = [ahead.len().saturating_sub(1) / 2, ahead.len() / 2];
        let mut middle = middle.into_iter().filter_map(|index| ahead.get(index));
        middle.any(|ahead| ahead.abs() <= MAX_CLOCK_DEVIATION)
    }

    fn has_jumped(&self, now: OffsetDateTime, at: Instant) -> bool {
        let keeps_pace = |(then, since): (OffsetDateTime, Instant)| {
            let passed = at.saturating_duration_since(since);
            let passed = time::Duration::try_from(passed).unwrap_or(time::Duration::MAX);
            (now - then - passed).abs() <= MAX_CLOCK_DEVIATION
        };
        self.jumped || !self.compared.is_none_or(keeps_pace)
    }
}

#[cfg(test)]
mod tests {
    use waxseal_raft_store::Membership;

    use super::*;

    fn membership(voters: &[u64]) -> Membership {
        Membership::new_with_defaults(vec![voters.iter().copied().collect()], [])
    }

    #[test]
    fn a_clock_is_wrong_if_most_others_disagree() {
        let clocks = Clocks::default();
        let membership = membership(&[1, 2, 3]);
        let quorum = Quorum {
            membership: &membership,
            me: 1,
        };
        let (right, wrong) = (time::Duration::minutes(4), time::Duration::hours(-2));
        let own = OffsetDateTime::UNIX_EPOCH;
        let tell = |member, ahead| clocks.compare(member, own + ahead, own, Instant::now());
        clocks.lead(Some(4));
        assert_eq!(clocks.has_right_time(&quorum), None, "no clock is known");
        tell(2, wrong);
        assert_eq!(
            clocks.has_right_time(&quorum),
            Some(true),
            "there are only two clocks"
        );
        tell(3, right);
        assert_eq!(clocks.has_right_time(&quorum), Some(true));
        tell(3, wrong);
        assert_eq!(clocks.has_right_time(&quorum), Some(false));
        clocks.lead(Some(5));
        assert_eq!(clocks.has_right_time(&quorum), None, "the term has changed");
    }

    #[test]
    fn a_clock_that_jumps_is_wrong_before_most_others_disagree() {
        let (clocks, now) = (Clocks::default(), Instant::now());
        let membership = membership(&[1, 2, 3]);
        let quorum = Quorum {
            membership: &membership,
            me: 1,
        };
        let right = OffsetDateTime::UNIX_EPOCH;
        clocks.lead(Some(4));
        clocks.compare(2, right, right, now);
        clocks.compare(3, right, right, now);
        // The third manager's earlier report applies only to the clock before the jump.
        clocks.compare(2, right, right + time::Duration::HOUR, now);
        assert_eq!(clocks.has_right_time(&quorum), Some(false));
        assert!(clocks.has_jumped(right + time::Duration::HOUR, now));
        clocks.compare(2, right, right, now);
        assert!(clocks.has_jumped(right, now), "the jump isn't forgotten");
        clocks.lead(Some(5));
        assert!(!clocks.has_jumped(right, now));
    }

    #[test]
    fn the_clocks_of_removed_managers_do_not_count() {
        let (clocks, now) = (Clocks::default(), Instant::now());
        let membership = membership(&[1, 2, 3]);
        let quorum = Quorum {
            membership: &membership,
            me: 1,
        };
        clocks.lead(Some(4));
        let own = OffsetDateTime::UNIX_EPOCH;
        for (member, hours) in [(2, 0), (3, 0), (4, 1), (5, 1), (6, 1)] {
            clocks.compare(member, own + time::Duration::hours(hours), own, now);
        }
        assert_eq!(clocks.has_right_time(&quorum), Some(false));
        clocks.retain(&[1, 2, 3]);
        assert_eq!(clocks.has_right_time(&quorum), Some(true));

        for late in [4, 5, 6] {
            clocks.compare(late, own + time::Duration::HOUR, own, now);
        }
        assert_eq!(clocks.has_right_time(&quorum), Some(true));
    }

    #[test]
    fn the_only_voter_ignores_clock_jumps_even_if_it_has_a_learner() {
        let (clocks, now) = (Clocks::default(), Instant::now());
        let before = OffsetDateTime::UNIX_EPOCH;
        let after = before + time::Duration::DAY;
        clocks.lead(Some(4));
        for is_only_voter in [false, true] {
            clocks.set_only_voter(is_only_voter);
            clocks.compare(2, before, before, now);
            clocks.compare(2, before, after, now);
            assert_eq!(clocks.has_jumped(after, now), !is_only_voter);
        }
    }
}
