//! Counts the health checks that a container passes after its files have changed.

use time::OffsetDateTime;
use waxseal_engine::HealthLog;

/// The number of checks in a row that have passed. The count is kept between inspections, because
/// `retries` can exceed the number of results that the engine keeps.
pub(super) struct PassedChecks {
    /// Only checks that start after this time are still to be counted.
    after: OffsetDateTime,
    count: i32,
}

impl PassedChecks {
    pub(super) fn starting_after(after: OffsetDateTime) -> PassedChecks {
        PassedChecks { after, count: 0 }
    }

    /// Counts the new results. Returns true if as many checks in a row have passed as would have to
    /// fail to make the container unhealthy.
    pub(super) fn update(&mut self, log: &HealthLog) -> bool {
        // A check that the engine has already forgotten may have failed.
        if log
            .checks
            .first()
            .is_none_or(|(start, _)| *start > self.after)
        {
            self.count = 0;
        }
        for &(start, has_passed) in &log.checks {
            if start > self.after {
                self.after = start;
                self.count = if has_passed { self.count + 1 } else { 0 };
            }
        }
        self.count >= log.retries
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use time::Duration;

    use super::*;

    proptest! {
        /// The model sees every check, but the counter sees only the last five at each inspection.
        #[test]
        fn only_an_unbroken_run_after_the_change_counts(
            checks in prop::collection::vec((prop::bool::weighted(0.8), any::<bool>()), 1..40),
            (change, retries, misses_none) in (0..10_usize, 1..9_usize, any::<bool>()),
        ) {
            let at = |index: usize| OffsetDateTime::UNIX_EPOCH + Duration::seconds(index as i64);
            let all = Vec::from_iter((0..).zip(&checks).map(|(index, it)| (at(index), it.0)));
            let mut counter = PassedChecks::starting_after(at(change));
            for end in (1..=all.len()).filter(|end| misses_none || checks[end - 1].1) {
                let log = HealthLog {
                    retries: retries as i32,
                    checks: all[end.saturating_sub(5)..end].to_vec(),
                };
                let run = all[..end].iter().rev().take_while(|it| it.0 > at(change) && it.1);
                let expected = run.count() >= retries;
                let actual = counter.update(&log);
                prop_assert!(expected || !actual);
                prop_assert!(actual == expected || !misses_none && retries > 5);
            }
        }
    }
}
