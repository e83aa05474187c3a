//! The rules for a source's settings, and for which secrets may read from it.

use std::{ops::RangeInclusive, sync::Arc};

use super::{
    acme::{dns_name, is_in_domain},
    origin::{GENERATE_DRIVER, is_plain_path},
};
use crate::{
    Refusal, State,
    access::{check_stack_name, owner_of},
    objects::{
        Node, SecretOrigin, SecretSource, SourceGrant, SourcedValue,
        nodes::{PLUGIN_TYPE, has_plugin, is_manager},
    },
    shell_word,
    state::replay_levels::SOURCES_LEVEL,
};

/// How often a source's secrets are read again, unless it sets another interval.
pub const DEFAULT_REFRESH_SECS: u64 = 5 * 60;
/// A node reports a plugin with this prefix for each source that it has a program for.
pub const PLUGIN_SOURCE_PREFIX: &str = "source-";
/// From one second to 30 days.
const REFRESH_SECS: RangeInclusive<u64> = 1..=30 * 24 * 3600;
/// Some DNS providers need half an hour to publish a record.
const MAX_DNS_WAIT_SECS: u64 = 3600;
const MAX_NAME_BYTES: usize = 64;
/// Every fetch searches a source's grants.
const MAX_GRANTS: usize = 1024;

impl SecretSource {
    /// Checks the settings, except for those that only the Vault client can check, and sorts the
    /// grants.
    pub(crate) fn normalize(&mut self) -> Result<(), Refusal> {
        let name = &self.name;
        if !is_source_name(name) {
            return Err(
                Refusal::invalid(format!("{name:?} can't be the name of a source")).hint(format!(
                    "use up to {MAX_NAME_BYTES} lowercase letters, digits, hyphens, and \
                     underscores, starting with a letter. The name {GENERATE_DRIVER} is reserved"
                )),
            );
        }
        if !REFRESH_SECS.contains(&self.refresh_secs) {
            return Err(Refusal::invalid(
                "the refresh interval must be between 1 second and 30 days",
            ));
        }
        if let Some(acme) = &self.acme {
            let program = &acme.dns_program;
            if !program.is_empty() && !is_source_name(program) {
                return Err(Refusal::invalid(format!(
                    "{program:?} can't be the name of a DNS program"
                ))
                .hint("use the name under which secret-commands lists it, not its path"));
            }
            if acme.dns_wait_secs > MAX_DNS_WAIT_SECS {
                return Err(Refusal::invalid(
                    "the wait for DNS records can't exceed 1 hour",
                ));
            }
        }
        for SourceGrant { stack, prefix } in &mut self.grants {
            check_stack_name(stack)?;
            if self.acme.is_some() {
                *prefix = dns_name(prefix).ok_or_else(|| {
                    Refusal::invalid(format!("{prefix:?} is not a domain"))
                        .hint("use a name such as example.com, which also allows *.example.com")
                })?;
            } else if !is_plain_path(prefix) {
                return Err(
                    Refusal::invalid(format!("{prefix:?} can't be a prefix")).hint(format!(
                        "use a path such as {stack}/ with only letters, digits, and ._-/, and \
                         without .. or a leading dash"
                    )),
                );
            }
        }
        (self.grants).sort_by(|a, b| (&a.stack, &a.prefix).cmp(&(&b.stack, &b.prefix)));
        self.grants.dedup();
        if self.grants.len() > MAX_GRANTS {
            return Err(
                Refusal::invalid(format!("a source can have up to {MAX_GRANTS} grants"))
                    .hint("use shorter prefixes"),
            );
        }
        Ok(())
    }

    /// Returns `vault`, `acme`, or `exec`.
    pub fn kind(&self) -> &'static str {
        match (&self.vault, &self.acme) {
            (Some(_), _) => "vault",
            (None, Some(_)) => "acme",
            (None, None) => "exec",
        }
    }

    /// Returns the name of the entry that this source needs under `secret-commands`, if any.
    pub fn program(&self) -> Option<&str> {
        match &self.acme {
            Some(acme) => Some(acme.dns_program.as_str()).filter(|name| !name.is_empty()),
            None => self.vault.is_none().then_some(&self.name),
        }
    }

    /// Returns the command that lets a stack use a path or a DNS name.
    pub fn allow_command(&self, stack: &str, reference: &str) -> String {
        let mut command = format!(
            "waxseal source allow {} --stack {}",
            shell_word(&self.name),
            shell_word(stack)
        );
        match self
            .acme
            .as_ref()
            .and_then(|acme| acme.request(reference).ok())
        {
            Some(request) => request.names.iter().for_each(|name| {
                command += &format!(" --domain {}", name.trim_start_matches("*."));
            }),
            None => command += &format!(" --prefix {}", shell_word(reference)),
        }
        command
    }
}

