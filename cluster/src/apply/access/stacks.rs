//! Commands for confined stacks and use policies.

use std::sync::Arc;

use time::OffsetDateTime;
use waxseal_secrets::Kind;

use crate::{
    Change, PayloadId, Refusal, State,
    access::{GrantKind, Review, check_stack_name, confinement::Rules, owner_of},
    apply::effect::Effect,
    objects::{
        Config, ConfineStack, Confinement, Meta, ReleaseStack, Secret, Service, SetUsePolicy,
        StackGrant, UsePolicy,
        names::{name_of, secret_name},
    },
    plan::{Preview, parse_constraints},
    state::{
        meta::{Stamp, version_of},
        replay_levels::ACCESS_LEVEL,
        sources::keys_in_stack,
    },
    timestamp,
};

/// Maximum number of confined stacks. With their grants, they take at most 128 MiB.
const MAX_CONFINED_STACKS: usize = 1000;

impl State {
    /// Returns what would happen if a stack got this confinement, without changing anything.
    ///
    /// # Errors
    /// Returns a [`Refusal`] if the stack's name or one of its grants is invalid.
    pub fn review_confinement(&self, confinement: &Confinement) -> Result<Review, Refusal> {
        let (new, mut review) = self.check_confinement(confinement)?;
        // Stored commands never had this check, so it must not affect how they are applied.
        if self.confinement(&new.stack).is_none() {
            let ambiguous = self.rules().ambiguous_retained_values(&new.stack);
            review.violations.extend(ambiguous);
        }
        Ok(review)
    }

    /// Describes what changes if a stack gets this confinement and the suggested commands run.
    /// `review` must come from [`State::review_confinement`].
    pub fn preview_confinement(
        &self,
        confinement: &Confinement,
        review: &Review,
        now: OffsetDateTime,
    ) -> Preview {
        let (mut after, stamp) = (self.clone(), self.next_stamp(now));
        for allow in review.allows() {
            let mut policy = after.editable_policy(PayloadId::new(allow.kind, &allow.id));
            policy.stacks.extend(allow.stack.clone());
            policy.services.extend(allow.service.clone());
            if let Ok(policy) = policy.normalized() {
                after.store_policy(PayloadId::new(allow.kind, &allow.id), Some(policy), &stamp);
            }
        }
        for new in review.completed(self, confinement.clone()) {
            let rules = Rules {
                new_confinement: Some(&new),
                ..after.rules()
            };
            let review = rules.review();
            after.store_confinement(new, review, &stamp);
        }
        Preview::new(self, &after, &confinement.stack, now)
    }

    /// Describes what changes if a stack is released.
    ///
    /// # Errors
    /// Returns a [`Refusal`] if the stack isn't confined.
    pub fn preview_release(&self, stack: &str, now: OffsetDateTime) -> Result<Preview, Refusal> {
        let (mut after, op) = (
            self.clone(),
            ReleaseStack {
                stack: stack.into(),
            },
        );
        after.release_stack(&op, &self.next_stamp(now))?;
        Ok(Preview::new(self, &after, &stack.to_ascii_lowercase(), now))
    }

    fn next_stamp(&self, now: OffsetDateTime) -> Stamp {
        Stamp {
            version: self.version + 1,
            time: timestamp(now),
        }
    }

    pub(in crate::apply) fn confine_stack(
        &mut self,
        op: ConfineStack,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let requested = op.confinement.ok_or(Refusal::missing("confinement"))?;
        let old = self
            .confinement(&requested.stack)
            .and_then(|stack| stack.meta);
        check_unchanged_since(op.expected_version, old.as_ref())?;
        let (new, review) = self.check_confinement(&requested)?;
        review.check(&format!("confine stack {} with these grants", new.stack))?;
        Ok(self.store_confinement(new, review, stamp).into())
    }

    fn store_confinement(
        &mut self,
        mut new: Confinement,
        review: Review,
        stamp: &Stamp,
    ) -> Vec<Change> {
        new.meta = match self.confinement(&new.stack).and_then(|it| it.meta.as_ref()) {
            Some(old) => stamp.updated(Some(old)),
            None => stamp.created(),
        };
        let confinements = &mut self.access.confinements;
        confinements.insert(new.stack.clone(), new.into());
        self.update_affected_services(review, stamp)
    }

