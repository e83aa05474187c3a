//! A service's recent log lines.
//!
//! This page doesn't update automatically, because the cluster audits every request for logs.

use std::time::Duration;

use maud::html;
use time::OffsetDateTime;
use tokio::time::timeout;
use waxseal_client::{Error, next_body_chunk};

use super::services;
use crate::{
    context::Context,
    html::{
        Tone, clip, command, dates, empty, html_len,
        layout::{Page, Refresh},
        sentence, text,
    },
};

/// Number of lines to request, which the API applies to each task.
const MAX_LINES: usize = 100;
/// Maximum number of bytes to read. A service can have thousands of tasks.
const MAX_READ_BYTES: usize = 8 << 20;
/// Maximum size of the lines on a page, after escaping.
const MAX_SHOWN_BYTES: usize = 100 << 10;
/// How long to wait for slow nodes before showing the lines that have arrived.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const FRAME_HEADER_BYTES: usize = 8;
const TASK_ATTRIBUTE: &str = "com.docker.swarm.task.id=";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Line {
    time: OffsetDateTime,
    task_id: String,
    pub(crate) message: String,
}

pub(super) async fn page(cx: &Context<'_>) -> Result<Page, Error> {
    let service = services::find(cx).await?;
    let (name, ids) = (service.spec.name.as_str(), [service.id.as_str()]);
    let tasks = cx.tasks("service", &ids).await?;
    let (bytes, is_complete) = match read(cx, &service.id).await {
        Err(Error::Rejected {
            message,
            reason: None,
            ..
        }) => {
            let body = Tone::Bad.notice("The logs can't be read", sentence(&message));
            return Ok(services::frame(cx, &service, "logs", body, Refresh::Never));
        }
        result => result?,
    };
    let (mut lines, error) = parse(&bytes, service.spec.task_template.container_spec.tty);
    lines.sort_by_key(|line| line.time);
    let mut size = 0;
    let newest = lines.iter().rev().take(MAX_LINES).map(|line| {
        let task = tasks.iter().find(|task| task.id == line.task_id);
        let task = task.map_or_else(
            || clip(&line.task_id, 12),
            |task| services::task_name(name, task),
        );
        html! {
            li {
                span.muted { (dates::exact(line.time)) }
                span.muted { (task) }
                samp { (text(&line.message)) }
            }
        }
    });
    let fits = |item: &maud::Html| {
        size += html_len(item);
        size <= MAX_SHOWN_BYTES
    };
    let shown: Vec<_> = newest.take_while(fits).collect();
    let is_partial = !is_complete || !error.is_empty();
    let body = html! {
        @if is_partial {
            (Tone::Warn.notice("Some lines may be missing", html! {
                @if error.is_empty() { p { "The logs were too large, or a node was too slow." } }
                (sentence(&error))
            }))
        }
        div.card {
            div.toolbar {
                p.muted { "Newest first. Times are in UTC." }
                a.button href=(cx.link_with(&[])) { "Reload" }
            }
            @if shown.is_empty() {
                (empty("audit", "No log lines", html! {
                    @if !is_partial { p { "The tasks haven't written anything." } }
                }))
            } @else {
                ol.logs { @for item in shown { (item) } }
            }
            div.intro { (command(cx, &["service", "logs", "--follow", name])) }
        }
    };
    Ok(services::frame(cx, &service, "logs", body, Refresh::Never))
}

/// Returns the log stream's bytes, and whether they are complete.
async fn read(cx: &Context<'_>, id: &str) -> Result<(Vec<u8>, bool), Error> {
    let query = format!("stdout=1&stderr=1&timestamps=1&details=1&tail={MAX_LINES}");
    let response = cx.api.service_logs(id).query(&query).stream().await?;
    let mut body = response.into_body();
    let mut bytes = Vec::new();
    let reading = async {
        while bytes.len() < MAX_READ_BYTES {
            match next_body_chunk(&mut body, "logs").await {
                Ok(Some(chunk)) => bytes.extend_from_slice(&chunk),
                ended => return ended.is_ok(),
            }
        }
        false
    };
    let is_complete = timeout(READ_TIMEOUT, reading).await.unwrap_or(false);
    Ok((bytes, is_complete))
}

