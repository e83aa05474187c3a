//! Tracks the latency of recent disk writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const SAMPLES: usize = 15;
/// Minimum number of samples needed for a median.
const MIN_SAMPLES: usize = 5;

/// Durations of the latest writes, including their syncs.
#[derive(Debug, Default)]
pub(crate) struct WriteLatency {
    /// Durations in microseconds. 0 marks an unused slot.
    latest: [AtomicU64; SAMPLES],
    next: AtomicU64,
}

impl WriteLatency {
    pub(crate) fn record(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        let slot = usize::try_from(next % SAMPLES as u64).unwrap_or(0);
        self.latest[slot].store(micros, Ordering::Relaxed);
    }

    /// Returns the duration of the last write.
    pub(crate) fn last(&self) -> Option<Duration> {
        let last = self.next.load(Ordering::Relaxed).checked_sub(1)?;
        let slot = usize::try_from(last % SAMPLES as u64).ok()?;
        Some(Duration::from_micros(
            self.latest[slot].load(Ordering::Relaxed),
        ))
    }

    pub(crate) fn median(&self) -> Option<Duration> {
        let latest = self
            .latest
            .iter()
            .map(|micros| micros.load(Ordering::Relaxed));
        let mut latest: Vec<_> = latest.filter(|micros| *micros > 0).collect();
        if latest.len() < MIN_SAMPLES {
            return None;
        }
        latest.sort_unstable();
        Some(Duration::from_micros(latest[latest.len() / 2]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_slow_write_does_not_change_the_median() {
        let latency = WriteLatency::default();
        for _ in 0..MIN_SAMPLES - 1 {
            latency.record(Duration::from_secs(9));
        }
        assert_eq!(latency.median(), None, "too few");
        for _ in 0..SAMPLES {
            latency.record(Duration::from_millis(2));
        }
        latency.record(Duration::from_secs(9));
        assert_eq!(latency.median(), Some(Duration::from_millis(2)));
        for _ in 0..SAMPLES {
            latency.record(Duration::from_millis(600));
        }
        assert_eq!(latency.median(), Some(Duration::from_millis(600)));
    }
}
