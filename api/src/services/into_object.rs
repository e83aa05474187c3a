//! Converts a service spec from JSON to its stored form.
//!
//! An unknown value is always an error and never falls back to the default, so that a client is not
//! misled into thinking that its request was honored.

use waxseal_api_types::docker;
use waxseal_cluster::{
    objects::{
        Annotations, DiscreteGenericResource, EndpointSpec, GenericResource, GlobalJob,
        GlobalService, NamedGenericResource, NetworkAttachmentConfig, Placement,
        PlacementPreference, Platform, PortConfig, ReplicatedJob, ReplicatedService,
        ResourceRequirements, Resources, RestartPolicy, ServiceSpec, SpreadOver, TaskSpec,
        UpdateConfig, endpoint_spec, generic_resource, port_config, restart_policy, service_spec,
        update_config,
    },
    plan::parse_constraints,
};

use super::{container_into_object, native, refuse::reject_unsupported};
use crate::{
    http::error::{ApiError, Code},
    json::{
        common::{driver_object, duration, duration_unless_zero},
        enums::JsonName,
    },
};

/// The default number of replicas for a replicated service.
const DEFAULT_REPLICAS: u64 = 1;

/// Validates and converts `spec`.
///
/// # Errors
/// Returns 400 with Docker Engine's message for unknown values and conflicting fields, or 501 with
/// a list of any unsupported options.
pub(crate) fn service_spec(spec: docker::ServiceSpec) -> Result<ServiceSpec, ApiError> {
    check_runtime(&spec.task_template)?;
    check_mode(&spec.mode)?;
    reject_unsupported(&spec)?;
    native::check_command(&spec.task_template)?;
    check_constraints(&spec.task_template)?;
    let mut task = task_spec(spec.task_template)?;
    let networks_beside_task = task.networks.is_empty() && !spec.networks.is_empty();
    if networks_beside_task {
        task.networks = attachments(spec.networks);
    }
    Ok(ServiceSpec {
        annotations: Some(Annotations {
            name: spec.name,
            labels: spec.labels,
        }),
        task: Some(task.into()),
        mode: Some(mode(spec.mode)),
        update: spec.update_config.map(update_config).transpose()?,
        rollback: spec.rollback_config.map(update_config).transpose()?,
        endpoint: spec.endpoint_spec.map(endpoint).transpose()?,
        networks_beside_task,
        request: None,
    })
}

/// Checks that the service has a container spec, since other runtimes are not supported.
fn check_runtime(task: &docker::TaskSpec) -> Result<(), ApiError> {
    match task.runtime.as_str() {
        "" | "container" if task.container_spec.is_some() => Ok(()),
        "" | "container" => Err(ApiError::bad_request("mismatched Runtime and *Spec fields")),
        "plugin" => Err(ApiError::not_implemented(
            "plugin services (TaskTemplate.Runtime \"plugin\") are not supported; install the \
             plugin on each engine with docker plugin install",
        )),
        _ => Err(ApiError::bad_request("unsupported runtime")),
    }
}

/// Checks placement constraints. As in Docker Engine, a parse error has the code `Unknown`.
fn check_constraints(task: &docker::TaskSpec) -> Result<(), ApiError> {
    let placement = task.placement.as_ref();
    let constraints = placement.map_or(&[][..], |placement| &placement.constraints);
    match parse_constraints(constraints) {
        Ok(_) => Ok(()),
        Err(error) => Err(ApiError::rpc(Code::Unknown, error)),
    }
}

fn check_mode(mode: &docker::ServiceMode) -> Result<(), ApiError> {
    let set = [
        mode.replicated.is_some(),
        mode.global.is_some(),
        mode.replicated_job.is_some(),
        mode.global_job.is_some(),
    ];
    if set.into_iter().filter(|set| *set).count() > 1 {
        return Err(ApiError::bad_request("must specify only one service mode"));
    }
    Ok(())
}

/// Converts the mode. `check_mode` has already verified that at most one is set.
fn mode(mode: docker::ServiceMode) -> service_spec::Mode {
    use service_spec::Mode;
    if mode.global.is_some() {
        return Mode::Global(GlobalService {});
    }
    if mode.global_job.is_some() {
        return Mode::GlobalJob(GlobalJob {});
    }
    if let Some(job) = mode.replicated_job {
        return Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent: job.max_concurrent.unwrap_or(DEFAULT_REPLICAS),
            total_completions: job
                .total_completions
                .or(job.max_concurrent)
                .unwrap_or(DEFAULT_REPLICAS),
        });
    }
    let replicas = mode.replicated.and_then(|replicated| replicated.replicas);
    Mode::Replicated(ReplicatedService {
        replicas: replicas.unwrap_or(DEFAULT_REPLICAS),
    })
}

fn task_spec(task: docker::TaskSpec) -> Result<TaskSpec, ApiError> {
    let mut container = container_into_object::container_spec(
        // `check_runtime` has already verified that the container spec is set.
        *task.container_spec.unwrap_or_default(),
    )?;
    let pids = task
        .resources
        .as_ref()
        .and_then(|resources| resources.limits.as_ref())
        .map_or(0, |limits| limits.pids);
    container.pids_limit = pids;
    Ok(TaskSpec {
        container: Some(container),
        resources: task.resources.map(resources).transpose()?,
        restart: task.restart_policy.map(restart_policy).transpose()?,
        placement: task.placement.map(placement),
        log_driver: task.log_driver.map(driver_object),
        networks: attachments(task.networks),
        attachment: None,
        force_update: task.force_update,
    })
}

