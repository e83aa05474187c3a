//! Waits for a rollout, and decides whether it has succeeded or was rolled back.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use waxseal_api_types::{
    sources::SyncOutcome,
    versions::{CurrentVersion, ReadStatus, TaskVersion, Versions},
};
use waxseal_client::Client;
use waxseal_cluster::shell_word;

use super::progress::{Progress, unused_version_warnings};
use crate::{
    commands::secret::{Kind, SECRET},
    failure::{Exit, Failure},
    output::{self, shown},
    wait::Wait,
};

/// How long to wait for the leader to act on a failure. This is long enough for an election.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Without `--timeout`, how long a rollout can go without progress, apart from configured delays.
const STALL_TIMEOUT: Duration = Duration::from_mins(5);

/// Maximum number of tasks per slot that count as progress. More tasks indicate a restart loop.
const MAX_TASKS_PER_SLOT: usize = 3;

/// Maximum number of unfinished objects that one poll reads, so that a large import sends about 50
/// requests per second.
const OBJECTS_PER_POLL: usize = 10;

const NOT_ROLLED_BACK: &str = "it was not rolled back";

/// Waits until every task uses these versions and has been monitored. Updates the outcome and the
/// version of each object that is rolled back.
pub(super) async fn for_tasks(
    client: &Client,
    kind: Kind,
    objects: &mut [CurrentVersion],
    timeout: Option<Duration>,
) -> Result<(), Failure> {
    // No task can use an object that has just been created.
    let existing = (objects.iter_mut()).filter(|object| object.outcome != SyncOutcome::Created);
    let mut objects: Vec<&mut CurrentVersion> = existing.collect();
    let Some(first) = objects.first() else {
        return Ok(());
    };
    let mut wait = Wait::new("the tasks", timeout.or(Some(STALL_TIMEOUT)))
        .hint(format!("the rollout continues; {}", ps_hint(kind, first)));
    wait.outage_exit = Some(Exit::Refused);
    let wanted: Vec<_> = objects.iter().map(|object| (**object).clone()).collect();
    let mut watcher = Watcher::new(&wanted, timeout.is_none());
    if kind == SECRET && wanted.len() > OBJECTS_PER_POLL {
        watcher.skip_unused(client).await;
    }
    let fetch = async |id: &str| read_versions(client, kind, id).await;
    let ended = (wait.until(async |wait| watcher.poll(&fetch, wait).await)).await;
    report_warnings(watcher.objects.iter().flat_map(|object| &object.warnings));
    let (failed, mut failure) = match ended {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(failed)) => failed,
        Err(mut failure) => {
            failure.message += "; it is unknown whether the value was rolled back";
            return Err(failure);
        }
    };
    // One failure can roll back all of the objects, including those that no task uses.
    for (index, found) in after_failure(&fetch, &wanted).await {
        if index == failed
            && let Some(Err(latest)) = verdict(&wanted[index], &found, false)
        {
            failure = latest;
        }
        watcher.objects[index].rolled_back_to = rolled_back_to(&wanted[index], &found);
    }
    for (index, (object, watched)) in objects.iter_mut().zip(&watcher.objects).enumerate() {
        let Some(version) = watched.rolled_back_to else {
            continue;
        };
        (object.outcome, object.version) = (SyncOutcome::RolledBack, version);
        if index != failed {
            let name = shown(&object.name);
            output::note(format!("{name}: rolled back to version {version}"));
        }
    }
    Err(Failure::refused(failure).hint(ps_hint(kind, &wanted[failed])))
}

pub(super) fn report_warnings<'a>(warnings: impl IntoIterator<Item = &'a String>) {
    for warning in BTreeSet::from_iter(warnings) {
        output::note(format!("warning: {}", shown(warning)));
    }
}

fn ps_hint(kind: Kind, object: &CurrentVersion) -> String {
    let (noun, name) = (kind.noun, shell_word(&object.name));
    format!("run `waxseal {noun} ps {name}` to see which version each task has")
}

