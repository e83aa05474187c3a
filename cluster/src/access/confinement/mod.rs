//! The rules for confined stacks: what their services and networks may contain, and what the rest
//! of the cluster may use from those stacks.
//!
//! Every current spec, previous spec, and live task satisfies the rules. A command that changes an
//! object checks that object, and a command that changes the rules reviews all objects. Specs are
//! destructured without `..`, so a new field doesn't compile until it has a rule.
//!
//! A few settings are overridden instead of rejected, because the Docker CLI sends them in every
//! deploy. The stored spec has the overridden values, so that it shows what tasks really get,
//! and it keeps the request that they are derived from.

mod check;
mod container;
mod grants;
mod image;
mod network;
mod overrides;
mod request;
mod review;
mod service;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use waxseal_secrets::Kind;

pub use check::Violation;
pub(super) use check::{Allow, Check};
pub(super) use grants::quoted;
pub use image::LocalRegistries;
pub(crate) use overrides::limits_of;
pub use request::EFFECTIVE_LABEL;
pub(crate) use request::{constraints_of, settings};
pub use review::Review;

pub use crate::objects::stack_grant::Kind as GrantKind;
use crate::{
    Refusal, State,
    access::{Scope, owner_of, visibility::belongs_to},
    objects::{
        Annotations, Confinement, NetworkAttachmentConfig, NetworkSpec, Service, ServiceSpec,
        SetUsePolicy, Task, names::name_of,
    },
};

/// The confinements and policies of a state, optionally with one proposed change.
#[derive(Clone, Copy)]
pub(crate) struct Rules<'a> {
    pub(crate) state: &'a State,
    pub(crate) new_confinement: Option<&'a Confinement>,
    pub(crate) new_policy: Option<&'a SetUsePolicy>,
}

impl<'a> Rules<'a> {
    fn confinement(self, stack: &str) -> Option<&'a Confinement> {
        let proposed = self.new_confinement;
        let proposed = proposed.filter(|other| other.stack.eq_ignore_ascii_case(stack));
        proposed.or_else(|| self.state.confinement(stack).map(|stack| &**stack))
    }

    /// Returns the confined stack that owns an object with this name.
    pub(crate) fn owner(self, name: &str) -> Option<&'a Confinement> {
        self.confinement(owner_of(name)?)
    }
}

impl State {
    pub(crate) fn rules(&self) -> Rules<'_> {
        Rules {
            state: self,
            new_confinement: None,
            new_policy: None,
        }
    }

    /// Checks a new, updated, or restored service spec against confinements and use policies.
    ///
    /// # Errors
    /// Returns [`Refusal::Denied`], which lists every violation and the grants that would allow it.
    pub fn check_service_rules(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let mut check = Check::new(self.rules(), "service", &spec.annotations().name);
        check.service(spec);
        check.count(&self.service_names, GrantKind::MaxObjects);
        check.finish()
    }

    /// Checks that a client may look up an image in its registry. A lookup connects to the host in
    /// the image's name, so one of the client's stacks must be allowed to use the image.
    ///
    /// # Errors
    /// Returns [`Refusal::Denied`].
    pub fn check_image_lookup(&self, scope: &Scope, image: &str) -> Result<(), Refusal> {
        let Scope::Stacks(stacks) = scope else {
            return Ok(());
        };
        let mut outcome = Err(Refusal::denied(
            "none of your stacks is confined, so you can't look up images",
        )
        .hint("ask an administrator to run `waxseal stack confine`"));
        for stack in stacks.iter().filter_map(|stack| self.confinement(stack)) {
            let mut check = Check::new(self.rules(), "a lookup for stack", &stack.stack);
            check.repository(stack, image);
            outcome = outcome.or_else(|_| check.finish());
        }
        outcome
    }

    pub(crate) fn check_network_rules(&self, spec: &NetworkSpec) -> Result<(), Refusal> {
        let mut check = Check::new(self.rules(), "network", &spec.annotations().name);
        check.network(spec);
        check.count(&self.network_names, GrantKind::MaxNetworks);
        check.finish()
    }

    /// Checks a new or relabeled secret or config.
    pub(crate) fn check_payload_rules(
        &self,
        kind: Kind,
        annotations: Option<&Annotations>,
    ) -> Result<(), Refusal> {
        let mut check = Check::new(self.rules(), kind.as_str(), name_of(annotations));
        check.annotations(annotations);
        match kind {
            Kind::Secret => check.count(&self.secret_names, GrantKind::MaxObjects),
            Kind::Config => check.count(&self.config_names, GrantKind::MaxObjects),
        }
        check.finish()
    }

    /// Checks that several new secrets together don't put a stack over its limit.
    pub(crate) fn check_new_secret_count<'a>(
        &self,
        names: impl Iterator<Item = &'a str>,
    ) -> Result<(), Refusal> {
        let mut counts = BTreeMap::new();
        for name in names {
            let mut check = Check::new(self.rules(), "secret", name);
            let Some(stack) = check.stack else { continue };
            let existing = || self.secret_names.in_stack(&stack.stack).count() as u64;
            let count = counts.entry(&stack.stack).or_insert_with(existing);
            *count += 1;
            check.limit(stack, GrantKind::MaxObjects, "number of secrets", *count);
            check.finish()?;
        }
        Ok(())
    }

    /// Checks that a standalone container may join a network.
    pub(crate) fn check_attachment_rules(
        &self,
        container_id: &str,
        network: &NetworkAttachmentConfig,
    ) -> Result<(), Refusal> {
        let mut check = Check::for_container(self.rules(), container_id);
        check.attachment(network);
        check.finish()
    }

    /// Returns false for a task that the leader planned before the rules changed, and that the
    /// current rules forbid.
    pub(crate) fn is_task_allowed(&self, task: &Task) -> bool {
        let service = self.service(&task.service_id);
        if service.is_some_and(|service| service.spec_version == task.spec_version) {
            return true;
        }
        let name = &task.service_annotations().name;
        let mut check = Check::new(self.rules(), "service", name);
        check.task(task);
        let spec = task.spec.as_deref();
        let overridden = spec.and_then(|spec| self.rules().overridden(name, spec));
        check.violations.is_empty() && overridden.is_none()
    }

    /// Returns the stack whose deployers may have written a task's spec. The first deploy after a
    /// release may not have replaced the task yet.
    pub(crate) fn confining_stack_of_task<'a>(
        &'a self,
        service: &'a Service,
        task: &Task,
    ) -> Option<&'a str> {
        let spec = service.spec.as_ref()?;
        let version = task.spec_version.map_or(0, |version| version.index);
        if version < service.former_stack_until && task.spec != spec.task {
            return Some(&service.former_stack);
        }
        self.confining_stack(spec)
    }

    /// Returns true if a deployer may have written `spec`, and `other` belongs to another stack.
    pub(crate) fn is_foreign_to(&self, spec: &ServiceSpec, other: &str) -> bool {
        let stack = self.confining_stack(spec);
        stack.is_some_and(|stack| !belongs_to(other, stack))
    }

    /// Returns true if `object` belongs to a confined stack and `other` doesn't belong to the same
    /// stack. An error about `object` must not name `other`, because a deployer may read it.
    pub(crate) fn is_outsider(&self, object: &str, other: &str) -> bool {
        let stack = self.rules().owner(object);
        stack.is_some_and(|stack| !belongs_to(other, &stack.stack))
    }
}
