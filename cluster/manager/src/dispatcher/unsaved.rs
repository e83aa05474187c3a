//! Prevents a node from rejoining after a recovery while its tasks have the only copy of a secret
//! or config value. Its first session would stop every task that the managers don't know.

use std::collections::BTreeSet;

use tonic::Status;
use waxseal_cluster::{
    State, VARIABLES_LEVEL,
    objects::{HeldValue, Node, SetUnsavedValues, command::Op},
};
use waxseal_wire::Reason;

use super::service::Dispatcher;

/// Maximum length of a name from a node in the log.
const MAX_LOGGED_BYTES: usize = 256;

/// Records which of a node's values are at risk, and fails if there are any.
pub(super) async fn check(
    Dispatcher {
        core,
        digests,
        sessions,
        ..
    }: &Dispatcher,
    node_id: &str,
    held: Vec<HeldValue>,
) -> Result<(), Status> {
    let must_wait = |state: &State| {
        let level = state.cluster().map_or(0, |it| it.feature_level);
        level >= VARIABLES_LEVEL && !state.keeps_tasks_running(node_id, &held)
    };
    if !core.pending_recoveries.is_empty() && core.read(must_wait) {
        return Err(Status::unavailable(
            "the leader hasn't recorded the cluster's recovery yet; run `waxseal doctor` on a \
             manager if this persists",
        ));
    }
    let checked = core.read(|state| {
        let node = state
            .node(node_id)
            .filter(|it| it.unsaved_values.is_some())?;
        log_lost_values(node, &held);
        let values = digests.lock().unsaved_values(state, node, held);
        Some((node.values_at_risk().to_vec(), values))
    });
    let Some((recorded, values)) = checked else {
        return Ok(());
    };
    let is_safe = values.is_empty();
    if is_safe || values != recorded {
        let op = Op::SetUnsavedValues(SetUnsavedValues {
            node_ids: vec![node_id.to_owned()],
            values,
        });
        if let Err(error) = core.propose_as("dispatcher", op).await
            && !recorded.is_empty()
        {
            return Err(Status::unavailable(error.to_string()));
        }
    }
    if is_safe {
        return Ok(());
    }
    sessions.record_held(node_id);
    Err(Reason::UnsavedValues.attach(Status::unavailable(
        "a task on this node has a secret or config value that the managers have lost; run \
         `waxseal node returns` on a manager to see how to save it",
    )))
}

fn log_lost_values(node: &Node, held: &[HeldValue]) {
    let held: BTreeSet<_> = held.iter().map(|it| (&it.object_id, it.version)).collect();
    let recorded = node.values_at_risk().iter();
    for it in recorded.filter(|it| !held.contains(&(&it.object_id, it.version))) {
        let name = &it.name[..it.name.floor_char_boundary(MAX_LOGGED_BYTES)];
        tracing::warn!(
            node = %node.id, kind = %it.kind(), name = %name.escape_debug(), version = it.version,
            "a task with an unsaved value has exited; if you copied the value, save it now"
        );
    }
}
