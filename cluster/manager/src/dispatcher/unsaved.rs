//! Prevents a node from rejoining after a recovery while its tasks have the only copy of a secret
//! or config value. Its first session would stop every task that the managers don't know.

use tonic::Status;
use waxseal_cluster::{
    State,
    objects::{HeldValues, RequireValueCheck, SetUnsavedValues, command::Op},
    trust::admission::Blocker,
};
use waxseal_wire::swarmkit::SessionRequest;

use super::service::Dispatcher;
use crate::authorize::blocker_status;

/// Records which of a node's values are at risk, and fails if there are any.
pub(super) async fn check(
    dispatcher: &Dispatcher,
    node_id: &str,
    request: &mut SessionRequest,
) -> Result<(), Status> {
    let Dispatcher { core, sessions, .. } = dispatcher;
    let held = HeldValues {
        values: std::mem::take(&mut request.held_values),
        is_partial: request.has_unlisted_values,
        ..HeldValues::default()
    };
    let must_wait = |state: &State| {
        let unsaved = state.unsaved();
        held.is_partial
            || !unsaved.keeps_tasks_running(node_id, &held.values)
            || state.enforces_versions()
                && held.values.iter().any(|it| unsaved.is_lost(node_id, it))
    };
    if !dispatcher.pending_recoveries.is_empty() && core.read(must_wait) {
        return Err(Status::unavailable(
            "the leader hasn't recorded the cluster's recovery yet; run `waxseal doctor` on a \
             manager if this persists",
        ));
    }
    let seen = request.seen.filter(|_| !held.is_clear());
    let since = core.read(|state| state.unchecked_since(state.node(node_id)?, seen.as_ref()?));
    if since.is_some() {
        tracing::warn!(
            node = %node_id,
            "a node has seen a newer state than this leader; the managers may have been reverted \
             to a snapshot"
        );
        let node_id = node_id.to_owned();
        let op = Op::RequireValueCheck(RequireValueCheck {
            node_id,
            seen,
            since,
        });
        let proposed = core.propose_as("dispatcher", op).await;
        proposed.map_err(|error| Status::unavailable(error.to_string()))?;
    }
    let checked = core.read(|state| {
        let node = state.node(node_id)?;
        let gone = state.unsaved().newly_gone(node_id, &held);
        let Some(recorded) = &node.unsaved_values else {
            let op = SetUnsavedValues {
                node_ids: vec![node_id.to_owned()],
                kept: gone,
                ..SetUnsavedValues::default()
            };
            return (!op.kept.is_empty()).then_some((op, false, false));
        };
        let mut op = state.unsaved().unsaved_values(node, held);
        // A session makes the node drop every value that isn't recorded.
        let must_record = node.is_blocked() || !op.kept.is_empty();
        op.kept.extend(gone);
        let is_recorded = op.values == recorded.values
            && op.is_partial == recorded.is_partial
            && op.kept.is_empty()
            && !recorded.is_approved;
        Some((op, is_recorded, must_record))
    });
    let Some((op, is_recorded, must_record)) = checked else {
        return Ok(());
    };
    let is_safe = op.values.is_empty() && !op.is_partial;
    if (is_safe || !is_recorded)
        && let Err(error) = core
            .propose_as("dispatcher", Op::SetUnsavedValues(op))
            .await
        && must_record
    {
        return Err(Status::unavailable(error.to_string()));
    }
    if is_safe {
        return Ok(());
    }
    sessions.record_blocked(node_id);
    Err(blocker_status(Blocker::UnsavedValues, node_id))
}
