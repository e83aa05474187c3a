//! Keeps what a client asked for apart from what confinement overrides.
//!
//! A stored spec's task is the effective one, which nodes run and `docker service inspect` shows.
//! Its [`SpecRequest`] is the input that the effective task is derived from when the rules change.
//!
//! A client sends either a complete request or an edited copy of the effective spec. Their settings
//! can be identical, so only [`EFFECTIVE_LABEL`] tells them apart.

use std::collections::BTreeSet;

use super::{
    GrantKind, Rules,
    overrides::{LIMITS, NET_RAW, drops_raw_sockets, limits_mut, limits_of},
};
use crate::{
    State,
    objects::{
        Confinement, ContainerSpec, Placement, ServiceSpec, SpecRequest, Task, TaskSpec,
        names::name_of,
    },
};

/// Marks an effective spec in responses, and names its stack. It is never stored. `docker service
/// update` and `docker service scale` send it back, but `docker stack deploy` doesn't.
pub const EFFECTIVE_LABEL: &str = "waxseal.effective-spec";

impl State {
    /// Returns a stored spec with [`EFFECTIVE_LABEL`], or `None` if it is unrestricted.
    pub fn labeled_spec(&self, spec: &ServiceSpec) -> Option<ServiceSpec> {
        let stack = self
            .confining_stack(spec)
            .filter(|_| self.stores_requests())?;
        let mut spec = spec.clone();
        let labels = &mut spec.annotations.as_mut()?.labels;
        labels.insert(EFFECTIVE_LABEL.to_owned(), stack.to_owned());
        Some(spec)
    }

    /// Turns a spec from a client into the spec to store, which has the overrides of its stack.
    pub fn restrict_spec(&self, spec: &mut ServiceSpec) {
        if let Some(sent) = spec.task.as_deref().filter(|_| self.stores_requests()) {
            let labels = spec.annotations.as_mut().map(|it| &mut it.labels);
            let is_copy = labels.and_then(|it| it.remove(EFFECTIVE_LABEL)).is_some();
            let name = name_of(spec.annotations.as_ref());
            let old = self.service_names.get(name).filter(|_| is_copy);
            // A client can also roll back by sending a copy of the previous spec.
            let mut old = old
                .into_iter()
                .flat_map(|service| service.spec.iter().chain(&service.previous_spec));
            let edited = old.find_map(|old| self.edited_request(old, sent));
            let request = edited.or_else(|| Some(new_request(self.rules().owner(name)?, sent)));
            spec.request = request.map(Box::new);
        }
        *spec = self.rules().derived(spec);
    }

    /// Returns a warning if a client removed settings from an effective spec and the stack's rules
    /// add those settings back.
    #[must_use]
    pub fn restored_settings_warning(&self, spec: &ServiceSpec) -> Option<String> {
        let annotations = spec
            .annotations
            .as_ref()
            .filter(|annotations| annotations.labels.contains_key(EFFECTIVE_LABEL))?;
        let mut new = spec.clone();
        self.restrict_spec(&mut new);
        let specs = [self.spec_named(&annotations.name)?, spec, &new];
        let [old, sent, new] = specs.map(|spec| settings(spec.task()));
        let restored = Vec::from_iter(&(&old - &sent) & &new).join(", ");
        (!restored.is_empty()).then(|| {
            format!(
                "these settings weren't removed, because the rules of this service's stack add \
                 them: {restored}"
            )
        })
    }

    /// Corrects a spec from `docker service update`. Its `--cap-add NET_RAW` only removes the entry
    /// that confinement put into `CapabilityDrop`, so the flag would have no effect.
    pub fn complete_cap_add(&self, spec: &mut ServiceSpec) {
        let name = name_of(spec.annotations.as_ref());
        let old = self.rules().owner(name).and(self.spec_named(name));
        let old = old.and_then(|old| old.task().container.as_ref());
        let new = spec.task.as_mut().and_then(|spec| spec.container.as_mut());
        if let (Some(old), Some(new)) = (old, new)
            && old.capability_drop.iter().any(|it| it == NET_RAW)
            && !drops_raw_sockets(new)
        {
            new.capability_drop.push(NET_RAW.to_owned());
            // `--cap-drop RESET` removes the other entries too.
            let is_only_change = new.capability_drop.len() == old.capability_drop.len();
            if is_only_change && !new.capability_add.iter().any(|it| it == NET_RAW) {
                new.capability_add.push(NET_RAW.to_owned());
            }
        }
    }

