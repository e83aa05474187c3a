//! `--wait`: prints each task as it receives an update, and fails if any task can't receive it.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::{Instant, sleep};
use waxseal_api_types::versions::{CurrentVersion, TaskVersion, Versions};
use waxseal_client::Client;

use super::{read, shown_version, task_note};
use crate::{
    commands::secret::Kind,
    failure::Failure,
    output::{self, decode_response, shown},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until every task has these versions.
pub(super) async fn for_tasks(
    client: &Client,
    kind: Kind,
    wanted: &[CurrentVersion],
    timeout: Duration,
) -> Result<(), Failure> {
    let started = Instant::now();
    for object in wanted {
        let hint = format!(
            "the change itself took effect; run `waxseal {} ps {}` to see every task",
            kind.noun,
            shown(&object.name)
        );
        let mut printed = BTreeMap::new();
        loop {
            let is_late = started.elapsed() >= timeout;
            // A request can fail while the managers elect a leader.
            match read(client, kind, &object.id)
                .await
                .and_then(decode_response::<Versions>)
            {
                Ok(versions) => {
                    print_progress(&versions.tasks, &mut printed)?;
                    match verdict(object, &versions, is_late) {
                        Some(Ok(())) => break,
                        Some(Err(message)) => return Err(Failure::refused(message).hint(hint)),
                        None => {}
                    }
                }
                Err(failure) if is_late => {
                    let message = format!("can't check the tasks: {}", failure.message);
                    return Err(Failure::refused(message).hint(hint));
                }
                Err(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Prints each task that is no longer pending, unless the same line was already printed.
fn print_progress(
    tasks: &[TaskVersion],
    printed: &mut BTreeMap<String, String>,
) -> Result<(), Failure> {
    for task in tasks.iter().filter(|task| !task.pending) {
        let line = progress_line(task);
        if printed.get(&task.id) != Some(&line) {
            output::line(&line)?;
            printed.insert(task.id.clone(), line);
        }
    }
    Ok(())
}

fn progress_line(task: &TaskVersion) -> String {
    let note = match task_note(task).as_str() {
        "" => String::new(),
        note => format!(" ({note})"),
    };
    let version = shown_version(task);
    shown(&format!(
        "{} on {}: version {version}{note}",
        task.name, task.node
    ))
}

/// Returns the result of waiting for one object, or `None` to keep waiting.
fn verdict(wanted: &CurrentVersion, found: &Versions, is_late: bool) -> Option<Result<(), String>> {
    let (version, name, current) = (wanted.version, shown(&wanted.name), found.version);
    let kept = found.versions.iter().find(|kept| kept.version == version);
    if let Some(kept) = kept.filter(|kept| !kept.problem.is_empty()) {
        let problem = shown(&kept.problem);
        return Some(Err(format!(
            "version {version} of {name} was rejected: {problem}; the current version is {current}"
        )));
    }
    if current != version {
        return Some(Err(format!(
            "version {version} of {name} has been replaced by version {current}"
        )));
    }
    if !is_late && found.tasks.iter().any(|task| task.pending) {
        return None;
    }
    let lacking = found
        .tasks
        .iter()
        .filter(|task| task.pending || !task.problem.is_empty());
    let lacking: Vec<&TaskVersion> = lacking.collect();
    let Some(first) = lacking.first() else {
        return Some(Ok(()));
    };
    Some(Err(format!(
        "version {version} of {name} is missing from {} of its {} tasks; {}: {}",
        lacking.len(),
        found.tasks.len(),
        shown(&first.name),
        shown(&task_note(first)),
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn task(version: u64, pending: bool, problem: &str) -> Value {
        json!({
            "id": "t1", "name": "web.1", "node": "n1", "version": version, "since": "",
            "pending": pending, "signal": "", "problem": problem,
        })
    }

    /// Returns the outcome of waiting for version 2.
    fn judge(
        current: u64,
        rejected: u64,
        tasks: &[Value],
        is_late: bool,
    ) -> Option<Result<(), String>> {
        let versions = [1, 2, 3].map(|version| {
            let problem = if version == rejected { "it failed" } else { "" };
            json!({ "version": version, "created_at": "", "bytes": 1, "tasks": 0, "problem": problem })
        });
        let found = json!({ "version": current, "versions": versions, "tasks": tasks });
        let wanted = CurrentVersion {
            id: "s1".into(),
            name: "pw".into(),
            version: 2,
        };
        verdict(&wanted, &serde_json::from_value(found).unwrap(), is_late)
    }

    #[test]
    fn waiting_fails_unless_every_task_has_the_version() {
        let fails = |verdict: Option<Result<(), String>>, text: &str| {
            let message = verdict.unwrap().unwrap_err();
            assert!(message.contains(text), "{message}");
        };
        let (done, pending) = (task(2, false, ""), task(1, true, ""));
        fails(
            judge(2, 0, &[done.clone(), task(1, false, "pinned")], false),
            "pinned",
        );
        fails(
            judge(2, 0, std::slice::from_ref(&pending), true),
            "missing from 1",
        );
        fails(
            judge(1, 2, &[task(1, false, "")], false),
            "was rejected: it failed",
        );
        fails(
            judge(2, 2, std::slice::from_ref(&done), false),
            "was rejected",
        );
        fails(
            judge(3, 0, &[task(3, false, "")], false),
            "replaced by version 3",
        );
        assert_eq!(judge(2, 0, &[pending], false), None);
        // A rollback succeeds even though the version it rolled back from was rejected.
        assert_eq!(judge(2, 3, &[done], false), Some(Ok(())));
    }

    #[test]
    fn text_from_nodes_is_escaped() {
        let task = serde_json::from_value(task(1, false, "a\u{1b}[2Jb\nc")).unwrap();
        assert!(!progress_line(&task).contains(['\u{1b}', '\n']));
    }
}
