//! Determines which nodes can run a task, and why the others can't.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    constraint::{Constraint, parse_constraints},
    engine_options::{EngineOption, may_return, required_option},
    load::Load,
    old_workers::is_too_old,
};
use crate::{
    counted,
    objects::{
        ContainerSpec, Mount, NativePolicy, Network, Node, NodeRole, Platform, PortConfig, Service,
        Task, TaskSpec, config_reference, mount,
        nodes::{
            PLUGIN_ENGINE, PLUGIN_ENGINE_OFFLINE, PLUGIN_HOST, PLUGIN_IDENTITY, PLUGIN_ISOLATED,
            PLUGIN_LIMITS, PLUGIN_NO_OVERLAY, PLUGIN_ROOTLESS, PLUGIN_TYPE, PLUGIN_VARIABLES,
            awaits_own_engine, has_plugin, is_member, plugins, takes_new_tasks,
        },
        tasks::is_host_image,
    },
    state::State,
};

/// Reasons why a node can't run a task, in the order in which they are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unfit {
    /// The node is not ready, not active, or not an accepted member.
    NotAvailable,
    /// The node's Docker Engine is stopped, or hasn't joined the gate.
    EngineOffline,
    /// The node's Docker Engine can't create overlay networks until it restarts.
    NoOverlay,
    /// The node runs only containers.
    NoNativeTasks,
    /// The node runs native tasks, but not as this user.
    NativeUser,
    /// The node would run the native task, but the cluster's limit doesn't allow it.
    NativeLimit,
    /// The native task needs another user or file owner, but the node's daemon isn't root.
    Rootless,
    /// The node runs only native tasks.
    NativeOnly,
    /// The node can't enforce resource limits on native tasks.
    NoLimits,
    /// The node is a stock engine, or a Waxseal node that can't deliver identities.
    NoIdentities,
    /// The node is a stock engine, or a Waxseal node that can't set variables from secrets.
    NoVariables,
    /// The node doesn't have enough free resources for the task's reservations.
    Resources,
    /// The node lacks a required log, network, or volume driver.
    Plugin,
    /// The node still has a removed network with the same name as one of the task's networks.
    FormerNetwork,
    Constraint,
    /// The node's architecture or operating system doesn't match the image.
    Platform,
    /// The node's Docker Engine wouldn't encrypt one of the task's networks.
    Cleartext,
    /// Only some engines would encrypt the task's networks, and the node's version is unknown.
    UnknownEngine,
    /// The node's Docker Engine would ignore one of the task's mount or security options.
    OldEngine,
    /// The node's daemon is from before the previous release.
    OldWorker,
    HostPort,
    /// The node already runs the maximum number of tasks for this service.
    MaxReplicas,
}

impl Unfit {
    /// Formats the reason, using swarmkit's message where there is one.
    pub(super) fn explain(self, nodes: usize) -> String {
        let nodes = counted(nodes, "node");
        let what = match self {
            Unfit::NotAvailable => return format!("{nodes} not available for new tasks"),
            Unfit::MaxReplicas => return "max replicas per node limit exceed".to_owned(),
            Unfit::EngineOffline => "Docker Engine not connected",
            Unfit::NoOverlay => "Docker Engine needs a restart to use overlay networks",
            Unfit::Cleartext => "Docker Engine too old to encrypt the network",
            Unfit::UnknownEngine => "Docker Engine not known to encrypt the network",
            Unfit::Rootless => "daemon must run as root for this user or file owner",
            Unfit::NoNativeTasks => "native tasks (image host) not supported",
            Unfit::NativeUser => "native tasks not allowed for this user",
            Unfit::NativeLimit => "native task not allowed by the cluster's --native-tasks limit",
            Unfit::NativeOnly => "only native tasks (image host) supported",
            Unfit::NoLimits => "resource limits for native tasks not supported",
            Unfit::NoIdentities => "identities not supported",
            Unfit::NoVariables => "secrets in environment variables not supported",
            Unfit::Resources => "insufficient resources",
            Unfit::Plugin => "missing plugin",
            Unfit::FormerNetwork => "removed network with the same name still in use",
            Unfit::Constraint => "scheduling constraints not satisfied",
            Unfit::Platform => "unsupported platform",
            Unfit::OldEngine => "Docker Engine too old",
            Unfit::OldWorker => "Waxseal daemon too old",
            Unfit::HostPort => "host-mode port already in use",
        };
        format!("{what} on {nodes}")
    }
}

