//! Checks every object against rules that are about to change.

use std::{collections::BTreeSet, path::Path};

use super::{
    Check, GrantKind, Rules, Violation,
    check::{Allow, Fix, commands, describe, needed_allows, needed_grants},
    grants::MAX_GRANTS,
};
use crate::{
    PayloadId, Refusal, State,
    access::visibility::belongs_to,
    networks::attachment::attached_container,
    objects::{
        Confinement, Service, ServiceSpec, StackGrant, Task,
        names::{name_of, service_name},
        references::is_final,
    },
    shell_word,
    versions::STACK_LABEL,
};

/// The consequences of a change to a confinement or a use policy.
#[derive(Debug, Default)]
pub struct Review {
    /// The settings that prevent the change.
    pub violations: Vec<Violation>,
    /// The services that the change affects, with their new specs and previous specs.
    pub(crate) services: Vec<Service>,
}

impl Review {
    /// Returns the suggested changes to use policies.
    pub(crate) fn allows(&self) -> impl Iterator<Item = &Allow> {
        needed_allows(&self.violations).map(|(_, allow)| allow)
    }

    /// Returns each confinement that the suggested commands change, with the grants that it lacks.
    /// `requested` comes last, as in [`Review::commands`].
    pub(crate) fn completed(&self, state: &State, requested: Confinement) -> Vec<Confinement> {
        let stack = requested.stack.clone();
        let mut needed = needed_grants(&self.violations, Some(requested));
        let last = needed.remove(&stack);
        let others = needed.into_iter().filter_map(|(stack, needed)| {
            let mut other = Confinement::clone(state.confinement(&stack)?);
            needed.grants.into_iter().for_each(|grant| other.add(grant));
            Some(other)
        });
        others.chain(last).collect()
    }

    /// Returns the commands that confine a stack with the `requested` grants and all missing ones,
    /// in the order in which they must run.
    pub fn commands(&self, requested: Confinement) -> Vec<String> {
        commands(&self.violations, Some(requested))
    }

    /// Fails if an object violates the new rules. `change` describes what was attempted.
    ///
    /// # Errors
    /// Returns a [`Refusal`] that lists the violations.
    pub fn check(&self, change: &str) -> Result<(), Refusal> {
        if self.violations.is_empty() {
            return Ok(());
        }
        let description = describe(&self.violations, |violation| {
            format!("{}: {}", violation.object, violation.problem)
        });
        Err(Refusal::precondition(format!(
            "cannot {change}, because existing objects would break the rules: {description}"
        )))
    }
}

