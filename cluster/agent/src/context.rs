//! State shared by the agent's session, renewal, and worker loops.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use time::OffsetDateTime;
use tokio::{
    sync::{Notify, watch},
    time as timer,
};
use waxseal_ca::{ChainError, Clock, LiveTls, Purpose, TrustBundle, chain_from_pem, verify_chain};
use waxseal_cluster::objects::{NodeDescription, NodeReport, StatePosition};
use waxseal_cluster::problem::{Attempt, Cause, Obstacle, Problem};
use waxseal_engine::Gate;
use waxseal_wire::{DialError, ManagerChannel, Unreachable, assignments::AssignedSet};

use crate::{
    floor,
    random::random,
    session::{
        kept_values::KeptValues,
        managers::MANAGER_LIMIT,
        managers::{ManagerAddress, RecentFailures},
        node_description::HostFacts,
        reports::Reports,
    },
    status::AgentStatus,
    store::{IdentityStore, LocalCa},
    task_identity::TaskIdentities,
    tasks::{containers::Containers, native::executor::Executor},
};

/// Connection timeout to use when there is another manager to try.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// An agent's settings and dependencies.
pub struct AgentConfig {
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// This node's identity (required) and trust bundle. The agent updates both as it runs.
    pub tls: Arc<LiveTls>,
    /// The known managers. Must not be empty.
    pub managers: Vec<ManagerAddress>,
    /// Storage for state that must survive a restart.
    pub store: Arc<dyn IdentityStore>,
    /// This node's own CA, if it is a manager.
    pub local_ca: Option<Arc<dyn LocalCa>>,
    /// The executor that runs tasks.
    pub executor: Arc<dyn Executor>,
    /// The gate to this host's Docker Engine, which runs the containers.
    pub gate: Option<Arc<Gate>>,
    /// The certificates and tokens of this node's tasks.
    pub identities: Arc<TaskIdentities>,
    /// Host information that this node reports.
    pub facts: HostFacts,
}

/// Describes this node's health for a heartbeat.
pub(crate) type Reporter = Box<dyn Fn() -> Option<NodeReport> + Send + Sync>;

pub(crate) struct AgentContext {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) tls: Arc<LiveTls>,
    pub(crate) store: Arc<dyn IdentityStore>,
    pub(crate) local_ca: Option<Arc<dyn LocalCa>>,
    pub(crate) executor: Arc<dyn Executor>,
    pub(crate) containers: Containers,
    pub(crate) identities: Arc<TaskIdentities>,
    /// True once the executor knows the native tasks of earlier daemon processes.
    pub(crate) has_adopted: AtomicBool,
    pub(crate) facts: HostFacts,
    pub(crate) reporter: OnceLock<Reporter>,
    pub(crate) node_id: String,
    pub(crate) status: watch::Sender<AgentStatus>,
    pub(crate) reports: Arc<Reports>,
    /// All assigned tasks, both native and container. `None` until a manager sends assignments.
    pub(crate) assigned: watch::Sender<Option<AssignedSet>>,
    pub(crate) kept: Mutex<KeptValues>,
    /// Whether unsaved values have caused a rejection since the last session.
    pub(crate) is_blocked: AtomicBool,
    /// The state that the latest assignments came from.
    pub(crate) seen: Mutex<Option<StatePosition>>,
    /// Held while the floor is changed or saved.
    pub(crate) floor_turn: tokio::sync::Mutex<()>,
    /// Notified after the floor has changed.
    pub(crate) floor_changes: watch::Sender<()>,
    /// Notified when a manager requests an early renewal.
    pub(crate) renew: Notify,
    /// Notified when this node must rejoin because certificate checks fail with every manager.
    pub(crate) rejoin_needed: Notify,
    /// Notified when managers are added to the list.
    pub(crate) new_managers: Notify,
    /// Notified when the managers, the issuer rules, or the trust history couldn't be saved.
    pub(crate) unsaved: Notify,
    /// Renewal requests that originate on this node.
    pub(crate) renewal_requests: RenewalRequests,
    /// The number of renewals so far. When it changes, the session restarts.
    pub(crate) renewals: watch::Sender<u64>,
    /// True if the engine is marked as offline in the last description that a manager accepted.
    pub(crate) reported_offline: watch::Sender<bool>,
    /// The latest certificate request, used to recognize the responses that belong to it.
    newest_csr: Mutex<Option<String>>,
    recent_failures: Mutex<RecentFailures>,
}