/// Returns the lines, and the daemon's error if the stream has one. Without a TTY, each line is a
/// frame whose header ends with the line's length.
pub(crate) fn parse(mut bytes: &[u8], is_tty: bool) -> (Vec<Line>, String) {
    let next_frame = || {
        let (header, rest) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>()?;
        let length = u32::from_be_bytes(*header.last_chunk()?);
        let (frame, rest) = rest.split_at_checked(length.try_into().ok()?)?;
        bytes = rest;
        Some(frame)
    };
    let frames: Vec<&[u8]> = if is_tty {
        bytes.split(|byte| *byte == b'\n').collect()
    } else {
        std::iter::from_fn(next_frame).collect()
    };
    let (mut lines, mut error) = (Vec::new(), String::new());
    for frame in frames {
        let frame = String::from_utf8_lossy(frame);
        let frame = frame.trim_end_matches(['\r', '\n']);
        match frame.strip_prefix("Error grabbing logs: ") {
            Some(message) => message
                .trim_start_matches("warning: ")
                .clone_into(&mut error),
            None => lines.extend(parse_line(frame)),
        }
    }
    (lines, error)
}

/// Parses `TIME ATTRIBUTES MESSAGE`. Only the task's ID is kept from the attributes, because the
/// `env` log option puts environment variables there.
fn parse_line(line: &str) -> Option<Line> {
    let (time, rest) = line.split_once(' ')?;
    let (attributes, message) = rest.split_once(' ')?;
    let task_id = attributes
        .split(',')
        .find_map(|attribute| attribute.strip_prefix(TASK_ATTRIBUTE))?;
    Some(Line {
        time: dates::parse(time)?,
        task_id: task_id.to_owned(),
        message: without_escapes(message),
    })
}

/// Removes ANSI escape sequences, such as colors.
fn without_escapes(message: &str) -> String {
    let mut parts = message.split('\x1b');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let mut letters = part.chars();
        // Each search consumes the sequence up to and including its last character.
        let _ = match letters.next() {
            Some('[') => letters.find(|c| !matches!(c, ' '..='?')),
            // A string, such as a window title, ends at a bell or at the next escape.
            Some(']' | 'P' | 'X' | '^' | '_') => letters.find(|c| *c == '\x07'),
            Some(' '..='/') => letters.find(|c| !matches!(c, ' '..='/')),
            _ => None,
        };
        plain.push_str(letters.as_str());
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str =
        "2026-03-01T12:00:00.000000000Z KEY=hidden,com.docker.swarm.task.id=t1 a b\n";

    fn frame(text: &str) -> Vec<u8> {
        let length = u32::try_from(text.len()).unwrap().to_be_bytes();
        [&[1, 0, 0, 0], &length, text.as_bytes()].concat()
    }

    #[test]
    fn escape_sequences_are_removed() {
        for (message, expected) in [
            ("a\x1b", "a"),
            ("a\x1b[1;3", "a"),
            ("\x1b[1;31mé\x1b(B\x1b[m [ok]", "é [ok]"),
            ("\x1b]0;title\x07a\x1b[?25l", "a"),
            ("\x1b]8;;target\x1b\\a\x1b]8;;\x1b\\ b", "a b"),
        ] {
            let line = parse_line(&LINE.replace("a b\n", message)).unwrap();
            assert_eq!(line.message, expected);
        }
    }

    #[test]
    fn incomplete_frames_are_dropped() {
        let bytes = frame(LINE);
        for length in 0..bytes.len() {
            assert_eq!(parse(&bytes[..length], false).0, []);
        }
        assert_eq!(parse(&[0xff; 64], false).0, []);
        assert_eq!(parse(&[0xff; 64], true).0, []);
    }

    #[test]
    fn lines_lose_their_attributes_and_errors_are_separate() {
        let error = "Error grabbing logs: node w1 is down\n";
        let framed = [frame(LINE), frame(error)].concat();
        for (bytes, is_tty) in [(framed, false), (format!("{LINE}{error}").into(), true)] {
            let line = Line {
                time: time::macros::datetime!(2026-03-01 12:00 UTC),
                task_id: "t1".to_owned(),
                message: "a b".to_owned(),
            };
            assert_eq!(
                parse(&bytes, is_tty),
                (vec![line], "node w1 is down".to_owned())
            );
        }
    }
}
