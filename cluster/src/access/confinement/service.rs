//! The rules for services and their tasks, except for the container and the networks.

use super::{Check, GrantKind};
use crate::{
    objects::{
        Confinement, DiscreteGenericResource, Driver, Endpoint, EndpointSpec, GlobalJob,
        GlobalService, NamedGenericResource, PortConfig, ReplicatedJob, ReplicatedService,
        ResourceRequirements, Resources, ServiceSpec, Task, TaskSpec, generic_resource::Resource,
        names::service_name, port_config::PublishMode, service_spec::Mode,
    },
    state::address_book::ports::DYNAMIC_PORTS,
};

/// Log drivers that write only to the container's own files. An empty name means the default.
const PLAIN_LOG_DRIVERS: [&str; 4] = ["", "local", "json-file", "none"];
/// Log options that don't name a file or an address in any driver, and can have any value.
const PLAIN_LOG_OPTIONS: [&str; 7] = [
    "compress",
    "env",
    "env-regex",
    "labels",
    "labels-regex",
    "max-size",
    "mode",
];
/// A tag is repeated in every log line.
const MAX_LOG_TAG_BYTES: usize = 256;
/// The engine renames every file each time that it rotates a log.
const MAX_LOG_FILES: u32 = 1000;
/// The engine's default is 1 MiB.
const MAX_LOG_BUFFER_BYTES: u64 = 64 << 20;

impl Check<'_> {
    pub(super) fn service(&mut self, spec: &ServiceSpec) {
        let ServiceSpec {
            annotations,
            task,
            mode,
            endpoint,
            update: _,
            rollback: _,
            // The networks are stored in `task`, wherever the client put them.
            networks_beside_task: _,
            // Tasks get only the effective spec.
            request: _,
        } = spec;
        let ports = ports_of(endpoint.as_ref());
        self.annotations(annotations.as_ref());
        if let Some(task) = task {
            self.task_spec(task, ports);
        }
        let Some(stack) = self.stack else { return };
        let replicas = match *mode {
            Some(Mode::Replicated(ReplicatedService { replicas })) => replicas,
            Some(Mode::ReplicatedJob(ReplicatedJob {
                max_concurrent,
                total_completions,
            })) => match max_concurrent {
                0 => total_completions,
                _ => max_concurrent,
            },
            Some(Mode::Global(GlobalService {}) | Mode::GlobalJob(GlobalJob {})) | None => 0,
        };
        self.limit(stack, GrantKind::MaxReplicas, "Mode", replicas);
        self.dynamic_ports(stack, ports);
    }

    pub(super) fn task(&mut self, task: &Task) {
        let endpoint = task.endpoint.as_ref();
        self.annotations(task.service_annotations.as_ref());
        if let Some(spec) = &task.spec {
            self.task_spec(spec, ports_of(endpoint.and_then(|it| it.spec.as_ref())));
        }
        self.allocated_ports(endpoint);
    }

    /// A service keeps its port even if its spec stops naming the port, so the spec alone doesn't
    /// show every port that needs a grant.
    pub(super) fn allocated_ports(&mut self, endpoint: Option<&Endpoint>) {
        let Some(stack) = self.stack else { return };
        for port in endpoint.iter().flat_map(|endpoint| &endpoint.ports) {
            if !DYNAMIC_PORTS.contains(&port.published_port) {
                self.port(stack, port);
            }
        }
    }

    fn task_spec(&mut self, spec: &TaskSpec, ports: &[PortConfig]) {
        let TaskSpec {
            container,
            resources,
            log_driver,
            networks,
            attachment,
            // A node must satisfy all constraints, so a service can't undo its stack's constraints.
            placement: _,
            restart: _,
            force_update: _,
        } = spec;
        for network in networks {
            self.attachment(network);
        }
        if let Some(container) = container {
            self.namespace_label("ContainerSpec.Labels", &container.labels);
            self.references(container);
        }
        let Some(stack) = self.stack else { return };
        if let Some(container) = container {
            self.container(stack, container);
        }
        if attachment.is_some() {
            self.forbid("NetworkAttachmentSpec: only container services are allowed");
        }
        if networks.is_empty() && !uses_ingress(ports) {
            self.default_bridge(stack);
        }
        for port in ports {
            self.port(stack, port);
        }
        if let Some(driver) = log_driver {
            self.log_driver(stack, driver);
        }
        if let Some(resources) = resources {
            self.resources(stack, resources);
        }
    }

    fn port(&mut self, stack: &Confinement, port: &PortConfig) {
        let protocol = port.protocol().as_str_name().to_ascii_lowercase();
        let PortConfig {
            published_port,
            protocol: _,
            publish_mode: _,
            target_port: _,
            name: _,
        } = port;
        if *published_port != 0 && !stack.allows_port(*published_port, &protocol) {
            let port = format!("{published_port}/{protocol}");
            self.require(stack, GrantKind::Port, "EndpointSpec.Ports", &port);
        }
    }

    fn dynamic_ports(&mut self, stack: &Confinement, ports: &[PortConfig]) {
        let count = |ports: &[PortConfig]| {
            ports.iter().filter(|port| port.published_port == 0).count() as u64
        };
        if count(ports) == 0 {
            return;
        }
        let state = self.rules.state;
        let others: u64 = state
            .service_names
            .in_stack(&stack.stack)
            .filter(|service| service_name(service) != self.name)
            .filter_map(|service| service.spec.as_ref())
            .map(|spec| count(ports_of(spec.endpoint.as_ref())))
            .sum();
        let (field, total) = ("number of dynamic ports", others + count(ports));
        self.limit(stack, GrantKind::MaxDynamicPorts, field, total);
    }

    fn log_driver(&mut self, stack: &Confinement, Driver { name, options }: &Driver) {
        let is_plain = |(option, value): (&String, &String)| is_plain_log_option(option, value);
        if !PLAIN_LOG_DRIVERS.contains(&name.as_str()) {
            self.require(stack, GrantKind::LogDriver, "LogDriver.Name", name);
        } else if !options.iter().all(is_plain) && !stack.has(GrantKind::LogDriver, name) {
            let problem = "LogDriver.Options: only simple tags and moderate settings for rotation and \
                           buffering are allowed unless the driver is named and granted";
            self.suggest(stack, (GrantKind::LogDriver, name), problem.to_owned());
        }
    }

    fn resources(&mut self, stack: &Confinement, resources: &ResourceRequirements) {
        let ResourceRequirements {
            limits,
            reservations,
            swap_bytes,
            memory_swappiness: _,
        } = resources;
        let amount = |value: i64| u64::try_from(value).unwrap_or_default();
        for (part, resources) in [("Limits", limits), ("Reservations", reservations)] {
            let Some(Resources {
                nano_cpus,
                memory_bytes,
                generic,
            }) = resources
            else {
                continue;
            };
            let field = format!("Resources.{part}.NanoCPUs");
            self.limit(stack, GrantKind::MaxCpus, &field, amount(*nano_cpus));
            let field = format!("Resources.{part}.MemoryBytes");
            self.limit(stack, GrantKind::MaxMemory, &field, amount(*memory_bytes));
            let field = format!("Resources.{part}.GenericResources");
            for resource in generic.iter().filter_map(|it| it.resource.as_ref()) {
                let (Resource::NamedResourceSpec(NamedGenericResource { kind, value: _ })
                | Resource::DiscreteResourceSpec(DiscreteGenericResource { kind, value: _ })) =
                    resource;
                self.require(stack, GrantKind::GenericResource, &field, kind);
            }
        }
        let swap = swap_bytes.unwrap_or_default();
        if swap < 0 && stack.limit(GrantKind::MaxMemory).is_some() {
            self.forbid("Resources.SwapBytes: unlimited swap would bypass the memory limit");
        }
        let field = "Resources.SwapBytes";
        self.limit(stack, GrantKind::MaxMemory, field, amount(swap));
    }
}

