//! Rules for how a service's tasks get new versions of its secrets and configs. The rules are set
//! through service labels, so that they work with any client.

use std::time::Duration;

const PREFIX: &str = "waxseal.secrets";
/// Signals that are used to request a reload. Other signals would kill the program or be misread.
const SIGNALS: [&str; 4] = ["HUP", "USR1", "USR2", "WINCH"];
/// How long a task is monitored after a change by default, the same as in service updates.
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);

/// What happens to running tasks when one of their service's secrets or configs gets a new version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Files change in place if the node supports it. Otherwise, tasks are replaced.
    #[default]
    Automatic,
    /// Tasks keep the versions that they started with.
    Pin,
    /// Files change in place if the node supports it. Otherwise, tasks keep their versions.
    InPlace,
    /// Tasks are replaced according to the service's update configuration.
    Rolling,
}

/// What happens if a task fails soon after its files change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailure {
    /// The rollout stops, and the remaining tasks keep their versions until the next change.
    #[default]
    Pause,
    /// The rollout continues.
    Continue,
    /// The secrets and configs are rolled back to their previous versions.
    Rollback,
}

/// A service's rules for rolling out new versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutPolicy {
    /// How tasks get new versions.
    pub mode: Mode,
    /// The signal to send to a task after its files change, such as `HUP`.
    pub signal: Option<&'static str>,
    /// Maximum number of tasks to change concurrently, or `None` for no limit.
    pub parallelism: Option<usize>,
    /// How long to wait after each task.
    pub delay: Duration,
    /// How long a task is monitored after its files change.
    pub monitor: Duration,
    /// What happens if a task fails while it is being monitored.
    pub on_failure: OnFailure,
}

impl Default for RolloutPolicy {
    fn default() -> RolloutPolicy {
        RolloutPolicy {
            mode: Mode::default(),
            signal: None,
            parallelism: None,
            delay: Duration::ZERO,
            monitor: DEFAULT_MONITOR,
            on_failure: OnFailure::default(),
        }
    }
}

/// An invalid service label.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid label {label}={value}: use {expected}")]
pub struct FollowingError {
    label: String,
    value: String,
    expected: &'static str,
}

impl RolloutPolicy {
    /// Parses the rules from a service's labels.
    ///
    /// # Errors
    /// Returns a [`FollowingError`] for the first invalid label that starts with `waxseal.secrets`.
    pub fn of_labels<'a>(
        labels: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<RolloutPolicy, FollowingError> {
        let mut following = RolloutPolicy::default();
        for (label, value) in labels {
            let Some(rule) = label.strip_prefix(PREFIX) else {
                continue;
            };
            following
                .set(rule, value)
                .map_err(|expected| FollowingError {
                    label: label.to_owned(),
                    value: value.to_owned(),
                    expected,
                })?;
        }
        Ok(following)
    }

    /// Sets one rule. On failure, returns a description of the valid values.
    fn set(&mut self, rule: &str, value: &str) -> Result<(), &'static str> {
        match rule {
            "" => {
                self.mode = match value {
                    "pin" => Mode::Pin,
                    "inplace" => Mode::InPlace,
                    "rolling" => Mode::Rolling,
                    _ => return Err("pin, inplace, or rolling"),
                }
            }
            ".signal" => {
                let name = value.trim_prefix("SIG");
                let known = SIGNALS.into_iter().find(|known| *known == name);
                self.signal = Some(known.ok_or("HUP, USR1, USR2, or WINCH")?);
            }
            ".parallelism" => {
                let number: usize = value.parse().map_err(|_| "a number, or 0 for no limit")?;
                self.parallelism = (number > 0).then_some(number);
            }
            ".delay" => self.delay = duration(value)?,
            ".monitor" => self.monitor = duration(value)?,
            ".failure-action" => {
                self.on_failure = match value {
                    "pause" => OnFailure::Pause,
                    "continue" => OnFailure::Continue,
                    "rollback" => OnFailure::Rollback,
                    _ => return Err("pause, continue, or rollback"),
                }
            }
            _ => {
                return Err(
                    "waxseal.secrets, optionally followed by .signal, .parallelism, .delay, \
                     .monitor, or .failure-action",
                );
            }
        }
        Ok(())
    }
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).ok_or("a duration such as 500ms, 10s, or 1m30s")
}

/// Parses a duration in a label or a driver option, such as `500ms`, `1m30s`, `72h`, or `30d`.
pub fn parse_duration(mut text: &str) -> Option<Duration> {
    let mut total = Duration::ZERO;
    loop {
        let (term, rest) = first_term(text)?;
        total = total.saturating_add(term);
        if rest.is_empty() {
            return Some(total);
        }
        text = rest;
    }
}

/// Parses one number and its unit, and returns the remaining text.
fn first_term(text: &str) -> Option<(Duration, &str)> {
    let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let end = rest.find(|c: char| c.is_ascii_digit());
    let (unit, rest) = rest.split_at(end.unwrap_or(rest.len()));
    let unit = match unit {
        "ms" => Duration::from_millis(1),
        "s" => Duration::from_secs(1),
        "m" => Duration::from_secs(60),
        "h" => Duration::from_hours(1),
        "d" => Duration::from_hours(24),
        _ => return None,
    };
    Some((unit.saturating_mul(number.parse().ok()?), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_that_are_not_understood_are_refused() {
        for (label, value) in [
            ("waxseal.secrets", "in-place"),
            ("waxseal.secrets", ""),
            ("waxseal.secrets.signal", "KILL"),
            ("waxseal.secrets.signal", "hup"),
            ("waxseal.secrets.parallelism", "-1"),
            ("waxseal.secrets.delay", "10"),
            ("waxseal.secrets.delay", "s"),
            ("waxseal.secrets.delay", "99999999999s"),
            ("waxseal.secrets.failure-action", "stop"),
            ("waxseal.secrets.order", "x"),
            ("waxseal.secretsx", "pin"),
        ] {
            let error = RolloutPolicy::of_labels([(label, value)]).unwrap_err();
            assert!(error.to_string().contains(label), "{error}");
        }
    }

    #[test]
    fn a_duration_is_the_sum_of_its_terms() {
        for (text, millis) in [
            ("90s", 90_000),
            ("1m30s", 90_000),
            ("1h0m0s", 3_600_000),
            ("1s500ms", 1500),
        ] {
            assert_eq!(parse_duration(text), Some(Duration::from_millis(millis)));
        }
        for text in ["", "1m30", "1m 30s", "1ms m", "m1s", "1.5h", "-1s", "1µ1s"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn labels_of_others_change_nothing() {
        let labels = [("app", "web"), ("waxseal.other", "x")];
        assert_eq!(
            RolloutPolicy::of_labels(labels),
            Ok(RolloutPolicy::default())
        );
    }

    #[test]
    fn all_rules_are_read() {
        let labels = [
            ("waxseal.secrets", "inplace"),
            ("waxseal.secrets.signal", "SIGHUP"),
            ("waxseal.secrets.parallelism", "2"),
            ("waxseal.secrets.delay", "500ms"),
            ("waxseal.secrets.monitor", "1m"),
            ("waxseal.secrets.failure-action", "rollback"),
        ];
        let expected = RolloutPolicy {
            mode: Mode::InPlace,
            signal: Some("HUP"),
            parallelism: Some(2),
            delay: Duration::from_millis(500),
            monitor: Duration::from_secs(60),
            on_failure: OnFailure::Rollback,
        };
        assert_eq!(RolloutPolicy::of_labels(labels), Ok(expected));
    }
}
