//! Use policies: which services may use a secret or config.
//!
//! Without a policy, only a confined stack's own services can use its objects, and only unconfined
//! services can use any other object. A policy replaces that default with a list.

use waxseal_secrets::{Kind, check_name};

use crate::{
    PayloadId, Refusal, State,
    access::{
        Scope, check_stack_name,
        confinement::{Allow, Check, Rules, quoted},
        owner_of,
        visibility::belongs_to,
    },
    objects::{
        ConfigReference, ContainerSpec, SecretReference, SetUsePolicy, TaskSpec, UsePolicy,
        names::{name_of, service_name},
        references::{is_final, payloads_of, task_specs},
    },
    versions::stack_of,
};

/// Maximum number of stacks and services in a policy. Every check of a reference searches them.
const MAX_ENTRIES: usize = 1024;

impl UsePolicy {
    fn allows(&self, service: &str) -> bool {
        self.stacks.iter().any(|stack| belongs_to(service, stack))
            || self
                .services
                .iter()
                .any(|other| other.eq_ignore_ascii_case(service))
    }

    /// Returns the policy with sorted, lowercase names.
    pub(crate) fn normalized(mut self) -> Result<UsePolicy, Refusal> {
        for names in [&mut self.stacks, &mut self.services] {
            names
                .iter_mut()
                .for_each(|stack| stack.make_ascii_lowercase());
            names.sort();
            names.dedup();
        }
        if self.stacks.len() + self.services.len() > MAX_ENTRIES {
            return Err(Refusal::invalid(format!(
                "a policy can name up to {MAX_ENTRIES} stacks and services"
            ))
            .hint("allow entire stacks instead of their services"));
        }
        self.stacks
            .iter()
            .try_for_each(|stack| check_stack_name(stack))?;
        match self.services.iter().find(|name| check_name(name).is_err()) {
            Some(name) => Err(
                Refusal::invalid(format!("{name:?} is not a valid service name"))
                    .hint("specify the full name, such as shop_web"),
            ),
            None => Ok(self),
        }
    }
}

impl SetUsePolicy {
    pub(crate) fn kind(&self) -> Kind {
        if self.is_config {
            Kind::Config
        } else {
            Kind::Secret
        }
    }
}

impl Scope {
    /// Returns true unless an object's use policy excludes every service in this scope.
    pub fn could_use(&self, state: &State, object: PayloadId<'_>) -> bool {
        let has_stack = |stack: &String| match self {
            Scope::All => true,
            Scope::Stacks(own) => own.iter().any(|own| own.eq_ignore_ascii_case(stack)),
        };
        state.use_policy(object).is_none_or(|policy| {
            policy.stacks.iter().any(has_stack)
                || policy.services.iter().any(|name| self.owns(name))
        })
    }
}

impl State {
    /// Returns the policy to start from when an administrator adds or removes entries. For an
    /// object with the default policy, this lists the object's own stack and the services that use
    /// it, so that adding an entry doesn't take the object away from them.
    pub fn editable_policy(&self, object: PayloadId<'_>) -> UsePolicy {
        if let Some(policy) = self.use_policy(object) {
            return policy.clone();
        }
        let annotations = self.payload_annotations(object);
        let is_stack = |owner: &&str| {
            let is_labeled =
                stack_of(annotations).is_some_and(|stack| stack.eq_ignore_ascii_case(owner));
            self.confinement(owner).is_some() || (is_labeled && check_stack_name(owner).is_ok())
        };
        let stack = owner_of(name_of(annotations)).filter(is_stack);
        let mut policy = UsePolicy {
            stacks: Vec::from_iter(stack.map(str::to_ascii_lowercase)),
            services: Vec::new(),
        };
        let uses = |spec: &TaskSpec| payloads_of(spec).any(|used| used == object);
        let services = self
            .services()
            .filter(|service| task_specs(service).any(uses));
        let tasks = self.tasks().filter(|task| !is_final(task));
        let tasks = tasks.filter(|task| uses(task.spec()));
        let of_tasks = tasks.map(|task| name_of(task.service_annotations.as_ref()));
        for name in services.map(|it| service_name(it)).chain(of_tasks) {
            if !policy.allows(name) {
                policy.services.push(name.to_ascii_lowercase());
            }
        }
        policy
    }
}

impl<'a> Rules<'a> {
    fn policy(self, object: PayloadId<'_>) -> Option<&'a UsePolicy> {
        match self.new_policy {
            Some(new) if new.kind() == object.kind && new.object_id == object.id => {
                new.policy.as_ref()
            }
            _ => self.state.use_policy(object),
        }
    }
}

impl Check<'_> {
    /// Templates can read only the secrets and configs that a container references, so this check
    /// covers them too.
    pub(super) fn references(&mut self, container: &ContainerSpec) {
        for reference in &container.secrets {
            let SecretReference {
                secret_id,
                secret_name,
                file: _,
            } = reference;
            self.reference(PayloadId::secret(secret_id), secret_name);
        }
        for reference in &container.configs {
            let ConfigReference {
                config_id,
                config_name,
                target: _,
            } = reference;
            self.reference(PayloadId::config(config_id), config_name);
        }
    }

    /// A confined service gets the same error for another stack's object as for a missing one.
    fn reference(&mut self, object: PayloadId<'_>, name: &str) {
        let kind = object.kind;
        let stack = self.stack.map(|stack| stack.stack.as_str());
        let owner = self.rules.owner(name).map(|stack| stack.stack.as_str());
        let stored = self.rules.state.payload_annotations(object);
        let policy = self.rules.policy(object);
        let is_allowed = if stored.is_some_and(|stored| stored.name == name) {
            policy.map_or(owner == stack, |policy| policy.allows(self.name))
        } else {
            // The caller reports a missing object if that can't reveal anything.
            self.is_stored || stack.is_none() || owner == stack
        };
        if is_allowed {
            return;
        }
        let (stack, service) = match (stack, owner) {
            (Some(stack), Some(owner)) if stack == owner => (None, Some(self.name)),
            (Some(stack), _) => (Some(stack), None),
            // The owner must keep its access if this runs before the owner is confined.
            (None, Some(owner)) if policy.is_none() => (Some(owner), Some(self.name)),
            (None, _) => (None, Some(self.name)),
        };
        let is_valid = |name: &str| check_name(name).is_ok();
        let field = match kind {
            Kind::Secret => "Secrets",
            Kind::Config => "Configs",
        };
        let command = (is_valid(name) && is_valid(self.name)).then(|| Allow {
            kind,
            id: object.id.to_owned(),
            name: name.to_owned(),
            stack: stack.map(str::to_owned),
            service: service.map(str::to_owned),
        });
        let name = quoted(name);
        let problem = format!("ContainerSpec.{field}: this service may not use {kind} {name}");
        self.suggest_command(command, problem);
    }
}
