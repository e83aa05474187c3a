//! Reads a service's rollout policy from its labels.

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