/// Parses the name of an enum value, ignoring case.
pub(super) fn parse_enum<T: JsonName>(what: &str, name: &str) -> Result<T, ApiError> {
    T::from_json_name(&name.to_ascii_lowercase()).ok_or_else(|| invalid(what, name))
}

/// Returns a 400 error in Docker Engine's format, `invalid <what>: "<value>"`.
fn invalid(what: &str, value: &str) -> ApiError {
    ApiError::bad_request(format!("invalid {what}: \"{value}\""))
}

fn resources(requirements: docker::ResourceRequirements) -> Result<ResourceRequirements, ApiError> {
    Ok(ResourceRequirements {
        limits: requirements.limits.map(|limits| Resources {
            nano_cpus: limits.nano_cpus,
            memory_bytes: limits.memory_bytes,
            generic: Vec::new(),
        }),
        reservations: requirements
            .reservations
            .map(|reservations| -> Result<Resources, ApiError> {
                Ok(Resources {
                    nano_cpus: reservations.nano_cpus,
                    memory_bytes: reservations.memory_bytes,
                    generic: reservations
                        .generic_resources
                        .into_iter()
                        .map(generic)
                        .collect::<Result<_, _>>()?,
                })
            })
            .transpose()?,
        swap_bytes: requirements.swap_bytes,
        memory_swappiness: requirements.memory_swappiness,
    })
}

fn generic(resource: docker::GenericResource) -> Result<GenericResource, ApiError> {
    use generic_resource::Resource;
    let resource = match (
        resource.named_resource_spec,
        resource.discrete_resource_spec,
    ) {
        (Some(named), None) => Resource::NamedResourceSpec(NamedGenericResource {
            kind: named.kind,
            value: named.value,
        }),
        (None, Some(discrete)) => Resource::DiscreteResourceSpec(DiscreteGenericResource {
            kind: discrete.kind,
            value: discrete.value,
        }),
        _ => {
            return Err(ApiError::bad_request(
                "invalid generic resource: either NamedResourceSpec or DiscreteResourceSpec \
                 should be set",
            ));
        }
    };
    Ok(GenericResource {
        resource: Some(resource),
    })
}

fn restart_policy(policy: docker::RestartPolicy) -> Result<RestartPolicy, ApiError> {
    use restart_policy::Condition;
    let condition = Condition::from_json_name(&policy.condition)
        .ok_or_else(|| invalid("RestartCondition", &policy.condition))?;
    Ok(RestartPolicy {
        condition: condition.into(),
        delay: policy.delay.map(duration),
        max_attempts: policy.max_attempts.unwrap_or_default(),
        window: policy.window.map(duration),
    })
}

fn placement(placement: docker::Placement) -> Placement {
    Placement {
        constraints: placement.constraints,
        // A preference without a strategy has no effect.
        preferences: placement
            .preferences
            .into_iter()
            .filter_map(|preference| preference.spread)
            .map(|spread| PlacementPreference {
                spread: Some(SpreadOver {
                    spread_descriptor: spread.spread_descriptor,
                }),
            })
            .collect(),
        platforms: placement
            .platforms
            .into_iter()
            .map(|platform| Platform {
                architecture: platform.architecture,
                os: platform.os,
            })
            .collect(),
        max_replicas: placement.max_replicas,
    }
}

/// Keeps targets as the client wrote them. `docker::networks::resolve` converts them to IDs.
pub(super) fn attachments(
    networks: Vec<docker::NetworkAttachmentConfig>,
) -> Vec<NetworkAttachmentConfig> {
    let networks = networks.into_iter().map(|network| NetworkAttachmentConfig {
        target: network.target,
        aliases: network.aliases,
        addresses: Vec::new(),
        driver_attachment_opts: network.driver_opts,
    });
    networks.collect()
}

fn update_config(config: docker::UpdateConfig) -> Result<UpdateConfig, ApiError> {
    use update_config::{FailureAction, Order};
    let unrecognized =
        |what, name| ApiError::bad_request(format!("unrecognized update {what} {name}"));
    let failure_action = FailureAction::from_json_name(&config.failure_action)
        .ok_or_else(|| unrecognized("failure action", &config.failure_action))?;
    let order =
        Order::from_json_name(&config.order).ok_or_else(|| unrecognized("order", &config.order))?;
    Ok(UpdateConfig {
        parallelism: config.parallelism,
        delay: duration_unless_zero(config.delay),
        failure_action: failure_action.into(),
        monitor: duration_unless_zero(config.monitor),
        max_failure_ratio: config.max_failure_ratio,
        order: order.into(),
    })
}

fn endpoint(endpoint: docker::EndpointSpec) -> Result<EndpointSpec, ApiError> {
    use endpoint_spec::ResolutionMode;
    let mode: ResolutionMode = parse_enum("resolution mode", &endpoint.mode)?;
    Ok(EndpointSpec {
        mode: mode.into(),
        ports: endpoint
            .ports
            .into_iter()
            .map(port)
            .collect::<Result<_, _>>()?,
    })
}

fn port(port: docker::PortConfig) -> Result<PortConfig, ApiError> {
    use port_config::{Protocol, PublishMode};
    let protocol: Protocol = parse_enum("port protocol", &port.protocol)?;
    let publish_mode: PublishMode = parse_enum("port publish mode", &port.publish_mode)?;
    Ok(PortConfig {
        name: port.name,
        protocol: protocol.into(),
        target_port: port.target_port,
        published_port: port.published_port,
        publish_mode: publish_mode.into(),
    })
}
