//! Records which task on which node gets which version of a secret.
//!
//! The dispatcher sends only committed state, so a grant is recorded before the data is sent.
//! A task that only takes over its predecessor's versions on the same node usually adds no records.

use std::collections::BTreeSet;

use super::{
    commands::{Entries, Object},
    line::Fields,
};
use crate::{
    Change, PayloadId, State,
    access::Owned,
    current_version, held_version, is_final,
    objects::{Secret, Task, TaskState},
    observed_state, secret_ids,
    state::audit::repeats::Delivery,
    wanted_version,
};

impl Entries {
    /// Adds the deliveries that follow from a change. `state` includes the change.
    pub(super) fn add_deliveries(&mut self, state: &State, change: &Change, is_report: bool) {
        match change {
            Change::Task {
                old,
                new: Some(new),
            } => {
                for secret_id in secret_ids(new.spec()).collect::<BTreeSet<_>>() {
                    self.add_grant(state, old.as_deref(), new, secret_id);
                    if is_report && let Some(old) = old {
                        self.add_confirmation(state, old, new, secret_id);
                    }
                }
            }
            Change::Secret {
                old: Some(old),
                new: Some(new),
            } => self.add_new_version(state, old, new),
            _ => {}
        }
    }

    fn add_grant(&mut self, state: &State, old: Option<&Task>, new: &Task, secret_id: &str) {
        if !is_sent(new) {
            return;
        }
        let version = wanted_version(new, secret_id);
        let sent = old.filter(|old| is_sent(old) && old.node_id == new.node_id);
        if sent.is_none_or(|old| wanted_version(old, secret_id) != version) {
            let fields = self.add_delivery(state, "secret.grant", secret_id, version, new);
            add_task(fields, new);
        }
        let current = state.current_version(PayloadId::secret(secret_id));
        if sent.is_none() && current != version {
            self.add_delivery(state, "secret.send", secret_id, current, new);
        }
    }

    fn add_confirmation(&mut self, state: &State, old: &Task, new: &Task, secret_id: &str) {
        let version = held_version(new, secret_id);
        if has_started(new) && (!has_started(old) || held_version(old, secret_id) != version) {
            let fields = self.add_delivery(state, "secret.confirm", secret_id, version, new);
            add_task(fields, new);
        }
    }

    /// A node gets the current version of its tasks' secrets even if no task is told to switch.
    fn add_new_version(&mut self, state: &State, old: &Secret, new: &Secret) {
        let version = current_version(new.history.as_deref());
        if version == current_version(old.history.as_deref()) {
            return;
        }
        let tasks = state.tasks_with(PayloadId::secret(&new.id));
        let nodes = tasks
            .filter(|task| is_sent(task))
            .map(|task| task.node_id.as_str());
        for node_id in nodes.collect::<BTreeSet<_>>() {
            let fields = self.about(state, "secret.send", Object::Secret, &new.id);
            Object::Node.name(state, node_id, fields.number("version", version));
        }
    }

    fn add_delivery(
        &mut self,
        state: &State,
        action: &str,
        secret_id: &str,
        version: u64,
        task: &Task,
    ) -> &mut Fields {
        let delivery = Delivery::new(action, secret_id, task, version);
        let fields = self.unless_repeated(state, action, secret_id, delivery);
        Object::Node.name(state, &task.node_id, fields.number("version", version))
    }
}

/// Returns the confined or released stack that the deliveries of a change belong to.
pub(super) fn receiving_stack<'a>(state: &'a State, change: &Change) -> Option<&'a str> {
    match change {
        Change::Task { new: Some(new), .. } => {
            let stack = Object::Service.stack(state, &new.service_id);
            stack.or_else(|| state.confined_owner(new.owning_name()))
        }
        Change::Secret { new: Some(new), .. } => Object::Secret.stack(state, &new.id),
        _ => None,
    }
}

fn add_task(fields: &mut Fields, task: &Task) {
    fields.text("service", &task.service_annotations().name);
    fields.text("service_id", &task.service_id);
    fields.text("task_id", &task.id);
}

/// Returns true if the dispatcher sends the task's secrets to its node.
fn is_sent(task: &Task) -> bool {
    !task.node_id.is_empty() && observed_state(task) >= TaskState::Assigned && !is_final(task)
}

/// A short job can complete without being reported as running.
fn has_started(task: &Task) -> bool {
    task.running_since.is_some() || observed_state(task) == TaskState::Complete
}
