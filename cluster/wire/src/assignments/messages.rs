//! Builds numbered assignment stream messages, and splits them to respect engines' size limits.

use prost::Message;
use waxseal_cluster::objects::TaskState;

use crate::{
    limits::ASSIGNMENTS_LIMIT,
    swarmkit::{
        Assignment, AssignmentChange, AssignmentsMessage, assignment, assignment_change,
        assignments_message,
    },
};

/// Builds the messages for one stream.
///
/// The sequence must have no gaps. A worker that receives an `applies_to` that differs from its
/// last `results_in` reopens the stream in an endless loop. A lost message therefore ends the
/// stream, and the next stream starts over.
#[derive(Debug, Default)]
pub(super) struct AssignmentMessages {
    mark: u64,
}

/// A task and the secrets and configs that it needs, in the order in which they must be sent.
#[derive(Debug)]
pub(super) struct TaskGroup {
    /// The secrets and configs, then the task.
    pub(super) changes: Vec<AssignmentChange>,
    /// The task's observed state. If it is past `Assigned`, the worker already has the task, and
    /// stops it if the stream's first message leaves it out.
    pub(super) state: TaskState,
}

impl AssignmentMessages {
    /// Returns the initial messages of a stream: COMPLETE, followed by anything that didn't fit.
    ///
    /// COMPLETE contains every task that the node may already have, and the payloads of tasks that
    /// are starting. Payloads of running tasks, and tasks that are new to the node, may follow in
    /// INCREMENTAL messages.
    pub(super) fn first(&mut self, groups: Vec<TaskGroup>) -> Vec<AssignmentsMessage> {
        let mut must = Vec::new();
        let mut may = Vec::new();
        for group in groups {
            if group.state <= TaskState::Assigned {
                may.extend(group.changes);
            } else if group.state == TaskState::Running {
                let (tasks, payloads): (Vec<_>, Vec<_>) =
                    group.changes.into_iter().partition(is_task);
                must.extend(tasks);
                may.extend(payloads);
            } else {
                must.extend(group.changes);
            }
        }
        let mut room = ASSIGNMENTS_LIMIT.saturating_sub(encoded_len(&must));
        let fitting = may
            .iter()
            .take_while(|change| {
                let len = change.encoded_len();
                let fits = len <= room;
                room = room.saturating_sub(len);
                fits
            })
            .count();
        let rest = may.split_off(fitting);
        must.extend(may);
        let mut messages = vec![self.message(assignments_message::Type::Complete, must)];
        messages.extend(self.next(rest));
        messages
    }

    /// Returns the messages for subsequent changes, or none if there are no changes.
    pub(super) fn next(&mut self, changes: Vec<AssignmentChange>) -> Vec<AssignmentsMessage> {
        let mut messages = Vec::new();
        let mut part = Vec::new();
        let mut bytes = 0;
        for change in changes {
            let len = change.encoded_len();
            if !part.is_empty() && bytes + len > ASSIGNMENTS_LIMIT {
                let full = std::mem::take(&mut part);
                messages.push(self.message(assignments_message::Type::Incremental, full));
                bytes = 0;
            }
            bytes += len;
            part.push(change);
        }
        if !part.is_empty() {
            messages.push(self.message(assignments_message::Type::Incremental, part));
        }
        messages
    }

    fn message(
        &mut self,
        r#type: assignments_message::Type,
        changes: Vec<AssignmentChange>,
    ) -> AssignmentsMessage {
        let applies_to = match r#type {
            assignments_message::Type::Complete => String::new(),
            assignments_message::Type::Incremental => self.mark.to_string(),
        };
        self.mark += 1;
        AssignmentsMessage {
            position: None,
            r#type: r#type.into(),
            applies_to,
            results_in: self.mark.to_string(),
            changes,
        }
    }
}

fn is_task(change: &AssignmentChange) -> bool {
    matches!(
        change
            .assignment
            .as_ref()
            .and_then(|assignment| assignment.item.as_ref()),
        Some(assignment::Item::Task(_))
    )
}

fn encoded_len(changes: &[AssignmentChange]) -> usize {
    changes.iter().map(Message::encoded_len).sum()
}

/// Returns a change that adds or updates an object on the node.
pub(super) fn update(item: assignment::Item) -> AssignmentChange {
    change(item, assignment_change::Action::Update)
}

/// Returns a change that removes an object from the node. Only the object's ID is used.
pub(super) fn remove(item: assignment::Item) -> AssignmentChange {
    change(item, assignment_change::Action::Remove)
}

fn change(item: assignment::Item, action: assignment_change::Action) -> AssignmentChange {
    AssignmentChange {
        assignment: Some(Assignment { item: Some(item) }),
        action: action.into(),
    }
}
