//! Service and task logs.
//!
//! Without a TTY, each line is sent as a frame: an 8-byte header (the stream number, three zero
//! bytes, and the length as a big-endian u32), then the line and its newline. The CLI relies on
//! each frame holding exactly one line. With a TTY, lines are sent unframed.

use std::{fmt::Write as _, time::Duration};

use axum::{extract::State as AppState, response::Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures::{
    FutureExt, StreamExt, TryStreamExt,
    future::{self, Either},
    stream::{self, BoxStream},
};
use http::HeaderValue;
use time::OffsetDateTime;
use tokio::task::JoinSet;
use waxseal_cluster::objects::{Role, Service, Task};

use crate::{
    access::limits::StreamKind,
    cluster::{ClusterError, LogLine, LogRequest},
    http::{
        bounded_stream::{self, ChunkSender},
        error::{ApiError, found, found_visible},
        extract::{Granted, Id, Params},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
        version::ApiVersion,
    },
};

/// Content type for framed lines, since API 1.42.
const FRAMES: HeaderValue = HeaderValue::from_static("application/vnd.docker.multiplexed-stream");
/// Content type for unframed lines, since API 1.42.
const RAW: HeaderValue = HeaderValue::from_static("application/vnd.docker.raw-stream");
const HEADER_BYTES: usize = 8;
/// Stream number for standard output.
const STDOUT: u8 = 1;
/// Stream number for standard error.
const STDERR: u8 = 2;
/// Stream number for the daemon's own errors.
const SYSTEM_ERROR: u8 = 3;
/// Lines that are already available are sent in batches of about this many bytes.
const BATCH_BYTES: usize = 16 * 1024;
/// Enough space for a line's timestamp and the usual details.
const DETAILS_BYTES: usize = 256;
/// How long to wait for a slow client when new log lines arrive and its queue is full.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The error for a reader that stalls for longer than the timeout.
const TOO_SLOW: &str = "log lines arrived faster than they were read, and the client read nothing for 10 s; \
     reconnect with the since parameter";

/// The error that ends the stream when the daemon shuts down.
const STOPPING: &str = "incomplete log stream: the daemon is shutting down";

const QUERY: [&str; 8] = [
    "stdout",
    "stderr",
    "follow",
    "since",
    "until",
    "timestamps",
    "tail",
    "details",
];

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/services/{id}/logs",
            Permission::ReadLogs,
            doc("Get the logs of a service")
                .query(&QUERY)
                .media_type("application/vnd.docker.multiplexed-stream"),
            of_service,
        )
        .get(
            "/tasks/{id}/logs",
            Permission::ReadLogs,
            doc("Get the logs of a task")
                .query(&QUERY)
                .media_type("application/vnd.docker.multiplexed-stream"),
            of_task,
        )
}

async fn of_service(
    AppState(api): AppState<ApiState>,
    Granted(grant): Granted,
    version: ApiVersion,
    Id(id): Id,
    params: Params,
) -> Result<Response, ApiError> {
    let mut query = Query::from_params(&params)?;
    let service = api
        .store
        .read(|state| found_visible::<Service>(state, &grant.scope, "service", &id))
        .await??;
    query.request.service_ids = vec![service.id.clone()];
    let has_tty = service.spec().task().container().tty;
    stream_logs(&api, grant.role, version, has_tty, query).await
}

async fn of_task(
    AppState(api): AppState<ApiState>,
    Granted(grant): Granted,
    version: ApiVersion,
    Id(id): Id,
    params: Params,
) -> Result<Response, ApiError> {
    let mut query = Query::from_params(&params)?;
    let lookup = api
        .store
        .read(|state| grant.scope.find::<Task>(state, &id))
        .await?;
    let task = found(lookup, "task", &id)?;
    query.request.task_ids = vec![task.id.clone()];
    let has_tty = task.spec().container().tty;
    stream_logs(&api, grant.role, version, has_tty, query).await
}