impl AgentContext {
    /// Describes a failed attempt to work with the managers.
    pub(crate) fn problem(&self, attempt: Attempt, obstacle: Obstacle, text: String) -> Problem {
        let identity = self.tls.identity();
        let is_manager = identity.is_some_and(|it| it.role == waxseal_ca::Role::Manager);
        Cause::Link {
            attempt,
            obstacle,
            is_manager,
        }
        .problem(text)
    }

    pub(crate) fn new(
        parts: AgentConfig,
        node_id: String,
        managers: Vec<ManagerAddress>,
    ) -> AgentContext {
        AgentContext {
            clock: parts.clock,
            tls: parts.tls,
            store: parts.store,
            local_ca: parts.local_ca,
            containers: Containers {
                gate: parts.gate,
                native: Arc::clone(&parts.executor),
            },
            executor: parts.executor,
            identities: parts.identities,
            has_adopted: AtomicBool::new(false),
            facts: parts.facts,
            reporter: OnceLock::new(),
            node_id,
            status: watch::Sender::new(AgentStatus {
                managers,
                ..AgentStatus::default()
            }),
            reports: Arc::default(),
            assigned: watch::Sender::default(),
            kept: Mutex::default(),
            is_blocked: AtomicBool::new(false),
            seen: Mutex::default(),
            floor_turn: Default::default(),
            floor_changes: watch::Sender::default(),
            renew: Notify::new(),
            rejoin_needed: Notify::new(),
            new_managers: Notify::new(),
            unsaved: Notify::new(),
            renewal_requests: RenewalRequests::default(),
            renewals: watch::Sender::new(0),
            reported_offline: watch::Sender::new(false),
            newest_csr: Mutex::default(),
            recent_failures: Mutex::default(),
        }
    }

    /// Returns true if the current certificate or one of its CAs has expired, or if the certificate
    /// isn't valid yet because it was issued while a clock was ahead.
    pub(crate) fn is_out_of_validity(&self) -> bool {
        let credentials = self.tls.credentials();
        credentials
            .is_some_and(|credentials| !credentials.is_valid_at(&self.tls.trust(), self.now()))
    }

    /// Returns true if this node's certificate is currently valid under these roots.
    pub(crate) fn is_valid_under(&self, trust: &TrustBundle) -> bool {
        self.check_own_certificate(trust).is_ok()
    }

    /// Checks that this node's certificate chains to these roots.
    pub(crate) fn check_own_certificate(&self, trust: &TrustBundle) -> Result<(), ChainError> {
        let Some(credentials) = self.tls.credentials() else {
            return Ok(());
        };
        let chain = chain_from_pem(credentials.chain_pem().as_bytes())?;
        verify_chain(&chain, trust, self.now(), Purpose::Client)?;
        Ok(())
    }

    /// Returns true if this node's certificate doesn't chain to the newer root that it now trusts.
    pub(crate) fn has_missed_root(&self) -> bool {
        matches!(
            self.check_own_certificate(&self.tls.trust()),
            Err(ChainError::UnknownIssuer | ChainError::BadSignature)
        )
    }

    /// Replaces the list of managers. The list is used even if it can't be saved.
    pub(crate) async fn set_managers(&self, managers: Vec<ManagerAddress>) {
        self.recent_failures().retain(&managers);
        if let Err(error) = self.store.save_managers(&managers).await {
            tracing::warn!(%error, "failed to save the list of managers");
            self.unsaved.notify_one();
        }
        self.status.send_modify(|status| status.managers = managers);
    }

    /// Adds managers to the list. Their source may be outdated, so only a session removes any.
    pub(crate) async fn add_managers(&self, mut added: Vec<ManagerAddress>) {
        let known = self.status.borrow().managers.clone();
        added.retain(|new| known.iter().all(|manager| manager.address != new.address));
        if !added.is_empty() {
            self.set_managers(added.into_iter().chain(known).take(MANAGER_LIMIT).collect())
                .await;
            self.new_managers.notify_one();
        }
    }

    pub(crate) fn has_session(&self) -> bool {
        self.status.borrow().session.is_registered()
    }

    /// Returns this node's description, including the details from its Docker Engine.
    pub(crate) fn describe(&self) -> NodeDescription {
        let engine = self.containers.description();
        let gate = self.containers.status();
        let gate = gate.map(|status| status.borrow().is_lost);
        self.facts.describe(&self.tls, engine.as_deref(), gate)
    }

    /// Returns the cluster ID in this node's certificate.
    pub(crate) fn cluster_id(&self) -> Option<String> {
        let identity = self.tls.identity();
        identity.map(|identity| identity.cluster_id.clone())
    }

    pub(crate) fn now(&self) -> OffsetDateTime {
        self.clock.now()
    }

