//! Which objects a client can see. Objects outside its scope appear not to exist.

use std::sync::Arc;

use waxseal_secrets::Kind;

use crate::{
    Lookup, PayloadId, State,
    access::{GrantKind, owner_of},
    objects::{Config, Network, Secret, Service, Task, UsePolicy, names},
    versions::STACK_LABEL,
};

/// The objects that a client can see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Every object.
    All,
    /// The objects of these stacks, and the networks, secrets, and configs that they were granted.
    Stacks(Arc<[String]>),
}

/// An object that can belong to a stack.
pub trait Owned: Sized + 'static {
    /// Returns the name that determines the object's stack. For a task, this is its service's name.
    fn owning_name(&self) -> &str;
    /// Returns true if the object was granted to `stack`, which doesn't own it.
    fn is_granted_to(&self, _state: &State, _stack: &str) -> bool {
        false
    }
    /// Finds an object by ID, name, or ID prefix, among those that `is_visible` accepts.
    fn find(state: &State, input: &str, is_visible: &dyn Fn(&Self) -> bool) -> Lookup<Self>;
    /// Returns all objects of this kind, if a deploy puts the stack's name in front of theirs.
    fn prefixed(_state: &State) -> impl Iterator<Item = &Arc<Self>> {
        std::iter::empty()
    }
}

impl Scope {
    /// Returns true if an object with this name belongs to one of the scope's stacks.
    pub fn owns(&self, name: &str) -> bool {
        match self {
            Scope::All => true,
            Scope::Stacks(stacks) => stacks.iter().any(|stack| belongs_to(name, stack)),
        }
    }

    /// Returns true if the client can see the object.
    pub fn sees<T: Owned>(&self, state: &State, object: &T) -> bool {
        let Scope::Stacks(stacks) = self else {
            return true;
        };
        self.owns(object.owning_name()) || stacks.iter().any(|it| object.is_granted_to(state, it))
    }

    /// Returns true if a secret or config exists and the client can see it.
    pub fn sees_payload(&self, state: &State, object: PayloadId<'_>) -> bool {
        match object.kind {
            Kind::Secret => {
                (state.secret(object.id)).is_some_and(|secret| self.sees(state, &**secret))
            }
            Kind::Config => {
                (state.config(object.id)).is_some_and(|config| self.sees(state, &**config))
            }
        }
    }

    /// Finds a visible object. Other objects neither match nor make an ID prefix ambiguous.
    pub fn find<T: Owned>(&self, state: &State, input: &str) -> Lookup<T> {
        T::find(state, input, &|object| self.sees(state, object))
    }

    /// Returns the full names of the visible objects that a stack file would call `name`, sorted.
    pub fn full_names<'a, T: Owned>(&self, state: &'a State, name: &str) -> Vec<&'a str> {
        let suffix = format!("_{name}");
        let found = T::prefixed(state).filter(|it| it.owning_name().ends_with(&suffix));
        let visible = found.filter(|object| self.sees::<T>(state, object));
        let mut names = Vec::from_iter(visible.map(|object| object.owning_name()));
        names.sort_unstable();
        names
    }

    /// Returns true if `input` refers to a visible object of any kind.
    pub fn sees_any(&self, state: &State, input: &str) -> bool {
        let is_node = matches!(state.find_node(input), Lookup::Found(_));
        is_node || self.describe(state, input, true).is_some()
    }

    /// Returns the kind and name of an object or stack that `input` refers to and the client can't
    /// see. Only the audit log may get the result.
    pub fn hidden(&self, state: &State, input: &str) -> Option<String> {
        let object = self.describe(state, input, false);
        object.or_else(|| {
            state
                .confinement(input)
                .and_then(|_| self.hidden_stack(state, input))
        })
    }

    /// Like [`Scope::hidden`], for a stack's name.
    pub fn hidden_stack(&self, state: &State, stack: &str) -> Option<String> {
        let has_service = || {
            state
                .services()
                .any(|service| belongs_to(service.owning_name(), stack))
        };
        let exists = || state.confinement(stack).is_some() || has_service();
        (!self.owns(&format!("{stack}_")) && exists()).then(|| format!("stack {stack}"))
    }

    fn describe(&self, state: &State, input: &str, is_visible: bool) -> Option<String> {
        macro_rules! find {
            ($kind:ty, $noun:literal) => {
                match <$kind>::find(state, input, &|task| self.sees(state, task) == is_visible) {
                    Lookup::Found(it) => Some(format!("{} {}", $noun, it.owning_name())),
                    Lookup::NotFound | Lookup::Ambiguous(_) => None,
                }
            };
        }
        find!(Service, "service")
            .or_else(|| find!(Secret, "secret"))
            .or_else(|| find!(Config, "config"))
            .or_else(|| find!(Network, "network"))
            .or_else(|| find!(Task, "a task of service"))
    }
}