/// Requests log lines and streams them to the client. If the client disconnects, the body is
/// dropped, which cancels the log request.
async fn stream_logs(
    api: &ApiState,
    role: Role,
    version: ApiVersion,
    tty: bool,
    mut query: Query,
) -> Result<Response, ApiError> {
    let place = api.reserve_reader(StreamKind::Logs)?;
    let now = api.node.now();
    let until = query.until;
    // There are no new lines if `until` is in the past.
    query.request.follow &= until.is_none_or(|until| until > now);
    let follow = query.request.follow;
    let (sender, chunks) = bounded_stream::queue();
    let form = query.form(tty);
    let reading = LineSender {
        form,
        until,
        live_since: follow.then_some(now),
        sender,
    };
    let lines = api
        .store
        .logs(query.request)
        .await?
        .map_ok(move |mut line| {
            // The log option `env` puts environment variables into the attributes.
            if role == Role::Viewer {
                line.attributes.clear();
            }
            line
        });
    let ended = match until.filter(|_| follow) {
        Some(until) => Either::Left(tokio::time::sleep((until - now).unsigned_abs())),
        None => Either::Right(future::pending()),
    };
    // This Tokio task keeps running while the client isn't reading, until the body is dropped.
    let mut tasks = JoinSet::new();
    tasks.spawn(reading.run(lines.take_until(ended).boxed()));
    let content_type = version
        .is_modern()
        .then_some(if tty { RAW } else { FRAMES });
    // A stream that is cut short by shutdown must not look complete.
    let chunks = chunks.take_until(api.stopped().boxed());
    let chunks = stream::unfold(Some(chunks), move |chunks| async move {
        let mut chunks = chunks?;
        if let Some(chunk) = chunks.next().await {
            return Some((chunk, Some(chunks)));
        }
        chunks.take_result()?;
        let error = ClusterError::Unavailable(STOPPING.to_owned());
        Some((form.error(&error), None))
    });
    let chunks = chunks.map(move |chunk| {
        let _held = (&place, &tasks);
        Ok(chunk)
    });
    Ok(respond::stream(content_type, chunks))
}

/// Formats log lines and sends them to a reader's queue.
struct LineSender {
    form: LineFormat,
    /// Lines after this time are omitted.
    until: Option<OffsetDateTime>,
    /// Lines newer than this are live output rather than history. `None` without `follow`.
    live_since: Option<OffsetDateTime>,
    sender: ChunkSender,
}

impl LineSender {
    /// Sends the lines. For history, waits as long as the client needs, which slows the nodes down.
    /// For live output, ends the stream if the client stalls for too long.
    async fn run(self, mut lines: BoxStream<'static, Result<LogLine, ClusterError>>) {
        while let Some(first) = lines.next().await {
            let (mut frames, mut is_live) = (BytesMut::new(), false);
            let (mut next, mut is_over) = (Some(first), false);
            while let Some(line) = next {
                is_live |= self.write(&line, &mut frames);
                // An error is always the last item.
                is_over = line.is_err();
                let is_enough = is_over || frames.len() >= BATCH_BYTES;
                next = if is_enough {
                    None
                } else {
                    lines.next().now_or_never().flatten()
                };
            }
            if frames.is_empty() {
                continue;
            }
            let putting = self.sender.send(frames.freeze());
            let is_read = if is_live {
                tokio::time::timeout(READ_TIMEOUT, putting).await
            } else {
                Ok(putting.await)
            };
            match is_read {
                Ok(true) if !is_over => {}
                Ok(_) => return,
                Err(_) => {
                    let error = ClusterError::Unavailable(TOO_SLOW.to_owned());
                    self.sender.send_last(self.form.error(&error));
                    return;
                }
            }
        }
    }

    /// Writes a line unless it is after `until`. Returns true if it is live.
    fn write(&self, line: &Result<LogLine, ClusterError>, frames: &mut BytesMut) -> bool {
        let time = line.as_ref().ok().map(|line| line.time);
        let is_after = |limit: Option<OffsetDateTime>| {
            time.zip(limit).is_some_and(|(time, limit)| time > limit)
        };
        if is_after(self.until) {
            return false;
        }
        self.form.write(line, frames);
        is_after(self.live_since)
    }
}

