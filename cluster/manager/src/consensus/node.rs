//! Runs Raft on top of the log: startup, snapshots, key rotation, and shutdown.
//!
//! Leadership and elections are in `election`, and membership changes are in `membership.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use openraft::{
    CommittedLeaderId, EntryPayload, LogId, Membership, StorageHelper, Vote,
    error::RaftError,
    storage::{RaftLogStorage, RaftStateMachine},
};
use tokio::sync::{Mutex, watch};
use waxseal_autolock::Dek;
use waxseal_cluster::MAX_COMMAND_BYTES;
use waxseal_cluster::objects::recovery::Cause;
use waxseal_raft_store::{LogLimits, LogStore, SnapshotStore, StoreError};

use crate::{
    audit::AuditStore,
    consensus::{
        Identity, Raft, RaftId, TypeConfig, commits::Commits, failure::Monitor, hosts::Hosts,
        network::Network, peers::Peers, state_machine::StateMachine,
    },
    election::{
        Leader,
        disk_space::DiskSpace,
        lease::{LeaderLease, PreviousLog},
        quorum::Quorum,
    },
    error::{RotateError, StartError},
    health::conditions::{Condition, Conditions},
    trust::Trust,
};

pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(175);
/// The heartbeat interval given to openraft, which doesn't send our heartbeats or start elections.
/// It also serves as the timeout for a member to accept entries, including disk and network time.
const APPEND_TIMEOUT_MILLIS: u64 = 800;
/// Timeout for a vote request, in milliseconds. openraft also uses it as its own lease, which must
/// be shorter than [`PROMISE_DURATION`](crate::election::lease::PROMISE_DURATION).
const VOTE_TIMEOUT_MILLIS: std::ops::Range<u64> = 850..900;
/// Timeout for applying the manager's own log at startup.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of attempts to finish a key rotation. Each attempt takes a snapshot of everything
/// written so far.
const RETIRE_ATTEMPTS: usize = 20;
const RETIRE_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks for an unfinished snapshot. A shutdown waits for all of the attempts.
const DRAFT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// This manager's Raft node: openraft with its log, snapshots, membership, and elections. Cloning
/// shares the node.
#[derive(Clone)]
pub struct RaftNode {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore<TypeConfig>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) audit: Arc<AuditStore>,
    pub(crate) monitor: Monitor,
    pub(crate) me: Arc<Identity>,
    pub(crate) peers: Peers,
    pub(crate) trust: Arc<Trust>,
    pub(crate) hosts: Hosts,
    pub(crate) lease: LeaderLease,
    pub(crate) commits: Commits,
    pub(crate) conditions: Conditions,
    pub(crate) leader: watch::Sender<Leader>,
    /// Held while the membership changes.
    pub(crate) membership_lock: Arc<Mutex<()>>,
    /// Held while membership entries are being committed, and during a leadership transfer. A
    /// transfer can't use `membership_lock`, because that lock is held during proposals, and a
    /// proposal can wait for a transfer when the disk is full.
    pub(crate) entries_lock: Arc<Mutex<()>>,
    /// Shows whether a leadership transfer is in progress.
    pub(crate) transfer_lock: Arc<Mutex<()>>,
    pub(crate) disk_space: DiskSpace,
}

impl RaftNode {
    /// Starts Raft and returns once the committed entries are applied. If `forced` is set, this
    /// manager becomes the only member.
    pub(crate) async fn start(
        me: Identity,
        forced: bool,
        (peers, trust, leader): (Peers, Arc<Trust>, watch::Sender<Leader>),
        mut log: LogStore<TypeConfig>,
        snapshots: SnapshotStore,
        (mut machine, audit): (StateMachine, Arc<AuditStore>),
        monitor: Monitor,
    ) -> Result<RaftNode, StartError> {
        let config = openraft::Config {
            cluster_name: me.cluster_id.clone(),
            heartbeat_interval: APPEND_TIMEOUT_MILLIS,
            election_timeout_min: VOTE_TIMEOUT_MILLIS.start,
            election_timeout_max: VOTE_TIMEOUT_MILLIS.end,
            enable_elect: false,
            // The log is purged based on size, not only on the entry count. See `keep_snapshots`.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: 50,
            ..openraft::Config::default()
        };
        let config = Arc::new(config.validate().map_err(refused)?);
        let me = Arc::new(me);
        let (lease, commits) = (LeaderLease::new(), Commits::new());
        let conditions = Conditions::new(me.raft_id);
        if forced {
            let forced = force_single_member(&me, &mut log, &mut machine).await;
            if !forced.map_err(|error| monitor.start_error(error))? {
                return Err(StartError::NothingToForce);
            }
        }
        let others = resume_as_follower(&me, &mut log, &mut machine)
            .await
            .map_err(|error| monitor.start_error(error))?;
        if !others {
            lease.set_former_log(PreviousLog::default());
        }
        let network = Network {
            me: Arc::clone(&me),
            peers: peers.clone(),
            lease: lease.clone(),
            commits: commits.clone(),
            conditions: conditions.clone(),
            log: log.clone(),
        };
        let raft = Raft::new(me.raft_id, config, network, log.clone(), machine)
            .await
            .map_err(|fatal| monitor.start_error(fatal))?;
        // Raft is ready once its metrics match the log.
        let initialized = raft.is_initialized().await;
        initialized.map_err(|fatal| monitor.start_error(fatal))?;
        Ok(RaftNode {
            raft,
            log,
            snapshots,
            audit,
            monitor,
            me,
            peers,
            trust,
            hosts: Hosts::default(),
            lease,
            commits,
            conditions,
            leader,
            membership_lock: Arc::default(),
            entries_lock: Arc::default(),
            transfer_lock: Arc::default(),
            disk_space: DiskSpace::default(),
        })
    }

