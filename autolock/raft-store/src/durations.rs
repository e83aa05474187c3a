//! A histogram of durations, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Bucket upper bounds in milliseconds. These are the Prometheus client defaults.
const BOUNDS_MILLIS: [u64; 11] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];

/// A histogram of durations. Recording never blocks.
#[derive(Debug, Default)]
pub struct DurationHistogram {
    /// One bucket per bound, plus an overflow bucket.
    buckets: [AtomicU64; BOUNDS_MILLIS.len() + 1],
    total_nanos: AtomicU64,
}

impl DurationHistogram {
    /// Records a duration.
    pub fn record(&self, took: Duration) {
        let bound = BOUNDS_MILLIS
            .iter()
            .position(|millis| took <= Duration::from_millis(*millis));
        let bucket = bound.unwrap_or(BOUNDS_MILLIS.len());
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.total_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Returns each bucket's upper bound with its cumulative count.
    pub fn up_to(&self) -> impl Iterator<Item = (Duration, u64)> {
        let mut sum = 0;
        BOUNDS_MILLIS
            .iter()
            .zip(&self.buckets)
            .map(move |(millis, bucket)| {
                sum += bucket.load(Ordering::Relaxed);
                (Duration::from_millis(*millis), sum)
            })
    }

    /// Returns the number of recorded durations.
    pub fn count(&self) -> u64 {
        let buckets = self.buckets.iter();
        buckets.map(|bucket| bucket.load(Ordering::Relaxed)).sum()
    }

    /// Returns the sum of all recorded durations.
    pub fn total(&self) -> Duration {
        Duration::from_nanos(self.total_nanos.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_counts_all_durations_up_to_its_bound() {
        let durations = DurationHistogram::default();
        for millis in [5, 6, 400, 60_000] {
            durations.record(Duration::from_millis(millis));
        }
        let up_to: Vec<_> = durations.up_to().map(|(_, count)| count).collect();
        assert_eq!(up_to, [1, 2, 2, 2, 2, 2, 3, 3, 3, 3, 3]);
        assert_eq!(durations.count(), 4);
        assert_eq!(durations.total(), Duration::from_millis(60_411));
    }
}
