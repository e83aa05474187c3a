//! Rules for secrets and configs: their versions, and values that could be lost.

use std::collections::BTreeSet;

use ::time::Duration;
use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    PayloadId, State, abridged, counted, date_time, held_version, is_final,
    objects::{HeldValue, ReadState, Task, VersionHistory, VersionRecord},
    plan::{DeliveryState, delivery_state},
    shell_word, task_name,
    versions::{OverwriteBlocker, order_problem},
};
use waxseal_secrets::Kind;

use super::{Inputs, Refine, finding, subject};

/// How long a program may take to notice that a file has changed.
const READ_TIMEOUT: Duration = Duration::minutes(10);

/// A secret or config that has had more than one version.
struct Versioned<'a> {
    kind: Kind,
    id: &'a str,
    name: &'a str,
    history: &'a VersionHistory,
    /// The unfinished tasks that use it, and that the client can see.
    tasks: Vec<&'a Task>,
}

pub(super) fn check(inputs: &Inputs, state: &State, due: &[String], findings: &mut Vec<Finding>) {
    for id in state.versioned() {
        if let Some(object) = Versioned::find(inputs, state, id) {
            let found = [
                object.rejected(inputs),
                object.rolled_back(inputs, state),
                object.invalid_value(state),
                object.rollout(state),
                object.unread(inputs, state),
            ];
            let found = found.into_iter().flatten();
            findings.extend(
                found.map(|finding| finding.about(subject(id.kind.as_str(), id.id, object.name))),
            );
        }
    }
    newer_data(state, due, findings);
    kept_values(state, findings);
}

impl<'a> Versioned<'a> {
    fn find(inputs: &Inputs, state: &'a State, object: PayloadId<'a>) -> Option<Versioned<'a>> {
        let scope = inputs.scope();
        let is_visible = scope.sees_payload(state, object);
        let tasks = state.tasks_with(object).map(|task| &**task);
        Some(Versioned {
            kind: object.kind,
            id: object.id,
            name: &state.payload_annotations(object)?.name,
            history: state.history(object).filter(|_| is_visible)?,
            tasks: tasks
                .filter(|task| scope.sees::<Task>(state, task))
                .collect(),
        })
    }

    fn inspect(&self, finding: Finding, command: &str) -> Finding {
        finding.inspect(&[self.kind.as_str(), command, self.name])
    }

    fn rejected(&self, inputs: &Inputs) -> Option<Finding> {
        let current = self.history.current().filter(|it| it.is_rejected())?;
        let (kind, name, version) = (self.kind, self.name, current.number);
        let text = format!(
            "a task failed with version {version} of {kind} {name}{}",
            reason(inputs, current)
        );
        Some(roll_back(finding(Code::VersionRejected, text), kind, name))
    }

    /// Neither a scheduled refresh nor a detached deploy reports that its data was rolled back.
    fn rolled_back(&self, inputs: &Inputs, state: &State) -> Option<Finding> {
        let history = self.history;
        let mut versions = history.versions.iter();
        let last = versions
            .find(|version| version.number == history.requested())
            .filter(|version| version.number != history.current && version.is_rejected())?;
        let has_origin = state
            .secret(self.id)
            .is_some_and(|secret| secret.origin.is_some());
        let [decided, created] =
            [history.chosen_at(), last.created_at].map(|at| at.as_ref().and_then(date_time));
        (decided <= created).then(|| {
            let (kind, name) = (self.kind, self.name);
            let text = format!(
                "the latest version of {kind} {name} was rolled back after a task failed{}",
                reason(inputs, last)
            );
            let found = self.inspect(finding(Code::SecretRolledBack, text), "history");
            if last.deployed || has_origin {
                found
            } else {
                found.severity(Severity::Notice)
            }
        })
    }

    fn invalid_value(&self, state: &State) -> Option<Finding> {
        let object = PayloadId::new(self.kind, self.id);
        let task = self.tasks.iter().find(|task| {
            held_version(task, self.id) < self.history.valid_from
                && !state
                    .versions()
                    .is_placeholder(object, held_version(task, self.id))
                && !delivery_state(state, task, object).is_pending()
        })?;
        let text = format!(
            "task {} still has a value of {} {} that no longer works",
            task_name(task),
            self.kind,
            self.name
        );
        let service = shell_word(&task.service_annotations().name);
        let fix = format!("replace the task with waxseal service update --force {service}");
        Some(self.inspect(finding(Code::TaskHasInvalidValue, text).fix(fix), "ps"))
    }

    /// Ignores tasks that started with the version, because they can't be using an older value.
    fn unread(&self, inputs: &Inputs, state: &State) -> Option<Finding> {
        const MAX_NAMED: usize = 3;
        let is_overdue = |task: &&&Task| {
            let mut changes = task.contents().received.iter();
            let change = changes.find(|change| change.object_id == self.id);
            let changed_at = change.and_then(|change| date_time(change.at.as_ref()?));
            changed_at.is_some_and(|at| inputs.now - at >= READ_TIMEOUT)
                && held_version(task, self.id) == self.history.current
                && state.versions().read_state(task, self.id) == ReadState::Unread
        };
        let tasks = self.tasks.iter().filter(is_overdue);
        let names: BTreeSet<_> = tasks.map(|task| task_name(task)).collect();
        let (kind, name, version) = (self.kind, self.name, self.history.current);
        (!names.is_empty()).then(|| {
            let names = abridged(&Vec::from_iter(names), MAX_NAMED);
            let text = format!("version {version} of {kind} {name} is still unread by {names}");
            self.inspect(finding(Code::VersionUnread, text), "ps")
        })
    }

    /// Tasks that a service pins to their versions are meant to keep them.
    fn rollout(&self, state: &State) -> Option<Finding> {
        use DeliveryState::{
            Ignored, InPlace, NodePaused, Paused, Pinned, Replaced, Unable, Undeployed, Unread,
            UpdatePaused, Waiting,
        };
        let (mut blocked, mut pending, mut pinned, mut undeployed) = (0, 0, 0, 0);
        for task in &self.tasks {
            match delivery_state(state, task, PayloadId::new(self.kind, self.id)) {
                Ignored(_) => blocked += 1,
                Unread | Replaced => pending += 1,
                _ if held_version(task, self.id) == self.history.current => {}
                Unable | Paused | UpdatePaused | NodePaused => blocked += 1,
                InPlace if order_problem(task).is_some() => blocked += 1,
                InPlace | Waiting => pending += 1,
                Pinned => pinned += 1,
                Undeployed => undeployed += 1,
                _ => {}
            }
        }
        let (kind, name, version) = (self.kind, self.name, self.history.current);
        let of = |count: usize| {
            format!(
                "version {version} of {kind} {name} hasn't reached {}",
                counted(count, "task")
            )
        };
        let found = match (blocked, pending) {
            (0, 0) if undeployed > 0 => {
                let text = of(undeployed) + ", because a deploy didn't finish or was rolled back";
                (finding(Code::VersionBlocked, text).severity(Severity::Notice))
                    .fix("if you want this version, deploy the stack again")
            }
            (0, 0) if pinned == 0 => return None,
            (0, 0) => {
                let found = finding(Code::VersionBlocked, of(pinned) + " with pinned versions");
                found.severity(Severity::Notice)
            }
            (0, _) => finding(Code::VersionRollingOut, of(pending) + " yet").in_progress(),
            _ if self.history.current().is_some_and(|it| it.is_rejected()) => return None,
            _ => finding(
                Code::VersionBlocked,
                of(blocked) + ", and the rollout is stuck",
            )
            .fix(
                "resume the paused update or node, or replace the tasks with waxseal service \
                 update --force SERVICE",
            ),
        };
        Some(self.inspect(found, "ps"))
    }
}

