//! Collects one object's violations, and turns them into a message with the commands that fix them.

use std::collections::BTreeMap;

use waxseal_secrets::Kind;

use super::{
    GrantKind, Rules,
    grants::{MAX_GRANTS, quoted},
};
use crate::{
    Refusal,
    access::owner_of,
    objects::{Annotations, Confinement, StackGrant},
    shell_word,
    state::index::Names,
    versions::STACK_LABEL,
};

/// Maximum number of problems that a message describes. The suggested commands cover the rest too.
const MAX_LISTED: usize = 32;
/// Prefix of the labels that Docker's tools trust.
const RESERVED_LABELS: &str = "com.docker.";

/// A setting that the rules forbid.
#[derive(Clone, Debug, PartialEq)]
pub struct Violation {
    /// The kind and name of the object, such as `service shop_web`.
    pub object: String,
    /// The field and what is wrong with it. It never contains the value of an option.
    pub problem: String,
    pub(super) fix: Option<Fix>,
}

/// A change to the rules that would allow a setting.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Fix {
    Grant { stack: String, grant: StackGrant },
    Allow(Allow),
}

/// A `waxseal secret allow` or `waxseal config allow` command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Allow {
    pub(crate) kind: Kind,
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) stack: Option<String>,
    pub(crate) service: Option<String>,
}

impl Allow {
    fn command(&self) -> String {
        let mut command = format!("waxseal {} allow {}", self.kind, shell_word(&self.name));
        for (flag, value) in [("stack", &self.stack), ("service", &self.service)] {
            command.extend(
                value
                    .as_deref()
                    .map(|value| format!(" --{flag} {}", shell_word(value))),
            );
        }
        command
    }
}

impl Violation {
    /// Returns the command that would allow the setting, or `None` if no grant can.
    pub fn command(&self) -> Option<String> {
        commands(std::slice::from_ref(self), None).pop()
    }
}

/// Checks one object. Each rule is a method that records its violations.
pub(crate) struct Check<'a> {
    pub(crate) rules: Rules<'a>,
    kind: &'static str,
    pub(crate) name: &'a str,
    /// The confined stack that owns the object.
    pub(crate) stack: Option<&'a Confinement>,
    /// True for a stored object, whose secrets and configs may have been removed since.
    pub(crate) is_stored: bool,
    pub(super) violations: Vec<Violation>,
}

impl<'a> Check<'a> {
    pub(super) fn new(rules: Rules<'a>, kind: &'static str, name: &'a str) -> Check<'a> {
        Check {
            rules,
            kind,
            name,
            stack: rules.owner(name),
            is_stored: false,
            violations: Vec::new(),
        }
    }

    /// Starts the check of a standalone container, which never belongs to a stack.
    pub(super) fn for_container(rules: Rules<'a>, id: &'a str) -> Check<'a> {
        Check {
            stack: None,
            ..Check::new(rules, "container", &id[..id.floor_char_boundary(12)])
        }
    }

    /// Records a violation that no grant can allow.
    pub(super) fn forbid(&mut self, problem: impl Into<String>) {
        self.record(problem.into(), None);
    }

    /// Records a violation that a grant with this value would allow, if such a grant is possible.
    pub(super) fn suggest(
        &mut self,
        stack: &Confinement,
        (kind, value): (GrantKind, &str),
        problem: String,
    ) {
        let fix = StackGrant::new(kind, value).map(|grant| Fix::Grant {
            stack: stack.stack.clone(),
            grant,
        });
        self.record(problem, fix);
    }

    /// Records a violation of a use policy.
    pub(crate) fn suggest_command(&mut self, command: Option<Allow>, problem: String) {
        self.record(problem, command.map(Fix::Allow));
    }

    /// Records a violation unless the stack has a grant with exactly this value.
    pub(super) fn require(
        &mut self,
        stack: &Confinement,
        kind: GrantKind,
        field: &str,
        value: &str,
    ) {
        if !stack.has(kind, value) {
            let problem = format!("{field}: {} isn't granted", quoted(value));
            self.suggest(stack, (kind, value), problem);
        }
    }

    /// Records a violation if an amount exceeds the stack's limit.
    pub(super) fn limit(&mut self, stack: &Confinement, kind: GrantKind, field: &str, amount: u64) {
        if let Some(limit) = stack.limit(kind).filter(|limit| amount > *limit) {
            let (amount, limit) = (kind.amount_text(amount), kind.amount_text(limit));
            let problem = format!("{field}: {amount} exceeds the limit of {limit}");
            self.suggest(stack, (kind, &amount), problem);
        }
    }

    /// Checks that a new object doesn't put the stack over its limit.
    pub(super) fn count<T>(&mut self, names: &Names<T>, kind: GrantKind) {
        if let Some(stack) = self.stack.filter(|_| names.get(self.name).is_none()) {
            let count = names.in_stack(&stack.stack).count() as u64 + 1;
            self.limit(stack, kind, &format!("number of {}s", self.kind), count);
        }
    }

    pub(super) fn annotations(&mut self, annotations: Option<&Annotations>) {
        if let Some(Annotations { name: _, labels }) = annotations {
            self.namespace_label("Labels", labels);
        }
    }

