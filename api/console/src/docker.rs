//! The fields of Docker's objects that pages show.
//!
//! Anything that isn't listed here can't reach a page. That includes environment variables and
//! command lines, which can contain credentials.

use std::collections::BTreeMap;

use serde::Deserialize;

/// Labels, which the API can send as `null`.
#[derive(Default, Deserialize)]
pub(crate) struct Labels(Option<BTreeMap<String, String>>);

impl Labels {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().flatten()
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        Some(self.0.as_ref()?.get(key)?)
    }

    /// Returns the stack that deployed the object, or an empty string.
    pub(crate) fn stack(&self) -> &str {
        self.get("com.docker.stack.namespace").unwrap_or_default()
    }
}

/// Declares structs with Docker's field names, in which every field is optional.
macro_rules! objects {
    ($(struct $name:ident { $($(#[$meta:meta])* $field:ident: $kind:ty),* $(,)? })*) => {$(
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub(crate) struct $name { $($(#[$meta])* pub(crate) $field: $kind),* }
    )*};
}

objects! {
    struct Node {
        #[serde(rename = "ID")]
        id: String,
        created_at: String,
        spec: NodeSpec,
        description: Description,
        status: NodeState,
        manager_status: Option<ManagerStatus>,
        clock: Option<Clock>,
    }
    struct NodeSpec { labels: Labels, role: String, availability: String }
    struct Description { hostname: String, engine: Engine }
    struct Engine { engine_version: String }
    struct NodeState { state: String, message: String, addr: String }
    struct ManagerStatus { leader: bool, reachability: String, addr: String }
    struct Clock { ahead_millis: i64 }

    struct Secret {
        #[serde(rename = "ID")]
        id: String,
        created_at: String,
        updated_at: String,
        spec: SecretSpec,
    }
    struct SecretSpec { name: String, labels: Labels }

    struct Service {
        #[serde(rename = "ID")]
        id: String,
        updated_at: String,
        spec: ServiceSpec,
        service_status: ServiceStatus,
        update_status: Option<UpdateStatus>,
        /// True if a node's newest task failed. The console sets this for the global modes.
        #[serde(skip)]
        has_failed_tasks: bool,
    }
    struct ServiceSpec {
        name: String,
        labels: Labels,
        mode: BTreeMap<String, ModeSpec>,
        task_template: TaskSpec,
    }
    struct ModeSpec { total_completions: Option<usize> }
    struct TaskSpec { container_spec: ContainerSpec }
    struct ContainerSpec {
        image: String,
        #[serde(rename = "TTY")]
        tty: bool,
        secrets: Option<Vec<SecretReference>>,
    }
    struct SecretReference {
        #[serde(rename = "SecretID")]
        secret_id: String,
        secret_name: String,
    }
    struct ServiceStatus { running_tasks: usize, desired_tasks: usize, completed_tasks: usize }
    struct UpdateStatus { state: String, message: String }

    struct Task {
        #[serde(rename = "ID")]
        id: String,
        #[serde(rename = "ServiceID")]
        service_id: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        slot: u64,
        created_at: String,
        desired_state: String,
        status: TaskStatus,
        job_iteration: Option<Iteration>,
    }
    struct Iteration { index: u64 }
    struct TaskStatus { timestamp: String, state: String, err: String }
}

impl Node {
    /// Returns the hostname, or the ID of a node that has never connected.
    pub(crate) fn name(&self) -> &str {
        match self.description.hostname.as_str() {
            "" => &self.id,
            hostname => hostname,
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        let manager = self.manager_status.as_ref();
        self.status.state == "ready" && manager.is_none_or(|it| it.reachability != "unreachable")
    }
}

impl Service {
    /// Returns `Replicated`, `Global`, `ReplicatedJob`, or `GlobalJob`.
    pub(crate) fn mode(&self) -> &str {
        self.spec.mode.keys().next().map_or("Replicated", |it| it)
    }

    pub(crate) fn update_state(&self) -> &str {
        self.update_status.as_ref().map_or("", |it| &it.state)
    }

    pub(crate) fn is_updating(&self) -> bool {
        matches!(self.update_state(), "updating" | "rollback_started")
    }

    /// Returns how many tasks should be running now. For a replicated job, the API reports the
    /// concurrency limit, even if fewer tasks remain.
    pub(crate) fn desired_tasks(&self) -> usize {
        let status = &self.service_status;
        let Some(job) = self.spec.mode.get("ReplicatedJob") else {
            return status.desired_tasks;
        };
        let total = job.total_completions.unwrap_or(status.desired_tasks);
        status
            .desired_tasks
            .min(total.saturating_sub(status.completed_tasks))
    }

    /// Returns true if the service has failed tasks or too few tasks, or if its update is paused.
    pub(crate) fn needs_attention(&self) -> bool {
        self.has_failed_tasks
            || self.service_status.running_tasks < self.desired_tasks()
            || self.update_state().ends_with("paused")
    }
}