struct Query {
    request: LogRequest,
    /// Applied after `tail`, as in Docker Engine.
    until: Option<OffsetDateTime>,
    timestamps: bool,
    details: bool,
}

impl Query {
    /// Parses the query. Error statuses and messages match Docker Engine's.
    fn from_params(params: &Params) -> Result<Query, ApiError> {
        let (stdout, stderr) = (params.lenient_bool("stdout"), params.lenient_bool("stderr"));
        if !(stdout || stderr) {
            return Err(ApiError::internal(
                "Bad parameters: you must choose at least one stream",
            ));
        }
        Ok(Query {
            request: LogRequest {
                service_ids: Vec::new(),
                task_ids: Vec::new(),
                stdout,
                stderr,
                follow: params.lenient_bool("follow"),
                tail: tail(params.text("tail"))?,
                since: unix_time("since", params)?,
            },
            until: unix_time("until", params)?,
            timestamps: params.lenient_bool("timestamps"),
            details: params.lenient_bool("details"),
        })
    }

    fn form(&self, tty: bool) -> LineFormat {
        LineFormat {
            tty,
            timestamps: self.timestamps,
            details: self.details,
        }
    }
}

/// Parses `tail`. An empty string or `all` means no limit.
fn tail(text: &str) -> Result<Option<u64>, ApiError> {
    if ["", "all"].contains(&text) {
        return Ok(None);
    }
    let number = text
        .parse::<i64>()
        .map_err(|_| ApiError::internal("tail value must be a positive integer or \"all\""))?;
    u64::try_from(number)
        .map(Some)
        .map_err(|_| ApiError::internal("negative tail values not supported"))
}

/// Parses `<unix seconds>[.<fraction>]`. An empty string or 0 means no limit.
fn unix_time(name: &str, params: &Params) -> Result<Option<OffsetDateTime>, ApiError> {
    let text = params.text(name);
    if ["", "0"].contains(&text) {
        return Ok(None);
    }
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let wrong = |part: &str| {
        ApiError::internal(format!(
            "could not parse {name} timestamp: strconv.ParseInt: parsing \"{part}\": invalid syntax"
        ))
    };
    let seconds = seconds.parse::<i64>().map_err(|_| wrong(seconds))?;
    if fraction.is_empty() || fraction.len() > 9 || !fraction.bytes().all(|b| b.is_ascii_digit()) {
        return Err(wrong(fraction));
    }
    let nanos = format!("{fraction:0<9}")
        .parse::<i64>()
        .map_err(|_| wrong(fraction))?;
    OffsetDateTime::from_unix_timestamp(seconds)
        .map(|time| Some(time + time::Duration::nanoseconds(nanos)))
        .map_err(|_| {
            ApiError::internal(format!(
                "could not parse {name} timestamp: {seconds} is out of range for a Unix timestamp"
            ))
        })
}

#[derive(Clone, Copy, Debug)]
struct LineFormat {
    tty: bool,
    timestamps: bool,
    details: bool,
}

impl LineFormat {
    fn write(self, line: &Result<LogLine, ClusterError>, to: &mut BytesMut) {
        match line {
            Ok(line) => self.line(line, to),
            Err(error) => to.put(self.error(error)),
        }
    }

    /// Writes the timestamp, the details, and the line, in that order.
    fn line(self, line: &LogLine, to: &mut BytesMut) {
        let mut prefix = String::with_capacity(if self.details { DETAILS_BYTES } else { 0 });
        if self.timestamps {
            prefix.push_str(&fixed_time(line.time));
            prefix.push(' ');
        }
        if self.details {
            write_details(line, &mut prefix);
            prefix.push(' ');
        }
        let stream = if line.stderr { STDERR } else { STDOUT };
        self.frame(stream, prefix.as_bytes(), &line.data, to);
    }

