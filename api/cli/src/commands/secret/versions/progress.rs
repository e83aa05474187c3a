//! Prints a rollout's progress and warnings. The amount of output doesn't grow with the number of
//! tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use waxseal_api_types::versions::{ReadStatus, TaskVersion, Versions};
use waxseal_cluster::{counted, exact_duration};

use super::shown_version;
use crate::output::{self, shown};

/// Maximum number of lines for individual tasks (about one screen). After that, only task counts
/// are printed.
const MAX_TASK_LINES: usize = 40;
/// Maximum number of reasons that are shown for one service's pending tasks.
const MAX_REASONS: usize = 8;
/// Minimum time between printed task counts.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);

/// What has already been printed.
#[derive(Default)]
pub(super) struct Progress {
    /// The object's ID and the line, for each task that is no longer pending.
    task_lines: BTreeSet<(String, String)>,
    /// Why tasks are pending, by service.
    reasons: BTreeMap<String, BTreeSet<String>>,
    /// The services whose monitoring period is an estimate.
    estimated: BTreeSet<String>,
    last_count: Option<(Instant, String)>,
    /// The end of the last monitoring period that was announced.
    announced_until: Option<Instant>,
    /// True if the command changed several objects, so that a version number needs a name.
    has_several: bool,
}

impl Progress {
    pub(super) fn new(objects: usize) -> Progress {
        Progress {
            has_several: objects > 1,
            ..Progress::default()
        }
    }

    pub(super) fn print(&mut self, found: &Versions, has_advanced: bool) {
        for line in self.task_lines(found) {
            // A closed pipe must not end the wait, because the exit code would then be 0.
            let _ = output::line(line);
        }
        let notes = self.estimates(&found.tasks).into_iter();
        let notes = notes.chain(self.reasons(&found.tasks));
        let notes = notes.chain(self.count(found));
        notes.for_each(output::note);
        if has_advanced {
            self.announce_monitoring(&found.tasks);
        }
    }

    fn task_lines(&mut self, found: &Versions) -> Vec<String> {
        let mut lines = Vec::new();
        for task in found.tasks.iter().filter(|task| !task.pending) {
            if self.task_lines.len() == MAX_TASK_LINES {
                break;
            }
            let note = match task.note() {
                "" => String::new(),
                note => format!(" ({note})"),
            };
            let (name, node, version) = (&task.name, &task.node, shown_version(task));
            let of = self.has_several.then(|| format!(" of {}", found.name));
            let of = of.unwrap_or_default();
            let line = shown(&format!("{name} on {node}: version {version}{of}{note}"));
            if self.task_lines.insert((found.id.clone(), line.clone())) {
                lines.push(line);
            }
        }
        lines
    }

    /// Returns one line for each new reason that a service's tasks are pending.
    fn reasons(&mut self, tasks: &[TaskVersion]) -> Vec<String> {
        let mut groups = BTreeMap::<_, Vec<&TaskVersion>>::new();
        for task in (tasks.iter()).filter(|task| task.pending && !task.problem.is_empty()) {
            let group = groups.entry((&task.service, &task.problem)).or_default();
            group.push(task);
        }
        let mut lines = Vec::new();
        for ((service, reason), tasks) in groups {
            let printed = self.reasons.entry(service.clone()).or_default();
            if printed.len() < MAX_REASONS && printed.insert(reason.clone()) {
                lines.push(shown(&match tasks[..] {
                    [task] => format!("{}: {reason}", task.name),
                    _ => format!("{} tasks of service {service}: {reason}", tasks.len()),
                }));
            }
        }
        lines
    }

    /// Summarizes the tasks once there are too many to list.
    fn count(&mut self, found: &Versions) -> Option<String> {
        if self.task_lines.len() < MAX_TASK_LINES || found.tasks.is_empty() {
            return None;
        }
        let is_updated = |task: &&TaskVersion| !task.pending && task.version == found.version;
        let line = shown(&format!(
            "{}: version {} has reached {} of {}",
            found.name,
            found.version,
            found.tasks.iter().filter(is_updated).count(),
            counted(found.tasks.len(), "task")
        ));
        let last = self.last_count.as_ref();
        if last.is_some_and(|(at, last)| *last == line || at.elapsed() < COUNT_INTERVAL) {
            return None;
        }
        self.last_count = Some((Instant::now(), line.clone()));
        Some(line)
    }

