//! Prevents a node from rejoining after a recovery while its tasks have the only copy of a secret
//! or config value. Its first session would stop every task that the managers don't know.

use tonic::Status;
use waxseal_cluster::{
    State, VARIABLES_LEVEL,
    objects::{HeldValue, SetUnsavedValues, command::Op},
};

use super::service::Dispatcher;

/// Records which of a node's values are at risk, and fails if there are any.
pub(super) async fn check(
    Dispatcher { core, digests, .. }: &Dispatcher,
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
    Err(Status::unavailable(
        "a task on this node has a secret or config value that the managers have lost; run \
         `waxseal node returns` on a manager to see how to save it",
    ))
}
