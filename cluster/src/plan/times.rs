//! Converts the timestamps and durations in objects to the types that plans use.

use prost_types::Timestamp;
use time::{Duration, OffsetDateTime};

use crate::date_time;
pub(super) use crate::objects::timestamps::clamped_duration;

/// Converts a timestamp. Returns `None` if it is missing or invalid.
pub(super) fn opt_date_time(at: Option<&Timestamp>) -> Option<OffsetDateTime> {
    at.and_then(date_time)
}

pub(super) fn to_signed_duration(duration: std::time::Duration) -> Duration {
    Duration::try_from(duration).unwrap_or(Duration::MAX)
}

/// Returns `at + length`, saturating at the maximum time.
pub(super) fn after(at: OffsetDateTime, length: Duration) -> OffsetDateTime {
    at.saturating_add(length)
}

/// Returns the earlier of two optional wake-up times.
pub(super) fn earlier(
    one: Option<OffsetDateTime>,
    other: Option<OffsetDateTime>,
) -> Option<OffsetDateTime> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_that_cannot_be_are_none() {
        for (seconds, nanos) in [(i64::MAX, 0), (0, -1), (0, i32::MAX)] {
            assert_eq!(opt_date_time(Some(&Timestamp { seconds, nanos })), None);
        }
    }

    #[test]
    fn a_negative_span_is_none_at_all() {
        let negative = prost_types::Duration {
            seconds: -5,
            nanos: -1,
        };
        assert_eq!(clamped_duration(&negative), Duration::ZERO);
        let endless = prost_types::Duration {
            seconds: i64::MAX,
            nanos: i32::MAX,
        };
        let end = after(OffsetDateTime::UNIX_EPOCH, clamped_duration(&endless));
        assert!(end > OffsetDateTime::UNIX_EPOCH + Duration::days(365_000));
    }
}
