//! Defaults that `insertDefaults=true` fills in when a client reads a service.
//!
//! This matches the observed behavior of Docker Engine 20.10. The endpoint spec and health check
//! are left unchanged, and an existing restart or update policy gets only a default delay or
//! monitor period.

use waxseal_api_types::docker;

/// Time from the stop signal until the task is killed, in nanoseconds.
const STOP_GRACE_PERIOD: i64 = 10_000_000_000;
/// Delay before a restart, in nanoseconds.
const RESTART_DELAY: i64 = 5_000_000_000;
/// How long an updated task is monitored, in nanoseconds.
const UPDATE_MONITOR: i64 = 5_000_000_000;

pub(super) fn insert_defaults(spec: &mut docker::ServiceSpec) {
    let task = &mut spec.task_template;
    if let Some(container) = &mut task.container_spec {
        container.stop_grace_period.get_or_insert(STOP_GRACE_PERIOD);
        container.dns_config.get_or_insert_default();
    }
    task.resources.get_or_insert_default();
    task.restart_policy
        .get_or_insert_with(|| docker::RestartPolicy {
            condition: "any".to_owned(),
            delay: None,
            max_attempts: Some(0),
            window: None,
        })
        .delay
        .get_or_insert(RESTART_DELAY);
    task.placement.get_or_insert_default();
    for config in [&mut spec.update_config, &mut spec.rollback_config] {
        let config = config.get_or_insert_with(|| docker::UpdateConfig {
            parallelism: 1,
            delay: 0,
            failure_action: "pause".to_owned(),
            monitor: 0,
            max_failure_ratio: 0.0,
            order: "stop-first".to_owned(),
        });
        if config.monitor == 0 {
            config.monitor = UPDATE_MONITOR;
        }
    }
}