/// Reads an object's versions, without the tasks that a rollout doesn't wait for.
async fn read_versions(client: &Client, kind: Kind, id: &str) -> Result<Versions, Failure> {
    let mut found = client.versions(kind.api, id).await?;
    found.tasks.retain(|task| !task.skipped);
    Ok(found)
}

/// Follows the rollouts of the objects that one command changed.
struct Watcher<'a> {
    objects: Vec<Watched<'a>>,
    /// The indexes of the objects that have yet to be read or to finish.
    queue: VecDeque<usize>,
    polls: usize,
    progress: Progress,
    /// The longest configured delay so far, or `None` if the wait has a fixed deadline.
    delay: Option<Duration>,
}

struct Watched<'a> {
    wanted: &'a CurrentVersion,
    milestones: Milestones,
    /// The poll that last saw the rollout finished.
    finished_in: Option<usize>,
    rolled_back_to: Option<u64>,
    warnings: Vec<String>,
}

impl<'a> Watcher<'a> {
    fn new(wanted: &'a [CurrentVersion], ends_if_stalled: bool) -> Watcher<'a> {
        let objects = wanted.iter().map(|wanted| Watched {
            wanted,
            milestones: Milestones::default(),
            finished_in: None,
            rolled_back_to: None,
            warnings: Vec::new(),
        });
        Watcher {
            objects: objects.collect(),
            queue: (0..wanted.len()).collect(),
            polls: 0,
            progress: Progress::new(wanted.len()),
            delay: ends_if_stalled.then_some(Duration::ZERO),
        }
    }

    /// Finds the secrets without tasks in one request. If that fails, each of them is read instead.
    async fn skip_unused(&mut self, client: &Client) {
        if let Ok(rollouts) = client.rollouts(SECRET.api).await {
            let used: BTreeSet<_> = rollouts.iter().map(|rollout| &rollout.id).collect();
            (self.queue).retain(|index| used.contains(&self.objects[*index].wanted.id));
        }
    }

    /// Reads the next objects. A failed rollout is returned as its object's index and a message.
    async fn poll(
        &mut self,
        fetch: &impl AsyncFn(&str) -> Result<Versions, Failure>,
        wait: &mut Wait,
    ) -> Result<Option<Result<(), (usize, String)>>, Failure> {
        self.polls += 1;
        let mut unfinished = 0;
        while unfinished < self.queue.len().min(OBJECTS_PER_POLL) {
            let index = self.queue[0];
            let found = fetch(&self.objects[index].wanted.id).await?;
            self.queue.pop_front();
            match self.observe(index, found, wait) {
                Some(Err(message)) => return Ok(Some(Err((index, message)))),
                Some(Ok(())) => self.objects[index].finished_in = Some(self.polls),
                None => {
                    self.objects[index].finished_in = None;
                    self.queue.push_back(index);
                    unfinished += 1;
                }
            }
            if self.queue.is_empty() {
                // An object that finished early may have been rolled back since.
                let is_old = |it: &Watched| it.finished_in.is_some_and(|poll| poll < self.polls);
                let indexes = 0..self.objects.len();
                self.queue = indexes.filter(|it| is_old(&self.objects[*it])).collect();
            }
        }
        Ok(self.queue.is_empty().then_some(Ok(())))
    }

    fn observe(
        &mut self,
        index: usize,
        mut found: Versions,
        wait: &mut Wait,
    ) -> Option<Result<(), String>> {
        let object = &mut self.objects[index];
        object.rolled_back_to = rolled_back_to(object.wanted, &found);
        if found.version == object.wanted.version {
            object.warnings = std::mem::take(&mut found.skipped);
            let has_advanced = object.milestones.advance(&found);
            self.progress.print(&found, has_advanced);
            let delay = Duration::from_secs(found.delay_secs);
            if let Some(longest) = &mut self.delay
                && (has_advanced || delay > *longest)
            {
                *longest = delay.max(*longest);
                wait.extend(STALL_TIMEOUT.saturating_add(*longest));
            }
        }
        let verdict = verdict(object.wanted, &found, wait.is_late());
        if verdict == Some(Ok(())) {
            let is_new = object.wanted.outcome == SyncOutcome::Updated;
            (object.warnings).extend(unused_version_warnings(&found, is_new));
        }
        verdict
    }
}

/// How far each task has come, by slot and task ID.
#[derive(Default)]
struct Milestones(BTreeMap<String, BTreeMap<String, Reached>>);

/// The flags are never cleared, so a task that keeps changing its state doesn't extend the wait.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Reached {
    has_version: bool,
    is_settled: bool,
    countdown_secs: u64,
}

