//! What pages derive from Docker's objects.
//!
//! Services, tasks, secrets, and configs are read only as summaries, which leave out data,
//! environment variables, and command lines, because those can contain credentials.

pub(crate) use waxseal_api_types::docker::{
    Labels, Node, PayloadSummary as Payload, ServiceSummary as Service, TaskSummary as Task,
};
use waxseal_api_types::docker::{ServiceStatus, UpdateState};

/// Returns the stack that deployed an object, or an empty string.
pub(crate) fn stack(labels: &Labels) -> &str {
    labels
        .get("com.docker.stack.namespace")
        .map_or("", |stack| stack)
}

pub(crate) fn counts(service: &Service) -> ServiceStatus {
    service.service_status.unwrap_or_default()
}

pub(crate) fn update_state(service: &Service) -> Option<&UpdateState> {
    service.update_status.as_ref().map(|status| &status.state)
}

/// Returns how many tasks should be running now. For a replicated job, the API reports the
/// concurrency limit, even if fewer tasks remain.
pub(crate) fn desired_tasks(service: &Service) -> u64 {
    let counts = counts(service);
    let Some(job) = &service.spec.mode.replicated_job else {
        return counts.desired_tasks;
    };
    let total = job.total_completions.unwrap_or(counts.desired_tasks);
    let remaining = total.saturating_sub(counts.completed_tasks);
    counts.desired_tasks.min(remaining)
}
