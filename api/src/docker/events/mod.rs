//! `GET /events`: recent and new changes, one JSON object per line.

mod form;

use std::sync::Arc;

use axum::{extract::State, response::Response};
use bytes::Bytes;
use futures::{StreamExt, stream};
use time::OffsetDateTime;

use form::{EventFormat, JSON_LINES};

use crate::access::limits::StreamKind;
use crate::http::{
    error::ApiError,
    event_hub::EventFilter,
    extract::Params,
    respond,
    routes::{Permission, Routes, doc},
    state::ApiState,
    version::ApiVersion,
};

const FILTERS: &[&str] = &[
    "type",
    "event",
    "scope",
    "secret",
    "config",
    "node",
    "service",
    "network",
    "label",
    "container",
    "image",
    "volume",
    "plugin",
    "daemon",
];

/// The first API version that returns 400 for an invalid time.
const BAD_REQUEST_SINCE: ApiVersion = ApiVersion::new(52);

pub(crate) fn routes() -> Routes {
    Routes::new().get(
        "/events",
        Permission::ReadEvents,
        doc("Stream events, one JSON object per line")
            .query(&["since", "until", "filters"])
            .media_type(JSON_LINES)
            .returns::<crate::http::event_hub::Line>(),
        events,
    )
}

async fn events(
    State(api): State<ApiState>,
    version: ApiVersion,
    form: EventFormat,
    params: Params,
) -> Result<Response, ApiError> {
    let time = |key: &str| {
        unix_time(params.text(key)).map_err(|error| {
            if version >= BAD_REQUEST_SINCE {
                ApiError::bad_request(format!("invalid value for '{key}': {}", error.message))
            } else {
                error
            }
        })
    };
    let (since, until) = (time("since")?, time("until")?);
    if let (Some(since), Some(until)) = (since, until)
        && until < since
    {
        return Err(ApiError::bad_request(format!(
            "`since` time ({}) cannot be after `until` time ({})",
            params.text("since"),
            params.text("until")
        )));
    }
    let wanted = EventFilter {
        since,
        until,
        filters: params.filters(FILTERS)?,
    };
    let now = api.node.now();
    let content_type = Some(form.content_type.clone());
    let written = form.clone();
    let lines = move |lines: Vec<Bytes>| {
        stream::iter(lines.into_iter().map(move |line| Ok(written.write(line))))
    };
    match until {
        // The time range is in the past, so no new events can match.
        Some(until) if until <= now => {
            let past = api.hub.recent(&wanted);
            Ok(respond::stream(
                content_type,
                lines(past).take_until(api.stopped()),
            ))
        }
        _ => {
            let left = until.map(|until| (until - now).unsigned_abs());
            let place = api.reserve_reader(StreamKind::Events)?;
            let (past, live) = api.hub.subscribe(Arc::new(wanted));
            let live = live.map(move |line| {
                let _place = &place;
                Ok(form.write(line))
            });
            let both = lines(past).chain(live);
            let ended = async move {
                match left {
                    Some(left) => tokio::time::sleep(left).await,
                    None => std::future::pending().await,
                }
            };
            let chunks = both.take_until(ended).take_until(api.stopped());
            Ok(respond::stream(content_type, chunks))
        }
    }
}

/// Parses Unix seconds with up to nine fractional digits. Returns `None` for an empty string.
///
/// # Errors
/// Returns 500 with the same message as Docker Engine's parser.
pub(crate) fn unix_time(text: &str) -> Result<Option<OffsetDateTime>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let wrong = |part: &str| {
        ApiError::internal(format!(
            "strconv.ParseInt: parsing \"{part}\": invalid syntax"
        ))
    };
    let seconds: i64 = seconds.parse().map_err(|_| wrong(seconds))?;
    let nanos = if fraction.is_empty() {
        0
    } else if fraction.len() <= 9 && fraction.bytes().all(|digit| digit.is_ascii_digit()) {
        format!("{fraction:0<9}")
            .parse::<i128>()
            .map_err(|_| wrong(fraction))?
    } else {
        return Err(wrong(fraction));
    };
    let nanos = i128::from(seconds) * i128::from(NANOS_PER_SECOND) + nanos;
    OffsetDateTime::from_unix_timestamp_nanos(nanos)
        .map(Some)
        .map_err(|_| {
            ApiError::internal(format!(
                "strconv.ParseInt: parsing \"{seconds}\": value out of range"
            ))
        })
}

const NANOS_PER_SECOND: i64 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_times_are_refused_with_the_engines_text() {
        let text = |input: &str| unix_time(input).unwrap_err().message;
        assert_eq!(
            text("abc"),
            "strconv.ParseInt: parsing \"abc\": invalid syntax"
        );
        assert!(text("1.x").contains("invalid syntax"));
        assert!(text("1.1234567890").contains("invalid syntax"));
        assert!(text("9223372036854775807").contains("out of range"));
    }

    #[test]
    fn fractions_of_seconds_are_parsed() {
        let time = unix_time("10.5").unwrap().unwrap();
        assert_eq!(time.unix_timestamp_nanos(), 10_500_000_000);
        assert!(unix_time("").unwrap().is_none());
    }
}