    /// Marks the log as possibly incomplete, so that this manager asks the others which entries it
    /// had acknowledged. A single manager trusts its log, since entries can't exist anywhere else.
    pub(crate) async fn mark_incomplete(&self) -> Result<(), StoreError> {
        if self.is_alone() {
            self.log.set_unrecorded(Some(Cause::Copy.into())).await?;
            self.log.trust().await
        } else {
            self.conditions.begin(Condition::Unverified);
            Ok(())
        }
    }

    /// Waits until this manager is the leader and has applied every acknowledged command.
    pub(crate) async fn catch_up(&self) -> Result<(), StartError> {
        match tokio::time::timeout(CATCH_UP_TIMEOUT, self.lead()).await {
            Ok(result) => result,
            Err(_) => Err(StartError::NotCaughtUp {
                within: CATCH_UP_TIMEOUT,
            }),
        }
    }

    async fn lead(&self) -> Result<(), StartError> {
        let failed = |fatal| self.monitor.start_error(fatal);
        if !self.raft.is_initialized().await.map_err(failed)? {
            return Err(StartError::Raft {
                reason: "the log has no membership".to_owned(),
            });
        }
        // The only voter doesn't need to wait for another leader to time out.
        self.raft.trigger().elect().await.map_err(failed)?;
        loop {
            match self.raft.ensure_linearizable().await {
                Ok(_) => return Ok(()),
                Err(RaftError::Fatal(fatal)) => return Err(failed(fatal)),
                Err(RaftError::APIError(_)) => tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await,
            }
        }
    }

    /// Reserves disk space for a snapshot plus `more` bytes, because Raft shuts down if it can't
    /// write a snapshot. The size is at most the last snapshot plus the log entries after it.
    pub(crate) async fn reserve(&self, more: u64) -> Result<(), StoreError> {
        let latest = self.snapshots.latest();
        let index = latest
            .as_ref()
            .and_then(|latest| latest.meta().last_log_id)
            .map(|id| id.index);
        let before = latest.map_or(0, |latest| latest.file_bytes());
        let bytes = before
            .saturating_add(self.log.usage_since(index).bytes)
            .saturating_add(more);
        let snapshots = self.snapshots.clone();
        self.monitor
            .blocking(move || snapshots.reserve(bytes))
            .await
    }

