//! Exponential delays between attempts.

use std::time::Duration;

/// A delay that doubles after each attempt, up to a maximum.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    attempts: u32,
}

impl Backoff {
    /// Creates a backoff whose delays grow from `first` to `max`.
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff {
            first,
            max,
            attempts: 0,
        }
    }

    /// Returns the first delay doubled `doublings` times, for callers that count their attempts.
    pub fn doubled(&self, doublings: u32) -> Duration {
        let factor = 2_u32.saturating_pow(doublings);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// Returns the delay for this attempt.
    pub fn delay(&self) -> Duration {
        self.doubled(self.attempts)
    }

    /// Returns the delay for this attempt, and doubles it for the next attempt.
    pub fn advance(&mut self) -> Duration {
        let delay = self.delay();
        self.attempts = self.attempts.saturating_add(1);
        delay
    }

    /// Goes back to the first delay.
    pub fn reset(&mut self) {
        self.attempts = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let delays = [(); 5].map(|()| backoff.advance().as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 5]);
        assert_eq!(backoff.doubled(u32::MAX).as_secs(), 5);
        backoff.reset();
        assert_eq!(backoff.delay().as_secs(), 1);
    }
}