impl State {
    /// Returns the kind and name of each object that belongs to a stack only because of its name,
    /// and wasn't created by `docker stack deploy`. An operator may not expect the stack to own it.
    pub fn objects_without_stack_label(&self, stack: &str) -> Vec<String> {
        let services = self
            .services()
            .filter_map(|service| Some(("service", service.spec.as_ref()?.annotations.as_ref()?)));
        let secrets = self
            .secrets()
            .filter_map(|secret| Some(("secret", secret.spec.as_ref()?.annotations.as_ref()?)));
        let configs = self
            .configs()
            .filter_map(|config| Some(("config", config.spec.as_ref()?.annotations.as_ref()?)));
        let networks = self
            .networks()
            .filter_map(|network| Some(("network", network.spec.as_ref()?.annotations.as_ref()?)));
        let all = services.chain(secrets).chain(configs).chain(networks);
        let live = all
            .filter(|(_, it)| !it.labels.contains_key(STACK_LABEL))
            .map(|(kind, it)| (kind, &it.name));
        let retained = self.sources.retained.values();
        let retained = retained
            .filter(|retained| retained.stack.is_empty())
            .map(|retained| ("removed secret", &retained.name));
        live.chain(retained)
            .filter(|(_, name)| belongs_to(name, stack))
            .map(|(kind, name)| format!("{kind} {name}"))
            .collect()
    }
}

pub(super) fn belongs_to(name: &str, stack: &str) -> bool {
    owner_of(name).is_some_and(|owner| owner.eq_ignore_ascii_case(stack))
}

/// Returns true if the policy names the stack or one of its services.
fn names_stack(policy: Option<&UsePolicy>, stack: &str) -> bool {
    policy.is_some_and(|policy| {
        policy
            .stacks
            .iter()
            .any(|it| it.eq_ignore_ascii_case(stack))
            || policy.services.iter().any(|it| belongs_to(it, stack))
    })
}

impl Owned for Service {
    fn owning_name(&self) -> &str {
        names::service_name(self)
    }

    fn find(state: &State, input: &str, is_visible: &dyn Fn(&Self) -> bool) -> Lookup<Self> {
        state.find_service_among(input, is_visible)
    }

    fn prefixed(state: &State) -> impl Iterator<Item = &Arc<Self>> {
        state.services()
    }
}

impl Owned for Task {
    fn owning_name(&self) -> &str {
        &self.service_annotations().name
    }

    fn find(state: &State, input: &str, is_visible: &dyn Fn(&Self) -> bool) -> Lookup<Self> {
        state.find_task_among(input, is_visible)
    }
}

impl Owned for Secret {
    fn owning_name(&self) -> &str {
        names::secret_name(self)
    }

    fn is_granted_to(&self, _: &State, stack: &str) -> bool {
        names_stack(self.policy.as_deref(), stack)
    }

    fn find(state: &State, input: &str, is_visible: &dyn Fn(&Self) -> bool) -> Lookup<Self> {
        state.find_secret_among(input, is_visible)
    }

    fn prefixed(state: &State) -> impl Iterator<Item = &Arc<Self>> {
        state.secrets().filter(|secret| !secret.internal)
    }
}

impl Owned for Config {
    fn owning_name(&self) -> &str {
        names::config_name(self)
    }

    fn is_granted_to(&self, _: &State, stack: &str) -> bool {
        names_stack(self.policy.as_deref(), stack)
    }

    fn find(state: &State, input: &str, is_visible: &dyn Fn(&Self) -> bool) -> Lookup<Self> {
        state.find_config_among(input, is_visible)
    }

    fn prefixed(state: &State) -> impl Iterator<Item = &Arc<Self>> {
        state.configs()
    }
}

impl Owned for Network {
    fn owning_name(&self) -> &str {
        names::network_name(self)
    }

    fn is_granted_to(&self, state: &State, stack: &str) -> bool {
        let confinement = state.confinement(stack);
        confinement.is_some_and(|stack| stack.has(GrantKind::Network, self.owning_name()))
    }

    fn find(state: &State, input: &str, is_visible: &dyn Fn(&Self) -> bool) -> Lookup<Self> {
        state.find_network_among(input, is_visible)
    }

    fn prefixed(state: &State) -> impl Iterator<Item = &Arc<Self>> {
        state.networks()
    }
}
