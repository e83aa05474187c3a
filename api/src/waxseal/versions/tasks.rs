//! Reports which secret and config versions tasks have, and why some lack the current version.

use time::OffsetDateTime;
use waxseal_api_types::versions::{ReadStatus, RestoredTask, TaskVersion};
use waxseal_cluster::{
    PayloadId, State, awaits_approval, held_version, node_name,
    objects::{ReadState, Task},
    plan::{
        DeliveryState, Exclusion, RolloutStatus, delivery_state, exclusion, image_check_problem,
        is_exempt, monitoring_left,
    },
    service_name, shell_word, task_name,
    versions::{OverwriteBlocker, is_confirmed, objects_of, order_problem, report_of},
};

use crate::json::common::timestamp_text;

pub(super) fn task_version(
    state: &State,
    object: PayloadId<'_>,
    task: &Task,
    now: OffsetDateTime,
) -> TaskVersion {
    let service = state.service(&task.service_id);
    let report = report_of(task).filter(|_| is_confirmed(task));
    let changed_at = task.contents().confirmed_at;
    let since = changed_at.or_else(|| report?.at).or(task.running_since);
    let since = since.or(task.meta().created_at);
    let delivery = delivery_state(state, task, object);
    let blockers = state.versions().overwrite_blockers(task);
    let exempt = is_exempt(state, task);
    let ignores_certificate =
        delivery == DeliveryState::Current && state.version_before_unread(task, object).is_some();
    TaskVersion {
        id: task.id.clone(),
        name: task_name(task),
        service: service
            .map_or("", |service| service_name(service))
            .to_owned(),
        node_id: task.node_id.clone(),
        node: node_of(state, task),
        version: held_version(task, object.id),
        since: timestamp_text(since.as_ref()),
        pending: delivery.is_pending() || ignores_certificate && !exempt,
        skipped: exclusion(state, task, object, now).is_some(),
        exempt,
        monitoring_secs: monitoring_left(state, task, object, now).map(|left| {
            left.whole_seconds().unsigned_abs() + u64::from(left.subsec_nanoseconds() > 0)
        }),
        image_problem: image_check_problem(state, task, object).map(str::to_owned),
        signal: report.map_or("", |report| &report.signal).to_owned(),
        read: match state.versions().read_state(task, object.id) {
            ReadState::Read => ReadStatus::Read,
            ReadState::Unread => ReadStatus::Unread,
            ReadState::Unknown => ReadStatus::Unknown,
        },
        problem: if ignores_certificate {
            format!(
                "it hasn't read the new certificate; if it doesn't reload the file, add the label \
                 waxseal.secrets.signal=HUP or your program's signal to its service, and run \
                 `docker service update --force {}`",
                shell_word(service.map_or("", |service| service_name(service)))
            )
        } else {
            explain(state, task, object, delivery)
        },
        newer: blockers.contains(&(object, OverwriteBlocker::Newer)),
    }
}

fn explain(state: &State, task: &Task, object: PayloadId<'_>, delivery: DeliveryState) -> String {
    let id = object.id;
    let reported = order_problem(task).map(|report| report.problem.as_str());
    let text = match (delivery, reported) {
        (DeliveryState::Current, _) => "",
        (DeliveryState::Starting, _) => "the task is starting",
        (DeliveryState::Unread, _) => "waiting for the program to read the file",
        (DeliveryState::Ignored(blocker), _) => {
            return format!(
                "it hasn't read the file, and can't be replaced because {blocker}; make its program \
                 reload the file, or run `{}`",
                blocker.command(&task.service_annotations().name)
            );
        }
        (DeliveryState::Undeployed, _) => {
            "its service keeps the version that it was deployed with; deploy the stack again to \
             update it"
        }
        (DeliveryState::InPlace, reported) => reported.unwrap_or_default(),
        (DeliveryState::Replaced, Some(problem)) => {
            return format!("the task will be replaced: {problem}");
        }
        (DeliveryState::Replaced, None)
            if held_version(task, id) == state.current_version(object) =>
        {
            "the task will be replaced, because it hasn't read the file"
        }
        (DeliveryState::Replaced, None) => "the task will be replaced",
        (DeliveryState::Waiting, _) => "waiting for the new data to pass its trials",
        (DeliveryState::Stopping, _) => "the task is stopping",
        (DeliveryState::Offline, _) => "its node is offline",
        (DeliveryState::Unchecked, _) => {
            "it may hold newer data than the managers; its node hasn't checked its files yet"
        }
        (DeliveryState::Newer, _) if state.versions().is_unchecked(task) => {
            "it may hold newer data than the managers; upgrade its node to check, or choose which \
             data to keep for each of its secrets and configs"
        }
        (DeliveryState::Newer, _) => {
            let blockers = state.versions().overwrite_blockers(task);
            match blockers
                .first()
                .filter(|_| blockers.iter().all(|(other, _)| other.id != id))
            {
                None => {
                    "it holds newer data than the managers, and keeps that data until you choose \
                     which version to use"
                }
                Some((other, _)) => {
                    let (kind, name) = (other.kind, name_of(state, *other));
                    return format!(
                        "it holds newer data for {kind} {name}; run `waxseal {kind} ps {}` \
                         and resolve that first",
                        shell_word(&name)
                    );
                }
            }
        }
        (DeliveryState::Pinned, _) => {
            "its service keeps each task on the versions that it started with"
        }
        (DeliveryState::Unable, _) if state.has_outdated_variable(task) => {
            "only a new task can get new environment variables, but Waxseal doesn't replace the \
             tasks of a job or of a service with the inplace policy"
        }
        (DeliveryState::Unable, Some(problem)) => {
            return format!("its files can't be updated in place: {problem}");
        }
        (DeliveryState::Unable, None) => "its node can't update the files of running tasks",
        (DeliveryState::Paused, _) => return explain_pause(state, task),
        (DeliveryState::UpdatePaused, _) => {
            "the task must be replaced, but its service's update is paused"
        }
        (DeliveryState::NodePaused, _) => "the task must be replaced, but its node is paused",
    };
    text.to_owned()
}

