//! The leader's clock, which timestamps commands and determines whether the leader may sign.
//!
//! With three or more managers, the others reveal which clock is wrong ([`Clocks`]), but only after
//! a delay. So a leader whose wall clock jumps relative to its monotonic clock immediately stops
//! writing and transfers leadership. With fewer managers, the log is the reference, and a leader
//! doesn't sign while its clock is behind the last entry. The log can be wrong too, if a clock was
//! ahead for a while, so a clock that keeps pace with the monotonic clock is eventually trusted.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use time::OffsetDateTime;
use waxseal_ca::{Clock, describe_set_back};
use waxseal_cluster::{State, date_time};
use waxseal_raft::Clocks;

/// The clock is trusted once it has run this long without being set. Hosts synchronize their clocks
/// with the network much sooner than that.
const TRUSTED_AFTER: Duration = Duration::from_mins(2);
/// A clock that deviates from the monotonic clock by more than this must have been set.
const SET_THRESHOLD: time::Duration = time::Duration::MINUTE;
/// Warn if the clock is this far ahead of the last log entry, which is enough for certificates to
/// expire. Hosts are rarely offline for that long, but clocks are often set incorrectly.
const FAR_AHEAD: time::Duration = time::Duration::days(90);
/// How long after the manager starts the far-ahead warning is shown.
const FAR_AHEAD_WARNING_PERIOD: Duration = Duration::from_hours(1);

/// The clock of a manager that may become leader.
pub(crate) struct LeaderClock {
    clock: Arc<dyn Clock>,
    others: Clocks,
    state: Arc<RwLock<State>>,
    /// The latest command timestamp seen since this manager became leader, in Unix seconds. It
    /// never decreases.
    newest: AtomicI64,
    /// The latest timestamp that this manager's own clock has supplied, in Unix seconds.
    own_newest: AtomicI64,
    /// The time when this manager started, or when it last noticed that the clock had been set.
    steady_since: Mutex<(OffsetDateTime, Instant)>,
    /// The time when this manager started.
    started: (OffsetDateTime, Instant),
    /// The log's latest timestamp at the time this manager first became leader.
    last_before: OnceLock<OffsetDateTime>,
}

impl LeaderClock {
    pub(crate) fn new(
        clock: Arc<dyn Clock>,
        others: Clocks,
        state: Arc<RwLock<State>>,
    ) -> LeaderClock {
        let started = (clock.now(), Instant::now());
        LeaderClock {
            started,
            last_before: OnceLock::new(),
            clock,
            others,
            state,
            newest: AtomicI64::new(i64::MIN),
            own_newest: AtomicI64::new(i64::MIN),
            steady_since: Mutex::new(started),
        }
    }

    pub(crate) fn now(&self) -> OffsetDateTime {
        self.clock.now()
    }

    /// Returns the timestamp for a command that this leader is about to propose.
    pub(crate) fn stamp(&self) -> OffsetDateTime {
        let now = self.clock.now();
        for newest in [&self.newest, &self.own_newest] {
            newest.fetch_max(now.unix_timestamp(), Ordering::Relaxed);
        }
        now
    }

    /// Returns the latest timestamp that this clock has supplied. Returns `None` unless the clock
    /// currently matches this manager's start time plus the elapsed monotonic time.
    pub(crate) fn returned_from(&self) -> Option<OffsetDateTime> {
        let (then, since) = self.started;
        let has_returned = (self.clock.now() - then - since.elapsed()).abs() <= SET_THRESHOLD;
        let newest = OffsetDateTime::from_unix_timestamp(self.own_newest.load(Ordering::Relaxed));
        newest.ok().filter(|_| has_returned)
    }

    /// Loads the log's latest timestamp. Must be called before a new leader writes anything.
    pub(crate) fn load_newest(&self) {
        if let Some(last) = self.last_applied() {
            self.last_before.get_or_init(|| last);
            self.newest
                .fetch_max(last.unix_timestamp(), Ordering::Relaxed);
        }
    }

    /// Returns true if the clock hasn't jumped since the other managers last agreed with it.
    pub(crate) fn is_steady(&self) -> bool {
        !self.others.has_jumped(self.clock.now(), Instant::now())
    }

    /// Returns a warning if the clock is behind the log's latest timestamp.
    pub(crate) fn behind_log_warning(&self) -> Option<String> {
        if self.is_trusted(Instant::now()) {
            return None;
        }
        let newest = OffsetDateTime::from_unix_timestamp(self.newest.load(Ordering::Relaxed)).ok();
        let newest = newest.max(self.last_applied())?;
        describe_set_back(self.clock.now(), newest)
    }

    /// Returns a warning if the clock was far ahead of the log at startup and other managers
    /// haven't confirmed the time yet. Setting the clock back ends the warning.
    pub(crate) fn far_ahead_warning(&self) -> Option<String> {
        let (last, started) = (*self.last_before.get()?, self.started);
        let gap = started.0.min(self.clock.now()) - last;
        let is_recent = started.1.elapsed() < FAR_AHEAD_WARNING_PERIOD;
        (gap > FAR_AHEAD && is_recent && !self.others.was_confirmed()).then(|| {
            format!(
                "this host's clock was {} days ahead of the last log entry when the manager \
                 started, which is normal only if the host was offline for that long",
                gap.whole_days()
            )
        })
    }

    /// Returns the reason why this leader can't sign certificates, if any.
    pub(crate) fn signing_blocked(&self) -> Option<String> {
        if self.others.is_checked() {
            None
        } else {
            self.behind_log_warning()
        }
    }