    /// The default policy would now offer the stack's secrets and configs to every unconfined
    /// service, so they get a policy that names only their stack.
    pub(in crate::apply) fn release_stack(
        &mut self,
        op: &ReleaseStack,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(ACCESS_LEVEL, "releasing a stack")?;
        let stack = op.stack.to_ascii_lowercase();
        let old = self.confinement(&stack).cloned();
        let old = old.ok_or_else(|| Refusal::not_found("confined stack", &op.stack))?;
        if self.stores_requests() {
            self.keep_restrictions(&old, stamp);
        }
        self.access.confinements.remove(&stack);
        let secrets = self.secret_names.in_stack(&stack);
        let configs = self.config_names.in_stack(&stack);
        let unprotected: Vec<_> = secrets
            .map(|secret| (Kind::Secret, secret.id.clone()))
            .chain(configs.map(|config| (Kind::Config, config.id.clone())))
            .filter(|(kind, id)| self.use_policy(PayloadId::new(*kind, id)).is_none())
            .collect();
        let policy = UsePolicy {
            stacks: vec![stack.clone()],
            services: Vec::new(),
        };
        for retained in self.sources.retained.edit(keys_in_stack(&stack)) {
            retained
                .policy
                .get_or_insert_with(|| Box::new(policy.clone()));
        }
        // A later stack with the same name must not inherit access to the sources.
        for source in self.sources.sources.values_mut() {
            if source.grants.iter().any(|grant| grant.stack == stack) {
                let source = Arc::make_mut(source);
                source.grants.retain(|grant| grant.stack != stack);
                source.meta = stamp.updated(source.meta.as_ref());
            }
        }
        let changes = unprotected.iter().filter_map(|(kind, id)| {
            self.store_policy(PayloadId::new(*kind, id), Some(policy.clone()), stamp)
        });
        Ok(changes.collect::<Vec<_>>().into())
    }

    /// Records what a stack's confinement denies, before it is released. Otherwise, what the
    /// deployers left behind would gain access without any action by an administrator.
    fn keep_restrictions(&mut self, confinement: &Confinement, stamp: &Stamp) {
        let stack = &confinement.stack;
        let services: Vec<_> = self.service_names.in_stack(stack).cloned().collect();
        for old in services {
            let mut new = Service::clone(&old);
            for spec in new.spec.iter_mut().chain(&mut new.previous_spec) {
                spec.request = self.request_of(spec).map(Box::new);
            }
            self.set_service(&old.id, Some(new));
        }
        let secrets: Vec<_> = self.secret_names.in_stack(stack).cloned().collect();
        for old in secrets {
            let mut new = Secret::clone(&old);
            if let Some(origin) = &mut new.origin {
                origin.needs_grant = self.check_origin(secret_name(&old), origin).is_err();
                origin.released_stack.clone_from(stack);
                self.set_secret(new, None);
            }
        }
        // Only the missing `--share` keeps another stack from using such a grant.
        let is_unshared = |grant: &StackGrant| {
            grant.kind() == GrantKind::Network
                && owner_of(&grant.value).is_some_and(|other| other.eq_ignore_ascii_case(stack))
                && !confinement.has(GrantKind::Share, &grant.value)
        };
        for other in self.access.confinements.values_mut() {
            if other.grants.iter().any(is_unshared) {
                let other = Arc::make_mut(other);
                other.grants.retain(|grant| !is_unshared(grant));
                other.meta = stamp.updated(other.meta.as_ref());
            }
        }
    }

