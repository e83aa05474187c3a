//! The daemon's log on standard error, as text or JSON.

mod log_thread;
mod rate_limit;

use std::{fmt::Display, io::IsTerminal};

use clap::ValueEnum;
use serde::Deserialize;
use tracing_subscriber::{
    EnvFilter, Registry,
    field::RecordFields,
    fmt::format::{DefaultFields, FormatFields, Writer},
    layer::SubscriberExt as _,
    reload,
    util::SubscriberInitExt as _,
};
use waxseal_cluster::escape_for_display;

use self::rate_limit::RateLimited;
use crate::failure::Failure;

pub(super) use log_thread::{LogQueue, LogThread};

/// Environment variable that overrides the log level with `tracing-subscriber` directives.
const VARIABLE: &str = "WAXSEAL_LOG";

/// Log target for reports that an operator requests with a signal. Enabled at every level.
pub(super) const TARGET: &str = "waxseal_report";

/// Log levels. `fatal` comes from dockerd, where it logs only errors that stop the daemon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(try_from = "String")]
pub(crate) enum Level {
    Trace,
    Debug,
    #[default]
    Info,
    #[value(alias = "warning")]
    Warn,
    Error,
    #[value(alias = "panic")]
    Fatal,
}

impl TryFrom<String> for Level {
    type Error = String;

    /// Accepts the same values in the configuration file as on the command line.
    fn try_from(text: String) -> Result<Level, String> {
        Level::from_str(&text, true).map_err(|_| {
            format!("{text} is not a log level; use trace, debug, info, warn, error, or fatal")
        })
    }
}

/// Log output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogFormat {
    #[default]
    Text,
    Json,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Log {
    pub(super) level: Level,
    pub(super) format: LogFormat,
}

impl Log {
    /// Returns the filter directives. Waxseal's crates log at the configured level. Libraries are
    /// one level quieter, because their detailed messages are about low-level I/O. openraft's
    /// replication log is off because it reports an offline manager five times a second, and
    /// Waxseal already reports it once. Reports requested with a signal are always logged.
    fn directives(&self) -> &'static str {
        match self.level {
            Level::Trace => "debug,waxseal=trace",
            Level::Debug => "info,waxseal=debug",
            Level::Info => "warn,openraft=error,openraft::replication=off,waxseal=info",
            Level::Warn => "warn,openraft=error,openraft::replication=off,waxseal_report=info",
            Level::Error | Level::Fatal => "error,openraft::replication=off,waxseal_report=info",
        }
    }

    fn filter(&self) -> Result<EnvFilter, Failure> {
        match std::env::var(VARIABLE) {
            Ok(directives) if !directives.is_empty() => {
                EnvFilter::try_new(&directives).map_err(|error| {
                    Failure::usage(format!("{VARIABLE}: {error}"))
                        .hint("use a value such as info or info,waxseal_manager=debug")
                })
            }
            _ => Ok(EnvFilter::new(self.directives())),
        }
    }
}

/// Handle for changing the log filter at runtime.
#[derive(Debug)]
pub(super) struct Filter(reload::Handle<EnvFilter, Registry>);

impl Filter {
    /// Applies a new log level. `WAXSEAL_LOG` still overrides it.
    pub(super) fn follow(&self, log: &Log) -> Result<(), Failure> {
        let changed = self.0.reload(log.filter()?);
        changed
            .map_err(|error| Failure::refused(format!("failed to change the log level: {error}")))
    }
}

/// Formats a line's message and fields so that their text can't forge a line or control a terminal.
struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut to: Writer<'a>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        to.write_str(&escape_for_display(&text, &[]))
    }
}

/// Starts logging, which continues until the returned thread is dropped.
pub(super) fn start(log: &Log) -> Result<(Filter, LogThread), Failure> {
    let failed =
        |error: &dyn Display| Failure::refused(format!("failed to start logging: {error}"));
    let thread = LogThread::start().map_err(|error| failed(&error))?;
    let (filter, handle) = reload::Layer::new(log.filter()?);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(RateLimited::new(thread.queue(), log.format))
        // By default, logging errors go to standard error, and the calling thread panics if that
        // write fails too.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal());
    let log_to = tracing_subscriber::registry().with(filter);
    let started = match log.format {
        LogFormat::Text => log_to.with(lines.fmt_fields(EscapedFields)).try_init(),
        LogFormat::Json => log_to.with(lines.json()).try_init(),
    };
    started.map_err(|error| failed(&error))?;
    Ok((Filter(handle), thread))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_accepts_the_words_of_the_flag() {
        assert!(Level::try_from("loud".to_owned()).is_err());
        let level = |text: &str| Level::try_from(text.to_owned()).unwrap();
        assert_eq!(level("warning"), Level::Warn);
        assert_eq!(level("DEBUG"), Level::Debug);
    }

    #[test]
    fn every_level_is_understood() {
        for level in Level::value_variants() {
            let log = Log {
                level: *level,
                format: LogFormat::Text,
            };
            assert!(EnvFilter::try_new(log.directives()).is_ok(), "{level:?}");
        }
    }
}