/// The reason for a rejection names a task, so other roles see it only if that task is theirs.
fn reason(inputs: &Inputs, version: &VersionRecord) -> String {
    let failed = version.failed_task();
    if inputs.is_admin() || failed.is_some_and(|it| inputs.scope().owns(&it.service_name)) {
        format!(" ({})", version.problem)
    } else {
        String::new()
    }
}

/// Makes the rollback of a rejected secret or config the fix.
pub(super) fn roll_back(finding: Finding, kind: Kind, name: &str) -> Finding {
    let mut found = finding.run(&[kind.as_str(), "rollback", name]);
    found.fix += &format!(
        "; or update the {kind} with a working value; for details, run waxseal {kind} history {}",
        shell_word(name)
    );
    found
}

/// Reports each object whose latest data may exist only in a task.
fn newer_data(state: &State, due: &[String], findings: &mut Vec<Finding>) {
    let tasks = due.iter().flat_map(|id| state.tasks_of_service(id));
    let live = tasks.filter(|task| !is_final(task));
    let blockers = live.flat_map(|task| state.versions().overwrite_blockers(task));
    let newer = blockers.filter(|(.., blocker)| *blocker == OverwriteBlocker::Newer);
    let objects: BTreeSet<_> = newer.map(|(object, _)| object).collect();
    findings.extend(objects.into_iter().filter_map(|object| {
        let name = &state.payload_annotations(object)?.name;
        let text = format!(
            "a task holds newer data for {} {name} than the managers, and may have the only copy",
            object.kind
        );
        let found =
            finding(Code::TaskHasNewerData, text).inspect(&[object.kind.as_str(), "ps", name]);
        Some(found.about(subject(object.kind.as_str(), object.id, name)))
    }));
}

/// Reports the values that a recovery has lost, and that aren't in a running task anymore.
fn kept_values(state: &State, findings: &mut Vec<Finding>) {
    const MAX_NAMED: usize = 5;
    let unsaved = state.unsaved();
    for kept in unsaved.kept() {
        let id = &kept.node_id;
        let values = unsaved.detached(id).filter(|it| !unsaved.has_saved(id, it));
        let (gone, in_memory): (Vec<_>, Vec<_>) = values.partition(|value| value.is_gone);
        let names = |values: &[&HeldValue]| {
            let names = values.iter().map(|it| format!("{} {}", it.kind(), it.name));
            abridged(&Vec::from_iter(names.collect::<BTreeSet<_>>()), MAX_NAMED)
        };
        let mut parts = Vec::new();
        if !in_memory.is_empty() {
            let names = names(&in_memory);
            parts.push(format!(
                "has a newer value of {names} than the managers, only in memory"
            ));
        }
        if !gone.is_empty() {
            parts.push(format!(
                "had a newer value of {}, which is now lost",
                names(&gone)
            ));
        }
        if !parts.is_empty() {
            let text = format!("node {} {}", kept.hostname, parts.join(", and "));
            let found = finding(Code::TaskHasNewerData, text)
                .fix("save or discard the values; waxseal node returns shows the commands");
            findings.push(found.about(subject("node", id, &kept.hostname)));
        }
    }
}
