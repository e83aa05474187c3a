//! Rate-limits log lines per call site.
//!
//! Some lines are logged on every retry, and a fault can last for days. Lines over a call site's
//! limit are counted, and the count is logged before its next line.

use std::{
    collections::HashMap,
    io::{self, Write},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tracing::{Level, Metadata, callsite::Identifier};
use tracing_subscriber::fmt::{
    MakeWriter, format,
    time::{FormatTime, SystemTime},
};
use waxseal_cluster::counted;

use super::LogFormat;
use crate::output::escape_json;

/// Burst size per call site. When many nodes join or reconnect, each of them logs a line.
const BURST: u32 = 1000;
/// After the burst, one line is allowed per interval, which adds up to about 2 MB a day.
const REFILL_INTERVAL: Duration = Duration::from_secs(10);

/// Forwards lines to `M` within the rate limit. Debug lines are not limited.
#[derive(Clone, Debug)]
pub(super) struct RateLimited<M> {
    writer: M,
    format: LogFormat,
    places: Arc<Mutex<HashMap<Identifier, Limit>>>,
}

#[derive(Debug)]
struct Limit {
    left: u32,
    /// Start of the current refill interval.
    since: Instant,
    left_out: u64,
}

impl Limit {
    fn new(now: Instant) -> Limit {
        Limit {
            left: BURST,
            since: now,
            left_out: 0,
        }
    }

    /// Admits a line and returns how many were suppressed before it, or `None` if over the limit.
    fn take(&mut self, now: Instant) -> Option<u64> {
        let grown = now.saturating_duration_since(self.since).as_secs() / REFILL_INTERVAL.as_secs();
        let grown = u32::try_from(grown).unwrap_or(u32::MAX);
        if self.left.saturating_add(grown) >= BURST {
            (self.left, self.since) = (BURST, now);
        } else {
            self.left += grown;
            self.since += REFILL_INTERVAL * grown;
        }
        match self.left.checked_sub(1) {
            Some(left) => {
                self.left = left;
                Some(std::mem::take(&mut self.left_out))
            }
            None => {
                self.left_out += 1;
                None
            }
        }
    }
}

impl<M> RateLimited<M> {
    pub(super) fn new(writer: M, format: LogFormat) -> RateLimited<M> {
        RateLimited {
            writer,
            format,
            places: Arc::default(),
        }
    }

    fn take(&self, meta: &Metadata<'_>, now: Instant) -> Option<u64> {
        if *meta.level() > Level::INFO {
            return Some(0);
        }
        let mut places = self.places.lock();
        let limit = places.entry(meta.callsite());
        limit.or_insert_with(|| Limit::new(now)).take(now)
    }
}

/// Writer for one line, which discards the line if it is suppressed.
pub(super) struct Line<W>(Option<W>);

impl<W: Write> Write for Line<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(writer) = &mut self.0 {
            // In the text format, the fields are already escaped.
            writer.write_all(escape_json(&String::from_utf8_lossy(bytes)).as_bytes())?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), Write::flush)
    }
}

impl<'a, M: MakeWriter<'a>> MakeWriter<'a> for RateLimited<M> {
    type Writer = Line<M::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        Line(Some(self.writer.make_writer()))
    }

    fn make_writer_for(&'a self, meta: &Metadata<'_>) -> Self::Writer {
        let Some(left_out) = self.take(meta, Instant::now()) else {
            return Line(None);
        };
        if left_out > 0 {
            let note = suppression_line(left_out, meta.target(), self.format);
            // As with any log line, there is nowhere to report an error.
            let _ = self.writer.make_writer_for(meta).write_all(note.as_bytes());
        }
        Line(Some(self.writer.make_writer_for(meta)))
    }
}

/// Formats the log line that reports the number of suppressed lines.
fn suppression_line(left_out: u64, target: &str, format: LogFormat) -> String {
    let mut time = String::new();
    // Writing to a `String` can't fail.
    let _ = SystemTime.format_time(&mut format::Writer::new(&mut time));
    let message = format!(
        "suppressed {} similar to the next one",
        counted(left_out, "line")
    );
    match format {
        LogFormat::Text => format!("{time}  WARN {target}: {message}\n"),
        LogFormat::Json => {
            let line = serde_json::json!({
                "timestamp": time,
                "level": "WARN",
                "fields": { "message": message },
                "target": target,
            });
            format!("{line}\n")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Debug, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn repeated_lines_are_limited_and_others_are_not() {
        let lines = Lines::default();
        let written = lines.clone();
        let limited = RateLimited::new(move || written.clone(), LogFormat::Text);
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(Level::DEBUG)
            .with_writer(limited)
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..2 * BURST {
                tracing::warn!("again");
                tracing::debug!("asked for");
            }
            tracing::warn!("another");
        });
        let text = String::from_utf8(lines.0.lock().clone()).unwrap();
        let count = |word: &str| text.matches(word).count();
        assert_eq!(count("again"), BURST as usize);
        assert_eq!(count("asked for"), 2 * BURST as usize);
        assert_eq!(count("another"), 1);
    }

    #[test]
    fn logged_text_cannot_forge_or_reorder_lines() {
        let lines = Lines::default();
        let subscriber = || {
            let written = lines.clone();
            let limited = RateLimited::new(move || written.clone(), LogFormat::Text);
            tracing_subscriber::fmt()
                .with_ansi(false)
                .with_writer(limited)
        };
        let text = "a\nb\u{202e}\u{1b}";
        let log = || tracing::warn!(name = %text, "{text}");
        let plain = subscriber().fmt_fields(super::super::EscapedFields);
        tracing::subscriber::with_default(plain.finish(), log);
        tracing::subscriber::with_default(subscriber().json().finish(), log);
        let logged = String::from_utf8(lines.0.lock().clone()).unwrap();
        let (plain, json) = logged.trim_end().split_once('\n').unwrap();
        assert!(
            plain
                .chars()
                .chain(json.chars())
                .all(waxseal_cluster::is_safe_to_display)
        );
        let json: serde_json::Value = serde_json::from_str(json).unwrap();
        assert_eq!(json["fields"]["name"], text);
    }

    #[test]
    fn lines_are_allowed_again_with_the_count_of_lost_ones() {
        let begin = Instant::now();
        let mut limit = Limit::new(begin);
        let taken = (0..BURST + 5).filter_map(|_| limit.take(begin));
        assert_eq!(taken.count(), BURST as usize);
        assert_eq!(limit.take(begin + REFILL_INTERVAL / 2), None);
        assert_eq!(limit.take(begin + REFILL_INTERVAL), Some(6));
        assert_eq!(limit.take(begin + REFILL_INTERVAL), None);
        assert_eq!(limit.take(begin + 2 * REFILL_INTERVAL), Some(1));
        let json = suppression_line(7, "a", LogFormat::Json);
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(
            json["fields"]["message"],
            "suppressed 7 lines similar to the next one"
        );
    }
}