    /// Returns the stack whose deployers may have written a spec. A released stack counts until the
    /// service is deployed again.
    pub(crate) fn confining_stack<'a>(&'a self, spec: &'a ServiceSpec) -> Option<&'a str> {
        let released = spec.request.as_ref().map(|request| request.stack.as_str());
        self.confined_owner(&spec.annotations().name).or(released)
    }

    /// Returns the request for a stored spec, or `None` if confinement has no effect on it.
    ///
    /// Earlier feature levels stored only the effective spec. It counts as the request, and the
    /// settings that the current rules could have added are ambiguous.
    pub(crate) fn request_of(&self, spec: &ServiceSpec) -> Option<SpecRequest> {
        if let Some(request) = &spec.request {
            return Some(SpecRequest::clone(request));
        }
        let (name, task) = (name_of(spec.annotations.as_ref()), spec.task.as_deref()?);
        let mut request = new_request(self.rules().owner(name)?, task);
        let empty = TaskSpec {
            container: Some(ContainerSpec::default()),
            ..TaskSpec::default()
        };
        let added = settings(&self.rules().overridden(name, &empty)?);
        request.ambiguous = added.intersection(&settings(task)).cloned().collect();
        Some(request)
    }

    fn spec_named(&self, name: &str) -> Option<&ServiceSpec> {
        self.service_names.get(name)?.spec.as_ref()
    }

    /// Returns the request for `sent`, which is an edited copy of `old`'s effective task.
    fn edited_request(&self, old: &ServiceSpec, sent: &TaskSpec) -> Option<SpecRequest> {
        let mut request = self.request_of(old)?;
        let (shown, asked) = (old.task.as_deref()?, request.task.as_deref()?);
        let in_sent = settings(sent);
        let mut task = without_credentials(sent);
        undo_overrides(&mut task, shown, asked);
        request.ambiguous.retain(|item| in_sent.contains(item));
        request.task = Some(task.into());
        Some(request)
    }
}

impl Rules<'_> {
    /// Returns a stored spec with the effective task that these rules give its request.
    pub(super) fn derived(self, spec: &ServiceSpec) -> ServiceSpec {
        let mut new = spec.clone();
        let stack = self.owner(&spec.annotations().name);
        if let (Some(stack), Some(old)) = (stack, &spec.task)
            && self.state.stores_requests()
        {
            let request = self.state.request_of(spec);
            let request = request.unwrap_or_else(|| new_request(stack, old));
            let mut task = request.task.as_deref().cloned().unwrap_or_default();
            if let (Some(new), Some(old)) = (&mut task.container, &old.container) {
                new.pull_options.clone_from(&old.pull_options);
            }
            (new.task, new.request) = (Some(task.into()), Some(Box::new(request)));
        }
        if let Some(task) = self.overridden_service(&new) {
            new.task = Some(task.into());
        }
        // Keep sharing the task spec with the service's tasks.
        if new.task == spec.task {
            new.task.clone_from(&spec.task);
        }
        new
    }

    /// Returns a task without the limits that its service doesn't ask for. They follow the stack's
    /// maximums through a rolling update, so they don't prevent lowering a maximum.
    pub(super) fn without_filled_limits(self, task: &Task) -> Option<Task> {
        let spec = self.state.service(&task.service_id)?.spec.as_ref()?;
        let asked = limits_of(spec.request.as_ref()?.task.as_ref()?);
        let mut task = task.clone();
        for (limit, asked) in limits_mut(task.spec.as_mut()?)?.into_iter().zip(asked) {
            if asked <= 0 {
                *limit = 0;
            }
        }
        Some(task)
    }
}

