//! Decides whether a series of samples levels off.

/// Minimum number of samples, which leaves a few for each quarter of the run.
pub(super) const MIN_SAMPLES: usize = 16;

/// The lowest value in each quarter of a run. Peaks come and go with snapshots and requests, but a
/// leak also raises the lowest value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Floors(pub(super) [u64; 4]);

impl Floors {
    /// Returns `None` if there are fewer than [`MIN_SAMPLES`].
    pub(super) fn from_samples(samples: &[u64]) -> Option<Floors> {
        let floor = |quarter: usize| {
            let [begin, end] = [quarter, quarter + 1].map(|index| index * samples.len() / 4);
            samples[begin..end].iter().copied().min().unwrap_or(0)
        };
        (samples.len() >= MIN_SAMPLES).then(|| Floors([0, 1, 2, 3].map(floor)))
    }

    /// Returns true if the last quarter's floor is at most `tolerance` above the second quarter's.
    /// The first quarter doesn't count, because caches and pools are still filling.
    pub(super) fn levels_off(self, tolerance: u64) -> bool {
        let [_, early, _, late] = self.0;
        late.saturating_sub(early) <= tolerance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOLERANCE: u64 = 500;

    fn levels_off(value: impl Fn(u64) -> u64) -> bool {
        let samples: Vec<u64> = (0..600).map(value).collect();
        Floors::from_samples(&samples)
            .unwrap()
            .levels_off(TOLERANCE)
    }

    /// Rises by 20 times the tolerance, and drops every 97 samples.
    fn sawtooth(time: u64) -> u64 {
        20_000 + time % 97 * 100
    }

    #[test]
    fn a_slow_linear_leak_is_rejected_even_under_a_sawtooth() {
        assert!(!levels_off(|time| 20_000 + 2 * time));
        assert!(!levels_off(|time| sawtooth(time) + 2 * time));
    }

    #[test]
    fn a_leak_that_grows_in_steps_or_starts_late_is_rejected() {
        assert!(!levels_off(|time| time / 200 * 400));
        assert!(!levels_off(|time| time.saturating_sub(300) * 4));
    }

    #[test]
    fn a_sawtooth_a_warm_up_and_a_spike_are_accepted() {
        assert!(levels_off(sawtooth));
        assert!(levels_off(|time| sawtooth(time) + time.min(150) * 50));
        assert!(levels_off(|time| if time > 590 { 90_000 } else { 20_000 }));
        assert!(levels_off(|time| 20_000 - time));
    }

    #[test]
    fn a_short_series_has_no_verdict() {
        assert_eq!(Floors::from_samples(&[]), None);
        assert_eq!(Floors::from_samples(&[1; MIN_SAMPLES - 1]), None);
    }
}
