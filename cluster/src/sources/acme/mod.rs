//! The rules for secrets that come from an ACME CA: their names, their placeholder, and when they
//! need a new certificate. `orders` decides when the CA may be asked for one.

pub(super) mod orders;
#[cfg(test)]
mod tests;

use std::{net::IpAddr, ops::Range};

use sha2::{Digest, Sha256};
use waxseal_ca::{canonical_host, import::Lifetime};

use self::orders::OrderPurpose;
use crate::{
    PayloadId, Refusal, State, current_version,
    objects::{
        AcmeCertificate, AcmeSource, ReadState, Secret, SecretOrigin, SourcedValue, Task,
        TaskState, tasks::is_wanted,
    },
    observed_state,
    state::history::FIRST_VERSION,
    versions::{awaited_read, held_version, last_received_change, stack_of},
};

/// How long a client may take to create a stack's services after its secrets.
const DEPLOY_SECS: i64 = 10;
/// How long a new task may take to open its port.
const LISTEN_SECS: i64 = 5;
/// The longest wait for a stack's tasks, which may have to pull their images.
const MAX_START_SECS: i64 = 180;

/// The certificate that a secret asks for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CertificateRequest {
    /// The URL of the CA's directory.
    pub directory: String,
    /// Lowercase, sorted, and without duplicates.
    pub names: Vec<String>,
}

/// When a certificate should be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// At this time, in seconds since the Unix epoch.
    At(i64),
    /// Now.
    Due(OrderPurpose),
}

/// Returns a DNS name in lowercase, or `None` if the text is anything else.
pub(super) fn dns_name(text: &str) -> Option<String> {
    canonical_host(text).filter(|_| text.parse::<IpAddr>().is_err())
}