impl<'a> Rules<'a> {
    pub(crate) fn review(self) -> Review {
        let state = self.state;
        let mut review = Review::default();
        // A service's tasks usually repeat its violations.
        let mut seen = BTreeSet::new();
        let mut report = |check: Check<'_>, task: Option<&Task>| {
            for mut violation in check.violations {
                if seen.insert((violation.object.clone(), violation.problem.clone())) {
                    if let Some(task) = task {
                        violation.object += &format!(" (task {}, which hasn't stopped)", task.id);
                    }
                    review.violations.push(violation);
                }
            }
        };
        for service in state.services() {
            let mut check = self.stored("service", service_name(service));
            let changed = self.effect_on(service);
            if let Some(spec) = &changed.as_ref().unwrap_or(service).spec {
                check.service(spec);
            }
            check.allocated_ports(service.endpoint.as_ref());
            report(check, None);
            review.services.extend(changed);
        }
        for task in state.tasks().filter(|task| !is_final(task)) {
            let mut check = match attached_container(task) {
                Some(id) => Check::for_container(self, id),
                None => self.stored("service", &task.service_annotations().name),
            };
            let is_reviewed = self.is_reviewed(check.name);
            let asked = is_reviewed.then(|| self.without_filled_limits(task));
            check.task(asked.flatten().as_ref().unwrap_or(task));
            report(check, Some(task));
        }
        for spec in state.networks().filter_map(|network| network.spec.as_ref()) {
            let mut check = self.stored("network", &spec.annotations().name);
            check.network(spec);
            report(check, None);
        }
        let secrets = state.secrets().map(|secret| PayloadId::secret(&secret.id));
        for object in secrets.chain(state.configs().map(|config| PayloadId::config(&config.id))) {
            let annotations = state.payload_annotations(object);
            let mut check = self.stored(object.kind.as_str(), name_of(annotations));
            check.annotations(annotations);
            report(check, None);
        }
        if let Some(stack) = self.new_confinement {
            report(self.counts(stack), None);
            review
                .violations
                .extend(self.foreign_retained_values(stack));
            review.violations.extend(self.nested_binds(stack, &review));
        }
        review
    }

    fn stored(self, kind: &'static str, name: &'a str) -> Check<'a> {
        let mut check = Check::new(self, kind, name);
        check.is_stored = true;
        check
    }

    /// A deployer could get these values by creating objects with their names.
    fn foreign_retained_values(self, stack: &Confinement) -> impl Iterator<Item = Violation> {
        let retained = self.state.sources.retained.values();
        let foreign = retained.filter(|retained| {
            belongs_to(&retained.name, &stack.stack)
                && !retained.stack.is_empty()
                && !retained.stack.eq_ignore_ascii_case(&stack.stack)
        });
        foreign.flat_map(move |value| {
            let mut check = self.stored(value.noun(), &value.name);
            check.forbid(format!(
                "this stack's deployers could recover a value that is retained for stack {} (save \
                 it with `waxseal backup create FILE`, and then erase it with `waxseal {} rm \
                 --retained {}`)",
                value.stack.escape_debug(),
                value.kind,
                shell_word(&value.name)
            ));
            check.violations
        })
    }

    /// Returns a violation for each retained value that could belong to another stack.
    ///
    /// Without a label, `shop_eu_pw` could have belonged to either `shop` or `shop_eu`. Values that
    /// were retained below feature level 15 never have a label.
    pub(crate) fn ambiguous_retained_values(self, stack: &str) -> Vec<Violation> {
        let retained = self.state.sources.retained.values();
        let ambiguous = retained.filter(|retained| {
            belongs_to(&retained.name, stack)
                && retained.stack.is_empty()
                && retained.name.matches('_').count() > 1
        });
        let violations = ambiguous.flat_map(|value| {
            let name = &value.name;
            let mut check = self.stored("removed secret", name);
            let (word, own) = (shell_word(name), shell_word(stack));
            let claim = match self.state.secret_names.get(name) {
                Some(_) => "it can't be claimed, because a secret now has this name, so".to_owned(),
                None => format!(
                    "if it belongs to {stack}, claim it with `waxseal secret create {word} \
                     --driver generate --label {STACK_LABEL}={own}`; otherwise,"
                ),
            };
            check.forbid(format!(
                "its retained value may belong to another stack ({claim} back it up with `waxseal \
                 backup create FILE`, and then erase it with `waxseal secret rm --retained {word}`)"
            ));
            check.violations
        });
        violations.collect()
    }

    fn counts(self, stack: &'a Confinement) -> Check<'a> {
        let state = self.state;
        let mut check = self.stored("stack", &stack.stack);
        let (name, objects) = (&stack.stack, GrantKind::MaxObjects);
        let networks = state.network_names.in_stack(name).count();
        for (what, count, kind) in [
            (
                "services",
                state.service_names.in_stack(name).count(),
                objects,
            ),
            (
                "secrets",
                state.secret_names.in_stack(name).count(),
                objects,
            ),
            (
                "configs",
                state.config_names.in_stack(name).count(),
                objects,
            ),
            ("networks", networks, GrantKind::MaxNetworks),
        ] {
            check.limit(stack, kind, &format!("number of {what}"), count as u64);
        }
        check
    }

    /// A task that can write to a directory could replace a granted path below it with a symbolic
    /// link to any host path. This includes the grants that the review suggests.
    fn nested_binds(self, stack: &'a Confinement, review: &Review) -> Vec<Violation> {
        let suggested = review.violations.iter().filter_map(|it| match &it.fix {
            Some(Fix::Grant { grant, stack: _ }) => Some(grant),
            Some(Fix::Allow(_)) | None => None,
        });
        let binds = suggested.filter(|grant| grant.kind() == GrantKind::Bind);
        let mut own = stack.clone();
        own.grants
            .extend(binds.take(MAX_GRANTS).map(StackGrant::clone));
        let others = self.state.confinements();
        let others = others.filter(|other| other.stack != stack.stack);
        let all: BTreeSet<_> = others
            .flat_map(|stack| stack.binds())
            .chain(own.binds())
            .collect();
        let mut nested = BTreeSet::new();
        for (one, other) in own
            .binds()
            .flat_map(|pair| all.iter().map(move |to| (pair, *to)))
        {
            for ((outer, is_writable), (inner, _)) in [(one, other), (other, one)] {
                if is_writable && inner != outer && Path::new(inner).starts_with(outer) {
                    nested.insert((outer, inner));
                }
            }
        }
        let mut check = self.stored("stack", &stack.stack);
        for (outer, inner) in nested {
            check.forbid(format!(
                "--bind: a task that can write to {outer} could replace {inner} with a link to \
                 any host path (grant only one of them, or make {outer} read-only)"
            ));
        }
        check.violations
    }

    /// Returns true if an object belongs to the stack whose confinement is changing.
    fn is_reviewed(self, name: &str) -> bool {
        self.new_confinement
            .is_some_and(|stack| belongs_to(name, &stack.stack))
    }

    /// Returns a service with the specs that it has under these rules, or `None` if they are the
    /// same.
    ///
    /// The previous spec is discarded if it breaks the rules or if either effective spec changes.
    /// Otherwise, a failed rollout of new overrides could roll back the user's last update.
    fn effect_on(self, service: &'a Service) -> Option<Service> {
        let name = service_name(service);
        let derive = |spec: &ServiceSpec| {
            if self.is_reviewed(name) {
                return self.derived(spec);
            }
            let task = self.overridden_service(spec).map(Into::into);
            ServiceSpec {
                task: task.or_else(|| spec.task.clone()),
                ..spec.clone()
            }
        };
        let old = service.spec.as_ref()?;
        let spec = derive(old);
        let previous_spec = service.previous_spec.as_ref().and_then(|previous| {
            let (new, mut check) = (derive(previous), self.stored("service", name));
            check.service(&new);
            let is_same = spec.task == old.task && new.task == previous.task;
            (is_same && check.violations.is_empty()).then_some(new)
        });
        (spec != *old || previous_spec != service.previous_spec).then(|| Service {
            spec: Some(spec),
            previous_spec,
            ..service.clone()
        })
    }
}