fn is_source_name(name: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.bytes().all(is_allowed)
        && name.len() <= MAX_NAME_BYTES
        && name != GENERATE_DRIVER
}

impl SourceGrant {
    /// Creates a grant in the form that a source stores.
    pub fn new(stack: &str, prefix: &str) -> SourceGrant {
        let trimmed = prefix.strip_suffix('/').filter(|prefix| !prefix.is_empty());
        SourceGrant {
            stack: stack.to_ascii_lowercase(),
            prefix: trimmed.unwrap_or(prefix).to_owned(),
        }
    }

    fn covers(&self, reference: &str) -> bool {
        let rest = reference.strip_prefix(&self.prefix);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

impl State {
    /// Checks that a secret with this name may have this origin.
    ///
    /// # Errors
    /// Returns [`Refusal::Denied`], with the command that grants access, if the secret belongs to a
    /// confined stack that may not read the reference, or did when the stack was released.
    pub fn check_origin(&self, name: &str, origin: &SecretOrigin) -> Result<(), Refusal> {
        self.require_level(SOURCES_LEVEL, "a secret with a driver")?;
        let Some(sourced) = origin.sourced() else {
            return Ok(());
        };
        let SourcedValue {
            source: driver,
            reference,
            field,
        } = sourced;
        let source = self.source_for_driver(driver)?;
        sourced.check()?;
        let names = source
            .acme
            .as_ref()
            .map(|acme| acme.check(sourced))
            .transpose()?;
        let released = origin.needs_grant.then_some(origin.released_stack.as_str());
        let Some(stack) = self.confined_owner(name).or(released) else {
            return Ok(());
        };
        let mut grants = source.grants.iter().filter(|grant| grant.stack == stack);
        let denied = |action: &str, reference: &str| {
            let command = source.allow_command(stack, reference);
            Err(Refusal::denied(format!(
                "secret {name} isn't allowed: stack {stack} may not {action} {reference} from \
                 source {driver}"
            ))
            .hint(format!("an administrator can allow it with `{command}`")))
        };
        if let Some(mut names) = names {
            names.retain(|name| {
                !grants
                    .clone()
                    .any(|grant| is_in_domain(name, &grant.prefix))
            });
            if names.is_empty() {
                return Ok(());
            }
            return denied("get a certificate for", &names.join(","));
        }
        if !is_plain_path(reference) || !(field.is_empty() || is_plain_path(field)) {
            return Err(Refusal::denied(format!(
                "secret {name} isn't allowed: in a confined stack, ref and field can contain only \
                 letters, digits, and ._-/, and can't contain .. or start with a dash"
            )));
        }
        if grants.any(|grant| grant.covers(reference)) {
            return Ok(());
        }
        denied("read", reference)
    }

    /// Returns the source that a secret's driver names.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if there is no such source.
    pub fn source_for_driver(&self, driver: &str) -> Result<&Arc<SecretSource>, Refusal> {
        self.source(driver).ok_or_else(|| {
            Refusal::invalid(format!(
                "secret driver {} is not available, because driver plugins are not supported",
                driver.escape_debug()
            ))
            .hint(format!(
                "use {GENERATE_DRIVER} or the name of a source that was added with `waxseal \
                 source add`"
            ))
        })
    }

    /// Returns the confined stack that owns an object with this name.
    pub(crate) fn confined_owner(&self, name: &str) -> Option<&str> {
        Some(&self.confinement(owner_of(name)?)?.stack)
    }

    /// Returns the managers that can't read from a source, because they have no program for it.
    pub fn managers_without_program<'a>(
        &'a self,
        source: &SecretSource,
    ) -> impl Iterator<Item = &'a Node> + use<'a> {
        let plugin = source
            .program()
            .map(|name| format!("{PLUGIN_SOURCE_PREFIX}{name}"));
        self.nodes().map(|node| &**node).filter(move |node| {
            is_manager(node)
                && plugin
                    .as_ref()
                    .is_some_and(|plugin| !has_plugin(node, PLUGIN_TYPE, plugin))
        })
    }
}
