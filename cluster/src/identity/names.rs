//! The names in a task's certificate and tokens. They come from the managers' records, never from
//! the node's request.

use std::net::IpAddr;

use waxseal_ca::{CA_SERVER_NAME, MANAGER_SERVER_NAME, canonical_host};

use super::settings_of;
use crate::{
    Refusal, State,
    access::owner_of,
    network_name,
    objects::{
        Annotations, IdentityAuthority, IdentitySettings, ServiceSpec, Task, TaskSpec,
        names::name_of,
    },
    versions::STACK_LABEL,
};

/// Maximum number of DNS names in a certificate, which is sent in every handshake.
pub(super) const MAX_NAMES: usize = 100;
/// Maximum number of names that a warning lists.
const MAX_LISTED: usize = 5;

/// Returns true for the DNS names in node certificates.
pub(super) fn is_reserved(name: &str) -> bool {
    let reserved = [MANAGER_SERVER_NAME, CA_SERVER_NAME, "swarm-worker"];
    reserved
        .iter()
        .any(|other| other.eq_ignore_ascii_case(name))
}

/// Returns a DNS name in lowercase, or `None` if it's invalid or an IP address.
pub(super) fn dns_name(name: &str) -> Option<String> {
    canonical_host(name).filter(|name| name.parse::<IpAddr>().is_err())
}

