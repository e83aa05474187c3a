//! Shows relative times, such as "5 minutes ago", with the exact time in a tooltip.

use maud::{Html, html};
use time::{
    Duration, OffsetDateTime, UtcOffset, format_description::well_known::Rfc3339,
    macros::format_description,
};
use waxseal_text::rounded_duration;

use super::Tone;
use crate::context::Context;

/// Parses a time from the API. Returns `None` for the zero time, which means that it isn't set.
pub(crate) fn parse(text: &str) -> Option<OffsetDateTime> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    time.checked_to_offset(UtcOffset::UTC)
        .filter(|time| time.unix_timestamp() > 0)
}

/// Returns a time such as `in 3 days` or `5 minutes ago`, or nothing if it isn't set.
pub(crate) fn relative(cx: &Context, text: &str) -> Html {
    html! {
        @if let Some(time) = parse(text) {
            time datetime=(text) title={ (exact(time)) " UTC" } { (distance(time - cx.now)) }
        }
    }
}

/// Returns when a certificate expires, with a badge if it has expired.
pub(crate) fn expiration(cx: &Context, text: &str) -> Html {
    html! {
        @match parse(text) {
            Some(time) if time <= cx.now => {
                (Tone::Bad.badge("expired")) " " (relative(cx, text))
            }
            Some(_) => (relative(cx, text)),
            None => (Tone::Quiet.badge("not issued")),
        }
    }
}

pub(crate) fn exact(time: OffsetDateTime) -> String {
    let format = format_description!("[year]-[month]-[day] [hour]:[minute]:[second]");
    time.format(format).unwrap_or_default()
}

pub(crate) fn distance(ahead: Duration) -> String {
    match ahead.whole_seconds() {
        -9..=0 => "just now".to_owned(),
        ..-9 => format!("{} ago", span(ahead)),
        _ => format!("in {}", span(ahead)),
    }
}

/// Returns the length of a duration, rounded to one unit.
pub(crate) fn span(duration: Duration) -> String {
    rounded_duration(duration.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_and_extreme_times_are_ignored() {
        for text in ["", "0001-01-01T00:00:00Z", "9999-12-31T23:59:59-23:00"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn distances_are_rounded_to_one_unit() {
        let text = |seconds| distance(Duration::seconds(seconds));
        assert_eq!(text(-3), "just now");
        assert_eq!(text(-60), "1 minute ago");
        assert_eq!(text(90 * 86_400 - 5), "in 90 days");
        assert_eq!(text(7300 * 86_400), "in 20 years");
    }
}
