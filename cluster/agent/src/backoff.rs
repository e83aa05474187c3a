//! Backoff delays for opening sessions and polling for certificates.

use std::time::Duration;

/// Random backoff between session attempts. The upper bound grows from 0.1 s to 8 s, as in Docker
/// Engine.
#[derive(Debug, Default)]
pub(crate) struct SessionBackoff {
    max_delay: Duration,
}

const MIN_SESSION_DELAY: Duration = Duration::from_millis(100);
const MAX_SESSION_DELAY: Duration = Duration::from_secs(8);

impl SessionBackoff {
    /// Resets the delay after a successful registration.
    pub(crate) fn reset(&mut self) {
        self.max_delay = Duration::ZERO;
    }

    pub(crate) fn next(&mut self, random: u64) -> Duration {
        self.max_delay = (self.max_delay * 2 + MIN_SESSION_DELAY).min(MAX_SESSION_DELAY);
        random_below(self.max_delay, random)
    }
}

const MIN_POLL_DELAY: Duration = Duration::from_secs(1);
const MAX_POLL_DELAY: Duration = Duration::from_secs(30);

/// Returns the delay before polling a certificate's status again after `polls` unsuccessful polls.
/// As in swarmkit, it is a random value below `min(1 s + 1 s × 2^(polls − 1), 30 s)`.
pub(crate) fn poll_delay(polls: u32, random: u64) -> Duration {
    let Some(doublings) = polls.checked_sub(1) else {
        return Duration::ZERO;
    };
    let growth = MIN_POLL_DELAY.saturating_mul(1u32.checked_shl(doublings).unwrap_or(u32::MAX));
    random_below(
        (MIN_POLL_DELAY.saturating_add(growth)).min(MAX_POLL_DELAY),
        random,
    )
}

fn random_below(max_delay: Duration, random: u64) -> Duration {
    let millis = u64::try_from(max_delay.as_millis())
        .unwrap_or(u64::MAX)
        .max(1);
    Duration::from_millis(random % millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_delays_grow_to_eight_seconds_until_a_reset() {
        let mut backoff = SessionBackoff::default();
        let bounds: Vec<_> = (0..9)
            .map(|_| {
                backoff.next(0);
                backoff.max_delay.as_millis()
            })
            .collect();
        assert_eq!(bounds, [100, 300, 700, 1500, 3100, 6300, 8000, 8000, 8000]);
        backoff.reset();
        assert!(backoff.next(u64::MAX) < Duration::from_millis(100));
    }

    #[test]
    fn a_delay_is_below_its_limit() {
        for random in [0, 1, 12_345, u64::MAX] {
            assert_eq!(poll_delay(0, random), Duration::ZERO);
            assert!(poll_delay(1, random) < Duration::from_secs(2));
            assert!(poll_delay(40, random) < Duration::from_secs(30));
            assert!(poll_delay(u32::MAX, random) < Duration::from_secs(30));
        }
    }
}
