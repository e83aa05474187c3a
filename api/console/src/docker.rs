//! What pages derive from Docker's objects.
//!
//! Services, tasks, and secrets are read only as summaries, which leave out environment variables
//! and command lines, because those can contain credentials.

use std::ops::Deref;

pub(crate) use waxseal_api_types::docker::{
    Labels, Node, PayloadSummary as Secret, TaskSummary as Task,
};
use waxseal_api_types::docker::{ServiceStatus, ServiceSummary, UpdateState};

/// Returns the stack that deployed an object, or an empty string.
pub(crate) fn stack(labels: &Labels) -> &str {
    labels
        .get("com.docker.stack.namespace")
        .map_or("", |stack| stack)
}

pub(crate) struct Service {
    pub(crate) summary: ServiceSummary,
    /// True if the daemon reports a problem with the service.
    pub(crate) needs_attention: bool,
}

impl Deref for Service {
    type Target = ServiceSummary;

    fn deref(&self) -> &ServiceSummary {
        &self.summary
    }
}

impl Service {
    pub(crate) fn counts(&self) -> ServiceStatus {
        self.service_status.unwrap_or_default()
    }

    pub(crate) fn update_state(&self) -> Option<&UpdateState> {
        self.update_status.as_ref().map(|status| &status.state)
    }

    pub(crate) fn is_updating(&self) -> bool {
        use UpdateState::{RollbackStarted, Updating};
        matches!(self.update_state(), Some(Updating | RollbackStarted))
    }

    /// Returns how many tasks should be running now. For a replicated job, the API reports the
    /// concurrency limit, even if fewer tasks remain.
    pub(crate) fn desired_tasks(&self) -> u64 {
        let counts = self.counts();
        let Some(job) = &self.spec.mode.replicated_job else {
            return counts.desired_tasks;
        };
        let total = job.total_completions.unwrap_or(counts.desired_tasks);
        let remaining = total.saturating_sub(counts.completed_tasks);
        counts.desired_tasks.min(remaining)
    }
}
