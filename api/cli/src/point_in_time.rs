//! Parses the points in time that `--since` and `--until` accept, which include all of Docker's.

use std::mem::MaybeUninit;

use time::{Duration, OffsetDateTime, UtcOffset, format_description::well_known::Rfc3339};

use crate::{failure::Failure, flags, output};

/// The help for `--since`.
pub(crate) const SINCE_HELP: &str = "Start at this time: a duration before now such as 10m, a date \
    or time such as 2026-02-18 or 2026-02-18T09:00 (local unless it ends in Z or an offset), or \
    Unix seconds";

/// The units of a Go duration. A unit comes before any unit that is its prefix.
const UNITS: [(&str, Duration); 8] = [
    ("ns", Duration::NANOSECOND),
    ("us", Duration::MICROSECOND),
    ("\u{b5}s", Duration::MICROSECOND),
    ("\u{3bc}s", Duration::MICROSECOND),
    ("ms", Duration::MILLISECOND),
    ("s", Duration::SECOND),
    ("m", Duration::MINUTE),
    ("h", Duration::HOUR),
];

/// Returns a time zone's offset at a point in time.
type Zone = fn(OffsetDateTime) -> Option<UtcOffset>;

/// A point in time, in UTC, between the years 0 and 9999.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PointInTime(OffsetDateTime);

impl PointInTime {
    /// Parses the value of a flag, if the flag was given.
    pub(crate) fn from_flag(flag: &str, text: Option<&str>) -> Result<Option<Self>, Failure> {
        let parse = |text| {
            PointInTime::parse(text, output::now(), local_offset).ok_or_else(|| {
                Failure::usage(format!("--{flag} {text}: invalid time")).hint(
                    "use a duration before now such as 10m, a date such as 2026-02-18, a time \
                     such as 2026-02-18T09:00:00Z, or Unix seconds",
                )
            })
        };
        text.map(parse).transpose()
    }

    pub(crate) fn parse(text: &str, now: OffsetDateTime, zone: Zone) -> Option<PointInTime> {
        let time = unix_time(text)
            .or_else(|| now.checked_sub(duration(text)?))
            .or_else(|| calendar_time(text, zone))?;
        let time = time.checked_to_offset(UtcOffset::UTC)?;
        (0..=9999).contains(&time.year()).then_some(Self(time))
    }

    /// Returns the format that Docker's routes expect.
    pub(crate) fn unix(self) -> String {
        format!("{}.{:09}", self.0.unix_timestamp(), self.0.nanosecond())
    }

    /// Returns the format that Waxseal's routes expect.
    pub(crate) fn rfc3339(self) -> String {
        let text = self.0.format(&Rfc3339);
        text.expect("`parse` accepts only the years that RFC 3339 can express")
    }

    pub(crate) fn has_passed(self) -> bool {
        self.0 <= output::now()
    }
}

fn unix_time(text: &str) -> Option<OffsetDateTime> {
    let seconds = decimal(text.trim_prefix('+'), Duration::SECOND)?;
    OffsetDateTime::UNIX_EPOCH.checked_add(seconds)
}

/// Parses a duration as any other flag does, or as Go does. A negative one is in the future.
fn duration(text: &str) -> Option<Duration> {
    let (sign, text) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.trim_prefix('+')),
    };
    let length = match flags::duration(text) {
        Ok(length) => length.try_into().ok(),
        Err(_) => go_duration(text),
    };
    length?.checked_mul(sign)
}

/// Go also accepts forms such as `.5h`, and fractions of a nanosecond.
fn go_duration(mut text: &str) -> Option<Duration> {
    let mut total = Duration::ZERO;
    loop {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let (name, unit) = UNITS.iter().find(|(name, _)| rest.starts_with(name))?;
        total = total.checked_add(decimal(number, *unit)?)?;
        text = &rest[name.len()..];
        if text.is_empty() {
            return Some(total);
        }
    }
}

/// Parses a number of `unit`s, and ignores digits after the ninth decimal place.
fn decimal(text: &str, unit: Duration) -> Option<Duration> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = [whole, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let billionths: i128 = format!("{whole}{fraction:0<9.9}").parse().ok()?;
    let nanos = billionths.checked_mul(unit.whole_nanoseconds())? / 1_000_000_000;
    let seconds = i64::try_from(nanos / 1_000_000_000).ok()?;
    Some(Duration::new(seconds, (nanos % 1_000_000_000) as i32))
}

