//! Resumes a followed log after an interruption, without skipping or repeating lines.
//!
//! A subscription has a single start time, but each task has reached a different point. So the new
//! subscription starts early enough for every task, and repeated lines are filtered out.

use std::collections::HashMap;

use prost_types::Timestamp;

use crate::swarmkit::{LogMessage, LogStream, LogSubscriptionOptions};

/// A task is considered caught up once the subscription has delivered this many lines per task
/// since that task's last line. Tasks with a backlog take turns in much smaller batches.
const CAUGHT_UP_LINES: u64 = 50_000;
/// How many seconds before a task's last line to resume, because stdout and stderr aren't strictly
/// ordered and node clocks differ.
const OVERLAP_SECS: i64 = 5;
/// Maximum number of tracked tasks. At worst, evicting the quietest task repeats some of its lines.
const MAX_TASKS: usize = 16 * 1024;

/// Seconds and nanoseconds since the Unix epoch. Unlike [`Timestamp`], it is ordered.
type Time = (i64, i32);

/// Tracks which lines of a subscription have been delivered.
#[derive(Debug)]
pub struct LogPosition {
    options: LogSubscriptionOptions,
    started: Time,
    lines: u64,
    tasks: HashMap<String, TaskPosition>,
}

#[derive(Debug)]
struct TaskPosition {
    /// Standard output and standard error. Timestamps are only in order within a stream.
    streams: [StreamPosition; 2],
    lines: u64,
    /// The subscription's line count at this task's last line.
    seen_at: u64,
}

#[derive(Clone, Copy, Debug)]
struct StreamPosition {
    time: Time,
    /// Number of delivered lines with exactly this time.
    count: u64,
    /// During a replay, the number of lines with exactly this time that remain to be skipped.
    skip: Option<u64>,
}

impl LogPosition {
    /// Starts tracking a subscription that was opened at `now`.
    pub fn new(options: LogSubscriptionOptions, now: Timestamp) -> LogPosition {
        LogPosition {
            options,
            started: time_of(now),
            lines: 0,
            tasks: HashMap::new(),
        }
    }

    /// Removes the lines that were already delivered, and records the others as delivered.
    pub fn retain_new(&mut self, lines: &mut Vec<LogMessage>) {
        lines.retain(|line| self.advance(line));
    }

    /// Returns the options for a subscription that continues the interrupted one.
    pub fn resume(&mut self) -> LogSubscriptionOptions {
        for stream in self.tasks.values_mut().flat_map(|task| &mut task.streams) {
            stream.skip = Some(stream.count);
        }
        // `None` sorts first, and means the beginning of the log.
        let since = self.resume_time().max(self.options.since.map(time_of));
        LogSubscriptionOptions {
            since: since.map(|(seconds, nanos)| Timestamp { seconds, nanos }),
            tail: 0,
            ..self.options.clone()
        }
    }

    /// Returns the time of the earliest line that may be missing, or `None` if any line may be.
    fn resume_time(&self) -> Option<Time> {
        // 0 means all lines, -1 means none, and -(n + 1) means the last n lines.
        let tail = (self.options.tail < 0).then(|| self.options.tail.unsigned_abs() - 1);
        let recent = CAUGHT_UP_LINES * (self.tasks.len() as u64 + 1);
        // Early in a subscription, some tasks may not have sent any of their backlog yet.
        let is_early = self.lines < recent;
        if is_early && tail.is_none() {
            return None;
        }
        let behind = self.tasks.values().filter_map(|task| {
            let (seconds, nanos) = task.streams[0].time.max(task.streams[1].time);
            let has_tail = tail.is_some_and(|tail| task.lines >= tail);
            let is_caught_up = self.lines - task.seen_at >= recent
                || (has_tail && (seconds, nanos) < self.started);
            (!is_caught_up).then_some((seconds.saturating_sub(OVERLAP_SECS), nanos))
        });
        let earliest = behind.chain(is_early.then_some(self.started)).min();
        Some(earliest.unwrap_or(self.started))
    }