    /// `docker stack` commands select objects by this label, so it must agree with the name.
    pub(super) fn namespace_label(&mut self, field: &str, labels: &BTreeMap<String, String>) {
        let Some(label) = labels.get(STACK_LABEL) else {
            return;
        };
        match self.stack {
            Some(Confinement { stack, .. }) if !label.eq_ignore_ascii_case(stack) => {
                let advice = if owner_of(label).is_some_and(|path| path.eq_ignore_ascii_case(stack))
                {
                    "rename that stack so that it has no underscore"
                } else {
                    "choose another name, or declare the object as external"
                };
                self.forbid(format!(
                    "{field}: {STACK_LABEL} is {}, but names that start with {stack}_ belong to \
                     stack {stack} ({advice})",
                    quoted(label)
                ));
            }
            None if self.rules.confinement(label).is_some() => self.forbid(format!(
                "{field}: {STACK_LABEL} is {label}, but the name doesn't start with {label}_ \
                 (remove `name:` from the stack file, or declare the object as external; if the \
                 object already exists, deploy twice so that no spec uses it, and remove it)"
            )),
            Some(_) | None => {}
        }
    }

    pub(super) fn reserved_labels(&mut self, field: &str, labels: &BTreeMap<String, String>) {
        for key in labels.keys().filter(|key| *key != STACK_LABEL) {
            if key.to_ascii_lowercase().starts_with(RESERVED_LABELS) {
                self.forbid(format!("{field}: {} is reserved for Docker", quoted(key)));
            }
        }
    }

    fn record(&mut self, problem: String, fix: Option<Fix>) {
        self.violations.push(Violation {
            object: format!("{} {}", self.kind, self.name.escape_debug()),
            problem,
            fix,
        });
    }

    pub(super) fn finish(self) -> Result<(), Refusal> {
        let Some(first) = self.violations.first() else {
            return Ok(());
        };
        let description = describe(&self.violations, |violation| violation.problem.clone());
        Err(Refusal::denied(format!(
            "{} isn't allowed: {description}",
            first.object
        )))
    }
}

/// Lists violations on one line, followed by a semicolon and what to do about them.
pub(super) fn describe(violations: &[Violation], text: impl Fn(&Violation) -> String) -> String {
    let numbered = (1..).zip(violations).take(MAX_LISTED);
    let problems = numbered.map(|(number, violation)| {
        let mut problem = text(violation);
        if violation.fix.is_none() {
            problem += " [no grant allows this]";
        }
        match violations.len() {
            1 => problem,
            _ => format!("({number}) {problem}"),
        }
    });
    let mut problems = problems.collect::<Vec<_>>().join(", ");
    if violations.len() > MAX_LISTED {
        problems += &format!(", and {} more", violations.len() - MAX_LISTED);
    }
    let commands = commands(violations, None);
    if commands.is_empty() {
        return problems;
    }
    let commands = commands.join(" && ");
    format!("{problems}; an administrator can grant what is missing with `{commands}`")
}

/// Returns the commands that grant everything that can be granted. `base` has grants that must be
/// part of its stack's command, which then comes last.
pub(super) fn commands(violations: &[Violation], base: Option<Confinement>) -> Vec<String> {
    let last = base.as_ref().map(|stack| stack.stack.clone());
    let mut stacks = needed_grants(violations, base);
    let last = last.and_then(|stack| stacks.remove_entry(&stack));
    let confines = stacks.into_iter().chain(last).map(|(stack, needed)| {
        let flags = needed.grants.iter().map(|it| format!(" {}", it.flag()));
        let stack = shell_word(stack);
        format!("waxseal stack confine {stack}{}", String::from_iter(flags))
    });
    let allows = needed_allows(violations).map(|(command, _)| command);
    allows.chain(confines).collect()
}

/// Returns the suggested changes to use policies with their commands, in the order of [`commands`].
pub(super) fn needed_allows(violations: &[Violation]) -> impl Iterator<Item = (String, &Allow)> {
    let allows = violations
        .iter()
        .filter_map(|violation| match &violation.fix {
            Some(Fix::Allow(allow)) => Some((allow.command(), allow)),
            Some(Fix::Grant { .. }) | None => None,
        });
    BTreeMap::from_iter(allows).into_iter().take(MAX_GRANTS)
}

/// Returns the grants that each stack lacks, together with the grants in `base`.
pub(super) fn needed_grants(
    violations: &[Violation],
    base: Option<Confinement>,
) -> BTreeMap<String, Confinement> {
    let mut stacks: BTreeMap<_, _> = base.into_iter().map(|it| (it.stack.clone(), it)).collect();
    for violation in violations {
        let Some(Fix::Grant { stack, grant }) = &violation.fix else {
            continue;
        };
        let needed = stacks.entry(stack.clone()).or_default();
        let kind = grant.kind();
        let highest = needed.values(kind).find_map(|text| kind.amount(text));
        let is_covered = kind.is_limit() && highest >= kind.amount(&grant.value);
        if !is_covered && needed.grants.len() < MAX_GRANTS {
            needed.add(grant.clone());
        }
    }
    stacks
}
