//! State shared by all handlers: the cluster, the event hub, and limits.

use std::{
    future::Future,
    sync::{Arc, LazyLock},
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};
pub(crate) use waxseal_api_types::MAX_BODY_BYTES;
use waxseal_cluster::{
    Applied, Lookup, Refusal, State, Watchlist,
    access::{Owned, Scope},
    objects::{Actor, Cluster as ClusterObject, UpdateCluster, command::Op},
};

use crate::{
    access::limits::{self, StreamKind, StreamLimit},
    cluster::{
        Cluster, ClusterError, NodeControl, Registry, StateReader, Store, Takeover, dry_run,
    },
    http::{
        commit,
        error::{ApiError, Code, found, found_visible},
        event_hub::Hub,
        pending_data::PendingData,
        sent_backups::SentBackups,
    },
};

/// Bodies up to this size don't count toward the budget.
const SMALL_BODY_BYTES: usize = 64 << 10;
/// Total budget for the larger bodies of all concurrent requests, in KiB.
const BODY_BUDGET_KIB: usize = 64 << 10;
/// Maximum attempts to update an object that managers are modifying concurrently.
const REPLACE_ATTEMPTS: usize = 10;
/// Maximum number of clients that can read each kind of stream concurrently.
const MAX_READERS: usize = 256;
/// Timeout for control API calls.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(20);
/// Docker's error text for a call that timed out.
const READ_TIMED_OUT: &str = "context deadline exceeded";
/// A proposal that timed out may still be committed.
const PROPOSAL_TIMED_OUT: &str = "context deadline exceeded, so the change may or may not have taken effect; check before you \
     try again";

pub(crate) type ApiState = Arc<Api>;

/// The cluster behind the API, and the limits on clients' concurrent resource use.
pub(crate) struct Api {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) node: Arc<dyn NodeControl>,
    pub(crate) registry: Arc<dyn Registry>,
    pub(crate) takeover: Arc<dyn Takeover>,
    /// Recent events and their subscribers.
    pub(crate) hub: Hub,
    pub(crate) backups: SentBackups,
    /// The OpenAPI document, which is built on first use because few clients need it.
    pub(crate) openapi: LazyLock<Bytes>,
    /// The services that `docker info` and the health endpoint must check.
    pub(crate) watchlist: Mutex<Watchlist>,
    bodies: Semaphore,
    pending_data: PendingData,
    readers: StreamLimit,
    stop: watch::Sender<bool>,
}

impl Api {
    pub(crate) fn new(cluster: Cluster, openapi: fn() -> Bytes) -> Api {
        Api {
            store: cluster.store,
            node: cluster.node,
            registry: cluster.registry,
            takeover: cluster.takeover,
            openapi: LazyLock::new(openapi),
            hub: Hub::default(),
            backups: SentBackups::default(),
            watchlist: Mutex::default(),
            bodies: Semaphore::new(BODY_BUDGET_KIB),
            pending_data: PendingData::default(),
            readers: StreamLimit::new(MAX_READERS),
            stop: watch::Sender::new(false),
        }
    }

