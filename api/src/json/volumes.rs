//! Describes the local volumes of tasks, for findings and for a task's status.

use std::sync::Arc;

use waxseal_cluster::{
    State,
    objects::Task,
    plan::{NodeVolumes, left_volumes},
};

use super::node_text::{node_name, node_text};

/// Returns a phrase such as "volume pgdata on node db1".
pub(crate) fn describe(state: &State, volumes: &NodeVolumes) -> String {
    let node = node_label(state, &volumes.node_id);
    format!("{} on node {node}", names(volumes))
}

/// Returns a node's name for messages, or its ID if it was removed.
pub(crate) fn node_label(state: &State, id: &str) -> String {
    let label = state.node(id).map(|node| state.node_label(node));
    node_name(label.as_deref().unwrap_or(id)).into_owned()
}

/// Adds the volumes that stayed behind to a task's status message. The stored message can't hold
/// them, because each of the node's reports replaces it.
pub(crate) fn with_left_volumes(state: &State, mut task: Arc<Task>) -> Arc<Task> {
    for (volumes, _) in left_volumes(state, &task) {
        let message = &mut Arc::make_mut(&mut task)
            .status
            .get_or_insert_default()
            .message;
        if !message.is_empty() {
            message.push_str("; ");
        }
        let node = node_label(state, &volumes.node_id);
        *message += &format!("{} stayed behind on node {node}", names(&volumes));
    }
    task
}

fn names(volumes: &NodeVolumes) -> String {
    let noun = match volumes.names.len() {
        1 => "volume",
        _ => "volumes",
    };
    format!("{noun} {}", node_text(&volumes.names.join(" and ")))
}