/// A task's requirements, computed once for all tasks with the same spec.
pub(super) struct TaskRequirements<'a> {
    state: &'a State,
    task: &'a Task,
    spec: &'a TaskSpec,
    /// `None` if the constraints are malformed, in which case no node satisfies them.
    constraints: Option<Vec<Constraint>>,
    max_replicas: u64,
    networks: Vec<&'a Arc<Network>>,
    /// Nodes that still have a removed network with the same name or subnet as one of `networks`.
    nodes_in_former_networks: BTreeSet<&'a str>,
    /// True if the task needs a manager that runs containers, but the cluster has none.
    lacks_manager: bool,
    engine: EngineRequirements,
    /// The option that determines the oldest engine that can run the task.
    pub(super) option: Option<&'static EngineOption>,
    native_limit: NativePolicy,
}

impl<'a> TaskRequirements<'a> {
    /// Returns true if the task would run on the node, but couldn't reach other hosts from there.
    pub(super) fn is_isolated_on(&self, node: &Node) -> bool {
        self.engine.creates_overlays && has_plugin(node, PLUGIN_TYPE, PLUGIN_ISOLATED)
    }

    /// Returns `None` if the task has no spec.
    pub(super) fn from_task(task: &'a Task, state: &'a State) -> Option<TaskRequirements<'a>> {
        let spec = task.spec.as_ref()?;
        let constraints = &spec.placement().constraints;
        let asked = spec.networks.iter();
        let networks: Vec<_> = asked.filter_map(|of| state.network(&of.target)).collect();
        Some(TaskRequirements {
            engine: EngineRequirements::from_task(task, state),
            option: required_option(state, spec),
            native_limit: state.native_limit(),
            nodes_in_former_networks: state.nodes_with_predecessors(&networks),
            networks,
            state,
            task,
            spec,
            constraints: parse_constraints(constraints).ok(),
            max_replicas: spec.placement().max_replicas,
            lacks_manager: is_container(spec)
                && constraints
                    .iter()
                    .any(|text| text.replace(' ', "") == "node.role==manager")
                && !state
                    .nodes()
                    .filter(|node| node.role() == NodeRole::Manager)
                    .any(|node| has_plugin(node, PLUGIN_TYPE, PLUGIN_ENGINE)),
        })
    }

    /// Returns a suggested fix if the task can't be placed because a Docker Engine is missing.
    pub(super) fn engine_hint(&self, has_native_only: bool) -> Option<&'static str> {
        if self.lacks_manager {
            return Some(
                "none of the managers can run containers; run `waxseal engine attach` on a manager",
            );
        }
        has_native_only
            .then_some("to run containers on such a node, run `waxseal engine attach` on it")
    }

    /// Returns the reason why the node can't run the task, or `None` if it can.
    pub(super) fn unfit(&self, load: &Load<'_>) -> Option<Unfit> {
        if !takes_new_tasks(load.node) || !is_member(load.node) {
            return Some(Unfit::NotAvailable);
        }
        self.unfit_if_available(load)
    }

    /// Like [`TaskRequirements::unfit`], but assumes that the node is ready and active.
    pub(super) fn unfit_if_available(&self, load: &Load<'_>) -> Option<Unfit> {
        let node = load.node;
        if let Some(unfit) = self
            .engine
            .unfit(node)
            .or_else(|| unfit_for_image(self.spec, node, self.native_limit))
        {
            return Some(unfit);
        }
        if self.task.identity.is_some() && !has_plugin(node, PLUGIN_TYPE, PLUGIN_IDENTITY) {
            return Some(Unfit::NoIdentities);
        }
        if !self.task.variables.is_empty() && !has_plugin(node, PLUGIN_TYPE, PLUGIN_VARIABLES) {
            return Some(Unfit::NoVariables);
        }
        if !load.has_resources(self.spec.resources().reservations()) {
            return Some(Unfit::Resources);
        }
        if !self.has_plugins(node) {
            return Some(Unfit::Plugin);
        }
        // The engine would attach the task to the old network, because it has the same name.
        if self.nodes_in_former_networks.contains(node.id.as_str()) {
            return Some(Unfit::FormerNetwork);
        }
        if !self.allows(node) {
            return Some(Unfit::Constraint);
        }
        if !is_on_platform(self.spec, node) {
            return Some(Unfit::Platform);
        }
        if let Some(unfit) = self.engine.unfit_for_encryption(node) {
            return Some(unfit);
        }
        if self.option.is_some_and(|it| it.is_ignored_by(node)) && !may_return(self.task, node) {
            return Some(Unfit::OldEngine);
        }
        if is_too_old(self.state, self.task, node) {
            return Some(Unfit::OldWorker);
        }
        self.unfit_now(load)
    }

    /// Returns true if a node satisfies the task's constraints.
    pub(super) fn allows(&self, node: &Node) -> bool {
        (self.constraints.as_ref()).is_some_and(|all| all.iter().all(|it| it.matches(node)))
    }

    /// Like [`TaskRequirements::unfit`], but checks only what can change as other tasks are placed.
    pub(super) fn unfit_now(&self, load: &Load<'_>) -> Option<Unfit> {
        if !load.has_resources(self.spec.resources().reservations()) {
            return Some(Unfit::Resources);
        }
        if load.has_port_conflict(self.task) {
            return Some(Unfit::HostPort);
        }
        let here = load.tasks_of(&self.task.service_id);
        if self.max_replicas > 0 && u64::from(here) >= self.max_replicas {
            return Some(Unfit::MaxReplicas);
        }
        None
    }

    fn has_plugins(&self, node: &Node) -> bool {
        let own = self.spec.log_driver.as_ref();
        let log_driver = own.or(self.task.log_driver.as_ref());
        let log_driver = log_driver.map_or("", |driver| driver.name.as_str());
        // A node with an engine reports the engine's plugins, which native tasks can't use.
        if !is_container(self.spec) && !matches!(log_driver, "" | "none" | "json-file" | "local") {
            return false;
        }
        // Old engines do not list log drivers.
        let lists = |wanted: &str| plugins(node).any(|(kind, _)| kind == wanted);
        let logs = matches!(log_driver, "" | "none")
            || has_plugin(node, "Log", log_driver)
            || !lists("Log");
        let mut drivers = self
            .networks
            .iter()
            .filter_map(|of| of.driver_state.as_ref());
        if !drivers.all(|driver| has_plugin(node, "Network", &driver.name)) && lists("Network") {
            return false;
        }
        let mounts = &self.spec.container().mounts;
        logs && mounts
            .iter()
            .filter_map(volume_driver)
            .all(|driver| has_plugin(node, "Volume", driver))
    }
}

