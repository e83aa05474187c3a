//! The settings that confinement overrides instead of rejecting.
//!
//! Overriding is idempotent and depends only on the spec and the grants, so deploying the same file
//! again produces the same spec and doesn't restart tasks.

use super::{GrantKind, Rules, grants::capability};
use crate::{
    State,
    objects::{Confinement, ContainerSpec, ServiceSpec, TaskSpec},
};

/// The capability that every confined service drops, as the Docker CLI spells it.
pub(super) const NET_RAW: &str = "CAP_NET_RAW";
/// The maximums that a task gets as its limits, in the order of [`limits_of`].
pub(super) const LIMITS: [GrantKind; 3] =
    [GrantKind::MaxCpus, GrantKind::MaxMemory, GrantKind::MaxPids];

impl State {
    /// Returns a warning if confinement drops a hostname or an alias that the user chose. The alias
    /// that `docker stack deploy` always adds doesn't cause a warning.
    pub fn dropped_names_warning(&self, spec: &ServiceSpec) -> Option<String> {
        let (new, old) = (self.rules().overridden_service(spec)?, spec.task.as_ref()?);
        let (_, short_name) = spec.annotations().name.split_once('_')?;
        let loses_alias = old.networks.iter().zip(&new.networks).any(|(old, new)| {
            new.aliases.is_empty() && old.aliases.iter().any(|alias| alias != short_name)
        });
        let loses_hostname = old.container.as_ref()?.hostname != new.container?.hostname;
        (loses_alias || loses_hostname).then(|| {
            "this service is confined and uses a shared network, so its hostname and its aliases \
             on that network were dropped; use the service's full name to reach it"
                .to_owned()
        })
    }
}

impl Rules<'_> {
    pub(super) fn overridden_service(self, spec: &ServiceSpec) -> Option<TaskSpec> {
        self.overridden(&spec.annotations().name, spec.task.as_ref()?)
    }

    /// Returns a service's task spec with the overrides, or `None` if they change nothing.
    pub(super) fn overridden(self, service: &str, spec: &TaskSpec) -> Option<TaskSpec> {
        let stack = self.owner(service)?;
        let mut new = spec.clone();
        self.isolate(stack, &mut new);
        for constraint in stack.values(GrantKind::Constraint) {
            let constraints = &mut new.placement.get_or_insert_default().constraints;
            if !constraints.iter().any(|other| other == constraint) {
                constraints.push(constraint.to_owned());
            }
        }
        fill_in_limits(stack, &mut new);
        (new != *spec).then_some(new)
    }

    /// Keeps a task from answering for other containers' names or addresses.
    fn isolate(self, stack: &Confinement, spec: &mut TaskSpec) {
        let mut has_shared_names = false;
        for network in &mut spec.networks {
            if self.is_shared(stack, &network.target) {
                network.aliases.clear();
                has_shared_names = true;
            }
        }
        let Some(container) = &mut spec.container else {
            return;
        };
        if has_shared_names {
            container.hostname.clear();
        }
        // Even a task on its own overlay network shares the gateway bridge with other stacks.
        if !drops_raw_sockets(container) {
            container.capability_drop.push(NET_RAW.to_owned());
        }
    }
}

pub(super) fn drops_raw_sockets(container: &ContainerSpec) -> bool {
    let drops = |name: &String| name.eq_ignore_ascii_case("ALL") || capability(name) == "NET_RAW";
    container.capability_drop.iter().any(drops)
}

/// Gives a task the stack's maximum for each resource that it doesn't limit.
fn fill_in_limits(stack: &Confinement, spec: &mut TaskSpec) {
    let maximums = LIMITS.map(|kind| stack.limit(kind).and_then(|it| i64::try_from(it).ok()));
    if maximums == [None; 3] {
        return;
    }
    for (value, maximum) in limits_mut(spec).into_iter().flatten().zip(maximums) {
        if let Some(maximum) = maximum.filter(|_| *value <= 0) {
            *value = maximum;
        }
    }
}

/// Returns a task's CPU, memory, and process limits. A value of 0 or less means no limit.
pub(crate) fn limits_of(spec: &TaskSpec) -> [i64; 3] {
    let (limits, pids) = (spec.resources().limits(), spec.container().pids_limit);
    [limits.nano_cpus, limits.memory_bytes, pids]
}

pub(super) fn limits_mut(spec: &mut TaskSpec) -> Option<[&mut i64; 3]> {
    let pids = &mut spec.container.as_mut()?.pids_limit;
    let resources = spec.resources.get_or_insert_default();
    let limits = resources.limits.get_or_insert_default();
    Some([&mut limits.nano_cpus, &mut limits.memory_bytes, pids])
}