    fn error(self, error: &ClusterError) -> Bytes {
        let text = format!(
            "Error grabbing logs: {}\n",
            error.to_string().escape_debug()
        );
        let mut frame = BytesMut::new();
        self.frame(SYSTEM_ERROR, text.as_bytes(), &[], &mut frame);
        frame.freeze()
    }

    fn frame(self, stream: u8, prefix: &[u8], data: &[u8], to: &mut BytesMut) {
        let length = prefix.len() + data.len();
        to.reserve(HEADER_BYTES + length);
        if !self.tty {
            to.put_slice(&[stream, 0, 0, 0]);
            // The length always fits, because agents enforce a much lower line limit.
            to.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        }
        to.put_slice(prefix);
        to.put_slice(data);
    }
}

/// Writes the line's IDs and attributes as `key=value` pairs, sorted by key and separated by
/// commas. An attribute can't replace an ID.
fn write_details(line: &LogLine, to: &mut String) {
    let ids = [
        ("com.docker.swarm.node.id", line.node_id.as_str()),
        ("com.docker.swarm.service.id", line.service_id.as_str()),
        ("com.docker.swarm.task.id", line.task_id.as_str()),
    ];
    let attributes = line.attributes.iter();
    let attributes = attributes.map(|(key, value)| (key.as_str(), value.as_str()));
    let mut pairs: Vec<_> = ids.into_iter().chain(attributes).collect();
    // The sort is stable, so an ID comes before an attribute with the same key.
    pairs.sort_by_key(|(key, _)| *key);
    pairs.dedup_by_key(|(key, _)| *key);
    for (index, (key, value)) in pairs.into_iter().enumerate() {
        if index > 0 {
            to.push(',');
        }
        write_escaped(key, to);
        to.push('=');
        write_escaped(value, to);
    }
}

/// Applies URL query escaping, because clients URL-decode the `--details` attributes.
fn write_escaped(text: &str, to: &mut String) {
    let is_plain =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~');
    if text.bytes().all(is_plain) {
        to.push_str(text);
        return;
    }
    for byte in text.bytes() {
        if is_plain(byte) {
            to.push(char::from(byte));
        } else if byte == b' ' {
            to.push('+');
        } else {
            // Writing to a string can't fail.
            let _ = write!(to, "%{byte:02X}");
        }
    }
}

