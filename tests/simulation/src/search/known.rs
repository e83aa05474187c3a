//! The product bugs that the simulator has found and that aren't fixed yet.

use std::{fs, path::PathBuf, sync::LazyLock};

use serde::Deserialize;

const DIR: &str = env!("CARGO_MANIFEST_DIR");

/// A pattern that starts with `*` never matches these checks.
const SEVERE: [&str; 6] = ["history", "data", "panic", "crash", "hang", "setup"];

/// An entry in the file `known-failures`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownFailure {
    /// Also the name of the schedule that reproduces the bug.
    pub name: String,
    /// What goes wrong.
    pub summary: String,
    /// A failure report must match one of these patterns.
    reports: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    #[serde(default)]
    failure: Vec<KnownFailure>,
}

impl KnownFailure {
    /// Returns all entries.
    ///
    /// # Panics
    /// Panics if the file is missing or invalid.
    #[must_use]
    pub fn all() -> &'static [KnownFailure] {
        static LIST: LazyLock<List> = LazyLock::new(|| {
            let text = fs::read_to_string(format!("{DIR}/known-failures"));
            let list = toml::from_str(&text.expect("known-failures can be read"));
            list.unwrap_or_else(|error| panic!("known-failures: {error}"))
        });
        &LIST.failure
    }

    /// Returns the first entry that matches a failure report.
    #[must_use]
    pub fn find(report: &str) -> Option<&'static KnownFailure> {
        let mut all = KnownFailure::all().iter();
        all.find(|known| known.reports.iter().any(|other| matches(other, report)))
    }

    /// Returns the path of the schedule that reproduces this bug.
    #[must_use]
    pub fn schedule_path(&self) -> PathBuf {
        format!("{DIR}/schedules/known/{}", self.name).into()
    }
}

/// The pattern's first part must match the report's first line, and each part after ` && ` must
/// match some line.
fn matches(pattern: &str, report: &str) -> bool {
    if pattern.starts_with('*') && SEVERE.iter().any(|check| report.starts_with(check)) {
        return false;
    }
    pattern.split(" && ").enumerate().all(|(index, part)| {
        let mut lines = report.lines().take(if index == 0 { 1 } else { usize::MAX });
        lines.any(|line| starts_like(line.trim_start(), part))
    })
}

/// In the pattern, `*` stands for any text.
fn starts_like(line: &str, pattern: &str) -> bool {
    let mut pieces = pattern.split('*');
    let rest = pieces.next().and_then(|first| line.strip_prefix(first));
    let rest = rest.and_then(|rest| pieces.try_fold(rest, |rest, it| Some(rest.split_once(it)?.1)));
    rest.is_some()
}
