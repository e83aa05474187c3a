//! The running node. This module starts and stops openraft, and writes entries.

mod acknowledged;
mod connectivity;
mod disk_space;
mod leadership;
mod membership;
mod probe_failure;
mod receive;
mod snapshots;
mod transfer;

use std::{
    ops::Deref,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use openraft::{
    ReadPolicy,
    async_runtime::WatchReceiver,
    errors::{ClientWriteError, RaftError},
    raft::FlushPoint,
};
use time::OffsetDateTime;
use tokio::sync::{Mutex, Semaphore, watch};
use waxseal_raft_store::SnapshotStore;

pub use self::{disk_space::DiskSpace, receive::next_part};
use crate::{
    eligibility::PreVotes,
    error::{Failure, WriteError},
    group::{AcknowledgedLog, Conditions, Dialer, Group, Metrics, Peers},
    identity::Identity,
    machine::{Files, Openraft, StateMachine},
    monitor::Monitor,
    network::Network,
    offline,
    timing::{FOLLOWER_LEASE, HEARTBEAT_INTERVAL, MIN_ELECTION_DELAY, QUORUM_LOSS_PAUSE},
    types::{Leader, Outcomes, Payload, TypeConfig},
};

const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of received appends that wait for the disk. Their senders time out and retry when
/// the disk is slow.
const MAX_APPENDS: usize = 2;

/// What a Raft node needs from its manager.
pub struct Environment {
    /// Connects to the other managers.
    pub dialer: Box<dyn Dialer>,
    /// Reads the wall clock.
    pub now: Box<dyn Fn() -> OffsetDateTime + Send + Sync>,
    /// Receives the current leader.
    pub leader: watch::Sender<Leader>,
}

/// A running member of the Raft group. Clones share the node. Dropping the last one stops it.
#[derive(Clone)]
pub struct RaftNode {
    /// The snapshots on disk.
    pub snapshots: SnapshotStore,
    /// Failures and background work.
    pub monitor: Monitor,
    /// Transfers leadership when the disk is full.
    pub disk_space: DiskSpace,
    pub(crate) openraft: Openraft,
    pub(crate) group: Arc<Group>,
    pub(crate) pre_votes: Arc<PreVotes>,
    pub(crate) limits: Arc<Limits>,
}

/// Limits on concurrent work.
pub(crate) struct Limits {
    /// Held while the membership changes.
    pub(crate) membership: Arc<Mutex<()>>,
    /// Held while membership entries are being committed, and during a leadership transfer. A
    /// transfer can't use `membership`, because that lock is held during proposals, and a proposal
    /// can wait for a transfer when the disk is full.
    pub(crate) entries: Arc<Mutex<()>>,
    pub(crate) appends: Arc<Semaphore>,
    /// Held while a snapshot is being received.
    pub(crate) snapshot: Mutex<()>,
    /// Suppresses repeated warnings when the leader resends a snapshot that doesn't fit.
    pub(crate) warned_disk_full: AtomicBool,
}

impl Deref for RaftNode {
    type Target = Group;

    fn deref(&self) -> &Group {
        &self.group
    }
}

fn config(me: &Identity) -> openraft::Config {
    let millis = |duration: Duration| duration.as_millis() as u64;
    openraft::Config {
        cluster_name: me.cluster_id.clone(),
        heartbeat_interval: millis(HEARTBEAT_INTERVAL),
        election_timeout_min: millis(MIN_ELECTION_DELAY),
        // openraft also uses this value as its lease.
        election_timeout_max: millis(FOLLOWER_LEASE),
        // `run_elections` enables elections.
        enable_elect: false,
        enable_pre_vote: Some(true),
        // A previous leader's disk may be an old copy, so it must pass the usual checks.
        enable_leader_restore: Some(false),
        enable_local_lease_read: Some(true),
        quorum_loss_probe_interval: Some(millis(QUORUM_LOSS_PAUSE)),
        // A member must keep voting while its state machine waits for disk space.
        enable_unbounded_state_machine_buffer: Some(true),
        // A member whose disk was restored is reported, and then gets its entries again.
        allow_log_reversion: Some(true),
        // The log is purged based on size, not only on the entry count. See `keep_snapshots`.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    }
}

impl RaftNode {
    /// Starts Raft as a follower, and returns once the committed entries are applied.
    pub fn start(
        me: Identity,
        environment: Environment,
        machine: StateMachine,
    ) -> BoxFuture<'static, Result<RaftNode, Failure>> {
        Box::pin(async move {
            let Files {
                log,
                snapshots,
                monitor,
            } = machine.files.clone();
            let config = config(&me)
                .validate()
                .map_err(|error| monitor.failure(error))?;
            let (id, storage) = (me.raft_id, log.with_background_purges());
            let group = Arc::new(Group {
                me,
                log,
                peers: Peers::new(environment.dialer),
                hosts: Default::default(),
                conditions: Conditions::new(id),
                contacts: Default::default(),
                clocks: Default::default(),
                leader: environment.leader,
                now: environment.now,
                started: Instant::now(),
                metrics: OnceLock::new(),
            });
            let pre_votes = Arc::<PreVotes>::default();
            let network = Network {
                group: Arc::clone(&group),
                pre_votes: Arc::clone(&pre_votes),
            };
            let openraft = Openraft::new(id, Arc::new(config), network, storage, machine).await;
            let openraft = openraft.map_err(|fatal| monitor.failure(fatal))?;
            group.metrics.get_or_init(|| Metrics {
                server: openraft.server_metrics(),
                data: openraft.data_metrics(),
            });
            // Once openraft responds, its metrics match the log.
            let responded = openraft.is_initialized().await;
            responded.map_err(|fatal| monitor.failure(fatal))?;
            if group.with_quorum(|quorum| quorum.other_voters().is_empty()) {
                group
                    .contacts
                    .set_acknowledged_log(AcknowledgedLog::default());
            }
            let limits = Limits {
                membership: Arc::default(),
                entries: Arc::default(),
                appends: Arc::new(Semaphore::new(MAX_APPENDS)),
                snapshot: Mutex::default(),
                warned_disk_full: AtomicBool::new(false),
            };
            Ok(RaftNode {
                snapshots,
                monitor,
                disk_space: DiskSpace::default(),
                openraft,
                group,
                pre_votes,
                limits: Arc::new(limits),
            })
        })
    }

    /// Creates a new group whose only member is this manager. Returns openraft's message if the log
    /// isn't empty.
    pub async fn create_group(&self) -> Result<(), String> {
        let created = self.openraft.initialize(offline::only(&self.me)).await;
        created.map_err(|error| error.to_string())?;
        self.wait_for_membership(|| self.is_alone()).await;
        Ok(())
    }

    /// Waits until this manager is the leader and has applied every acknowledged command.
    pub async fn wait_until_leader(&self) -> Result<(), Failure> {
        loop {
            let confirming = self.openraft.ensure_linearizable(ReadPolicy::ReadIndex);
            match confirming.await {
                Ok(_) => return Ok(()),
                Err(RaftError::Fatal(fatal)) => return Err(self.monitor.failure(fatal)),
                Err(RaftError::APIError(_)) => tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until `is_done` returns true, checking after entries are applied. Returns false
    /// if Raft stops first.
    pub async fn wait_for_applied(&self, is_done: impl Fn() -> bool) -> bool {
        let mut progress = self.openraft.watch_apply_progress();
        while !is_done() {
            if progress.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Appends an entry, and returns its outcomes once a quorum has stored it.
    pub fn write(&self, payload: Payload) -> BoxFuture<'static, Result<Outcomes, WriteError>> {
        let (openraft, vote, last) = (self.openraft.clone(), self.vote(), self.last_log());
        Box::pin(async move {
            // The followers can commit entries without the leader's disk. Wait for that disk to
            // finish the previous entry, so that its queue stays short and a slow disk is noticed.
            let is_stored = |point: &Option<FlushPoint<TypeConfig>>| {
                point
                    .as_ref()
                    .is_some_and(|point| point.last_log_id >= last || point.vote > vote)
            };
            let mut progress = openraft.watch_log_progress();
            progress
                .wait_until(is_stored)
                .await
                .or(Err(WriteError::Stopped))?;
            match openraft.client_write(payload).await {
                Ok(response) => Ok(response.data),
                Err(RaftError::Fatal(_)) => Err(WriteError::Stopped),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                    Err(WriteError::NotLeader)
                }
                Err(RaftError::APIError(_)) => Err(WriteError::Unknown),
            }
        })
    }

    /// Completes with the cause when Raft or its log fails. The future doesn't keep Raft running.
    pub fn failure(&self) -> BoxFuture<'static, Failure> {
        let (log, monitor) = (self.log.clone(), self.monitor.clone());
        let (metrics, mut server) = (self.openraft.metrics(), self.openraft.server_metrics());
        Box::pin(async move {
            // The full metrics change several times per write, so wait for Raft to drop these.
            let ended = async { while server.changed().await.is_ok() {} };
            tokio::select! {
                biased;
                // Check the log first. Raft fails for the same reason but gives less detail.
                cause = log.failed() => Failure::Store(cause),
                () = monitor.failed.cancelled() => monitor.failure("the manager was stopped"),
                () = ended => match &metrics.borrow_watched().running_state {
                    Err(fatal) => monitor.failure(fatal),
                    Ok(()) => monitor.failure("it panicked"),
                },
            }
        })
    }

    /// Stops Raft and syncs the log. Nothing writes to the directory afterward.
    pub async fn stop(&self) {
        self.monitor.stopped.cancel();
        if let Err(error) = self.openraft.try_shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
        // openraft doesn't wait for a snapshot that is being written.
        self.monitor.work.close();
        self.monitor.work.wait().await;
        if let Err(error) = self.log.close().await {
            tracing::warn!(%error, "the Raft log was not closed cleanly");
        }
    }
}