/// Formats a time as RFC 3339 in UTC, with all nine fractional digits so that lines align.
fn fixed_time(time: OffsetDateTime) -> String {
    let time = time.to_offset(time::UtcOffset::UTC);
    let (hour, minute, second, nanos) = time.to_hms_nano();
    format!(
        "{:04}-{:02}-{:02}T{hour:02}:{minute:02}:{second:02}.{nanos:09}Z",
        time.year(),
        u8::from(time.month()),
        time.day(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(data: &'static str, stderr: bool) -> Result<LogLine, ClusterError> {
        Ok(LogLine {
            node_id: "n".to_owned(),
            service_id: "s".to_owned(),
            task_id: "t".to_owned(),
            time: OffsetDateTime::from_unix_timestamp(1_795_149_566).unwrap()
                + time::Duration::nanoseconds(36_483_710),
            stderr,
            data: Bytes::from_static(data.as_bytes()),
            attributes: Vec::new(),
        })
    }

    impl LineFormat {
        fn chunk(self, line: &Result<LogLine, ClusterError>) -> Bytes {
            let mut chunk = BytesMut::new();
            self.write(line, &mut chunk);
            chunk.freeze()
        }
    }

    const PLAIN: LineFormat = LineFormat {
        tty: false,
        timestamps: false,
        details: false,
    };

    fn refused(query: &str) -> String {
        let params = Params::parse(query).unwrap();
        match Query::from_params(&params) {
            Ok(_) => panic!("{query} was taken"),
            Err(error) => format!("{} {}", error.status.as_u16(), error.message),
        }
    }

    #[test]
    fn invalid_queries_are_refused_with_the_engines_text() {
        for query in ["", "stdout=0", "stdout=false&stderr=no", "follow=1"] {
            assert_eq!(
                refused(query),
                "500 Bad parameters: you must choose at least one stream"
            );
        }
        assert_eq!(
            refused("stdout=1&tail=abc"),
            "500 tail value must be a positive integer or \"all\""
        );
        assert_eq!(
            refused("stdout=1&tail=-5"),
            "500 negative tail values not supported"
        );
        assert_eq!(
            refused("stdout=1&since=abc"),
            "500 could not parse since timestamp: strconv.ParseInt: parsing \"abc\": invalid syntax"
        );
        for since in ["1.", "1.x", "1.0123456789", "9223372036854775807", "1.-5"] {
            assert!(refused(&format!("stdout=1&since={since}")).contains("since"));
        }
        assert_eq!(
            refused("stdout=1&until=5.x"),
            "500 could not parse until timestamp: strconv.ParseInt: parsing \"x\": invalid syntax"
        );
    }

    #[test]
    fn queries_are_parsed() {
        let text = "details=1&follow=1&since=10.5&until=11&stderr=True&stdout=1&tail=2";
        let query = Query::from_params(&Params::parse(text).unwrap()).unwrap();
        assert!(query.details && !query.timestamps);
        assert_eq!(query.until.unwrap().unix_timestamp(), 11);
        let request = query.request;
        assert!(request.follow && request.stdout && request.stderr);
        assert_eq!(request.tail, Some(2));
        let since = request.since.unwrap();
        assert_eq!(since.unix_timestamp_nanos(), 10_500_000_000);
        let all = Query::from_params(&Params::parse("stdout=1&tail=all&since=0&until=0").unwrap())
            .unwrap();
        assert_eq!(
            (all.request.tail, all.request.since, all.until),
            (None, None, None)
        );
        assert!(!all.request.stderr);
    }

    #[test]
    fn each_line_is_a_frame() {
        assert_eq!(
            &PLAIN.chunk(&line("tick\n", false))[..],
            b"\x01\0\0\0\0\0\0\x05tick\n"
        );
        assert_eq!(&PLAIN.chunk(&line("", true))[..], b"\x02\0\0\0\0\0\0\0");
    }

    /// Recorded with `timestamps=1`.
    #[test]
    fn time_and_details_precede_the_line() {
        let form = LineFormat {
            timestamps: true,
            ..PLAIN
        };
        assert_eq!(
            &form.chunk(&line("tick\n", false))[..],
            b"\x01\0\0\0\0\0\0$2026-11-20T04:39:26.036483710Z tick\n"
        );
        let form = LineFormat {
            details: true,
            ..form
        };
        let chunk = form.chunk(&line("tick\n", false));
        assert_eq!(
            &chunk[HEADER_BYTES..],
            b"2026-11-20T04:39:26.036483710Z com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,com.docker.swarm.task.id=t tick\n"
        );
        assert_eq!(usize::from(chunk[7]), chunk.len() - HEADER_BYTES);
    }

    #[test]
    fn attributes_are_sorted_and_escaped_and_cannot_replace_ids() {
        let mut line = line("tick\n", false).unwrap();
        line.attributes = [
            ("tier", "a b,c=é\n"),
            ("com.docker.swarm.task.id", "forged"),
            ("MODE", ""),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
        let mut details = String::new();
        write_details(&line, &mut details);
        assert_eq!(
            details,
            "MODE=,com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,\
             com.docker.swarm.task.id=t,tier=a+b%2Cc%3D%C3%A9%0A"
        );
    }

    #[test]
    fn with_a_terminal_there_are_no_frames() {
        let form = LineFormat { tty: true, ..PLAIN };
        assert_eq!(&form.chunk(&line("a\r\n", true))[..], b"a\r\n");
    }

    #[test]
    fn errors_are_escaped_and_have_their_own_stream() {
        let chunk = PLAIN.chunk(&Err(ClusterError::Internal("a\nb".to_owned())));
        assert_eq!(chunk[0], SYSTEM_ERROR);
        assert_eq!(&chunk[HEADER_BYTES..], b"Error grabbing logs: a\\nb\n");
    }
}