/// What a task needs from a node's Docker Engine. A node that lacks it keeps its running tasks.
pub(crate) struct EngineRequirements {
    is_container: bool,
    /// The ingress network doesn't count, because an engine creates it only once.
    creates_overlays: bool,
    /// True if only some engines can encrypt one of the task's networks.
    pub(crate) must_encrypt: bool,
}

impl EngineRequirements {
    pub(crate) fn from_task(task: &Task, state: &State) -> EngineRequirements {
        EngineRequirements::new(task.spec(), &task.endpoint().ports, state)
    }

    pub(crate) fn from_service(service: &Service, state: &State) -> EngineRequirements {
        EngineRequirements::new(service.spec().task(), &service.endpoint().ports, state)
    }

    fn new(spec: &TaskSpec, ports: &[PortConfig], state: &State) -> EngineRequirements {
        EngineRequirements {
            is_container: is_container(spec),
            creates_overlays: state.overlays(spec, &[]).next().is_some(),
            must_encrypt: is_container(spec)
                && (state.overlays(spec, ports)).any(|it| state.needs_recent_engine(it)),
        }
    }

    pub(crate) fn are_met_by(&self, node: &Node) -> bool {
        self.unfit(node).is_none() && self.unfit_for_encryption(node).is_none()
    }

    pub(super) fn unfit_for_encryption(&self, node: &Node) -> Option<Unfit> {
        match self.must_encrypt.then(|| node.encrypts_other_ports())? {
            Some(true) => None,
            Some(false) => Some(Unfit::Cleartext),
            None => Some(Unfit::UnknownEngine),
        }
    }

    fn unfit(&self, node: &Node) -> Option<Unfit> {
        let reports = |name| has_plugin(node, PLUGIN_TYPE, name);
        if !self.is_container {
            None
        } else if reports(PLUGIN_ENGINE_OFFLINE) || awaits_own_engine(node) {
            Some(Unfit::EngineOffline)
        } else {
            (self.creates_overlays && reports(PLUGIN_NO_OVERLAY)).then_some(Unfit::NoOverlay)
        }
    }
}