fn new_request(stack: &Confinement, task: &TaskSpec) -> SpecRequest {
    SpecRequest {
        stack: stack.stack.clone(),
        task: Some(without_credentials(task).into()),
        ambiguous: Vec::new(),
    }
}

/// The state seals only the credentials in effective specs.
fn without_credentials(task: &TaskSpec) -> TaskSpec {
    let mut task = task.clone();
    if let Some(container) = &mut task.container {
        container.pull_options = None;
    }
    task
}

/// Replaces each setting that a client copied from `shown` with its value in `asked`.
fn undo_overrides(task: &mut TaskSpec, shown: &TaskSpec, asked: &TaskSpec) {
    fn undo<T: Clone + PartialEq>(value: &mut T, shown: &T, asked: &T) -> bool {
        let is_copy = value == shown;
        if is_copy {
            value.clone_from(asked);
        }
        is_copy
    }
    fn remove_added(values: &mut Vec<String>, shown: &[String], asked: &[String]) {
        for added in shown.iter().filter(|item| !asked.contains(item)) {
            if let Some(index) = values.iter().position(|item| item == added) {
                values.remove(index);
            }
        }
    }
    if !undo(&mut task.placement, &shown.placement, &asked.placement)
        && let Some(Placement { constraints, .. }) = &mut task.placement
    {
        remove_added(constraints, constraints_of(shown), constraints_of(asked));
    }
    let (shown_limits, asked_limits) = (limits_of(shown), limits_of(asked));
    if !undo(&mut task.resources, &shown.resources, &asked.resources)
        && let Some(limits) = task.resources.as_mut().and_then(|it| it.limits.as_mut())
    {
        undo(&mut limits.nano_cpus, &shown_limits[0], &asked_limits[0]);
        undo(&mut limits.memory_bytes, &shown_limits[1], &asked_limits[1]);
    }
    for network in &mut task.networks {
        let mut old = shown.networks.iter().zip(&asked.networks);
        if let Some((shown, asked)) = old.find(|(it, _)| it.target == network.target) {
            undo(&mut network.aliases, &shown.aliases, &asked.aliases);
        }
    }
    if let (Some(new), Some(shown), Some(asked)) =
        (&mut task.container, &shown.container, &asked.container)
    {
        undo(&mut new.hostname, &shown.hostname, &asked.hostname);
        undo(&mut new.pids_limit, &shown.pids_limit, &asked.pids_limit);
        let dropped = &mut new.capability_drop;
        remove_added(dropped, &shown.capability_drop, &asked.capability_drop);
    }
}

pub(crate) fn constraints_of(task: &TaskSpec) -> &[String] {
    &task.placement().constraints
}

/// Describes a task's settings that confinement can override, except for its aliases. The state
/// stores these texts in [`SpecRequest::ambiguous`], so changing them needs a new feature level.
pub(crate) fn settings(task: &TaskSpec) -> BTreeSet<String> {
    let constraints = constraints_of(task).iter();
    let mut all: BTreeSet<_> = constraints
        .map(|constraint| format!("constraint {constraint}"))
        .collect();
    for (kind, amount) in LIMITS.into_iter().zip(limits_of(task)) {
        let name = match kind {
            GrantKind::MaxCpus => "CPU",
            GrantKind::MaxMemory => "memory",
            _ => "process",
        };
        let amount = u64::try_from(amount).ok().filter(|amount| *amount > 0);
        all.extend(amount.map(|amount| format!("{name} limit {}", kind.amount_text(amount))));
    }
    let container = task.container();
    let (dropped, hostname) = (container.capability_drop.iter(), &container.hostname);
    all.extend(dropped.map(|name| format!("dropped capability {name}")));
    all.extend((!hostname.is_empty()).then(|| format!("hostname {hostname}")));
    all
}