impl State {
    /// Rejects new settings that remove a nested DNS suffix, if the names below it would then
    /// belong to a confined stack.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] with the suffix and the stack.
    pub fn check_removed_suffixes(&self, new: &IdentityAuthority) -> Result<(), Refusal> {
        let old = self.identity_authority().into_iter();
        let removed = old.flat_map(|ca| &ca.dns_suffixes);
        for suffix in removed.filter(|suffix| !new.dns_suffixes.contains(suffix)) {
            let Some((stack, parent)) = owner_below(&new.dns_suffixes, suffix) else {
                continue;
            };
            let mut specs = self.services().filter_map(|service| service.spec.as_ref());
            if self.confinements().any(|other| other.stack == stack)
                || specs.any(|spec| self.confining_stack(spec) == Some(stack))
            {
                return Err(Refusal::precondition(format!(
                    "without the DNS suffix {suffix}, the stack {stack} could use every name below \
                     it; keep that suffix, or remove {parent} too"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the label that precedes the allowed suffix of `name`, and that suffix. If suffixes are
/// nested, the longest one decides which stack a name belongs to.
fn owner_below<'a>(suffixes: &'a [String], name: &'a str) -> Option<(&'a str, &'a str)> {
    let split = |suffix: &'a String| Some((name.strip_suffix(suffix)?.strip_suffix('.')?, suffix));
    let (rest, suffix) = suffixes
        .iter()
        .filter_map(split)
        .min_by_key(|pair| pair.0.len())?;
    Some((rest.rsplit('.').next()?, suffix))
}

/// Decides which names one service may have.
pub(super) struct NameRules<'a> {
    state: &'a State,
    service: &'a str,
    /// The service's stack, in lowercase, if it's confined or the spec is left from its
    /// confinement.
    confined: Option<&'a str>,
}

#[derive(Default)]
struct Names {
    included: Vec<String>,
    left_out: Vec<String>,
}

impl Names {
    fn add(&mut self, name: &str) {
        match dns_name(name) {
            Some(name) if self.included.contains(&name) => {}
            Some(name) if self.included.len() < MAX_NAMES => self.included.push(name),
            _ => self.left_out.push(name.to_owned()),
        }
    }

    /// Adds a name in both forms that Docker's DNS server resolves.
    fn add_with_tasks(&mut self, name: &str) {
        self.add(name);
        self.add(&format!("tasks.{name}"));
    }
}

impl<'a> NameRules<'a> {
    pub(super) fn new(state: &'a State, service: &'a str) -> NameRules<'a> {
        let confinement = owner_of(service).and_then(|stack| state.confinement(stack));
        NameRules {
            state,
            service,
            confined: confinement.map(|stack| stack.stack.as_str()),
        }
    }

    fn for_spec(state: &'a State, spec: &'a ServiceSpec) -> NameRules<'a> {
        NameRules {
            state,
            service: &spec.annotations().name,
            confined: state.confining_stack(spec),
        }
    }

    fn for_task(state: &'a State, task: &'a Task) -> NameRules<'a> {
        let service = state.service(&task.service_id);
        let Some((service, spec)) =
            service.and_then(|service| Some((service, service.spec.as_ref()?)))
        else {
            return NameRules::new(state, &task.service_annotations().name);
        };
        let mut rules = NameRules::for_spec(state, spec);
        rules.confined = state.confining_stack_of_task(service, task);
        rules
    }

    /// The stack label is free text, so it's used only if the service's name starts with the label
    /// and an underscore.
    fn stack_claim(&self, annotations: Option<&'a Annotations>) -> Option<&'a str> {
        self.confined.or_else(|| {
            let label = annotations?.labels.get(STACK_LABEL)?;
            let rest = self.service.strip_prefix(label)?;
            rest.starts_with('_').then_some(label.as_str())
        })
    }

    /// Checks that a lowercase name with dots is below an allowed suffix.
    pub(super) fn check_extra_name(&self, name: &str) -> Result<(), Refusal> {
        let authority = self.state.identity_authority();
        let suffixes = authority.map_or(&[][..], |ca| &ca.dns_suffixes);
        let Some((owner, suffix)) = owner_below(suffixes, name) else {
            return Err(Refusal::invalid(format!(
                "the DNS name {name} isn't a subdomain of an allowed suffix; an administrator can \
                 allow a parent domain with `waxseal identity update --dns-suffix DOMAIN`"
            )));
        };
        match self.confined {
            Some(stack) if owner != stack => Err(Refusal::denied(format!(
                "the DNS name {name} is outside the confined stack {stack}; use {stack}.{suffix} \
                 or a name below it"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns true if a service, alias, or network name can't belong to another stack.
    fn is_in_scope(&self, name: &str) -> bool {
        let is_owner =
            |stack: &str| owner_of(name).is_some_and(|other| other.eq_ignore_ascii_case(stack));
        self.confined.is_none_or(is_owner)
    }

    /// Lists the most important names first, in case there are too many.
    fn names(&self, spec: &TaskSpec, settings: &IdentitySettings) -> Names {
        let mut names = Names::default();
        names.add_with_tasks(self.service);
        for name in &settings.dns_names {
            self.add_extra_name(name, &mut names);
        }
        for attachment in &spec.networks {
            let network = self.state.network(&attachment.target);
            let network =
                network.filter(|network| network.spec.as_ref().is_some_and(|spec| !spec.ingress));
            let Some(network) = network.map(|network| network_name(network)) else {
                continue;
            };
            let aliases = attachment.aliases.iter().map(String::as_str);
            for name in [self.service].into_iter().chain(aliases) {
                if name.contains('.') {
                    self.add_extra_name(name, &mut names);
                } else if is_reserved(name) || dns_name(&format!("{name}.a")).is_none() {
                    names.left_out.push(name.to_owned());
                } else {
                    if self.is_in_scope(name) {
                        names.add_with_tasks(name);
                    }
                    if (self.is_in_scope(name) || self.is_in_scope(network))
                        && !network.contains('.')
                    {
                        names.add_with_tasks(&format!("{name}.{network}"));
                    }
                }
            }
        }
        names
    }

    fn add_extra_name(&self, name: &str, names: &mut Names) {
        match dns_name(name).filter(|name| self.check_extra_name(name).is_ok()) {
            Some(name) => names.add(&name),
            None => names.left_out.push(name.to_owned()),
        }
    }
}

impl State {
    /// Returns the DNS names for a task's certificate.
    pub fn identity_names(&self, task: &Task) -> Vec<String> {
        let (Some(spec), Some(settings)) = (&task.spec, &task.identity) else {
            return Vec::new();
        };
        let rules = NameRules::for_task(self, task);
        rules.names(spec, settings).included
    }

    /// Returns the `stack` claim for a task's tokens.
    pub(super) fn identity_stack<'a>(&'a self, task: &'a Task) -> Option<&'a str> {
        NameRules::for_task(self, task).stack_claim(task.service_annotations.as_ref())
    }

    /// Describes the DNS names and the `stack` claim that a service's identities have.
    pub(crate) fn identity_claims(&self, spec: &ServiceSpec) -> Vec<String> {
        let (Some(task), Some(settings)) = (&spec.task, settings_of(spec)) else {
            return Vec::new();
        };
        let rules = NameRules::for_spec(self, spec);
        let names = rules.names(task, &settings).included.into_iter();
        let stack = rules.stack_claim(spec.annotations.as_ref());
        let names = names.map(|name| format!("the DNS name {name}"));
        let stack = stack.map(|stack| format!("the stack claim {stack}"));
        names.chain(stack).collect()
    }

    /// Returns warnings about names that a service's certificates will lack, or will share with
    /// another service.
    pub fn identity_name_warnings(&self, spec: &ServiceSpec) -> Vec<String> {
        let Some(settings) = settings_of(spec) else {
            return Vec::new();
        };
        let mut spec = spec.clone();
        self.restrict_spec(&mut spec);
        let (name, Some(task)) = (name_of(spec.annotations.as_ref()), &spec.task) else {
            return Vec::new();
        };
        let mut warnings = Vec::new();
        let left_out = NameRules::for_spec(self, &spec)
            .names(task, &settings)
            .left_out;
        if !left_out.is_empty() {
            warnings.push(format!(
                "this service's certificates won't include {}; a name must be valid in DNS, a name \
                 with dots must be below a suffix from `waxseal identity update --dns-suffix`, and \
                 the limit is {MAX_NAMES} names",
                listed(&left_out)
            ));
        }
        let own = network_names(&spec);
        let others = self.services().filter_map(|service| service.spec.as_ref());
        let others = others.filter(|spec| name_of(spec.annotations.as_ref()) != name);
        let others = others.filter(|spec| settings_of(spec).is_some());
        let shared = others
            .flat_map(network_names)
            .filter(|name| own.contains(name));
        let shared: Vec<String> = shared.map(|(_, name)| name).collect();
        if !shared.is_empty() {
            warnings.push(format!(
                "another service on the same network also has a certificate for {}; connect to \
                 the service's full name, or check its SPIFFE ID",
                listed(&shared)
            ));
        }
        warnings
    }
}

/// Returns a service's name and aliases on each network, with the network's ID.
fn network_names(spec: &ServiceSpec) -> Vec<(&str, String)> {
    let service = name_of(spec.annotations.as_ref());
    let attachments = spec.task().networks.iter();
    let names = attachments.flat_map(|attachment| {
        let names = attachment
            .aliases
            .iter()
            .map(String::as_str)
            .chain([service]);
        names.map(|name| (attachment.target.as_str(), name.to_ascii_lowercase()))
    });
    names.collect()
}

fn listed(names: &[String]) -> String {
    let mut names: Vec<_> = names.iter().map(|name| format!("{name:?}")).collect();
    names.sort();
    names.dedup();
    if names.len() > MAX_LISTED {
        let more = format!("and {} more", names.len() - MAX_LISTED);
        names.splice(MAX_LISTED.., [more]);
    }
    names.join(", ")
}
