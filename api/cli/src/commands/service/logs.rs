//! `waxseal service logs`.

use std::{
    collections::HashMap,
    io::{self, IsTerminal, Write},
};

use hyper::body::Incoming;
use waxseal_client::{Client, next_body_chunk};

use super::tasks::Names;
use crate::{
    failure::Failure,
    output,
    point_in_time::{PointInTime, SINCE_HELP},
};

/// Size of a frame header: the stream number, three zero bytes, and a big-endian u32 length.
const FRAME_HEADER_BYTES: usize = 8;
/// Maximum frame payload: one line, including its timestamp and details.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;

/// Stream number for errors from the daemon. 1 is standard output, and 2 is standard error.
const SYSTEM_ERROR: u8 = 3;

/// Log attribute keys for the node, service, and task IDs, which the daemon adds to each line.
const ID_KEYS: [&str; 3] = [
    "com.docker.swarm.node.id",
    "com.docker.swarm.service.id",
    TASK_KEY,
];
const TASK_KEY: &str = "com.docker.swarm.task.id";

/// Show the output of a service's tasks
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Follow the log output
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each task's log
    #[arg(short = 'n', long, value_name = "COUNT")]
    tail: Option<u64>,
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, help = SINCE_HELP)]
    since: Option<String>,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Show the attributes that the log driver adds, such as those named by `--log-opt env=NAME`
    #[arg(long)]
    details: bool,
    /// Print the lines unchanged, without task names
    #[arg(long)]
    raw: bool,
    /// Service name, ID, or ID prefix
    #[arg(value_name = "SERVICE")]
    service: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) is_stderr: bool,
    /// The log attributes and a space (if requested), followed by the text and its newline.
    pub(crate) data: Vec<u8>,
}

/// Splits a stream of frames into lines.
#[derive(Debug, Default)]
pub(crate) struct Frames {
    pending: Vec<u8>,
    /// Number of bytes at the start of `pending` that were already returned.
    consumed: usize,
}

impl Frames {
    pub(crate) fn add(&mut self, data: &[u8]) {
        self.pending.drain(..std::mem::take(&mut self.consumed));
        self.pending.extend_from_slice(data);
    }

    /// Returns the next line, or `None` if no complete frame is buffered.
    pub(crate) fn next(&mut self) -> Result<Option<Line>, Failure> {
        let Some((head, rest)) =
            self.pending[self.consumed..].split_first_chunk::<FRAME_HEADER_BYTES>()
        else {
            return Ok(None);
        };
        let [stream, _, _, _, a, b, c, d] = *head;
        let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        if length > MAX_PAYLOAD_BYTES || !(1..=SYSTEM_ERROR).contains(&stream) {
            return Err(
                Failure::refused("cannot parse the daemon's log stream").hint(
                    "tasks with a TTY use a different format; use `docker service logs --raw` to \
                     view their logs",
                ),
            );
        }
        let Some(data) = rest.get(..length) else {
            return Ok(None);
        };
        if stream == SYSTEM_ERROR {
            return Err(stream_failure(data));
        }
        let line = Line {
            is_stderr: stream == 2,
            data: data.to_vec(),
        };
        self.consumed += FRAME_HEADER_BYTES + length;
        Ok(Some(line))
    }
}

/// Converts the error that the daemon sends when a stream ends early.
fn stream_failure(text: &[u8]) -> Failure {
    let text = String::from_utf8_lossy(text);
    let text = text.trim();
    let text = text.trim_prefix("Error grabbing logs: ");
    Failure::refused(text).hint(
        "logs are stored on the node that runs each task; run `waxseal node ls` to see which \
         nodes aren't ready",
    )
}

pub(crate) async fn open(client: &Client, service: &str, query: &str) -> Result<Incoming, Failure> {
    let query = format!("stdout=1&stderr=1{query}");
    let response = client.service_logs(service).query(&query).stream().await?;
    Ok(response.into_body())
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let since = PointInTime::from_flag("since", args.since.as_deref())?;
    let service = client.service(&args.service).await?;
    let tail = args
        .tail
        .map_or_else(|| "all".to_owned(), |count| count.to_string());
    let flag = |is_set: bool| if is_set { "1" } else { "0" };
    let mut query = format!(
        "&follow={}&timestamps={}&details={}&tail={tail}",
        flag(args.follow),
        flag(args.timestamps),
        flag(args.details || !args.raw),
    );
    query.extend(since.map(|time| format!("&since={}", time.unix())));
    let mut prefixes = TaskPrefixer {
        client,
        service_id: &service.id,
        names: None,
        tasks: HashMap::new(),
    };
    let mut body = open(client, &service.id, &query).await?;
    let mut frames = Frames::default();
    while let Some(data) = next_body_chunk(&mut body, "logs").await? {
        frames.add(&data);
        // Consecutive lines of one stream are printed with a single write.
        let (mut text, mut is_stderr) = (Vec::new(), false);
        let outcome = loop {
            let line = match frames.next() {
                Ok(Some(line)) => line,
                other => break other,
            };
            if line.is_stderr != is_stderr {
                print(is_stderr, &std::mem::take(&mut text))?;
                is_stderr = line.is_stderr;
            }
            if args.raw {
                text.extend_from_slice(&line.data);
            } else {
                prefixes.put(&line, &args, &mut text).await?;
            }
        };
        print(is_stderr, &text)?;
        outcome?;
    }
    Ok(())
}

