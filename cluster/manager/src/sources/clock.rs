//! Protects values from a wall clock that has jumped ahead. Correcting the clock can't bring back a
//! value that was erased or replaced too early.

use std::time::{Duration, Instant};

/// A smaller error shortens a retention period only slightly.
const MAX_JUMP_SECS: i64 = 24 * 3600;
/// How long an operator has to correct the clock.
const HOLD: Duration = Duration::from_hours(24);

/// Compares the wall clock, in seconds since the Unix epoch, with the monotonic clock.
pub(super) struct ClockGuard {
    last: (i64, Instant),
    held_since: Option<Instant>,
}

impl ClockGuard {
    /// `logged` is the time of the last command in the log.
    pub(super) fn new(logged: i64, at: Instant) -> ClockGuard {
        ClockGuard {
            last: (logged, at),
            held_since: None,
        }
    }

    /// Returns `now`, unless the clock has recently jumped ahead.
    pub(super) fn check(&mut self, now: i64, at: Instant) -> Option<i64> {
        let (before, since) = std::mem::replace(&mut self.last, (now, at));
        let expected = before.saturating_add_unsigned(at.duration_since(since).as_secs());
        if now.saturating_sub(expected) > MAX_JUMP_SECS {
            self.held_since = Some(at);
        }
        self.held_since
            .take_if(|since| at.duration_since(*since) >= HOLD);
        self.held_since.is_none().then_some(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_holds_the_schedules_for_a_day() {
        let (start, later) = (Instant::now(), 40 * MAX_JUMP_SECS);
        assert_eq!(ClockGuard::new(0, start).check(later, start), None);
        let mut guard = ClockGuard::new(0, start);
        assert_eq!(guard.check(MAX_JUMP_SECS, start), Some(MAX_JUMP_SECS));
        assert_eq!(guard.check(later, start), None);
        assert_eq!(
            guard.check(later + 60, start + Duration::from_secs(60)),
            None
        );
        let next_day = later + MAX_JUMP_SECS;
        assert_eq!(guard.check(next_day, start + HOLD), Some(next_day));
    }
}
