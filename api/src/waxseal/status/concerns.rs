//! Problems in a running cluster that need an operator's attention.

use time::OffsetDateTime;
use waxseal_api_types::{DateTime, Warning, WarningCode};
use waxseal_cluster::{
    State, awaits_approval, counted, date_time, held_version, is_final, node_name,
    objects::Reachability, plan::delivery_state, secret_name, shell_word, task_name,
    versions::OverwriteBlocker,
};
use waxseal_secrets::Kind;

use super::{absent, recovery};
use crate::{json::common::timestamp_text, waxseal::root_ca::rotation_wait_reason};

pub(super) struct Health {
    /// The number of managers that the leader can reach, including itself.
    pub(super) managers_up: usize,
    pub(super) autolock: bool,
    pub(super) feature_level: u32,
    /// The creation time of the backup that the cluster was restored from.
    pub(super) backup_at: Option<DateTime>,
    /// The time when the last complete backup was stored.
    pub(super) last_backup_at: Option<DateTime>,
    /// Next steps, most urgent first.
    pub(super) steps: Vec<Warning>,
}

/// Returns advice if any nodes need approval to rejoin after a cluster restore.
fn restored_nodes(state: &State) -> Option<String> {
    let waiting = state.nodes().filter(|node| awaits_approval(node)).count();
    (waiting > 0).then(|| {
        let nodes = counted(waiting, "node");
        format!(
            "run waxseal node approve --restored to let {nodes} rejoin; first, use waxseal node \
             rm --force to remove any that shouldn't rejoin"
        )
    })
}

/// Returns advice if a task may have the only copy of a secret's or config's latest data.
fn newer_data(state: &State) -> Option<String> {
    let live = state.tasks().filter(|task| !is_final(task));
    let mut blockers = live.flat_map(|task| state.overwrite_blockers(task));
    let (kind, id, _) = blockers.find(|(.., blocker)| *blocker == OverwriteBlocker::Newer)?;
    let name = shell_word(&state.payload_annotations(kind, id)?.name);
    Some(format!(
        "run waxseal {kind} ps {name}, because a task holds newer data than the managers and will \
         lose it when it restarts"
    ))
}

/// Returns advice if a node can't rejoin after a restore until its generated values are saved.
fn values_at_risk(state: &State) -> Option<String> {
    let node = state.nodes().find(|it| !it.values_at_risk().is_empty())?;
    Some(format!(
        "run waxseal node returns, because node {} can't rejoin while its tasks have the only copy \
         of a generated value",
        node_name(node)
    ))
}

fn invalid_value(state: &State) -> Option<String> {
    state.secrets_with_origin().find_map(|(secret, _)| {
        let (id, valid_from) = (&secret.id, secret.history.as_ref()?.valid_from);
        let task = state.tasks_with(Kind::Secret, id).find(|task| {
            held_version(task, id) < valid_from
                && !delivery_state(state, task, Kind::Secret, id).is_pending()
        })?;
        Some(format!(
            "run waxseal secret ps {}, because task {} keeps a value that its store \
             has invalidated",
            shell_word(secret_name(secret)),
            task_name(task)
        ))
    })
}

/// Neither a scheduled refresh nor a detached deploy reports that its data was rolled back.
fn rolled_back(state: &State) -> Option<String> {
    state.versioned().find_map(|(kind, id)| {
        let history = state.history(kind, id)?;
        let last = history
            .versions
            .iter()
            .find(|it| it.number == history.requested())
            .filter(|it| it.number != history.present && !it.problem.is_empty())?;
        let is_supplied = last.deployed || state.secret(id).is_some_and(|it| it.origin.is_some());
        let name = shell_word(&state.payload_annotations(kind, id)?.name);
        let [decided, created] =
            [history.decided_at, last.created_at].map(|it| it.as_ref().and_then(date_time));
        (is_supplied && decided < created).then(|| {
            format!(
                "run waxseal {kind} history {name}, because its latest version was rolled back \
                 after a task failed"
            )
        })
    })
}

fn generated_without_backup(state: &State) -> Option<String> {
    const MAX_NAMED: usize = 5;
    let mut names = state.generated_without_backup();
    let more = match names.len().saturating_sub(MAX_NAMED) {
        0 => String::new(),
        more => format!(", and {more} more"),
    };
    names.truncate(MAX_NAMED);
    (!names.is_empty()).then(|| {
        format!(
            "run waxseal backup create FILE, because no backup contains the generated value of \
             {}{more}",
            names.join(", ")
        )
    })
}

impl Health {
    pub(super) fn from_state(state: &State, now: OffsetDateTime, two_swarms: bool) -> Health {
        let managers = || {
            state
                .nodes()
                .filter_map(|node| node.manager_status.as_ref())
        };
        let is_up = |reachability| reachability == Reachability::Reachable;
        let cluster = state.cluster();
        let spec = cluster.and_then(|cluster| cluster.spec.as_ref());
        let trouble = cluster.and_then(|cluster| cluster.signer_trouble.as_ref());
        let steps = [
            trouble.map(|trouble| {
                WarningCode::ExternalCaFailing.warning(format!(
                    "fix the external CA, because no certificates can be signed without it: {}",
                    trouble.error
                ))
            }),
            recovery::warning(state),
            restored_nodes(state).map(|step| WarningCode::NodesAwaitApproval.warning(step)),
            values_at_risk(state).map(|step| WarningCode::TaskHasNewerData.warning(step)),
            invalid_value(state).map(|step| WarningCode::TaskHasInvalidValue.warning(step)),
            rolled_back(state).map(|step| WarningCode::SecretRolledBack.warning(step)),
            newer_data(state).map(|step| WarningCode::TaskHasNewerData.warning(step)),
            rotation_wait_reason(state, now).map(|wait| {
                let step = format!(
                    "run waxseal ca status, because the root rotation is waiting for {wait}"
                );
                WarningCode::RootRotationWaiting.warning(step)
            }),
            generated_without_backup(state)
                .map(|step| WarningCode::GeneratedValueWithoutBackup.warning(step)),
            (managers().count() == 2).then(|| {
                WarningCode::TwoManagers.warning(
                    "run waxseal swarm join-token manager to add a third manager; with only two, \
                     losing either one blocks all changes",
                )
            }),
        ];
        Health {
            managers_up: managers()
                .filter(|manager| manager.leader || is_up(manager.reachability()))
                .count(),
            feature_level: state.cluster().map_or(0, |it| it.feature_level),
            autolock: spec
                .and_then(|spec| spec.encryption_config.as_ref())
                .is_some_and(|encryption| encryption.auto_lock_managers),
            backup_at: cluster
                .and_then(|cluster| cluster.restoration.as_ref())
                .map(|restoration| timestamp_text(restoration.backup_at.as_ref())),
            last_backup_at: state.last_backup_at().map(|at| timestamp_text(Some(&at))),
            steps: absent::steps(state, now, two_swarms)
                .into_iter()
                .chain(steps.into_iter().flatten())
                .collect(),
        }
    }
}
