//! `waxseal events`.

use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_api_types::{
    check_vocabulary,
    docker::{Labels, null_as_empty},
};
use waxseal_client::{Client, next_body_chunk};

use crate::{
    failure::Failure,
    flags::{check_filter, filter_query},
    output::{self, Format},
    point_in_time::{PointInTime, SINCE_HELP},
};

/// Maximum line length. A typical event is a few hundred bytes.
const MAX_LINE_BYTES: usize = 1 << 20;
/// Docker's event types. An attached engine adds its events to the cluster's.
const TYPES: &str =
    "builder config container daemon image network node plugin secret service volume";
/// Docker's event actions.
const ACTIONS: &str = "\
    archive-path attach checkpoint commit connect copy create delete destroy detach die disable \
    disconnect enable exec_create exec_detach exec_die exec_start export extract-to-dir \
    health_status import install kill load mount oom pause prune pull push reload remove rename \
    resize restart save start stop tag top unmount unpause untag update";

/// Stream cluster events in real time
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal events --since 1h --filter type=node")]
pub(crate) struct Args {
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, help = SINCE_HELP)]
    since: Option<String>,
    /// Stop at this time, in the same formats as --since
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    until: Option<String>,
    /// Filter by type, event, secret, config, node, or service
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

/// A line of `GET /events`.
#[derive(Debug, Deserialize)]
struct Event {
    #[serde(rename = "Type", default)]
    kind: String,
    #[serde(rename = "Action", default)]
    action: String,
    #[serde(rename = "Actor", default)]
    actor: Actor,
    #[serde(rename = "timeNano", default)]
    time_nanos: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Attributes", deserialize_with = "null_as_empty")]
    attributes: Labels,
}

/// The last line of a stream that the daemon closed with an error.
#[derive(Deserialize)]
struct StreamErrorLine {
    error: String,
}

pub(crate) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    check_filter(&args.filters, "type", TYPES)?;
    check_filter(&args.filters, "scope", "local swarm")?;
    for filter in &args.filters {
        filter.strip_prefix("event=").map_or(Ok(()), check_action)?;
    }
    let mut query = vec![filter_query(&args.filters)?];
    let since = PointInTime::from_flag("since", args.since.as_deref())?;
    let until = PointInTime::from_flag("until", args.until.as_deref())?;
    query.extend(since.map(|time| format!("since={}", time.unix())));
    query.extend(until.map(|time| format!("until={}", time.unix())));
    query.retain(|part| !part.is_empty());
    let response = client.events().query(&query.join("&")).stream().await?;
    let mut body = response.into_body();
    // Docker's API doesn't report whether it has dropped any past events.
    if since.or(until).is_some() {
        output::note(
            "note: a daemon keeps only its last 256 events, and none from before it started; for \
             all changes to the cluster, run `waxseal audit ls`",
        );
    }
    let mut pending = Vec::new();
    while let Some(data) = next_body_chunk(&mut body, "events").await? {
        pending.extend_from_slice(&data);
        while let Some(end) = pending.iter().position(|&byte| byte == b'\n') {
            let rest = pending.split_off(end + 1);
            let line = std::mem::replace(&mut pending, rest);
            show(args.format, &line)?;
        }
        if pending.len() > MAX_LINE_BYTES {
            return Err(Failure::refused(
                "the daemon sent an event that is too long",
            ));
        }
    }
    if !until.is_some_and(PointInTime::has_passed) {
        output::note("warning: the daemon ended the stream, so later events are missing");
    }
    Ok(())
}

/// Three actions can have details, which Docker matches only after a colon and one space.
fn check_action(value: &str) -> Result<(), Failure> {
    let known: Vec<String> = match value.split_once(':') {
        Some(("health_status", _)) => ["healthy", "unhealthy", "starting", "running"]
            .map(|status| format!("health_status: {status}"))
            .into(),
        Some((action @ ("exec_create" | "exec_start"), command)) => {
            vec![format!("{action}: {}", command.trim_start())]
        }
        _ => ACTIONS.split(' ').map(str::to_owned).collect(),
    };
    let known = Vec::from_iter(known.iter().map(String::as_str));
    Ok(check_vocabulary("event", value, &known)?)
}

fn show(format: Format, line: &[u8]) -> Result<(), Failure> {
    if format == Format::Json {
        output::raw(output::escape_json(&String::from_utf8_lossy(line)).as_bytes())?;
    }
    if let Ok(StreamErrorLine { error }) = serde_json::from_slice(line) {
        return Err(Failure::refused(error));
    }
    let (Format::Table, Ok(event)) = (format, serde_json::from_slice::<Event>(line)) else {
        return Ok(());
    };
    let time = OffsetDateTime::from_unix_timestamp_nanos(event.time_nanos.into())
        .ok()
        .and_then(|time| time.format(&Rfc3339).ok())
        .unwrap_or_default();
    let attributes = output::labels(&event.actor.attributes);
    output::line(output::shown(&format!(
        "{time} {} {} {} ({attributes})",
        event.kind, event.action, event.actor.id
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_in_the_stream_fails_in_every_format() {
        for format in [Format::Table, Format::Json] {
            let failure = show(format, b"{\"error\":\"too slow\"}\n").unwrap_err();
            assert_eq!(failure.message, "too slow");
            assert!(show(format, b"{}\n").is_ok());
        }
    }

    #[test]
    fn details_of_an_action_must_be_spelled_as_docker_does() {
        for (wrong, right) in [
            ("health_status:unhealthy", "health_status: unhealthy"),
            ("health_status: helthy", "health_status: healthy"),
            ("exec_start:sh -c a:b", "exec_start: sh -c a:b"),
            ("die: 1", "die"),
        ] {
            let hint = check_action(wrong).unwrap_err().hint.unwrap();
            assert!(
                hint.starts_with(&format!("did you mean {right:?}")),
                "{hint}"
            );
            assert!(check_action(right).is_ok(), "{right}");
        }
    }
}