    /// Wakes everything that is waiting on [`Api::stopped`].
    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Reserves budget for a body of this length, assuming the maximum if it is unknown.
    pub(crate) async fn reserve_body(&self, length: Option<usize>) -> Option<SemaphorePermit<'_>> {
        let bytes = length.unwrap_or(MAX_BODY_BYTES).min(MAX_BODY_BYTES);
        if bytes <= SMALL_BODY_BYTES {
            return None;
        }
        let kib = u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX);
        self.bodies.acquire_many(kib).await.ok()
    }

    /// Reserves a permit for a client to hold while it reads a stream.
    ///
    /// # Errors
    /// Returns 503 if there are too many readers.
    pub(crate) fn reserve_reader(
        &self,
        kind: StreamKind,
    ) -> Result<OwnedSemaphorePermit, ApiError> {
        self.readers.try_acquire(kind).ok_or_else(|| {
            ApiError::unavailable(format!(
                "{MAX_READERS} clients are already reading {}; disconnect one and try again",
                kind.name()
            ))
        })
    }

    /// Reads the state, with the control API timeout. Once the request has committed a change, this
    /// doesn't need a leader (see [`commit`]).
    pub(crate) async fn read<R: Send>(
        &self,
        read: impl FnOnce(&State) -> R + Send,
    ) -> Result<R, ApiError> {
        let (mut read, mut value) = (Some(read), None);
        self.with_state(&mut |state| value = read.take().map(|read| read(state)))
            .await?;
        Ok(value.expect("a successful read calls its `StateReader` once"))
    }

    /// The non-generic part of [`Api::read`].
    async fn with_state(&self, read: StateReader<'_>) -> Result<(), ApiError> {
        if dry_run::read(read)
            || commit::version().is_some_and(|version| self.store.with_applied_state(version, read))
        {
            return Ok(());
        }
        let reading = with_timeout(self.store.with_state(read), READ_TIMED_OUT);
        reading.await.map_err(commit::read_error)
    }

    pub(crate) async fn cluster_object(&self) -> Result<Arc<ClusterObject>, ApiError> {
        let cluster = self.read(|state| state.cluster().cloned()).await?;
        cluster.ok_or_else(|| ClusterError::Preparing.into())
    }

    /// Looks up an object by the name or ID that a client provided.
    ///
    /// # Errors
    /// Returns 404 if no object matches, or 400 if several IDs start with `input`.
    pub(crate) async fn find<T: Send + Sync + 'static>(
        &self,
        kind: &str,
        input: &str,
        find: fn(&State, &str) -> Lookup<T>,
    ) -> Result<Arc<T>, ApiError> {
        let lookup = self.read(|state| find(state, input)).await?;
        found(lookup, kind, input)
    }

    /// Like [`Api::find`], but ignores objects outside the client's scope.
    pub(crate) async fn find_visible<T: Owned + Send + Sync>(
        &self,
        scope: &Scope,
        kind: &str,
        input: &str,
    ) -> Result<Arc<T>, ApiError> {
        self.read(|state| found_visible(state, scope, kind, input))
            .await?
    }

    /// Commits a command, with the control API timeout.
    pub(crate) async fn propose(&self, actor: Actor, op: Op) -> Result<Applied, ApiError> {
        if let Err(error) = limits::count_records(&op) {
            return commit::record(Err(error));
        }
        commit::record(with_timeout(self.propose_metered(actor, op), PROPOSAL_TIMED_OUT).await)
    }

    /// Like [`Api::propose`], but returns `None` if the command was refused because another request
    /// changed its object or took its name first.
    pub(crate) async fn propose_unless_outdated(
        &self,
        actor: Actor,
        op: Op,
    ) -> Result<Option<Applied>, ApiError> {
        let proposing = async {
            limits::count_records(&op)?;
            let outcome = self
                .propose_metered(actor, op)
                .map(|outcome| match outcome {
                    Err(ClusterError::Refused(Refusal::Stale | Refusal::NameTaken { .. })) => {
                        Ok(None)
                    }
                    outcome => outcome.map(Some),
                });
            with_timeout(outcome, PROPOSAL_TIMED_OUT).await
        };
        proposing.await.transpose().map(commit::record).transpose()
    }

    /// Proposes a command. A long audit record counts as several toward the client's rate limit.
    async fn propose_metered(&self, actor: Actor, op: Op) -> Result<Applied, ClusterError> {
        if dry_run::is_active() {
            // Boxed, so that the futures of real changes stay small.
            return Box::pin(dry_run::propose(&*self.store, actor, op)).await;
        }
        let mut extra = 0;
        if limits::is_metered() {
            extra = self.store.read(|state| state.extra_records(&op)).await?;
        }
        let _space = self.pending_data.reserve(&*self.store, &op).await?;
        let applied = self.store.propose(actor, op).await?;
        limits::charge_records(extra);
        Ok(applied)
    }

    /// Replaces the cluster object, as [`Store::update_cluster`] does.
    pub(crate) async fn update_cluster(
        &self,
        actor: Actor,
        cluster: ClusterObject,
        expected_version: u64,
    ) -> Result<(), ApiError> {
        let updating = self.update_cluster_untracked(actor, cluster, expected_version);
        commit::record(updating.await.map_err(ApiError::from)).map(drop)
    }

    /// Like [`Api::update_cluster`], for a caller that explains a partial change itself.
    pub(crate) async fn update_cluster_untracked(
        &self,
        actor: Actor,
        cluster: ClusterObject,
        expected_version: u64,
    ) -> Result<Applied, ClusterError> {
        if !dry_run::is_active() {
            return (self.store.update_cluster(actor, cluster, expected_version)).await;
        }
        let op = Op::UpdateCluster(Box::new(UpdateCluster {
            cluster: Some(cluster),
            expected_version,
        }));
        Box::pin(dry_run::propose(&*self.store, actor, op)).await
    }

    /// Replaces the spec of an object that the client read at version `read`, unless the spec has
    /// changed since. `current` returns the object's current version if the spec is unchanged, and
    /// `op` builds the command for that version.
    pub(crate) async fn replace_spec(
        &self,
        actor: Actor,
        read: u64,
        current: impl Fn(&State, u64) -> Option<u64> + Sync,
        op: impl Fn(u64) -> Op,
    ) -> Result<(), ApiError> {
        let replacing = async {
            for _ in 0..REPLACE_ATTEMPTS {
                let version = self.store.read(|state| current(state, read)).await?;
                // The spec changed. Propose anyway, so that the state machine reports the error.
                let Some(version) = version else { break };
                match self.propose_metered(actor.clone(), op(version)).await {
                    // Another part of the object changed in the meantime, so retry.
                    Err(ClusterError::Refused(Refusal::Stale)) => {}
                    outcome => return outcome,
                }
            }
            // In a command, 0 would match any version.
            let read = if read == 0 { u64::MAX } else { read };
            self.propose_metered(actor, op(read)).await
        };
        commit::record(with_timeout(replacing, PROPOSAL_TIMED_OUT).await).map(drop)
    }

    /// Completes when the server begins shutting down. Used to end streaming responses.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stop = self.stop.subscribe();
        async move {
            // An error means that the server was dropped, so treat it as a shutdown.
            let _ = stop.wait_for(|stop| *stop).await;
        }
    }
}

fn with_timeout<R>(
    call: impl Future<Output = Result<R, ClusterError>>,
    timed_out: &'static str,
) -> impl Future<Output = Result<R, ApiError>> {
    // An `async fn` would store `call` twice, and commands make it large.
    tokio::time::timeout(CONTROL_TIMEOUT, call).map(move |timed| match timed {
        Ok(outcome) => outcome.map_err(ApiError::from),
        Err(_) => Err(ApiError::rpc(Code::DeadlineExceeded, timed_out)),
    })
}
