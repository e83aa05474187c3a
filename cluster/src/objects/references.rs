//! Helpers for the secrets, configs, and networks that services and tasks use, and for task states.

use crate::{
    PayloadId,
    objects::{Service, ServiceSpec, Task, TaskSpec, TaskState},
};

/// Returns the IDs of the secrets that a task with this spec may read.
pub fn secret_ids(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let references = spec.container().secrets.iter();
    references.map(|reference| reference.secret_id.as_str())
}

/// Returns the IDs of the configs that a task with this spec may read.
pub fn config_ids(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let references = spec.container().configs.iter();
    references.map(|reference| reference.config_id.as_str())
}

/// Returns a task spec's secrets, then its configs, with one entry per target.
pub(crate) fn payloads_of(spec: &TaskSpec) -> impl Iterator<Item = PayloadId<'_>> {
    let secrets = secret_ids(spec).map(|id| PayloadId::secret(id));
    secrets.chain(config_ids(spec).map(|id| PayloadId::config(id)))
}

/// Returns the IDs of the networks in which a task has an address, then any others in its spec.
pub(crate) fn network_ids(task: &Task) -> impl Iterator<Item = &str> {
    let addresses = &task.addresses;
    let spec = task.spec().networks.iter();
    let others = spec
        .map(|asked| asked.target.as_str())
        .filter(|id| addresses.iter().all(|address| address.network_id != *id));
    let with_address = addresses.iter().map(|address| address.network_id.as_str());
    with_address.chain(others)
}

/// Returns true if a task has reported a terminal state.
pub fn is_final(task: &Task) -> bool {
    observed_state(task) > TaskState::Running
}

/// Returns a task's last known state, or `New` if it has no status.
pub fn observed_state(task: &Task) -> TaskState {
    task.status().state()
}

/// Returns a service's current task spec and the previous one, which a rollback would restore. The
/// previous spec can refer to secrets and configs that have been removed.
pub(crate) fn task_specs(service: &Service) -> impl Iterator<Item = &TaskSpec> {
    let specs: [Option<&ServiceSpec>; 2] = [service.spec.as_ref(), service.previous_spec.as_ref()];
    specs
        .into_iter()
        .flatten()
        .filter_map(|spec| spec.task.as_deref())
}