    /// Seals all future writes under `new`, which must already be in the key file. Returns once no
    /// file on disk needs an older key.
    ///
    /// # Errors
    /// Returns [`RotateError`] if a write fails. The caller should retry.
    pub fn rotate_dek(&self, new: Dek) -> BoxFuture<'_, Result<(), RotateError>> {
        Box::pin(async move {
            // The log fails if it has no space to start a new segment.
            let segment = LogLimits::default().segment_bytes;
            self.reserve(segment.into()).await?;
            // Release the space that the snapshot doesn't need.
            self.reserve(0).await?;
            self.log.rotate_dek(new).await?;
            self.retire_deks().await
        })
    }

    /// Rewrites files until none on disk needs an older key.
    async fn retire_deks(&self) -> Result<(), RotateError> {
        for _ in 0..RETIRE_ATTEMPTS {
            if self.log.retired_in_use().is_empty() {
                self.log.forget_retired();
                return Ok(());
            }
            // Taking another snapshot can't release the key of a snapshot that is still arriving.
            if self.snapshots.has_draft_with_retired_key() {
                tokio::time::sleep(DRAFT_POLL_INTERVAL).await;
                continue;
            }
            self.reserve(0).await?;
            let applied = self.raft.metrics().borrow().last_applied;
            // openraft ignores a request while it is still writing an earlier snapshot.
            let begun = tokio::time::Instant::now();
            loop {
                self.raft.trigger().snapshot().await.map_err(rotate_error)?;
                let wait = self.raft.wait(Some(DRAFT_POLL_INTERVAL));
                let taken = wait.metrics(
                    |metrics| metrics.snapshot >= applied,
                    "a snapshot under the new key",
                );
                match taken.await {
                    Ok(_) => break,
                    Err(error) if begun.elapsed() > SNAPSHOT_TIMEOUT => {
                        return Err(rotate_error(error));
                    }
                    Err(_) => {}
                }
            }
            let snapshots = self.snapshots.clone();
            self.monitor.blocking(move || snapshots.reseal()).await?;
            if let Some(index) = applied.map(|id| id.index) {
                self.raft
                    .trigger()
                    .purge_log(index)
                    .await
                    .map_err(rotate_error)?;
            }
            tokio::time::sleep(RETIRE_RETRY_INTERVAL).await;
        }
        Err(RotateError::InUse)
    }

    /// Subscribes to this manager's view of the current leader.
    pub fn leader(&self) -> watch::Receiver<Leader> {
        self.leader.subscribe()
    }

    /// Returns true if a leader or a quorum has been in contact since this manager started.
    pub fn has_met_quorum(&self) -> bool {
        self.lease.had_leader() || self.lease.has_former_log()
    }

    /// Returns the number of log entries that haven't been applied yet.
    pub fn lag(&self) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        metrics.last_log_index.unwrap_or(0).saturating_sub(applied)
    }

    pub(crate) fn last_log(&self) -> Option<LogId<RaftId>> {
        self.raft.data_metrics().borrow().last_log
    }

    /// Returns true if the disk has space for a command of the maximum size.
    pub(crate) fn has_room(&self) -> bool {
        self.log.can_accept(MAX_COMMAND_BYTES).is_ok()
    }

    /// Calls `decide` with the current quorum rules.
    pub(crate) fn with_quorum<R>(&self, decide: impl FnOnce(&Quorum<'_>) -> R) -> R {
        let view = self.raft.server_metrics();
        let view = view.borrow();
        decide(&Quorum {
            membership: view.membership_config.membership(),
            me: self.me.raft_id,
        })
    }

    /// Returns true if this manager is the only voter.
    pub(crate) fn is_alone(&self) -> bool {
        self.with_quorum(|quorum| {
            let mut voters = quorum.membership.voter_ids();
            voters.next() == Some(self.me.raft_id) && voters.next().is_none()
        })
    }

    /// Stops Raft and syncs the log. Nothing writes to the directory afterward.
    pub(crate) async fn stop(&self) {
        self.monitor.stopped.cancel();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
        // openraft doesn't wait for a snapshot that is being written.
        self.monitor.work.close();
        self.monitor.work.wait().await;
        if let Err(error) = self.log.close().await {
            tracing::warn!(%error, "the log was not closed cleanly; its tail will be read at the next start");
        }
    }
}

/// Prevents a manager with peers from resuming as leader just because its disk lists it as one. The
/// disk may be an old copy, and the peers may have elected another leader since. Returns true if
/// there are peers.
async fn resume_as_follower(
    me: &Identity,
    log: &mut LogStore<TypeConfig>,
    machine: &mut StateMachine,
) -> Result<bool, openraft::StorageError<RaftId>> {
    let membership = StorageHelper::new(log, machine).get_membership().await?;
    let effective = membership.effective();
    let others = effective.voter_ids().any(|voter| voter != me.raft_id);
    if others
        && let Some(vote) = log.read_vote().await?
        && vote.committed
        && vote.leader_id.node_id == me.raft_id
    {
        let vote = Vote::new(vote.leader_id.term, me.raft_id);
        log.save_vote(&vote).await?;
    }
    Ok(others)
}

/// Makes this manager the only member by appending a membership entry as the leader of a new term.
/// All earlier entries are kept and committed with it. If this is interrupted between the vote and
/// the entry, only the term changes. Returns false without changing anything if the log is empty.
async fn force_single_member(
    me: &Identity,
    log: &mut LogStore<TypeConfig>,
    machine: &mut StateMachine,
) -> Result<bool, openraft::StorageError<RaftId>> {
    let vote = log.read_vote().await?.unwrap_or_default();
    let (applied, _) = machine.applied_state().await?;
    let mut last = log.get_log_state().await?.last_log_id;
    if last < applied {
        // A snapshot was installed, but the log that it covers hasn't been purged yet.
        if let Some(applied) = applied {
            log.purge(applied).await?;
        }
        last = applied;
    }
    if last.is_none() {
        return Ok(false);
    }
    let term = vote
        .leader_id
        .term
        .max(last.map_or(0, |id| id.leader_id.term))
        + 1;
    log.save_vote(&Vote::new_committed(term, me.raft_id))
        .await?;
    let membership = Membership::new(
        vec![BTreeSet::from([me.raft_id])],
        BTreeMap::from([(me.raft_id, me.member())]),
    );
    let entry = openraft::Entry {
        log_id: LogId::new(
            CommittedLeaderId::new(term, me.raft_id),
            last.map_or(0, |id| id.index + 1),
        ),
        payload: EntryPayload::Membership(membership),
    };
    log.append_synced(entry).await?;
    Ok(true)
}

pub(crate) fn refused(error: impl std::fmt::Display) -> StartError {
    StartError::Raft {
        reason: error.to_string(),
    }
}

fn rotate_error(error: impl std::fmt::Display) -> RotateError {
    RotateError::Raft {
        reason: error.to_string(),
    }
}