    /// Warns once for each service whose monitoring period may be too short.
    fn estimates(&mut self, tasks: &[TaskVersion]) -> Vec<String> {
        let mut warnings = Vec::new();
        for task in tasks {
            if let Some(problem) = &task.image_problem
                && self.estimated.insert(task.service.clone())
            {
                warnings.push(format!(
                    "warning: the leader can't read the image of service {}: {}\nIf the image has \
                     a health check, monitoring may end before the check has time to fail. To \
                     prevent this, set --health-interval, --health-timeout, and --health-retries \
                     on the service.",
                    shown(&task.service),
                    shown(problem)
                ));
            }
        }
        warnings
    }

    fn announce_monitoring(&mut self, tasks: &[TaskVersion]) {
        // For a pending task, the countdown is the time left to read the file instead.
        let monitored = tasks.iter().filter(|task| !task.pending);
        let now = Instant::now();
        if let Some(secs @ 1..) = monitored.filter_map(|task| task.monitoring_secs).max()
            && self.task_lines.len() < MAX_TASK_LINES
            && self.announced_until.is_none_or(|until| now >= until)
        {
            let left = Duration::from_secs(secs.min(u32::MAX.into()));
            let text = exact_duration(left);
            output::note(format!(
                "monitoring tasks for failures (up to {text} remaining)"
            ));
            self.announced_until = Some(now + left);
        }
    }
}

/// Returns a warning for each service that doesn't use the current version, although that doesn't
/// fail the rollout. `is_new` is false if the command didn't change the version.
pub(super) fn unused_version_warnings(found: &Versions, is_new: bool) -> Vec<String> {
    let mut services = BTreeMap::<_, Vec<&TaskVersion>>::new();
    for task in &found.tasks {
        services.entry(&task.service).or_default().push(task);
    }
    let value = format!("version {} of {}", found.version, found.name);
    let warning = |(service, tasks): (&String, Vec<&TaskVersion>)| {
        let mut exempt = (tasks.iter()).filter(|task| task.exempt && !task.problem.is_empty());
        if let Some(first) = exempt.next() {
            return Some(format!(
                "{value} isn't in use by {} of service {service}: {}",
                counted(exempt.count() + 1, "task"),
                first.problem
            ));
        }
        let has = |read| (tasks.iter()).any(|it| it.version == found.version && it.read == read);
        (is_new && has(ReadStatus::Unread) && !has(ReadStatus::Read))
            .then(|| format!("service {service} hasn't read {value}"))
    };
    services.into_iter().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn found(tasks: impl IntoIterator<Item = Value>) -> Versions {
        let found = json!({"name": "pw", "version": 2, "tasks": Vec::from_iter(tasks)});
        serde_json::from_value(found).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_service_is_summarized() {
        let (mut progress, mut lines) = (Progress::default(), Vec::new());
        for done in 0..=500 {
            let found = found((0..500).map(|slot| {
                let (version, problem) = if slot < done { (2, "") } else { (1, "queued") };
                json!({
                    "name": format!("web.{slot}"), "service": "web", "version": version,
                    "pending": slot >= done, "problem": problem,
                })
            }));
            lines.extend(progress.task_lines(&found));
            lines.extend(progress.reasons(&found.tasks));
            lines.extend(progress.count(&found));
            tokio::time::advance(Duration::from_millis(200)).await;
        }
        assert_eq!(lines[0], "500 tasks of service web: queued");
        assert_eq!(lines.len(), 1 + MAX_TASK_LINES + 10);
        let last = lines.last().unwrap();
        assert_eq!(last, "pw: version 2 has reached 490 of 500 tasks");
    }

    #[test]
    fn text_from_nodes_is_escaped() {
        let problem = "a\u{1b}[2Jb\nc";
        let found = found([true, false].map(|it| json!({"pending": it, "problem": problem})));
        let mut progress = Progress::default();
        let lines = [progress.task_lines(&found), progress.reasons(&found.tasks)].concat();
        assert_eq!(lines.len(), 2);
        assert!(!lines.concat().contains(['\u{1b}', '\n']));
    }

    #[test]
    fn each_service_that_ignores_the_version_gets_one_warning() {
        let found = found([
            json!({"service": "a", "version": 2, "read": "unread"}),
            json!({"service": "a", "version": 2, "read": "read"}),
            json!({"service": "b", "version": 2, "read": "unread"}),
            json!({"service": "b", "version": 2, "read": "unread"}),
            json!({"service": "c", "version": 2, "read": "unknown"}),
            json!({"service": "d", "version": 1, "exempt": true, "problem": "pinned"}),
            json!({"service": "d", "version": 1, "exempt": true, "problem": "pinned"}),
        ]);
        let pinned = "version 2 of pw isn't in use by 2 tasks of service d: pinned";
        assert_eq!(
            unused_version_warnings(&found, true),
            ["service b hasn't read version 2 of pw", pinned]
        );
        assert_eq!(unused_version_warnings(&found, false), [pinned]);
    }
}