    /// Returns true if other managers have confirmed the time, or the clock has run long enough.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.others.is_checked() || self.is_trusted(Instant::now())
    }

    /// Returns true if the clock has run long enough without being set.
    fn is_trusted(&self, at: Instant) -> bool {
        let now = self.clock.now();
        let mut since = self.steady_since.lock();
        let passed = at.saturating_duration_since(since.1);
        if (now - since.0 - passed).abs() > SET_THRESHOLD {
            *since = (now, at);
            return false;
        }
        passed >= TRUSTED_AFTER
    }

    fn last_applied(&self) -> Option<OffsetDateTime> {
        let state = self.state.read();
        state.last_time().and_then(date_time)
    }
}

#[cfg(test)]
mod tests {
    use time::Duration;
    use waxseal_ca::test_util::ManualClock;
    use waxseal_cluster::objects::{CreateNode, NodeRole, command::Op};

    use super::*;
    use crate::testing::{NOW, World, node};

    fn keeper(world: World) -> (LeaderClock, Arc<ManualClock>) {
        let now = OffsetDateTime::from_unix_timestamp(NOW).unwrap();
        let clock = Arc::new(ManualClock::at(now));
        let state = Arc::new(RwLock::new(world.state));
        (
            LeaderClock::new(clock.clone(), Clocks::default(), state),
            clock,
        )
    }

    fn run(keeper: &LeaderClock, name: &str) {
        let node = Some(node(name, NodeRole::Worker));
        let create = Op::CreateNode(Box::new(CreateNode { node }));
        let at = waxseal_cluster::timestamp(keeper.stamp());
        let command = waxseal_cluster::objects::Command::new(crate::component("test"), at, create);
        keeper.state.write().apply(command).unwrap();
    }

    #[test]
    fn a_leader_whose_clock_is_behind_the_log_does_not_sign() {
        let (keeper, clock) = keeper(World::new());
        keeper.load_newest();
        assert_eq!(keeper.signing_blocked(), None);
        clock.advance(-Duration::HOUR);
        assert_eq!(
            keeper.signing_blocked(),
            None,
            "an hour is within certificates"
        );
        clock.advance(-Duration::HOUR);
        let said = keeper.signing_blocked().unwrap();
        assert!(said.contains("2 h 0 min behind"), "{said}");
        // Entries that the leader writes in the meantime don't make its clock look correct.
        run(&keeper, "late");
        assert!(keeper.signing_blocked().is_some());
        clock.advance(Duration::HOUR * 2);
        assert_eq!(keeper.signing_blocked(), None);
    }

    #[test]
    fn a_start_long_after_the_last_entry_raises_a_warning() {
        for (days, is_asked) in [(80, false), (100, true)] {
            let (keeper, clock) = keeper(World::new());
            run(&keeper, "before");
            clock.advance(Duration::days(days));
            let again = LeaderClock::new(clock, Clocks::default(), Arc::clone(&keeper.state));
            again.load_newest();
            run(&again, "after");
            assert_eq!(again.far_ahead_warning().is_some(), is_asked, "{days}");
        }
    }

    #[test]
    fn a_clock_that_was_ahead_blocks_signing_until_the_next_start() {
        let (keeper, clock) = keeper(World::new());
        clock.advance(Duration::days(100));
        run(&keeper, "ahead");
        clock.advance(-Duration::days(100));
        assert!(keeper.signing_blocked().is_some());
        run(&keeper, "right");
        assert!(keeper.signing_blocked().is_some());
        let state = Arc::clone(&keeper.state);
        let again = LeaderClock::new(clock, Clocks::default(), state);
        again.load_newest();
        assert_eq!(again.signing_blocked(), None);
    }

    #[test]
    fn a_clock_that_keeps_pace_is_trusted_after_a_while() {
        let (keeper, clock) = keeper(World::new());
        keeper.load_newest();
        clock.advance(Duration::days(-80));
        assert!(keeper.signing_blocked().is_some());
        let start = Instant::now();
        let half = TRUSTED_AFTER / 2;
        let go_on = || clock.advance(Duration::try_from(half).unwrap());
        go_on();
        assert!(!keeper.is_trusted(start + half));
        // Setting the clock again starts a new period.
        clock.advance(Duration::days(-1));
        go_on();
        assert!(!keeper.is_trusted(start + half * 2));
        go_on();
        assert!(!keeper.is_trusted(start + half * 3));
        go_on();
        assert!(keeper.is_trusted(start + half * 4));
    }

    #[test]
    fn two_other_managers_overrule_the_log() {
        let (keeper, clock) = keeper(World::new());
        clock.advance(Duration::hours(-2));
        keeper.others.lead(Some(4));
        let told = |member| {
            let now = keeper.now();
            keeper.others.compare(member, now, now, Instant::now());
        };
        told(2);
        assert!(keeper.signing_blocked().is_some());
        told(3);
        assert_eq!(keeper.signing_blocked(), None);
        assert!(keeper.behind_log_warning().is_some(), "the warning stays");
    }

    #[test]
    fn a_clock_jump_is_detected_before_the_others_answer() {
        let (keeper, clock) = keeper(World::new());
        clock.advance(Duration::days(100));
        assert!(keeper.is_steady(), "it does not lead");
        keeper.others.lead(Some(4));
        assert!(keeper.is_steady(), "nobody has told");
        let now = keeper.now();
        keeper.others.compare(2, now, now, Instant::now());
        clock.advance(Duration::minutes(4));
        assert!(keeper.is_steady());
        for jump in [Duration::hours(2), Duration::hours(-4)] {
            clock.advance(jump);
            assert!(!keeper.is_steady(), "{jump}");
        }
    }
}