impl Milestones {
    /// Returns true if a task has received the version or started with it, is no longer pending, or
    /// has a countdown that advanced. A countdown doesn't advance while its task is starting.
    fn advance(&mut self, found: &Versions) -> bool {
        let mut has_advanced = false;
        for task in (found.tasks.iter()).filter(|task| task.version == found.version) {
            let slot = task.name.trim_suffix(&task.id);
            let slot = self.0.entry(slot.to_owned()).or_default();
            if slot.len() == MAX_TASKS_PER_SLOT && !slot.contains_key(&task.id) {
                continue;
            }
            let reached = slot.entry(task.id.clone()).or_default();
            let before = *reached;
            reached.has_version = true;
            reached.is_settled |= !task.pending;
            if let Some(secs @ 1..) = task.monitoring_secs {
                reached.countdown_secs = secs;
            }
            has_advanced |= *reached != before;
        }
        has_advanced
    }
}

/// A failure is visible just before the leader acts on it. Reads the objects after the leader has
/// acted, and returns them by index. Omits those that can't be read in time.
async fn after_failure(
    fetch: &impl AsyncFn(&str) -> Result<Versions, Failure>,
    wanted: &[CurrentVersion],
) -> BTreeMap<usize, Versions> {
    let mut latest = BTreeMap::new();
    let wait = Wait::new("the rollback", Some(ROLLBACK_TIMEOUT)).quiet(true);
    let settled = wait.until(async |_| {
        let mut has_changed = false;
        for (index, object) in wanted.iter().enumerate() {
            let found = fetch(&object.id).await?;
            let version = found.version;
            has_changed |= found.rejection_pending;
            let before = latest.insert(index, found);
            // The rollback may have happened halfway through this pass.
            has_changed |= before.map_or(object.version, |it| it.version) != version;
        }
        Ok((!has_changed).then_some(()))
    });
    // The rollout's own failure is the one to report.
    let _ = settled.await;
    latest
}

/// Returns the reason that the wanted version was rejected.
fn rejection<'a>(wanted: &CurrentVersion, found: &'a Versions) -> Option<&'a str> {
    let kept = (found.versions.iter()).find(|kept| kept.version == wanted.version)?;
    Some(kept.problem.as_str()).filter(|problem| !problem.is_empty())
}

/// Returns the current version if the wanted one was rolled back.
fn rolled_back_to(wanted: &CurrentVersion, found: &Versions) -> Option<u64> {
    let is_withdrawn = found.version > wanted.version && rejection(wanted, found).is_some();
    (found.version < wanted.version || is_withdrawn).then_some(found.version)
}

/// Returns the result of waiting for one object, or `None` to keep waiting. Every error says
/// whether the version was rolled back.
fn verdict(wanted: &CurrentVersion, found: &Versions, is_late: bool) -> Option<Result<(), String>> {
    let value = format!("version {} of {}", wanted.version, shown(&wanted.name));
    let current = found.version;
    let is_unused = found.tasks.is_empty() && found.restarting == 0 && found.failure.is_empty();
    let rejection = rejection(wanted, found).map(shown);
    let message = match (rejection, rolled_back_to(wanted, found)) {
        (Some(problem), Some(_)) => {
            format!("{value} was rejected: {problem}; rolled back to version {current}")
        }
        (Some(problem), None) if found.rejection_pending => {
            format!("{value} was rejected: {problem}; {NOT_ROLLED_BACK} yet")
        }
        (Some(problem), None) => format!(
            "{value} was rejected: {problem}; {NOT_ROLLED_BACK}, so the current version is \
             {current}"
        ),
        (None, Some(_)) => format!("{value} was rolled back to version {current}"),
        (None, None) if is_unused => return Some(Ok(())),
        (None, None) if current != wanted.version => {
            format!("{value} has been replaced by version {current}; {NOT_ROLLED_BACK}")
        }
        (None, None) if !found.failure.is_empty() => format!(
            "{value} is still current, but {}; {NOT_ROLLED_BACK}",
            shown(&found.failure)
        ),
        (None, None) => return task_verdict(&value, found, is_late),
    };
    Some(Err(message))
}

