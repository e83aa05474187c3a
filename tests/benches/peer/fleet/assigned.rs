//! Decodes only the assignment fields that members need, because they share CPUs with the manager.

use prost::Message;
use waxseal_cluster::objects::TaskState;

/// A subset of `AssignmentsMessage`.
#[derive(Message)]
pub(super) struct Assigned {
    #[prost(message, repeated, tag = "4")]
    changes: Vec<Change>,
}

#[derive(Message)]
struct Change {
    #[prost(message, optional, tag = "1")]
    item: Option<Item>,
    #[prost(int32, tag = "2")]
    action: i32,
}

#[derive(Message)]
struct Item {
    #[prost(message, optional, tag = "1")]
    task: Option<Task>,
    #[prost(message, optional, tag = "2")]
    secret: Option<Secret>,
}

#[derive(Message)]
struct Task {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(int32, tag = "10")]
    desired_state: i32,
    #[prost(message, optional, tag = "190")]
    contents: Option<Contents>,
}

/// `TaskVersions`.
#[derive(Message)]
struct Contents {
    #[prost(uint64, tag = "3")]
    changed: u64,
}

#[derive(Message)]
struct Secret {
    #[prost(message, optional, tag = "3")]
    spec: Option<SecretSpec>,
}

#[derive(Message)]
struct SecretSpec {
    #[prost(bytes = "vec", tag = "2")]
    data: Vec<u8>,
}

impl Assigned {
    /// Returns the IDs of the tasks that are assigned, ignoring removals.
    pub(super) fn task_ids(&self) -> impl Iterator<Item = &String> {
        self.updates()
            .filter_map(|item| Some(&item.task.as_ref()?.id))
    }

    /// Returns the IDs of the tasks that must stop.
    pub(super) fn stopped_tasks(&self) -> Vec<String> {
        let tasks = self.updates().filter_map(|item| item.task.as_ref());
        let stopped = tasks.filter(|task| task.desired_state >= TaskState::Shutdown as i32);
        stopped.map(|task| task.id.clone()).collect()
    }

    /// Returns the running tasks whose files are changing, each with its change number.
    pub(super) fn changed_tasks(&self) -> impl Iterator<Item = (&String, u64)> {
        let tasks = self.updates().filter_map(|item| item.task.as_ref());
        tasks.filter_map(|task| {
            let changed = task.contents.as_ref()?.changed;
            (changed != 0).then_some((&task.id, changed))
        })
    }

    /// Returns true if the message includes a secret with its data.
    pub(super) fn has_secret(&self) -> bool {
        let mut specs = self
            .updates()
            .filter_map(|item| item.secret.as_ref()?.spec.as_ref());
        specs.any(|spec| !spec.data.is_empty())
    }

    fn updates(&self) -> impl Iterator<Item = &Item> {
        let updates = self.changes.iter().filter(|change| change.action == 0);
        updates.filter_map(|change| change.item.as_ref())
    }
}
