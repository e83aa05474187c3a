//! Problems of a running cluster that an operator should solve.

use time::OffsetDateTime;
use waxseal_api_types::{DateTime, Warning, WarningCode};
use waxseal_cluster::{
    State, awaits_approval, counted, is_final, objects::Reachability, versions::Doubt,
};

use super::absent;
use crate::{json::common::timestamp_text, waxseal::root_ca::rotation_waits};

/// The cluster's health in the state.
pub(super) struct Health {
    /// Managers that the leader reaches, itself included.
    pub(super) managers_up: usize,
    /// True if managers are sealed with an unlock key.
    pub(super) autolock: bool,
    /// When the backup was made that the cluster was restored from.
    pub(super) backup_at: Option<DateTime>,
    /// When the last complete backup was stored.
    pub(super) last_backup_at: Option<DateTime>,
    /// Next steps, the most urgent first.
    pub(super) steps: Vec<Warning>,
}

/// The step for nodes that have no access since the cluster was restored.
fn restored_nodes(state: &State) -> Option<String> {
    let waiting = state.nodes().filter(|node| awaits_approval(node)).count();
    (waiting > 0).then(|| {
        let nodes = counted(waiting, "node");
        format!(
            "waxseal node approve --restored, to let {nodes} back in; remove those that should \
             stay out before, with waxseal node rm --force"
        )
    })
}

/// The step for a task that may hold the only copy of a secret or config.
fn newer_data(state: &State) -> Option<String> {
    let live = state.tasks().filter(|task| !is_final(task));
    let mut doubts = live.flat_map(|task| state.doubts(task));
    let (kind, id, _) = doubts.find(|(.., doubt)| *doubt == Doubt::Newer)?;
    let name = &state.payload_annotations(kind, id)?.name;
    Some(format!(
        "waxseal {kind} ps {name}, because a task holds newer data than the managers, and loses it \
         when it restarts"
    ))
}

impl Health {
    pub(super) fn of(state: &State, now: OffsetDateTime, two_swarms: bool) -> Health {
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
                WarningCode::ExternalCaFailing.warning(format!("repair the external CA, without which no certificates are signed: {}",
                    trouble.error))
            }),
            restored_nodes(state).map(|step| WarningCode::NodesAwaitApproval.warning(step)),
            newer_data(state).map(|step| WarningCode::TaskHasNewerData.warning(step)),
            rotation_waits(state, now).map(|wait| {
                let step = format!("waxseal ca status, as the rotation of the root waits for {wait}");
WarningCode::RootRotationWaiting.warning(step)
            }),
            (managers().count() == 2).then(|| {
                WarningCode::TwoManagers.warning("waxseal swarm join-token manager, to add a third manager: with two, the loss of \
                 either stops every change")
            }),
        ];
        Health {
            managers_up: managers()
                .filter(|manager| manager.leader || is_up(manager.reachability()))
                .count(),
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