    pub(in crate::apply) fn set_use_policy(
        &mut self,
        mut op: SetUsePolicy,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(ACCESS_LEVEL, "a policy for a secret or config")?;
        let kind = op.kind();
        let object = self.payload(PayloadId::new(kind, &op.object_id));
        let object = object.ok_or_else(|| Refusal::not_found(kind.as_str(), &op.object_id))?;
        check_unchanged_since(op.expected_version, object.meta)?;
        op.policy = op.policy.map(UsePolicy::normalized).transpose()?;
        let rules = Rules {
            new_policy: Some(&op),
            ..self.rules()
        };
        let review = rules.review();
        let name = name_of(object.annotations);
        review.check(&format!("change the policy of {kind} {name}"))?;
        let mut changes = self.update_affected_services(review, stamp);
        changes.extend(self.store_policy(PayloadId::new(kind, &op.object_id), op.policy, stamp));
        Ok(changes.into())
    }

    /// Returns the confinement in the form in which it is stored, and its consequences.
    fn check_confinement(&self, requested: &Confinement) -> Result<(Confinement, Review), Refusal> {
        self.require_level(ACCESS_LEVEL, "confining a stack")?;
        check_stack_name(&requested.stack)?;
        let new = requested.normalized()?;
        let stack = &new.stack;
        let is_new = self.confinement(stack).is_none();
        if is_new && self.access.confinements.len() >= MAX_CONFINED_STACKS {
            return Err(Refusal::precondition(format!(
                "{MAX_CONFINED_STACKS} stacks are already confined"
            ))
            .hint("release unused ones with `waxseal stack release`"));
        }
        for constraint in new.values(GrantKind::Constraint) {
            parse_constraints(&[constraint.to_owned()]).map_err(|error| {
                Refusal::invalid(format!("--constraint {constraint} is not valid: {error}"))
            })?;
        }
        let is_own =
            |name: &str| owner_of(name).is_some_and(|other| other.eq_ignore_ascii_case(stack));
        if let Some(name) = new.values(GrantKind::Share).find(|name| !is_own(name)) {
            return Err(Refusal::invalid(format!(
                "stack {stack} can't share network {name}, because it doesn't own it"
            ))
            .hint(format!(
                "specify a name that starts with {stack}_, or use --network to join another \
                 network"
            )));
        }
        let rules = Rules {
            new_confinement: Some(&new),
            ..self.rules()
        };
        let review = rules.review();
        Ok((new, review))
    }

    /// Discards previous specs and stores overrides. A job doesn't start a new iteration for this.
    fn update_affected_services(&mut self, review: Review, stamp: &Stamp) -> Vec<Change> {
        let changes = review.services.into_iter().filter_map(|mut new| {
            let old = Arc::clone(self.service(&new.id)?);
            let is_updated = new.spec.as_ref()?.task != old.spec.as_ref()?.task;
            // Clients don't see a change that only records the request.
            let is_visible =
                is_updated || new.previous_spec.is_some() != old.previous_spec.is_some();
            if is_visible {
                new.meta = stamp.updated(old.meta.as_ref());
                new.previous_spec_version = None;
            }
            if is_updated {
                new.spec_version = stamp.as_version();
                new.spec_changed = self.version_of_spec(stamp);
                new.update_status = None;
            }
            let change = self.set_service(&old.id, Some(new));
            is_visible.then_some(change)
        });
        changes.collect()
    }

    fn store_policy(
        &mut self,
        object: PayloadId<'_>,
        policy: Option<UsePolicy>,
        stamp: &Stamp,
    ) -> Option<Change> {
        let (policy, meta) = (policy.map(Box::new), self.payload_meta(object));
        let meta = stamp.updated(meta);
        Some(match object.kind {
            Kind::Secret => {
                let mut secret = Secret::clone(self.secret(object.id)?);
                (secret.policy, secret.meta) = (policy, meta);
                self.set_secret(secret, None)
            }
            Kind::Config => {
                let mut config = Config::clone(self.config(object.id)?);
                (config.policy, config.meta) = (policy, meta);
                self.set_config(object.id, Some(config))
            }
        })
    }
}

/// Rejects a command that was computed from the state at version `read`, if the object has changed
/// since. 0 accepts any version.
fn check_unchanged_since(read: u64, meta: Option<&Meta>) -> Result<(), Refusal> {
    if read != 0 && version_of(meta) > read {
        return Err(Refusal::Stale);
    }
    Ok(())
}