/// Prints to the stream that the text came from, escaping control characters on a terminal.
fn print(is_stderr: bool, text: &[u8]) -> Result<(), Failure> {
    let is_terminal = if is_stderr {
        io::stderr().is_terminal()
    } else {
        io::stdout().is_terminal()
    };
    let safe;
    let text = if is_terminal {
        safe = escape_control_chars(text);
        safe.as_bytes()
    } else {
        text
    };
    if is_stderr {
        io::stderr()
            .write_all(text)
            .map_err(|error| Failure::output(&error))
    } else {
        output::raw(text)
    }
}

pub(crate) fn escape_control_chars(text: &[u8]) -> String {
    output::escape_lines(&String::from_utf8_lossy(text)).into_owned()
}

/// Replaces the log attributes at the start of each line with the task's name.
struct TaskPrefixer<'a> {
    client: &'a Client,
    service_id: &'a str,
    names: Option<Names>,
    tasks: HashMap<String, String>,
}

impl TaskPrefixer<'_> {
    async fn put(&mut self, line: &Line, args: &Args, text: &mut Vec<u8>) -> Result<(), Failure> {
        let has_time = args.timestamps;
        // The fields are separated by spaces: optional time, details, and text.
        let mut parts = line
            .data
            .splitn(if has_time { 3 } else { 2 }, |&byte| byte == b' ');
        if has_time {
            text.extend_from_slice(parts.next().unwrap_or_default());
            text.push(b' ');
        }
        let details = String::from_utf8_lossy(parts.next().unwrap_or_default());
        let task_id = details
            .split(',')
            .find_map(|pair| pair.strip_prefix(TASK_KEY)?.strip_prefix('='))
            .unwrap_or_default();
        text.extend_from_slice(self.name(task_id).await?.as_bytes());
        text.extend_from_slice(b" | ");
        if args.details {
            put_attributes(&details, text);
        }
        text.extend_from_slice(parts.next().unwrap_or_default());
        if text.last() != Some(&b'\n') {
            text.push(b'\n');
        }
        Ok(())
    }

    async fn name(&mut self, task_id: &str) -> Result<String, Failure> {
        if let Some(name) = self.tasks.get(task_id) {
            return Ok(name.clone());
        }
        if self.names.is_none() {
            self.names = Some(Names::read(self.client).await?);
        }
        let request = self.client.tasks();
        let tasks = request.filters(&[("service", &[self.service_id])]).await?;
        if let Some(names) = &self.names {
            for task in &tasks {
                let name = format!("{}@{}", names.task(task), names.node(&task.node_id));
                self.tasks.insert(task.id.clone(), output::shown(&name));
            }
        }
        // If the task no longer exists, use its ID as the name.
        let name = self.tasks.entry(task_id.to_owned());
        Ok(name.or_insert_with(|| output::shown(task_id)).clone())
    }
}

/// Appends the decoded log attributes, except for the IDs, followed by a space.
pub(crate) fn put_attributes(details: &str, text: &mut Vec<u8>) {
    let is_id = |pair: &str| {
        pair.split_once('=')
            .is_some_and(|(key, _)| ID_KEYS.contains(&key))
    };
    let pairs: Vec<_> = details.split(',').filter(|pair| !is_id(pair)).collect();
    let pairs = pairs.join(",").replace('+', " ");
    let mut parts = pairs.split('%');
    text.extend_from_slice(parts.next().unwrap_or_default().as_bytes());
    for part in parts {
        let escape = part.split_at_checked(2);
        let escape = escape.and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)));
        let (byte, rest) = escape.unwrap_or((b'%', part));
        text.push(byte);
        text.extend_from_slice(rest.as_bytes());
    }
    text.push(b' ');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_split_into_frames() {
        let mut frames = Frames::default();
        frames.add(&[1, 0, 0, 0, 0, 0, 0, 2, b'a']);
        assert_eq!(frames.next().unwrap(), None);
        frames.add(&[b'\n', 2, 0, 0, 0, 0, 0, 0, 0]);
        let line = frames.next().unwrap().unwrap();
        assert_eq!((line.is_stderr, &*line.data), (false, &b"a\n"[..]));
        assert!(frames.next().unwrap().unwrap().is_stderr);
        assert_eq!(frames.next().unwrap(), None);
    }

    #[test]
    fn an_incomplete_stream_has_a_reason() {
        let text =
            b"Error grabbing logs: warning: incomplete log stream. node n is not available\n";
        let mut frames = Frames::default();
        frames.add(&[1, 0, 0, 0, 0, 0, 0, 1, b'\n', 3, 0, 0, 0, 0, 0, 0]);
        frames.add(&[u8::try_from(text.len()).unwrap()]);
        frames.add(text);
        assert!(frames.next().unwrap().is_some());
        let failure = frames.next().unwrap_err();
        assert_eq!(
            failure.message,
            "warning: incomplete log stream. node n is not available"
        );
        assert!(failure.hint.is_some());
    }

    #[test]
    fn a_malformed_stream_is_refused() {
        for bytes in [&b"HTTP/1.1 200"[..], &[1, 0, 0, 0, 255, 0, 0, 0]] {
            let mut frames = Frames::default();
            frames.add(bytes);
            assert!(frames.next().is_err());
        }
    }

    #[test]
    fn attributes_are_decoded_without_the_ids() {
        let mut text = Vec::new();
        put_attributes(
            "A=%,com.docker.swarm.task.id=t,tier=a+b%2B%C3%A9",
            &mut text,
        );
        assert_eq!(String::from_utf8(text).unwrap(), "A=%,tier=a b+é ");
    }

    #[test]
    fn control_characters_of_tasks_are_removed() {
        assert_eq!(escape_control_chars(b"a\x1b[2J\tb\n"), "a\\u{1b}[2J\tb\n");
    }
}