/// Describes what a rollout doesn't wait for or doesn't replace.
pub(super) fn describe_skipped(status: &RolloutStatus<'_>) -> Vec<String> {
    let tasks = status.excluded.iter().map(|&(task, exclusion)| {
        let (name, error) = (task_name(task), &task.status().err);
        match exclusion {
            Exclusion::Stopping => {
                format!("task {name} is still stopping and keeps its version until it exits")
            }
            Exclusion::Unplaceable => format!("task {name} can't start: {error}"),
            Exclusion::Failing => {
                format!(
                    "task {name} can't test this version because its replica keeps failing: {error}"
                )
            }
        }
    });
    let services = status.not_replaced.iter().map(|service| {
        let name = service_name(service);
        format!(
            "service {name} isn't restarted because it is a job or has the inplace or pin policy"
        )
    });
    tasks.chain(services).collect()
}

/// Describes the failed version that paused a task's update. It can belong to any of the task's
/// secrets or configs.
fn explain_pause(state: &State, task: &Task) -> String {
    let rejected = objects_of(task).filter_map(|object| {
        let kind = object.kind;
        let history = state.history(object)?;
        let current = history
            .versions
            .iter()
            .find(|kept| kept.number == history.current)?;
        let (name, version) = (name_of(state, object), current.number);
        (!current.problem.is_empty() && held_version(task, object.id) != version).then(|| {
            format!(
                "paused because a task failed after {kind} {name} changed; update the {kind}, \
                 roll it back, or resume with `waxseal {kind} rollback {} --to {version}`",
                shell_word(&name)
            )
        })
    });
    rejected.take(1).collect()
}

/// Lists tasks whose secret or config files may be newer than the restored backup.
pub(super) fn restored_tasks(state: &State) -> Vec<RestoredTask> {
    let live = state
        .tasks()
        .filter(|task| !waxseal_cluster::is_final(task));
    let listed = live.flat_map(|task| {
        state
            .versions()
            .overwrite_blockers(task)
            .into_iter()
            .map(|(object, blocker)| RestoredTask {
                id: task.id.clone(),
                name: task_name(task),
                node_id: task.node_id.clone(),
                node: node_of(state, task),
                kind: object.kind.as_str().to_owned(),
                object: name_of(state, object),
                version: state.current_version(object),
                checked: blocker == OverwriteBlocker::Newer,
                check: state.versions().order_for_node(task).1,
                approved: state
                    .node(&task.node_id)
                    .is_some_and(|node| !awaits_approval(node)),
            })
    });
    let mut listed: Vec<_> = listed.collect();
    listed.sort_by(|one, other| one.name.cmp(&other.name));
    listed
}

pub(super) fn name_of(state: &State, object: PayloadId<'_>) -> String {
    let annotations = state.payload_annotations(object);
    annotations.map_or_else(String::new, |annotations| annotations.name.clone())
}

fn node_of(state: &State, task: &Task) -> String {
    state
        .node(&task.node_id)
        .map_or("", |node| node_name(node))
        .to_owned()
}
