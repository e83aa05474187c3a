//! References of services and tasks to secrets and configs, and final states of tasks.

use waxseal_secrets::Kind;

use crate::objects::{Service, ServiceSpec, Task, TaskSpec, TaskState};

/// Ids of the secrets that a task of this spec may read.
pub fn secret_ids(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let container = spec.container.iter();
    container
        .flat_map(|container| &container.secrets)
        .map(|reference| reference.secret_id.as_str())
}

/// Ids of the configs that a task of this spec may read.
pub fn config_ids(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let container = spec.container.iter();
    container
        .flat_map(|container| &container.configs)
        .map(|reference| reference.config_id.as_str())
}

/// The secrets and then the configs of a task spec. An object with several targets is repeated.
pub(crate) fn payloads_of(spec: &TaskSpec) -> impl Iterator<Item = (Kind, &str)> {
    let secrets = secret_ids(spec).map(|id| (Kind::Secret, id));
    secrets.chain(config_ids(spec).map(|id| (Kind::Config, id)))
}

/// Ids of the networks of a task: those that it has an address in, and the others of its spec.
pub(crate) fn network_ids(task: &Task) -> impl Iterator<Item = &str> {
    let addresses = &task.addresses;
    let spec = task.spec.iter().flat_map(|spec| &spec.networks);
    let others = spec
        .map(|asked| asked.target.as_str())
        .filter(|id| addresses.iter().all(|address| address.network_id != *id));
    let with_address = addresses.iter().map(|address| address.network_id.as_str());
    with_address.chain(others)
}

/// Returns true if a task has reported a state that it never leaves.
pub fn is_final(task: &Task) -> bool {
    observed_state(task) > TaskState::Running
}

/// The last known state of a task; a task without status is new.
pub fn observed_state(task: &Task) -> TaskState {
    task.status
        .as_ref()
        .map_or(TaskState::New, |status| status.state())
}

/// The task specs of a service: the current one and the previous one, which a rollback would
/// restore. Their secrets and configs can't be removed.
pub(crate) fn task_specs(service: &Service) -> impl Iterator<Item = &TaskSpec> {
    let specs: [Option<&ServiceSpec>; 2] = [service.spec.as_ref(), service.previous_spec.as_ref()];
    specs
        .into_iter()
        .flatten()
        .filter_map(|spec| spec.task.as_deref())
}
