//! Prevents a node from rejoining after a recovery while its tasks have the only copy of a secret
//! or config value. Its first session would stop every task that the managers don't know.

use std::collections::BTreeSet;

use tonic::Status;
use waxseal_cluster::{
    State, VARIABLES_LEVEL,
    objects::{HeldValue, HeldValues, Node, RequireValueCheck, SetUnsavedValues, command::Op},
    trust::admission::Blocker,
};
use waxseal_wire::swarmkit::SessionRequest;

use super::service::Dispatcher;
use crate::authorize::blocker_status;

/// Maximum length of a name from a node in the log.
const MAX_LOGGED_BYTES: usize = 256;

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
        state.feature_level() >= VARIABLES_LEVEL
            && (held.is_partial || !state.unsaved().keeps_tasks_running(node_id, &held.values))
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
        let recorded = node.unsaved_values.as_ref()?;
        if !held.is_partial {
            log_lost_values(node, &held.values);
        }
        let unsaved = state.unsaved().unsaved_values(node, held);
        let is_recorded = unsaved.values == recorded.values
            && unsaved.is_partial == recorded.is_partial
            && !recorded.is_approved;
        Some((unsaved, is_recorded, node.is_blocked()))
    });
    let Some((unsaved, is_recorded, was_blocked)) = checked else {
        return Ok(());
    };
    let is_safe = unsaved.is_clear();
    if is_safe || !is_recorded {
        let op = Op::SetUnsavedValues(SetUnsavedValues {
            node_ids: vec![node_id.to_owned()],
            values: unsaved.values,
            is_partial: unsaved.is_partial,
        });
        if let Err(error) = core.propose_as("dispatcher", op).await
            && was_blocked
        {
            return Err(Status::unavailable(error.to_string()));
        }
    }
    if is_safe {
        return Ok(());
    }
    sessions.record_blocked(node_id);
    Err(blocker_status(Blocker::UnsavedValues, node_id))
}

fn log_lost_values(node: &Node, held: &[HeldValue]) {
    let held: BTreeSet<_> = held.iter().map(|it| (&it.object_id, it.version)).collect();
    let recorded = node.values_at_risk().iter().filter(|it| !it.is_gone);
    for it in recorded.filter(|it| !held.contains(&(&it.object_id, it.version))) {
        let name = &it.name[..it.name.floor_char_boundary(MAX_LOGGED_BYTES)];
        tracing::warn!(
            node = %node.id, kind = %it.kind(), name = %name.escape_debug(), version = it.version,
            "an exited task had a value that the managers lost in a recovery; if you have a copy, \
             make sure that it's saved in the cluster"
        );
    }
}
