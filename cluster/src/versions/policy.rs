//! Reads a service's rollout policy from its labels.

use std::time::Duration;

use waxseal_secrets::{FollowingError, RolloutPolicy};

use crate::objects::{Service, ServiceSpec};

pub(crate) fn parse_labels(spec: &ServiceSpec) -> Result<RolloutPolicy, FollowingError> {
    let labels = spec.annotations().labels.iter();
    RolloutPolicy::of_labels(labels.map(|(key, value)| (key.as_str(), value.as_str())))
}

/// Invalid labels are rejected when they are set, but older services may have them.
pub(crate) fn policy_of(service: &Service) -> RolloutPolicy {
    parse_labels(service.spec()).unwrap_or_default()
}

/// Returns true if a service has the label for a rule, such as `monitor`.
pub(crate) fn has_label(service: &Service, rule: &str) -> bool {
    let mut labels = service.spec().annotations().labels.keys();
    labels.any(|label| label.strip_prefix("waxseal.secrets.") == Some(rule))
}

/// Returns the minimum monitoring period that a service's update settings give a task. `is_new` is
/// true if the task starts with its version.
pub(crate) fn update_monitor(service: &Service, is_new: bool) -> Duration {
    let monitor = service.spec().update.as_ref().and_then(|it| it.monitor);
    let monitor = monitor.filter(|_| is_new && !has_label(service, "monitor"));
    monitor
        .and_then(|it| it.try_into().ok())
        .unwrap_or_default()
}