/// Like [`verdict`], for a current version that hasn't caused a failure.
fn task_verdict(value: &str, found: &Versions, is_late: bool) -> Option<Result<(), String>> {
    let is_busy = |task: &TaskVersion| task.pending || task.monitoring_secs.is_some();
    let is_running = found.restarting > 0 || found.tasks.iter().any(is_busy);
    if is_running && !is_late {
        return None;
    }
    let is_lacking = |task: &&TaskVersion| task.pending || !task.exempt && !task.problem.is_empty();
    let lacking: Vec<&TaskVersion> = found.tasks.iter().filter(is_lacking).collect();
    let problem = lacking.first().map(|first| {
        format!(
            "{value} {} {} of its {} tasks; {}: {}",
            if first.version == found.version && first.read != ReadStatus::Read {
                "isn't in use by"
            } else {
                "is missing from"
            },
            lacking.len(),
            found.tasks.len(),
            shown(&first.name),
            shown(first.note()),
        )
    });
    let continues = format!("{NOT_ROLLED_BACK}, and the rollout continues");
    Some(match (problem, is_running) {
        (None, false) => Ok(()),
        (Some(problem), false) => Err(format!("{problem}; {NOT_ROLLED_BACK}")),
        (None, true) => Err(format!("timed out while monitoring {value}; {continues}")),
        (Some(problem), true) => Err(format!("timed out: {problem}; {continues}")),
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::{Value, json};
    use tokio::time::Instant;

    use super::*;

    fn wanted(id: usize) -> CurrentVersion {
        CurrentVersion {
            id: id.to_string(),
            name: "pw".into(),
            version: 2,
            outcome: SyncOutcome::Updated,
        }
    }

    fn versions(mut found: Value) -> Versions {
        if found["version"].is_null() {
            found["version"] = 2.into();
        }
        serde_json::from_value(found).unwrap()
    }

    fn judge(found: Value, is_late: bool) -> Option<Result<(), String>> {
        verdict(&wanted(0), &versions(found), is_late)
    }

    /// Waits without `--timeout`. `respond` gets an ID and the seconds since the start. Returns the
    /// result and the seconds that the wait took.
    async fn watch(
        count: usize,
        respond: impl Fn(&str, u64) -> Value,
    ) -> (Result<(), (usize, String)>, u64) {
        let (wanted, started) = (Vec::from_iter((0..count).map(wanted)), Instant::now());
        let fetch = async |id: &str| Ok(versions(respond(id, started.elapsed().as_secs())));
        let mut watcher = Watcher::new(&wanted, true);
        let wait = Wait::new("the tasks", Some(STALL_TIMEOUT));
        let ended = wait.until(async |wait| watcher.poll(&fetch, wait).await);
        (ended.await.unwrap(), started.elapsed().as_secs())
    }

    #[test]
    fn every_failure_says_whether_the_version_was_rolled_back() {
        let rejected = json!([{"version": 2, "problem": "it failed"}]);
        let done = json!([{"version": 2}]);
        for (found, text) in [
            (json!({"version": 1, "versions": rejected}), "it failed"),
            (json!({"version": 1}), "rolled back to version 1"),
            (json!({"version": 3, "versions": rejected}), "it failed"),
        ] {
            assert!(rolled_back_to(&wanted(0), &versions(found.clone())).is_some());
            let message = judge(found, false).unwrap().unwrap_err();
            assert!(message.contains(text), "{message}");
            assert!(message.contains("rolled back to version"), "{message}");
        }
        for (found, text) in [
            (json!({"versions": rejected}), "was rejected: it failed"),
            (
                json!({"version": 3, "tasks": done}),
                "replaced by version 3",
            ),
            (json!({"failure": "web.1 failed"}), "web.1 failed"),
            (json!({"tasks": [{"problem": "paused"}]}), "paused"),
            (json!({"tasks": [{"pending": true}]}), "timed out"),
            (json!({"tasks": [{"monitoring_secs": 3}]}), "timed out"),
            (json!({"restarting": 1}), "timed out"),
        ] {
            assert_eq!(rolled_back_to(&wanted(0), &versions(found.clone())), None);
            let is_timeout = text == "timed out";
            assert_eq!(judge(found.clone(), false).is_none(), is_timeout);
            let message = judge(found, true).unwrap().unwrap_err();
            assert!(message.contains(text), "{message}");
            assert!(message.contains(NOT_ROLLED_BACK), "{message}");
        }
    }

    #[test]
    fn exempt_tasks_and_unused_objects_do_not_fail_the_wait() {
        for found in [
            json!({"tasks": [{"version": 1, "exempt": true, "problem": "pinned"}]}),
            // Another update followed, but no task had to try this version.
            json!({"version": 3}),
            // A rollback succeeds even though the version it rolled back from was rejected.
            json!({"versions": [{"version": 3, "problem": "bad"}], "tasks": [{"version": 2}]}),
        ] {
            assert_eq!(judge(found, false), Some(Ok(())));
        }
    }

    #[test]
    fn a_task_that_keeps_starting_or_restarting_makes_no_progress() {
        let mut milestones = Milestones::default();
        let mut advances = |id: &str, secs: u64| {
            let name = format!("web.1.{id}");
            let task = json!({"id": id, "name": name, "version": 2, "monitoring_secs": secs});
            milestones.advance(&versions(json!({"tasks": [task]})))
        };
        assert!(advances("t1", 5));
        assert!(!advances("t1", 5));
        // The period grows when the task runs and its health check becomes known.
        assert!(advances("t1", 900) && advances("t1", 899));
        assert!(!advances("t1", 0));
        assert!(advances("t2", 900) && advances("t3", 900));
        assert!(!advances("t4", 900) && !advances("t4", 899));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_rollout_ends_only_if_it_stalls() {
        // One of three tasks gets the version in each step.
        let rollout = |step_secs: u64, delay_secs: u64| {
            watch(1, move |_, secs| {
                let tasks = [1, 2, 3].map(|slot| {
                    let is_done = secs >= slot * step_secs;
                    let version = if is_done { 2 } else { 1 };
                    json!({"name": slot.to_string(), "version": version, "pending": !is_done})
                });
                json!({"tasks": tasks, "delay_secs": delay_secs})
            })
        };
        assert_eq!(rollout(240, 0).await, (Ok(()), 720));
        assert_eq!(rollout(600, 600).await, (Ok(()), 1800));
        let (result, secs) = rollout(600, 0).await;
        assert!(result.unwrap_err().1.starts_with("timed out"));
        assert_eq!(secs, 300);
    }

    #[tokio::test(start_paused = true)]
    async fn many_objects_are_read_at_a_limited_rate() {
        let requests = Cell::new(0);
        let respond = |_: &str, secs| {
            requests.set(requests.get() + 1);
            json!({"tasks": [{"pending": secs < 60}]})
        };
        assert_eq!(watch(1000, respond).await, (Ok(()), 60));
        assert_eq!(requests.get(), 60 * 50 + 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn an_object_that_finished_early_is_checked_again() {
        let respond = |id: &str, secs| match id {
            "0" => json!({"version": if secs < 5 { 2 } else { 1 }}),
            _ => json!({"tasks": [{"pending": secs < 10}]}),
        };
        assert_eq!(watch(2, respond).await.0.unwrap_err().0, 0);
    }
}
