//! Converts a stored service spec to JSON.
//!
//! A client reads back the spec that it sent, plus the defaults that Docker Engine fills in at
//! creation. Registry credentials are never included.

use waxseal_api_types::docker;
use waxseal_cluster::objects::{
    EndpointSpec, GenericResource, NetworkAttachmentConfig, Placement, PortConfig,
    ResourceRequirements, RestartPolicy, ServiceSpec, TaskSpec, UpdateConfig, generic_resource,
    service_spec,
};

use super::container_from_object;
use crate::json::{
    common::{driver_json, nanos},
    enums::JsonName,
};

pub(crate) fn service_spec(spec: &ServiceSpec) -> docker::ServiceSpec {
    let mut task_template = spec.task.as_deref().map(task_spec).unwrap_or_default();
    "container".clone_into(&mut task_template.runtime);
    docker::ServiceSpec {
        name: spec.annotations().name.clone(),
        labels: spec.annotations().labels.clone(),
        task_template,
        mode: mode(spec.mode.as_ref()),
        update_config: spec.update.as_ref().map(update_config),
        rollback_config: spec.rollback.as_ref().map(update_config),
        networks: Vec::new(),
        endpoint_spec: spec.endpoint.as_ref().map(endpoint_spec),
    }
}

/// Converts a task spec to JSON. Unlike a service's task template, the result has no `Runtime`.
///
/// The container spec is always set, because the CLI dereferences it.
pub(crate) fn task_spec(task: &TaskSpec) -> docker::TaskSpec {
    let container = task.container();
    docker::TaskSpec {
        resources: resources(task.resources.as_ref(), container.pids_limit),
        container_spec: Some(Box::new(container_from_object::container_spec(container))),
        plugin_spec: None,
        network_attachment_spec: None,
        restart_policy: task.restart.as_ref().map(restart_policy),
        placement: task.placement.as_ref().map(placement),
        networks: task.networks.iter().map(attachment).collect(),
        log_driver: task.log_driver.as_ref().map(driver_json),
        force_update: task.force_update,
        runtime: String::new(),
    }
}

fn mode(mode: Option<&service_spec::Mode>) -> docker::ServiceMode {
    use service_spec::Mode;
    let mut json = docker::ServiceMode::default();
    match mode {
        Some(Mode::Replicated(replicated)) => {
            json.replicated = Some(docker::ReplicatedService {
                replicas: Some(replicated.replicas),
            });
        }
        Some(Mode::Global(_)) => json.global = Some(docker::GlobalService {}),
        Some(Mode::ReplicatedJob(job)) => {
            json.replicated_job = Some(docker::ReplicatedJob {
                max_concurrent: Some(job.max_concurrent),
                total_completions: Some(job.total_completions),
            });
        }
        Some(Mode::GlobalJob(_)) => json.global_job = Some(docker::GlobalService {}),
        None => {}
    }
    json
}

/// Converts resources. `pids` is passed separately because it is stored in the container spec.
fn resources(
    requirements: Option<&ResourceRequirements>,
    pids: i64,
) -> Option<docker::ResourceRequirements> {
    let mut json = requirements.map(|requirements| docker::ResourceRequirements {
        limits: requirements.limits.as_ref().map(|limits| docker::Limit {
            nano_cpus: limits.nano_cpus,
            memory_bytes: limits.memory_bytes,
            pids: 0,
        }),
        reservations: requirements
            .reservations
            .as_ref()
            .map(|reservations| docker::Resources {
                nano_cpus: reservations.nano_cpus,
                memory_bytes: reservations.memory_bytes,
                generic_resources: reservations.generic.iter().map(generic).collect(),
            }),
        swap_bytes: requirements.swap_bytes,
        memory_swappiness: requirements.memory_swappiness,
    });
    if pids != 0 {
        json.get_or_insert_default()
            .limits
            .get_or_insert_default()
            .pids = pids;
    }
    json
}

/// Converts a generic resource that is reserved by a service or assigned to a task.
pub(crate) fn generic(resource: &GenericResource) -> docker::GenericResource {
    use generic_resource::Resource;
    match &resource.resource {
        Some(Resource::NamedResourceSpec(named)) => docker::GenericResource {
            named_resource_spec: Some(docker::NamedGenericResource {
                kind: named.kind.clone(),
                value: named.value.clone(),
            }),
            discrete_resource_spec: None,
        },
        Some(Resource::DiscreteResourceSpec(discrete)) => docker::GenericResource {
            named_resource_spec: None,
            discrete_resource_spec: Some(docker::DiscreteGenericResource {
                kind: discrete.kind.clone(),
                value: discrete.value,
            }),
        },
        None => docker::GenericResource::default(),
    }
}

fn restart_policy(policy: &RestartPolicy) -> docker::RestartPolicy {
    docker::RestartPolicy {
        condition: policy.condition().json_name().to_owned(),
        delay: policy.delay.as_ref().map(|length| nanos(Some(length))),
        max_attempts: Some(policy.max_attempts),
        window: policy.window.as_ref().map(|length| nanos(Some(length))),
    }
}

fn placement(placement: &Placement) -> docker::Placement {
    docker::Placement {
        constraints: placement.constraints.clone(),
        preferences: placement
            .preferences
            .iter()
            .map(|preference| docker::PlacementPreference {
                spread: preference.spread.as_ref().map(|spread| docker::SpreadOver {
                    spread_descriptor: spread.spread_descriptor.clone(),
                }),
            })
            .collect(),
        max_replicas: placement.max_replicas,
        platforms: placement
            .platforms
            .iter()
            .map(|platform| docker::Platform {
                architecture: platform.architecture.clone(),
                os: platform.os.clone(),
            })
            .collect(),
    }
}

fn attachment(network: &NetworkAttachmentConfig) -> docker::NetworkAttachmentConfig {
    docker::NetworkAttachmentConfig {
        target: network.target.clone(),
        aliases: network.aliases.clone(),
        driver_opts: network.driver_attachment_opts.clone(),
    }
}

fn update_config(config: &UpdateConfig) -> docker::UpdateConfig {
    docker::UpdateConfig {
        parallelism: config.parallelism,
        delay: nanos(config.delay.as_ref()),
        failure_action: config.failure_action().json_name().to_owned(),
        monitor: nanos(config.monitor.as_ref()),
        max_failure_ratio: config.max_failure_ratio,
        order: config.order().json_name().to_owned(),
    }
}

pub(super) fn endpoint_spec(endpoint: &EndpointSpec) -> docker::EndpointSpec {
    docker::EndpointSpec {
        mode: endpoint.mode().json_name().to_owned(),
        ports: endpoint.ports.iter().map(port).collect(),
    }
}

pub(crate) fn port(port: &PortConfig) -> docker::PortConfig {
    docker::PortConfig {
        name: port.name.clone(),
        protocol: port.protocol().json_name().to_owned(),
        target_port: port.target_port,
        published_port: port.published_port,
        publish_mode: port.publish_mode().json_name().to_owned(),
    }
}
