//! Timestamps in objects and commands.

use prost_types::Timestamp;
use time::OffsetDateTime;

/// Converts a point in time to the form that objects and commands use.
pub fn timestamp(time: OffsetDateTime) -> Timestamp {
    Timestamp {
        seconds: time.unix_timestamp(),
        nanos: i32::try_from(time.nanosecond()).unwrap_or(0),
    }
}

/// Converts a timestamp, which may come from a peer. Returns `None` if it is out of range.
pub fn date_time(timestamp: &Timestamp) -> Option<OffsetDateTime> {
    let nanos = u32::try_from(timestamp.nanos).ok()?;
    OffsetDateTime::from_unix_timestamp(timestamp.seconds)
        .ok()?
        .replace_nanosecond(nanos)
        .ok()
}

/// Returns a timestamp as a comparable pair of seconds and nanoseconds.
pub(crate) fn instant(timestamp: &Timestamp) -> (i64, i32) {
    (timestamp.seconds, timestamp.nanos)
}

pub(crate) fn later(a: Timestamp, b: Timestamp) -> Timestamp {
    if instant(&a) >= instant(&b) { a } else { b }
}

/// Converts a time to microseconds since the Unix epoch, as used in `TaskVersions.changed`.
pub(crate) fn micros(time: &Timestamp) -> u64 {
    let seconds = u64::try_from(time.seconds).unwrap_or(0);
    let micros = u64::try_from(time.nanos / 1000).unwrap_or(0);
    seconds.saturating_mul(1_000_000).saturating_add(micros)
}

/// Converts a duration, treating a negative value as zero.
pub(crate) fn clamped_duration(length: &prost_types::Duration) -> time::Duration {
    let length = time::Duration::seconds(length.seconds)
        .saturating_add(time::Duration::nanoseconds(i64::from(length.nanos)));
    length.max(time::Duration::ZERO)
}
