//! Conversions that several objects share: versions, times, labels, drivers, and bytes.

use std::fmt;

use base64::engine::general_purpose::STANDARD;
use prost_types::Timestamp;
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use time::OffsetDateTime;
use waxseal_api_types::{DateTime, docker::Version};
use waxseal_cluster::objects;

use crate::http::error::ApiError;

pub(crate) use waxseal_api_types::{
    Base64, LINE_ENDS,
    docker::{Driver, Labels, is_default},
};

/// `Version`, `CreatedAt`, `UpdatedAt`, to be flattened into an object.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Meta {
    pub(crate) version: Version,
    pub(crate) created_at: Time,
    pub(crate) updated_at: Time,
}

impl Meta {
    /// Converts an object's metadata.
    pub(crate) fn from_object(meta: &objects::Meta) -> Meta {
        Meta {
            version: Version {
                index: meta.version().index,
            },
            created_at: Time::from_timestamp(meta.created_at.as_ref()),
            updated_at: Time::from_timestamp(meta.updated_at.as_ref()),
        }
    }
}

/// A time, rendered as RFC 3339 in UTC with up to 9 fractional digits and no trailing zeros. `None`
/// is Go's zero time, `0001-01-01T00:00:00Z`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, JsonSchema)]
#[schemars(inline, description = "")]
pub(crate) struct Time(#[schemars(with = "DateTime")] pub(crate) Option<OffsetDateTime>);

impl Time {
    /// Converts a timestamp, using `None` if it is absent or outside the years 1 to 9999.
    pub(crate) fn from_timestamp(timestamp: Option<&Timestamp>) -> Time {
        Time(timestamp.and_then(|timestamp| {
            let nanos = i128::from(timestamp.seconds) * 1_000_000_000 + i128::from(timestamp.nanos);
            let time = OffsetDateTime::from_unix_timestamp_nanos(nanos).ok()?;
            (time.year() > 0).then_some(time)
        }))
    }
}

impl From<OffsetDateTime> for Time {
    fn from(time: OffsetDateTime) -> Time {
        Time(Some(time))
    }
}

impl From<Time> for DateTime {
    fn from(time: Time) -> DateTime {
        DateTime(time.to_string())
    }
}

impl Time {
    /// Calls `write` with the time as text.
    fn with_text<R>(self, write: impl FnOnce(&str) -> R) -> R {
        let Some(time) = self.0 else {
            return write("0001-01-01T00:00:00Z");
        };
        let time = time.to_offset(time::UtcOffset::UTC);
        let (year, month, day) = time.to_calendar_date();
        let (hour, minute, second, nanos) = time.to_hms_nano();
        let mut text = *b"0000-00-00T00:00:00.000000000Z";
        // With format macros, this took 10% of the time to list 10,000 objects.
        write_digits(&mut text[..4], year.unsigned_abs());
        write_digits(&mut text[5..7], u8::from(month).into());
        write_digits(&mut text[8..10], day.into());
        write_digits(&mut text[11..13], hour.into());
        write_digits(&mut text[14..16], minute.into());
        write_digits(&mut text[17..19], second.into());
        write_digits(&mut text[20..29], nanos);
        let last_digit = text[20..29].iter().rposition(|digit| *digit != b'0');
        let end = last_digit.map_or(19, |index| 21 + index);
        text[end] = b'Z';
        write(str::from_utf8(&text[..=end]).expect("the text is ASCII"))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.with_text(|text| f.write_str(text))
    }
}

/// Fills `digits` with the least significant decimal digits of `number`.
fn write_digits(digits: &mut [u8], mut number: u32) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.with_text(|text| serializer.serialize_str(text))
    }
}

/// Formats a time for a `/waxseal/v1` response.
pub(crate) fn time_text(time: OffsetDateTime) -> DateTime {
    Time::from(time).into()
}