    /// Returns this node's own manager, and the other managers that this node can call. The own
    /// manager's advertised address is left out, because behind NAT it may be unreachable from here.
    fn candidates(&self) -> (Option<ManagerAddress>, Vec<ManagerAddress>) {
        let own = self.local_ca.as_ref().and_then(|local| local.own_manager());
        let mut others = self.status.borrow().managers.clone();
        if let Some(own) = &own {
            others.retain(|other| other.node_id != own.node_id && other.address != own.address);
        }
        (own, others)
    }

    /// Returns the addresses that [`AgentContext::choose_manager`] chooses from.
    pub(crate) fn manager_addresses(&self) -> Vec<String> {
        let (own, others) = self.candidates();
        let all = own.into_iter().chain(others);
        all.map(|manager| manager.address).collect()
    }

    /// Chooses an untried manager if there is one, starting with this node's own. Also returns
    /// whether another untried manager remains.
    pub(crate) fn choose_manager(&self, tried: &[String]) -> Option<(ManagerAddress, bool)> {
        let (own, others) = self.candidates();
        let is_untried = |manager: &ManagerAddress| !tried.contains(&manager.address);
        let chosen = match own {
            Some(own) if is_untried(&own) || others.is_empty() => own,
            _ => (self.recent_failures().choose(&others, tried, random())?).clone(),
        };
        let is_other =
            |other: &ManagerAddress| other.address != chosen.address && is_untried(other);
        let is_another = others.iter().any(is_other);
        Some((chosen, is_another))
    }

    pub(crate) fn recent_failures(&self) -> MutexGuard<'_, RecentFailures> {
        self.recent_failures.lock()
    }

    /// Connects to a manager that the cluster still trusts. Uses a shorter timeout if there is
    /// another manager to try.
    ///
    /// # Errors
    /// Returns a [`DialError`] and records a failure for that manager.
    pub(crate) async fn dial(
        &self,
        manager: &ManagerAddress,
        is_another: bool,
    ) -> Result<ManagerChannel, DialError> {
        let address = &manager.address;
        let dialling = floor::dial_verified(&self.tls, address, &self.tls);
        let dialled = if is_another {
            match timer::timeout(FAILOVER_TIMEOUT, dialling).await {
                Ok(dialled) => dialled,
                Err(_) => Err(DialError {
                    address: address.clone(),
                    cause: Unreachable::Timeout,
                }),
            }
        } else {
            dialling.await
        };
        let (channel, verified) =
            dialled.inspect_err(|_| self.recent_failures().failed(address))?;
        if let Some(verified) = verified {
            floor::raise(self, &verified).await;
        }
        Ok(channel)
    }

    pub(crate) fn newest_csr(&self) -> Option<String> {
        self.newest_csr.lock().clone()
    }

    pub(crate) fn record_csr(&self, csr_pem: &str) {
        *self.newest_csr.lock() = Some(csr_pem.to_owned());
    }
}

/// Pending renewal requests. A renewal satisfies only requests made before it generated its key.
#[derive(Debug, Default)]
pub(crate) struct RenewalRequests {
    open: AtomicBool,
    changed: Notify,
}

impl RenewalRequests {
    pub(crate) fn request(&self) {
        self.open.store(true, Ordering::Release);
        self.changed.notify_one();
    }

    /// Clears the pending requests. Called before generating a new key.
    pub(crate) fn clear(&self) {
        self.open.store(false, Ordering::Release);
    }

    /// Waits until there is a pending request. Cancel-safe.
    pub(crate) async fn wait(&self) {
        while !self.open.load(Ordering::Acquire) {
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use prost_types::Timestamp;
    use waxseal_cluster::{date_time, timestamp};

    use super::*;

    #[test]
    fn times_out_of_range_are_refused() {
        assert_eq!(
            date_time(&Timestamp {
                seconds: i64::MAX,
                nanos: 0
            }),
            None
        );
        assert_eq!(
            date_time(&Timestamp {
                seconds: 0,
                nanos: -1
            }),
            None
        );
        assert_eq!(
            date_time(&Timestamp {
                seconds: 0,
                nanos: i32::MAX
            }),
            None
        );
    }

    #[tokio::test]
    async fn a_request_during_a_renewal_stays_open() {
        let requests = RenewalRequests::default();
        requests.request();
        requests.wait().await;
        requests.clear();
        assert_eq!(requests.wait().now_or_never(), None);
        requests.request();
        assert_eq!(requests.wait().now_or_never(), Some(()));
    }

    #[test]
    fn a_time_round_trips() {
        let time = OffsetDateTime::from_unix_timestamp_nanos(1_700_000_000_123_456_789).unwrap();
        assert_eq!(date_time(&timestamp(time)), Some(time));
    }
}