/// Returns true if a name, or every name that a wildcard matches, is in a domain.
pub(super) fn is_in_domain(name: &str, domain: &str) -> bool {
    let rest = name.strip_suffix(domain);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

impl AcmeSource {
    /// Parses a secret's `ref` option, which is a list of names with commas between them.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if it contains anything but DNS names and wildcards.
    pub fn request(&self, reference: &str) -> Result<CertificateRequest, Refusal> {
        let mut names = Vec::new();
        for name in reference.split(',').map(str::trim) {
            if dns_name(name.trim_prefix("*.")).is_none() {
                return Err(
                    Refusal::invalid(format!("{name:?} is not a DNS name")).hint(
                        "set ref to names with commas between them, such as \
                     example.com,www.example.com; omit IP addresses and final periods, and write \
                     international names in Punycode",
                    ),
                );
            }
            names.push(name.to_ascii_lowercase());
        }
        names.sort_unstable();
        names.dedup();
        let directory = self.directory.clone();
        Ok(CertificateRequest { directory, names })
    }

    /// Returns the names in a secret's options, if this source can get a certificate for them.
    pub(super) fn check(&self, sourced: &SourcedValue) -> Result<Vec<String>, Refusal> {
        if !sourced.field.is_empty() {
            return Err(
                Refusal::invalid("a certificate from an ACME source has no fields").hint(
                    "remove the `field` option, and use the same file for both the key and the \
                     chain",
                ),
            );
        }
        let names = self.request(&sourced.reference)?.names;
        match names.iter().find(|name| name.starts_with('*')) {
            Some(wildcard) if self.dns_program.is_empty() => Err(Refusal::invalid(format!(
                "the wildcard {wildcard} needs a DNS challenge, but source {} has no DNS program",
                sourced.source
            ))
            .hint("use a source that was added with --dns-program")),
            _ => Ok(names),
        }
    }
}

impl AcmeCertificate {
    /// Tells this certificate apart from others for the same names, even without a renewal ID.
    pub fn id(&self) -> String {
        format!("{} {}", self.not_after, self.renewal_id)
    }

    /// Returns the length of the period in which the cluster can use the certificate.
    pub fn lifetime_secs(&self) -> i64 {
        self.not_after.saturating_sub(self.start)
    }

    /// Decides when to renew: in the window that the CA suggests, and otherwise at two thirds of
    /// the lifetime. A sixth of the lifetime is always left for retries.
    pub fn renewal(&self, window: Option<&Range<i64>>, now: i64) -> Renewal {
        let usual = self.not_after - self.lifetime_secs() / 3;
        let window = window.filter(|window| !window.is_empty() && window.end <= self.not_after);
        let due = window.map_or(usual, |window| {
            // Every leader must pick the same time, but the time must vary by certificate.
            let share = i128::from(Sha256::digest(&self.renewal_id)[0]);
            let offset = i128::from(window.end.abs_diff(window.start)) * share / 256;
            let suggested = window.start.saturating_add_unsigned(offset as u64);
            suggested.min(self.not_after - self.lifetime_secs() / 6)
        });
        match now {
            _ if now < due => Renewal::At(due),
            _ if now < usual => Renewal::Due(OrderPurpose::Suggested),
            _ => Renewal::Due(OrderPurpose::Needed),
        }
    }

    pub(crate) fn satisfies(&self, request: &CertificateRequest) -> bool {
        self.directory == request.directory && self.names == request.names
    }
}

impl Secret {
    /// Returns true if a version is the self-signed certificate that the secret was created with.
    pub fn is_placeholder(&self, version: u64) -> bool {
        self.starts_with_placeholder && version == FIRST_VERSION
    }

    /// Returns true if the current version is a placeholder.
    pub fn has_placeholder(&self) -> bool {
        self.is_placeholder(current_version(self.history.as_deref()))
    }

    /// Returns when the secret got its driver and options, in seconds since the Unix epoch.
    pub fn origin_since(&self) -> i64 {
        let changed_at = self.origin.as_ref().and_then(|origin| origin.changed_at);
        changed_at
            .or(self.meta().created_at)
            .unwrap_or_default()
            .seconds
    }
}

impl State {
    /// Returns the certificate that an origin asks for, if it names an ACME source.
    pub fn certificate_request(&self, origin: &SecretOrigin) -> Option<CertificateRequest> {
        let sourced = origin.sourced()?;
        let acme = self.source(&sourced.source)?.acme.as_ref()?;
        acme.request(&sourced.reference).ok()
    }

    /// Returns a secret's latest certificate, if that has the requested CA and names.
    pub fn issued_certificate<'a>(&self, secret: &'a Secret) -> Option<&'a AcmeCertificate> {
        let origin = secret.origin.as_deref()?;
        let certificate = origin.certificate.as_deref()?;
        certificate
            .satisfies(&self.certificate_request(origin)?)
            .then_some(certificate)
    }

    /// Returns when to order a replacement if a rollback or a manual update installed a certificate
    /// that expires before the last issued certificate. This causes at most one order.
    pub fn override_deadline(&self, secret: &Secret) -> Option<i64> {
        let (issued, object) = (
            self.issued_certificate(secret)?,
            PayloadId::secret(&secret.id),
        );
        let current =
            Some(self.current_version(object)).filter(|version| *version != issued.version)?;
        let Lifetime {
            not_before,
            not_after,
        } = self.versions().lifetime(object, current)?;
        let deadline = (not_after - (not_after - not_before) / 6_i32).unix_timestamp();
        (issued.start < deadline).then_some(deadline)
    }

    /// Returns the version that a task last read, if the task hasn't read its current file and the
    /// secret comes from an ACME source.
    pub fn version_before_unread(&self, task: &Task, object: PayloadId<'_>) -> Option<u64> {
        self.issued_certificate(self.secret(object.id)?)?;
        let change = last_received_change(task, object.id)?;
        let is_unread = self.versions().read_state(task, object.id) == ReadState::Unread;
        // A task that has never opened the file doesn't use any version.
        let is_unread = is_unread && awaited_read(task, object.id).is_none_or(|it| it.is_required);
        let last_read = Some(change.last_read).filter(|version| *version != 0);
        (is_unread && change.at.is_some()).then_some(last_read.unwrap_or(change.previous))
    }

    /// Returns true if a task has a placeholder, or hasn't read the file that replaced it.
    pub fn serves_placeholder(&self, task: &Task, object: PayloadId<'_>) -> bool {
        let version = self.version_before_unread(task, object);
        let version = version.unwrap_or_else(|| held_version(task, object.id));
        self.versions().is_placeholder(object, version)
    }

    /// Returns true if a secret is new and its stack or its services are still starting. One of
    /// them probably responds to HTTP challenges, so an order would waste a validation.
    pub fn is_proxy_starting(&self, secret: &Secret, now: i64) -> bool {
        let age = now.saturating_sub(secret.origin_since());
        let is_starting = |task: &Task| {
            let changed_at = task.meta().updated_at.unwrap_or_default().seconds;
            is_wanted(task)
                && (observed_state(task) < TaskState::Running || now - changed_at < LISTEN_SECS)
        };
        let stack = stack_of(secret.spec().annotations.as_ref());
        let in_stack = self.services().filter(|service| {
            stack.is_some() && stack_of(service.spec().annotations.as_ref()) == stack
        });
        let in_stack = in_stack.flat_map(|service| self.tasks_of_service(&service.id));
        let mut tasks = self
            .tasks_with(PayloadId::secret(&secret.id))
            .chain(in_stack);
        (0..MAX_START_SECS).contains(&age)
            && (age < DEPLOY_SECS || tasks.any(|task| is_starting(task)))
    }
}
