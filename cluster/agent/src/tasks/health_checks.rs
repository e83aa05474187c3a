//! Counts the health checks that a container passes after its files have changed.

use time::{Duration, OffsetDateTime};
use waxseal_engine::HealthLog;

/// The longest that an engine needs to stop a container, in addition to the stop grace period. It
/// first gives other nodes two seconds to stop sending traffic.
const STOP_DELAY: Duration = Duration::seconds(3);

/// The current run of passed checks. It is kept between inspections, because `retries` can exceed
/// the number of results that the engine keeps.
pub(super) struct PassedChecks {
    counts_after: OffsetDateTime,
    stop_time: Duration,
    /// When the latest check that was seen started.
    latest: Option<OffsetDateTime>,
    /// When the run started, and how many of its checks count.
    run: Option<(OffsetDateTime, i32)>,
}

impl PassedChecks {
    /// Counts only the checks that start after `counts_after`.
    pub(super) fn new(counts_after: OffsetDateTime, stop_grace_period: Duration) -> PassedChecks {
        PassedChecks {
            counts_after,
            stop_time: stop_grace_period.saturating_add(STOP_DELAY),
            latest: None,
            run: None,
        }
    }

    /// Counts the new results. Returns true if as many checks in a row have passed as would have to
    /// fail to make the container unhealthy, and it can't have been unhealthy before them.
    pub(super) fn update(&mut self, log: &HealthLog) -> bool {
        // A check that the engine has already forgotten may have failed.
        let has_gap = (log.checks.first()).is_none_or(|(start, _)| Some(*start) > self.latest);
        self.run
            .take_if(|(_, count)| has_gap && *count < log.retries);
        for &(start, has_passed) in &log.checks {
            if Some(start) > self.latest {
                self.latest = Some(start);
                let (began, count) = self.run.unwrap_or((start, 0));
                self.run =
                    has_passed.then_some((began, count + i32::from(start > self.counts_after)));
            }
        }
        // An engine keeps stopping an unhealthy container even if its checks pass again.
        self.run
            .zip(self.latest)
            .is_some_and(|((began, count), latest)| {
                count >= log.retries && latest - began > self.stop_time
            })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The model sees every check, but the counter sees only the last five at each inspection.
        #[test]
        fn only_a_long_enough_run_after_the_change_counts(
            checks in prop::collection::vec((prop::bool::weighted(0.9), any::<bool>()), 1..60),
            (change, retries, grace) in (0..10_usize, 1..9_usize, 0..10_usize),
            misses_none: bool,
        ) {
            let seconds = |count: usize| Duration::seconds(count as i64);
            let at = |index: usize| OffsetDateTime::UNIX_EPOCH + seconds(index);
            let all = Vec::from_iter((0..).zip(&checks).map(|(index, it)| (at(index), it.0)));
            let mut counter = PassedChecks::new(at(change), seconds(grace));
            let counted = |end: usize| {
                all[..end].iter().rev().take_while(|it| it.0 > at(change) && it.1).count()
            };
            for end in (1..=all.len()).filter(|end| misses_none || checks[end - 1].1) {
                let log = HealthLog {
                    retries: retries as i32,
                    checks: all[end.saturating_sub(5)..end].to_vec(),
                };
                let actual = counter.update(&log);
                let run = all[..end].iter().rev().take_while(|it| it.1).count();
                let outlasts_a_stop = seconds(run) - Duration::SECOND > seconds(grace) + STOP_DELAY;
                if misses_none {
                    prop_assert_eq!(actual, counted(end) >= retries && outlasts_a_stop);
                } else if actual {
                    // A stop that began before the run would be over by now.
                    let mut earlier = (1..=end).filter(|end| counted(*end) >= retries);
                    let has_survived = earlier.any(|last| {
                        let run = all[..last].iter().rev().take_while(|it| it.1).count();
                        seconds(end - 1 - (last - run)) > seconds(grace) + STOP_DELAY
                    });
                    prop_assert!(has_survived);
                }
            }
        }
    }
}
