//! Limits concurrent certificate renewals based on how quickly the leader handles them.

use std::time::{Duration, Instant};

/// Number of members that may renew concurrently when a rotation starts. A renewal takes about 1 s,
/// half of it a deliberate delay, and a two-core leader handles about 400 in that time.
const INITIAL_WINDOW: usize = 512;
/// Minimum window size, no matter how slow renewals are.
const MIN_WINDOW: usize = 16;
/// Maximum window size. The leader keeps a connection, request, and session in memory per member.
pub const MAX_WINDOW: usize = 4096;
/// The window shrinks if renewals take longer than this.
const SLOW_RENEWAL: Duration = Duration::from_secs(4);
/// The window grows if renewals take less time than this.
const FAST_RENEWAL: Duration = Duration::from_secs(2);
const ADJUST_INTERVAL: Duration = Duration::from_millis(500);

/// A limit on concurrent renewals (the window) that adapts to how long renewals take.
#[derive(Debug)]
pub struct Pace {
    window: usize,
    adjusted_at: Option<Instant>,
    completed: usize,
    /// When a renewal last completed, or when the first renewal started.
    last_completion: Option<Instant>,
    /// Whether any renewal completed in the last interval.
    is_completing: bool,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace {
            window: INITIAL_WINDOW,
            adjusted_at: None,
            completed: 0,
            last_completion: None,
            is_completing: false,
        }
    }
}

impl Pace {
    /// Returns the maximum number of members that may renew concurrently.
    pub fn window(&self) -> usize {
        self.window
    }

    /// Adjusts the window, given that `busy` members are renewing and `completed` have finished.
    ///
    /// By Little's law, the time per renewal is `busy` divided by the completion rate.
    pub fn note(&mut self, busy: usize, completed: usize, now: Instant) {
        let last_completion = *self.last_completion.get_or_insert(now);
        let Some(adjusted_at) = self.adjusted_at else {
            self.adjusted_at = Some(now);
            self.completed = completed;
            return;
        };
        let interval = now.saturating_duration_since(adjusted_at);
        if interval < ADJUST_INTERVAL {
            return;
        }
        let newly_completed = completed.saturating_sub(self.completed);
        let was_completing = std::mem::replace(&mut self.is_completing, newly_completed > 0);
        self.adjusted_at = Some(now);
        self.completed = completed;
        if newly_completed > 0 || busy == 0 {
            self.last_completion = Some(now);
        }
        // The leader's capacity can't be measured from a mostly empty window or from the interval
        // in which the first renewals complete.
        if busy * 2 < self.window || (newly_completed > 0 && !was_completing) {
            return;
        }
        let per_completion =
            interval.checked_div(u32::try_from(newly_completed).unwrap_or(u32::MAX));
        let renewal =
            per_completion.map(|each| each.saturating_mul(u32::try_from(busy).unwrap_or(u32::MAX)));
        match renewal {
            Some(time) if time <= FAST_RENEWAL => {
                self.window = (self.window * 3 / 2).min(MAX_WINDOW);
            }
            Some(time) if time <= SLOW_RENEWAL => {}
            None if now.saturating_duration_since(last_completion) < SLOW_RENEWAL => {}
            _ => self.window = (self.window * 3 / 4).max(MIN_WINDOW),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the window size after 10 s with a leader that completes `rate` renewals per second.
    fn settled(rate: usize) -> usize {
        let mut pace = Pace::default();
        let start = Instant::now();
        for step in 0..20u32 {
            let busy = pace.window();
            let completed = rate * step as usize / 2;
            pace.note(busy, completed, start + ADJUST_INTERVAL * step);
        }
        pace.window()
    }

    #[test]
    fn the_window_adapts_to_the_rate_of_renewals() {
        let slow = settled(20);
        assert!((MIN_WINDOW..=80).contains(&slow), "{slow}");
        let fast = settled(1_000);
        assert!((1_500..=4_000).contains(&fast), "{fast}");
        assert_eq!(settled(1_000_000), MAX_WINDOW);
        assert_eq!(settled(0), MIN_WINDOW);
    }

    #[test]
    fn the_window_stays_until_renewals_can_have_completed() {
        let mut pace = Pace::default();
        let start = Instant::now();
        // Members deliberately wait at first, and the first renewals complete partway through an
        // interval.
        for (step, completed) in [(0, 0), (1, 0), (2, 0), (3, 20)] {
            pace.note(INITIAL_WINDOW, completed, start + ADJUST_INTERVAL * step);
            assert_eq!(pace.window(), INITIAL_WINDOW, "step {step}");
        }
        pace.note(INITIAL_WINDOW, 420, start + ADJUST_INTERVAL * 4);
        assert!(pace.window() > INITIAL_WINDOW);
    }

    #[test]
    fn a_window_that_is_not_full_stays() {
        let mut pace = Pace::default();
        let start = Instant::now();
        for step in 0..20u32 {
            pace.note(3, 0, start + ADJUST_INTERVAL * step);
        }
        assert_eq!(pace.window(), INITIAL_WINDOW);
    }
}
