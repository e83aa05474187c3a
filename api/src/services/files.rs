//! Size limits for a native task's secrets and configs.

use waxseal_cluster::{
    Refusal, State, config_ids,
    objects::{ServiceSpec, TaskSpec},
    plan::is_host_image,
    secret_ids,
};
use waxseal_secrets::check_task_files;

/// Rejects files that are too large for any node. A service that already exceeds the limit can
/// still be updated, such as to scale it to zero or remove files, as long as its files don't grow.
pub(super) fn check_files(
    state: &State,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), Refusal> {
    let Some(task) = native_task(spec) else {
        return Ok(());
    };
    let Err(error) = check_task_files(file_sizes(state, task)) else {
        return Ok(());
    };
    let before = before.and_then(native_task);
    let before = before.and_then(|task| check_task_files(file_sizes(state, task)).err());
    if before.is_some_and(|before| error.bytes <= before.bytes) {
        Ok(())
    } else {
        Err(Refusal::invalid(format!("ContainerSpec: {error}")))
    }
}

fn native_task(spec: &ServiceSpec) -> Option<&TaskSpec> {
    is_host_image(&spec.task().container().image).then_some(spec.task())
}

fn file_sizes(state: &State, task: &TaskSpec) -> Vec<usize> {
    let secrets = secret_ids(task).filter_map(|id| state.secret_payload_bytes(id));
    let configs = config_ids(task)
        .filter_map(|id| state.config(id))
        .filter_map(|config| Some(config.spec.as_ref()?.data.len()));
    secrets.chain(configs).collect()
}
