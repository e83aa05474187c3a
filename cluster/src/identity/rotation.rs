//! Decides when a rotation can take its next step, from what nodes report about their tasks.
//!
//! 1. The new root is published, and the old root still signs.
//! 2. The new root signs, and every chain includes its cross-signed certificate.
//! 3. The old root is dropped once no task has a valid certificate from it.

use std::{collections::HashMap, sync::Arc};

use time::OffsetDateTime;
use waxseal_ca::BundleDigest;

use super::authority::has_expired;
use crate::{
    State,
    objects::{
        HeldIdentity, IdentityAuthority, NodeState, Task, TaskState, nodes::node_state,
        tasks::is_wanted,
    },
    observed_state, timestamp,
};

/// How long the first step waits for nodes. Tasks on a late node still accept the new certificates,
/// through the cross-signed root.
const PUBLISH_TIMEOUT_SECS: u64 = 10 * 60;

/// The latest reports from nodes, by task ID.
pub type Reports = HashMap<String, HeldIdentity>;

/// The step of a rotation that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationStep {
    /// Tasks are receiving a bundle with both roots.
    Publishing,
    /// Tasks are getting certificates from the new root.
    Renewing,
}

/// Values that change whenever tasks need a new bundle, certificate, or token. They are digests
/// rather than counters, so they stay correct after a restore from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are documented in the protocol")]
pub struct Generations {
    pub bundle: u64,
    pub certificate: u64,
    pub token: u64,
}

/// How current a task's identity is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The node hasn't reported a certificate.
    Waiting,
    /// The task has the latest certificate and bundle.
    Current,
    /// The task has a valid certificate, but needs a new certificate or bundle.
    Renewing,
    /// The certificate has expired.
    Expired,
    /// The task was told to stop, so its certificate won't be renewed.
    Stopping,
}

impl IdentityAuthority {
    /// Returns the current step, or `None` if no rotation is in progress.
    pub fn rotation_step(&self) -> Option<RotationStep> {
        if self.next_root.is_some() {
            Some(RotationStep::Publishing)
        } else {
            (!self.previous_root.is_empty()).then_some(RotationStep::Renewing)
        }
    }

    /// Returns the current generations.
    pub fn generations(&self) -> Generations {
        let roots: Vec<&[u8]> = self.roots().map(|(pem, _)| pem).collect();
        let (domain, issuer) = (&self.trust_domain, &self.issuer);
        let certificates = format!("{domain} {} {:?}", self.lifetime_secs, self.dns_suffixes);
        let tokens = format!("{domain} {} {issuer}", self.jwt_lifetime_secs);
        let root = self.root.as_ref().map_or(&[][..], |root| &root.cert);
        let key = self.jwt_key.as_ref().map_or(&[][..], |key| &key.public_key);
        Generations {
            bundle: digest(&roots),
            certificate: digest(&[root, certificates.as_bytes()]),
            token: digest(&[key, tokens.as_bytes()]),
        }
    }

    /// Returns the lifetime of a task's next certificate.
    pub fn lifetime_secs_of(&self, task: &Task) -> u64 {
        let own = task.identity.as_ref().map(|it| it.lifetime_secs);
        own.filter(|secs| *secs > 0).unwrap_or(self.lifetime_secs)
    }

    /// Returns the authority after the rotation's next step.
    pub fn advanced(&self, now: OffsetDateTime) -> IdentityAuthority {
        let mut new = self.clone();
        if let Some(next) = new.next_root.take() {
            let old = new.root.replace(next);
            new.previous_root = old.map(|old| old.cert.clone()).unwrap_or_default();
            new.step_started_at = Some(timestamp(now));
        } else {
            new.previous_root.clear();
            new.step_started_at = None;
        }
        new
    }

    /// Returns the authority without the token keys whose tokens have all expired, or `None` if
    /// there are no such keys.
    pub fn without_expired_jwt_keys(&self, now: OffsetDateTime) -> Option<IdentityAuthority> {
        let is_needed = |key: &crate::objects::JwtSigningKey| {
            (key.published_until).is_some_and(|until| until.seconds >= now.unix_timestamp())
        };
        (!self.previous_jwt_keys.iter().all(is_needed)).then(|| {
            let mut new = self.clone();
            new.previous_jwt_keys.retain(is_needed);
            new
        })
    }
}

fn digest(parts: &[&[u8]]) -> u64 {
    let hex = BundleDigest::of(&parts.concat()).hex();
    u64::from_str_radix(&hex[..16], 16).expect("a digest has 64 hexadecimal digits")
}

impl State {
    /// Compares what a node reported for a task with the `current` generations.
    pub fn identity_progress(
        &self,
        task: &Task,
        held: Option<&HeldIdentity>,
        current: Generations,
        now: OffsetDateTime,
    ) -> Progress {
        match held.filter(|held| held.not_after.is_some()) {
            _ if !is_wanted(task) => Progress::Stopping,
            None => Progress::Waiting,
            Some(held)
                if held
                    .not_after
                    .is_some_and(|end| end.seconds < now.unix_timestamp()) =>
            {
                Progress::Expired
            }
            Some(held)
                if held.bundle_generation == current.bundle
                    && held.certificate_generation == current.certificate
                    && held.service_generation == self.identity_generation(&task.service_id) =>
            {
                Progress::Current
            }
            Some(_) => Progress::Renewing,
        }
    }

    /// Returns the tasks that keep the rotation from taking its next step.
    pub fn identity_rotation_blockers(
        &self,
        reports: &Reports,
        now: OffsetDateTime,
    ) -> Vec<&Arc<Task>> {
        let authority = self.identity_authority();
        let Some((authority, step)) = authority.and_then(|ca| Some((ca, ca.rotation_step()?)))
        else {
            return Vec::new();
        };
        let outgoing = match (step, &authority.root) {
            (RotationStep::Publishing, Some(root)) => &root.cert,
            _ => &authority.previous_root,
        };
        // Waiting protects certificates from the outgoing root, and those expire with it.
        if has_expired(outgoing, now) {
            return Vec::new();
        }
        let current = authority.generations();
        let started = authority.step_started_at.map_or(0, |at| at.seconds);
        let elapsed = u64::try_from(now.unix_timestamp() - started).unwrap_or_default();
        let blocks = |task: &&Arc<Task>| {
            let (held, state) = (reports.get(&task.id), observed_state(task));
            // A task that hasn't started gets the current files before it does.
            let has_nothing = held.is_some_and(|identity| identity.not_after.is_none());
            if state < TaskState::Assigned || (has_nothing && state < TaskState::Running) {
                return false;
            }
            match step {
                RotationStep::Publishing => {
                    let node = self.node(&task.node_id);
                    elapsed <= PUBLISH_TIMEOUT_SECS
                        && node.is_some_and(|node| node_state(node) != NodeState::Down)
                        && held.is_none_or(|identity| identity.bundle_generation != current.bundle)
                }
                // A task on a node that is down may still be serving, so it counts too.
                RotationStep::Renewing => {
                    let has_own = task
                        .identity
                        .as_ref()
                        .is_some_and(|settings| settings.lifetime_secs > 0);
                    let earlier = if has_own {
                        0
                    } else {
                        authority.longest_lifetime_secs
                    };
                    // Don't rely on the reported expiration, because the task may have renewed
                    // since the report.
                    let is_done =
                        |held: &HeldIdentity| held.certificate_generation == current.certificate;
                    elapsed <= authority.lifetime_secs_of(task).max(earlier)
                        && self.node(&task.node_id).is_some()
                        && !held.is_some_and(is_done)
                }
            }
        };
        self.identity_tasks().filter(blocks).collect()
    }
}
