//! Aligns the periodic checks, so that an idle manager wakes once for all of them.

use std::time::{Duration, SystemTime};

/// Returns the time until the clock's next multiple of `period`, which must not be zero. The result
/// never exceeds `period`, even if the clock is wrong or jumps.
pub fn until_tick(period: Duration) -> Duration {
    #[expect(
        clippy::disallowed_methods,
        reason = "any clock that the checks share will do"
    )]
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now = now.unwrap_or_default();
    period - Duration::from_nanos_u128(now.as_nanos() % period.as_nanos())
}

/// Waits for the clock's next multiple of `period`.
pub async fn next_tick(period: Duration) {
    tokio::time::sleep(until_tick(period)).await;
}
