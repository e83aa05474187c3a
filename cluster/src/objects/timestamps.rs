//! Timestamps of objects and commands.

use prost_types::Timestamp;
use time::OffsetDateTime;

/// Converts a point in time to the form that objects and commands use.
pub fn timestamp(time: OffsetDateTime) -> Timestamp {
    Timestamp {
        seconds: time.unix_timestamp(),
        nanos: i32::try_from(time.nanosecond()).unwrap_or(0),
    }
}

/// The point in time of a timestamp; `None` if it is out of range, which a peer may send.
pub fn date_time(timestamp: &Timestamp) -> Option<OffsetDateTime> {
    let nanos = u32::try_from(timestamp.nanos).ok()?;
    OffsetDateTime::from_unix_timestamp(timestamp.seconds)
        .ok()?
        .replace_nanosecond(nanos)
        .ok()
}

/// A timestamp as a value that can be compared: seconds, then nanoseconds.
pub(crate) fn instant(timestamp: &Timestamp) -> (i64, i32) {
    (timestamp.seconds, timestamp.nanos)
}

/// The later of two timestamps.
pub(crate) fn later(a: Timestamp, b: Timestamp) -> Timestamp {
    if instant(&a) >= instant(&b) { a } else { b }
}

/// A time in microseconds since 1970, which is the unit of order numbers.
pub(crate) fn micros(time: &Timestamp) -> u64 {
    let seconds = u64::try_from(time.seconds).unwrap_or(0);
    let micros = u64::try_from(time.nanos / 1000).unwrap_or(0);
    seconds.saturating_mul(1_000_000).saturating_add(micros)
}