/// Parses RFC 3339, in which the zone and any trailing part of the time of day can be omitted.
fn calendar_time(text: &str, zone: Zone) -> Option<OffsetDateTime> {
    let (date, rest) = text.split_at_checked("2026-02-18".len())?;
    let (clock, offset) = rest.split_at(rest.find(['Z', 'z', '+', '-']).unwrap_or(rest.len()));
    let clock = match clock {
        "" => "00",
        clock => clock.strip_prefix(['T', 't', ' '])?,
    };
    let mut parts = clock.splitn(3, ':');
    let hour = parts.next().filter(|hour| !hour.is_empty())?;
    let minute = parts.next().unwrap_or("00");
    let second = parts.next().unwrap_or("00").replace(',', ".");
    let suffix = if offset.is_empty() { "Z" } else { offset };
    let complete = format!("{date}T{hour:0>2}:{minute}:{second}{suffix}");
    let time = OffsetDateTime::parse(&complete, &Rfc3339).ok()?;
    if !offset.is_empty() {
        return Some(time);
    }
    // The offset depends on the result, so the first guess can be on the wrong side of a change to
    // or from daylight saving time.
    let guess = time.replace_offset(zone(time)?);
    Some(time.replace_offset(zone(guess)?))
}

/// Returns the offset of the time zone that `TZ` or `/etc/localtime` selects.
fn local_offset(at: OffsetDateTime) -> Option<UtcOffset> {
    let (seconds, mut fields) = (at.unix_timestamp(), MaybeUninit::uninit());
    #[expect(unsafe_code, reason = "calls the C library")]
    // SAFETY: both pointers are valid, and the result is either null or the initialized `fields`.
    // The call reads `TZ`, and this program never changes its environment.
    let fields = unsafe { libc::localtime_r(&seconds, fields.as_mut_ptr()).as_ref() }?;
    UtcOffset::from_whole_seconds(fields.tm_gmtoff.try_into().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use time::macros::{datetime, offset};

    use super::*;

    /// Parses a time in Berlin, where daylight saving time began on March 29, 2026.
    fn parse(text: &str) -> Option<String> {
        let berlin: Zone = |at| {
            let is_summer = at >= datetime!(2026-03-29 01:00 UTC);
            Some(if is_summer { offset!(+2) } else { offset!(+1) })
        };
        PointInTime::parse(text, datetime!(2026-06-01 12:00 UTC), berlin).map(PointInTime::rfc3339)
    }

    #[test]
    fn malformed_and_impossible_times_are_rejected() {
        let texts = "|yesterday|.|-|h|1.2.3|-5|1h-5m|99999y|999999999999|2026-02|2026-02-30|\
            2026-2-18|2026-02-18T|2026-02-18TZ|2026-02-18T24|2026-02-18T09:5|2026-02-18T09:00+1|\
            2026-02-18x09|2026-02-1\u{e9}|0000-01-01|9999-12-31T23:59-01:00";
        for text in texts.split('|') {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn every_form_that_docker_accepts_is_accepted() {
        for (text, expected) in [
            ("2026-02-18", "2026-02-17T23:00:00Z"),
            ("2026-02-18Z", "2026-02-18T00:00:00Z"),
            ("2026-02-18-05:00", "2026-02-18T05:00:00Z"),
            ("2026-02-18T9", "2026-02-18T08:00:00Z"),
            ("2026-02-18T09+02:00", "2026-02-18T07:00:00Z"),
            ("2026-02-18T09:30", "2026-02-18T08:30:00Z"),
            ("2026-02-18T09:30Z", "2026-02-18T09:30:00Z"),
            ("2026-02-18T09:30:05,25", "2026-02-18T08:30:05.25Z"),
            ("2026-02-18T09:30:05.25-01:30", "2026-02-18T11:00:05.25Z"),
            ("0", "1970-01-01T00:00:00Z"),
            ("+7.5", "1970-01-01T00:00:07.5Z"),
            ("7.1234567899", "1970-01-01T00:00:07.123456789Z"),
            ("1h30m", "2026-06-01T10:30:00Z"),
            ("+.5h1.m", "2026-06-01T11:29:00Z"),
            ("-1.5h", "2026-06-01T13:30:00Z"),
            ("1\u{3bc}s1.9ns", "2026-06-01T11:59:59.999998999Z"),
            // Docker doesn't accept these.
            ("90d", "2026-03-03T12:00:00Z"),
            ("2026-02-18 09:30:05z", "2026-02-18T09:30:05Z"),
        ] {
            assert_eq!(parse(text).as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn a_local_time_uses_the_offset_of_its_own_date() {
        assert_eq!(parse("2026-03-29T01:30").unwrap(), "2026-03-29T00:30:00Z");
        assert_eq!(parse("2026-03-29T03:30").unwrap(), "2026-03-29T01:30:00Z");
    }
}