/// Formats a stored timestamp for a `/waxseal/v1` response, in the same way as
/// `Time::from_timestamp`.
pub fn timestamp_text(timestamp: Option<&Timestamp>) -> DateTime {
    Time::from_timestamp(timestamp).into()
}

pub(crate) fn driver_object(driver: Driver) -> objects::Driver {
    objects::Driver {
        name: driver.name,
        options: driver.options,
    }
}

pub(crate) fn driver_json(driver: &objects::Driver) -> Driver {
    Driver {
        name: driver.name.clone(),
        options: driver.options.clone(),
    }
}

/// Bytes rendered as standard base64 with padding, without an intermediate copy.
#[derive(Clone, Copy, Debug, JsonSchema)]
#[schemars(inline, description = "")]
pub(crate) struct AsBase64<'a>(#[schemars(with = "Base64")] pub(crate) &'a [u8]);

impl Serialize for AsBase64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&base64::display::Base64Display::new(self.0, &STANDARD))
    }
}

/// Converts a protobuf duration to nanoseconds, using 0 if it is absent.
pub(crate) fn nanos(duration: Option<&prost_types::Duration>) -> i64 {
    duration.map_or(0, |duration| {
        duration
            .seconds
            .saturating_mul(1_000_000_000)
            .saturating_add(i64::from(duration.nanos))
    })
}

/// Converts nanoseconds to a protobuf duration.
pub(crate) fn duration(nanos: i64) -> prost_types::Duration {
    prost_types::Duration {
        seconds: nanos / 1_000_000_000,
        nanos: i32::try_from(nanos % 1_000_000_000).unwrap_or(0),
    }
}

/// Converts a duration field in which 0 means unset.
pub(crate) fn duration_unless_zero(nanos: i64) -> Option<prost_types::Duration> {
    (nanos != 0).then(|| duration(nanos))
}

pub(crate) fn annotations(name: String, labels: Labels) -> objects::Annotations {
    objects::Annotations { name, labels }
}

/// Generates a new object ID.
///
/// # Errors
/// Returns 500 if the system's random number generator fails.
pub(crate) fn new_id() -> Result<String, ApiError> {
    random_bytes().map(waxseal_cluster::new_id)
}

/// Generates random bytes.
///
/// # Errors
/// Returns 500 if the system's random number generator fails.
pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], ApiError> {
    let mut random = [0; N];
    getrandom::fill(&mut random).map_err(|error| {
        ApiError::internal(format!(
            "failed to get random bytes from the system: {error}"
        ))
    })?;
    Ok(random)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(seconds: i64, nanos: i32) -> String {
        Time::from_timestamp(Some(&Timestamp { seconds, nanos })).to_string()
    }

    #[test]
    fn times_have_no_trailing_zeros() {
        let second = 1_795_149_341;
        assert_eq!(time(second, 143_203_612), "2026-11-20T04:35:41.143203612Z");
        assert_eq!(time(second, 143_203_600), "2026-11-20T04:35:41.1432036Z");
        assert_eq!(time(second, 40), "2026-11-20T04:35:41.00000004Z");
        assert_eq!(time(second, 0), "2026-11-20T04:35:41Z");
    }

    #[test]
    fn missing_times_are_gos_zero_time() {
        assert_eq!(Time::default().to_string(), "0001-01-01T00:00:00Z");
        assert_eq!(time(i64::MAX, 0), "0001-01-01T00:00:00Z");
        // One second before year 1.
        assert_eq!(time(-62_135_596_801, 0), "0001-01-01T00:00:00Z");
        assert_eq!(time(-62_135_596_800, 1), "0001-01-01T00:00:00.000000001Z");
        assert_eq!(time(253_402_300_799, 0), "9999-12-31T23:59:59Z");
    }

    #[test]
    fn durations_are_nanoseconds_in_both_directions() {
        for value in [0, 1, -1, 5_000_000_000, -1_000_000_001, i64::MAX] {
            assert_eq!(nanos(Some(&duration(value))), value);
        }
        assert_eq!(nanos(None), 0);
    }
}