fn is_container(spec: &TaskSpec) -> bool {
    !is_host_image(&spec.container().image)
}

/// Returns true if a node's kind, policy, and platform allow it to run tasks with this spec.
pub(crate) fn is_capable(spec: &TaskSpec, node: &Node) -> bool {
    unfit_for_image(spec, node, NativePolicy::Any).is_none() && is_on_platform(spec, node)
}

/// Returns true if a node's policy for native tasks wouldn't let a task start there again.
pub fn breaks_native_policy(state: &State, task: &Task, node: &Node) -> bool {
    matches!(
        unfit_for_image(task.spec(), node, state.native_limit()),
        Some(Unfit::NoNativeTasks | Unfit::NativeUser | Unfit::NativeLimit)
    )
}

/// Native tasks need a Waxseal node whose policy allows them. Other tasks need an engine.
fn unfit_for_image(spec: &TaskSpec, node: &Node, limit: NativePolicy) -> Option<Unfit> {
    let is_native = has_plugin(node, PLUGIN_TYPE, PLUGIN_HOST);
    if is_container(spec) {
        let runs_images = !is_native || has_plugin(node, PLUGIN_TYPE, PLUGIN_ENGINE);
        return (!runs_images).then_some(Unfit::NativeOnly);
    }
    if !is_native {
        return Some(Unfit::NoNativeTasks);
    }
    let container = spec.container();
    let rejection = |policy| match policy {
        NativePolicy::Any => None,
        NativePolicy::NonRoot => is_root(&container.user).then_some(Unfit::NativeUser),
        NativePolicy::Off => Some(Unfit::NoNativeTasks),
    };
    if rejection(NativePolicy::for_node(node, limit)).is_some() {
        return rejection(NativePolicy::reported_by(node)).or(Some(Unfit::NativeLimit));
    }
    if needs_root(container) && has_plugin(node, PLUGIN_TYPE, PLUGIN_ROOTLESS) {
        return Some(Unfit::Rootless);
    }
    if has_limits(spec) && !has_plugin(node, PLUGIN_TYPE, PLUGIN_LIMITS) {
        return Some(Unfit::NoLimits);
    }
    None
}

/// Returns true if `user[:group]` is root. Other names can still map to UID 0 on the node, so the
/// node checks again.
fn is_root(user: &str) -> bool {
    let user = user.split_once(':').map_or(user, |(user, _)| user);
    matches!(user, "" | "root") || user.parse::<u64>() == Ok(0)
}

/// Returns true if a native task has a user or a file owner other than root. A daemon that isn't
/// root runs its tasks in a user namespace that has only that one user.
fn needs_root(container: &ContainerSpec) -> bool {
    let secrets = container.secrets.iter().filter_map(|it| it.file.as_ref());
    let configs = container.configs.iter().filter_map(|it| match &it.target {
        Some(config_reference::Target::File(file)) => Some(file),
        _ => None,
    });
    let owners = secrets.chain(configs).flat_map(|it| [&*it.uid, &*it.gid]);
    !container.user.split(':').chain(owners).all(is_root)
}

fn has_limits(spec: &TaskSpec) -> bool {
    let limits = spec.resources().limits();
    spec.container().pids_limit > 0 || limits.nano_cpus > 0 || limits.memory_bytes > 0
}

fn is_on_platform(spec: &TaskSpec, node: &Node) -> bool {
    let platforms = &spec.placement().platforms;
    if platforms.is_empty() {
        return true;
    }
    let actual = node.description().platform.as_ref();
    let suits = |wanted: &Platform, actual: &Platform| {
        let (wanted_arch, arch) = (&wanted.architecture, &actual.architecture);
        (wanted_arch.is_empty() || architecture(wanted_arch) == architecture(arch))
            && (wanted.os.is_empty() || wanted.os.eq_ignore_ascii_case(&actual.os))
    };
    actual.is_some_and(|actual| platforms.iter().any(|wanted| suits(wanted, actual)))
}

/// Normalizes the two most common architectures, which kernels and images name differently.
fn architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn volume_driver(mount: &Mount) -> Option<&str> {
    let options = mount.volume_options.as_ref()?;
    let driver = options.driver_config.as_ref()?;
    (mount.r#type == mount::Type::Volume as i32 && !driver.name.is_empty())
        .then_some(driver.name.as_str())
}