/// The engine spends its own memory and time on log options, outside the task's limits.
fn is_plain_log_option(option: &str, value: &str) -> bool {
    match option {
        // The engine runs a tag as a Go template, so allow only fields such as `{{.Name}}`.
        "tag" => {
            let is_field = |rest: &str| {
                let field = rest
                    .split_once("}}")
                    .and_then(|(it, _)| it.trim().strip_prefix('.'));
                field.is_some_and(|name| name.bytes().all(|byte| byte.is_ascii_alphabetic()))
            };
            value.len() <= MAX_LOG_TAG_BYTES && value.split("{{").skip(1).all(is_field)
        }
        "max-file" => value
            .parse::<u32>()
            .is_ok_and(|count| count <= MAX_LOG_FILES),
        "max-buffer-size" => {
            let value = value.to_ascii_lowercase();
            let value = value.trim_end_matches(['i', 'b']);
            let units = [("k", 1 << 10), ("m", 1 << 20), ("", 1)];
            units.into_iter().any(|(unit, bytes)| {
                let count = value
                    .strip_suffix(unit)
                    .and_then(|amount| amount.parse::<u64>().ok());
                count.is_some_and(|count| count <= MAX_LOG_BUFFER_BYTES / bytes)
            })
        }
        _ => PLAIN_LOG_OPTIONS.contains(&option),
    }
}

pub(super) fn ports_of(endpoint: Option<&EndpointSpec>) -> &[PortConfig] {
    endpoint.map_or(&[], |EndpointSpec { ports, mode: _ }| ports)
}

/// Returns true if tasks with these ports join the ingress network, which all stacks share.
fn uses_ingress(ports: &[PortConfig]) -> bool {
    ports.iter().any(is_ingress)
}

fn is_ingress(port: &PortConfig) -> bool {
    port.publish_mode() == PublishMode::Ingress
}
