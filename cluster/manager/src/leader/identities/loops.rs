//! The leader's loops that publish the identity authority and advance its rotations.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use tokio::sync::Notify;
use waxseal_cluster::{
    Change, Refusal, State,
    identity::{Signer, uses_identity},
    objects::IdentityAuthority,
};
use waxseal_raft::ticks::until_tick;

use super::{Identities, changed_signals, complete_view, view_of};
use crate::{
    context::Core,
    error::ProposeError,
    runner::{LeaderLoop, Pacing, StepError},
};

/// How often to check whether an operator's command has created the authority.
const AUTHORITY_INTERVAL: Duration = Duration::from_secs(10);
/// How often to check for a changed authority or a manual renewal.
const VIEW_INTERVAL: Duration = Duration::from_millis(200);
/// How often to advance rotations and write audit records. A rotation reads every task.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long a rotation waits after the last task has confirmed a step, so that programs can reload.
const RELOAD_TIME: Duration = Duration::from_secs(10);

/// Creates the authority when a task first needs it, and tells the nodes when it changes.
pub(crate) struct ViewPublisher {
    identities: Arc<Identities>,
    /// The version of the state that was last compared with the published view.
    checked_version: Option<u64>,
    /// The version of the authority in the published view.
    published_version: Option<u64>,
}

impl LeaderLoop for ViewPublisher {
    const NAME: &'static str = "providing the root for service identities";
    const PACING: Pacing = Pacing::retrying(VIEW_INTERVAL, Duration::from_secs(2));

    fn is_affected_by(_: &Change) -> bool {
        false
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        let core = Arc::clone(&self.identities.core);
        if core.read(|state| state.identity_authority().is_none()) {
            if !self.identities.is_needed.load(Ordering::Relaxed) {
                return Ok(AUTHORITY_INTERVAL);
            }
            let now = core.clock.now();
            let new = core.read(|state| state.identity_authority_or_new(now));
            let new = new.map_err(ProposeError::from)?;
            if new.version == 0 {
                store(&core, new, "created the root for services").await?;
            }
        }
        core.read(|state| self.publish(state))
            .map_err(ProposeError::from)?;
        Ok(VIEW_INTERVAL)
    }

    fn wake_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.identities.needed)
    }
}

impl ViewPublisher {
    pub(crate) fn new(identities: Arc<Identities>) -> ViewPublisher {
        ViewPublisher {
            identities,
            checked_version: None,
            published_version: None,
        }
    }

    fn publish(&mut self, state: &State) -> Result<(), Refusal> {
        let is_new = self.checked_version != Some(state.version());
        let Some(authority) = state.identity_authority().filter(|_| is_new) else {
            return Ok(());
        };
        let signals = changed_signals(state);
        let is_current = self.published_version == Some(authority.version)
            && self.identities.view.borrow().as_ref().is_some_and(|view| {
                view.service_generations == *state.identity_generations()
                    && view.service_signals == signals
            });
        if !is_current {
            let view = complete_view(view_of(authority)?, state, signals);
            self.identities.view.send_replace(Some(Arc::new(view)));
            self.published_version = Some(authority.version);
        }
        self.checked_version = Some(state.version());
        Ok(())
    }
}

/// Advances rotations, and writes the audit records for issued identities.
pub(crate) struct IdentityRotation {
    identities: Arc<Identities>,
    /// The authority's version, and the time since which no task has blocked its next step.
    ready: Option<(u64, Instant)>,
}

impl LeaderLoop for IdentityRotation {
    const NAME: &'static str = "rotating the root for service identities";
    const PACING: Pacing = Pacing::periodic(STEP_INTERVAL);

    fn is_affected_by(_: &Change) -> bool {
        false
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        let authority = |state: &State| state.identity_authority().is_some();
        if self.identities.core.read(authority) {
            self.record_issued().await;
            self.advance().await?;
        }
        Ok(until_tick(STEP_INTERVAL))
    }
}

impl IdentityRotation {
    pub(crate) fn new(identities: Arc<Identities>) -> IdentityRotation {
        IdentityRotation {
            identities,
            ready: None,
        }
    }

    async fn advance(&mut self) -> Result<(), ProposeError> {
        let Identities { core, reports, .. } = &*self.identities;
        let now = core.clock.now();
        let (authority, is_blocked) = core.read(|state| {
            let mut reports = reports.lock();
            reports.retain(|id, _| state.task(id).is_some_and(|task| uses_identity(task)));
            let blockers = state.identity_rotation_blockers(&reports, now);
            (state.identity_authority().cloned(), !blockers.is_empty())
        });
        let Some(authority) = authority else {
            return Ok(());
        };
        self.ready
            .take_if(|(version, _)| *version != authority.version || is_blocked);
        if let Some(new) = authority.without_expired_jwt_keys(now) {
            store(core, new, "removed a previous token key").await?;
        } else if authority.rotation_step().is_some() && !is_blocked {
            let (_, since) = self
                .ready
                .get_or_insert((authority.version, Instant::now()));
            let new = authority.advanced(now);
            // A root that was created while a clock was ahead isn't valid yet.
            if since.elapsed() >= RELOAD_TIME && Signer::new(&new, now).is_ok() {
                let message = match new.rotation_step() {
                    Some(_) => "the new root for services now signs certificates",
                    None => "the rotation of the root for services is complete",
                };
                store(core, new, message).await?;
            }
        }
        Ok(())
    }

    /// Doesn't retry, because a command that failed may still have been committed.
    async fn record_issued(&self) {
        let Some(op) = self.identities.issued.lock().take_due(Instant::now()) else {
            return;
        };
        if let Err(error) = self.identities.core.propose_as("identity", op).await {
            tracing::warn!(%error, "the audit log may lack the identities that were just issued");
        }
    }
}

/// Proposes a new authority, and logs `message` once it is stored.
async fn store(core: &Core, new: IdentityAuthority, message: &str) -> Result<(), ProposeError> {
    core.propose_as("identity", new.into_op()).await?;
    tracing::info!("{message}");
    Ok(())
}
