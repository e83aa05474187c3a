//! How long a container's health check can take to fail.

use time::Duration;

use super::{HealthConfig, timestamps::clamped_duration};

/// Docker's default for both the interval and the timeout of a health check.
const DEFAULT_PROBE_TIME: Duration = Duration::seconds(30);
const DEFAULT_RETRIES: i32 = 3;

impl HealthConfig {
    /// Returns the longest time that this check can take to mark a broken container as unhealthy.
    pub fn time_to_fail(&self) -> Duration {
        if self.test.first().is_some_and(|test| test == "NONE") || *self == HealthConfig::default()
        {
            return Duration::ZERO;
        }
        let [interval, timeout] = [self.interval, self.timeout].map(|it| {
            let set = it.as_ref().map(clamped_duration).filter(|it| !it.is_zero());
            set.unwrap_or(DEFAULT_PROBE_TIME)
        });
        let probe = interval.saturating_add(timeout);
        // A probe can take a second to start, and its timeout doesn't include that time. The base
        // monitoring period of 5 seconds already covers this delay for the first three probes.
        let starting = Duration::SECOND * (self.failures_needed() - DEFAULT_RETRIES).max(0);
        probe
            .saturating_mul(self.failures_needed())
            .saturating_add(starting)
    }

    /// Returns how many probes in a row must fail before a container is unhealthy.
    pub fn failures_needed(&self) -> i32 {
        if self.retries > 0 {
            self.retries
        } else {
            DEFAULT_RETRIES
        }
    }
}