    /// Returns true if the line is new.
    fn advance(&mut self, line: &LogMessage) -> bool {
        let (Some(context), Some(time)) = (&line.context, line.timestamp.map(time_of)) else {
            return true;
        };
        if !self.tasks.contains_key(&context.task_id) {
            self.track(&context.task_id, time);
        }
        let Some(task) = self.tasks.get_mut(&context.task_id) else {
            return true;
        };
        let is_new = task.streams[usize::from(line.stream() == LogStream::Stderr)].advance(time);
        if is_new {
            self.lines += 1;
            task.lines += 1;
            task.seen_at = self.lines;
        }
        is_new
    }

    fn track(&mut self, task_id: &str, time: Time) {
        if self.tasks.len() >= MAX_TASKS {
            let quietest = self.tasks.values().map(|task| task.seen_at).min();
            self.tasks.retain(|_, task| Some(task.seen_at) != quietest);
        }
        let stream = StreamPosition {
            time,
            count: 0,
            skip: None,
        };
        let task = TaskPosition {
            streams: [stream; 2],
            lines: 0,
            seen_at: self.lines,
        };
        self.tasks.insert(task_id.to_owned(), task);
    }
}

impl StreamPosition {
    /// Returns true if the line with this time is new.
    fn advance(&mut self, time: Time) -> bool {
        match &mut self.skip {
            Some(_) if time < self.time => return false,
            Some(left) if time == self.time && *left > 0 => {
                *left -= 1;
                return false;
            }
            _ => self.skip = None,
        }
        self.count = if time == self.time { self.count + 1 } else { 1 };
        self.time = time;
        true
    }
}

fn time_of(timestamp: Timestamp) -> Time {
    (timestamp.seconds, timestamp.nanos)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarmkit::LogContext;

    const STARTED: i64 = 1_000;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    fn position(tail: i64) -> LogPosition {
        let options = LogSubscriptionOptions {
            follow: true,
            tail,
            ..LogSubscriptionOptions::default()
        };
        LogPosition::new(options, at(STARTED))
    }

    fn line(task_id: &str, stream: LogStream, seconds: i64) -> LogMessage {
        LogMessage {
            context: Some(LogContext {
                task_id: task_id.to_owned(),
                ..LogContext::default()
            }),
            timestamp: Some(at(seconds)),
            stream: stream.into(),
            ..LogMessage::default()
        }
    }

    fn out(task_id: &str, seconds: i64) -> LogMessage {
        line(task_id, LogStream::Stdout, seconds)
    }

    #[test]
    fn every_line_is_delivered_once_wherever_the_stream_is_interrupted() {
        let log = [
            out("a", 900),
            out("b", 1),
            out("a", 900),
            line("a", LogStream::Stderr, 900),
            out("a", 902),
            line("a", LogStream::Stderr, 901),
            out("b", 2),
            out("c", 0),
        ];
        for first in 0..=log.len() {
            for second in 0..=log.len() {
                let mut position = position(0);
                let mut delivered = Vec::new();
                for length in [first, second, log.len()] {
                    let mut lines = log[..length].to_vec();
                    position.retain_new(&mut lines);
                    delivered.extend(lines);
                    assert_eq!(position.resume().since, None);
                }
                assert!(delivered == log, "interrupted after {first} and {second}");
            }
        }
    }

    #[test]
    fn a_tail_resumes_at_its_last_line_until_it_is_complete() {
        let mut position = position(-3);
        position.retain_new(&mut vec![out("a", 100)]);
        let options = position.resume();
        assert_eq!(options.since, Some(at(100 - OVERLAP_SECS)));
        assert!(options.follow && options.tail == 0);
        let mut lines = vec![out("a", 99), out("a", 100), out("a", 101)];
        position.retain_new(&mut lines);
        assert!(lines == [out("a", 101)]);
        assert_eq!(position.resume().since, Some(at(STARTED)));
    }

    #[test]
    fn a_long_stream_resumes_near_its_end() {
        let mut position = position(0);
        position.retain_new(&mut vec![out("quiet", 1)]);
        for _ in 0..3 * CAUGHT_UP_LINES {
            assert!(position.advance(&out("busy", 2_000)));
        }
        assert_eq!(position.resume().since, Some(at(2_000 - OVERLAP_SECS)));
    }
}
