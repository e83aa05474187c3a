//! State shared by all handlers: the cluster, the event hub, and limits.

use std::{future::Future, sync::Arc};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};
use waxseal_cluster::{
    Applied, Lookup, Refusal, State,
    objects::{Actor, Cluster as ClusterObject, command::Op},
};

use crate::{
    cluster::{Cluster, ClusterError},
    http::{
        commit,
        error::{ApiError, Code, found},
        event_hub::Hub,
        extract::MAX_BODY_BYTES,
    },
};

/// Bodies up to this size do not count towards the budget.
const SMALL_BODY_BYTES: usize = 64 << 10;
/// Budget for larger bodies of all requests together, in KiB.
const BODY_BUDGET_KIB: usize = 64 << 10;
/// Attempts at a command for an object that managers change at the same time.
const REPLACE_ATTEMPTS: usize = 10;
/// Most clients that read events or logs at once.
const MAX_READERS: usize = 256;
/// Docker's error text for a call that timed out.
const READ_TIMED_OUT: &str = "context deadline exceeded";
/// A proposal that timed out may still be committed.
const PROPOSAL_TIMED_OUT: &str = "context deadline exceeded, so this may or may not have taken effect; check whether it did before you try again";

/// The state shared by all handlers.
pub(crate) type Shared<C> = Arc<Api<C>>;

/// The cluster behind the API, and limits on what clients use at once.
pub(crate) struct Api<C> {
    /// The cluster behind the API.
    pub(crate) cluster: Arc<C>,
    /// Recent events, and the readers of new ones.
    pub(crate) hub: Hub,
    /// The OpenAPI document.
    pub(crate) openapi: bytes::Bytes,
    bodies: Semaphore,
    readers: Arc<Semaphore>,
    stop: watch::Sender<bool>,
}

impl<C: Cluster> Api<C> {
    /// The state of a server with this OpenAPI document.
    pub(crate) fn new(cluster: Arc<C>, openapi: bytes::Bytes) -> Api<C> {
        Api {
            cluster,
            openapi,
            hub: Hub::default(),
            bodies: Semaphore::new(BODY_BUDGET_KIB),
            readers: Arc::new(Semaphore::new(MAX_READERS)),
            stop: watch::Sender::new(false),
        }
    }

    /// Completes all calls of [`Api::stopped`].
    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Waits until the budget allows a body of this length (unknown: the largest).
    pub(crate) async fn reserve_body(&self, length: Option<usize>) -> Option<SemaphorePermit<'_>> {
        let bytes = length.unwrap_or(MAX_BODY_BYTES).min(MAX_BODY_BYTES);
        if bytes <= SMALL_BODY_BYTES {
            return None;
        }
        let kib = u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX);
        self.bodies.acquire_many(kib).await.ok()
    }

    /// A permit for a client that reads events or logs, to be held while it does.
    ///
    /// # Errors
    /// 503 if there are too many readers.
    pub(crate) fn reserve_reader(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let place = Arc::clone(&self.readers).try_acquire_owned();
        place.map_err(|_| {
            ApiError::unavailable(format!(
                "{MAX_READERS} clients read events or logs already; end one of them and try again"
            ))
        })
    }

    /// Reads the state, within the timeout of control calls. After the request has committed a
    /// change, this doesn't need a leader (see [`commit`]).
    pub(crate) async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> R + Send + 'static,
    ) -> Result<R, ApiError> {
        let read = match commit::version() {
            Some(version) => match self.cluster.read_applied(version, read) {
                Ok(value) => return Ok(value),
                Err(read) => read,
            },
            None => read,
        };
        let reading = self.with_timeout(self.cluster.read(read), READ_TIMED_OUT);
        reading.await.map_err(commit::read_error)
    }

    /// Looks up an object of this kind by the name or id that a client gave.
    ///
    /// # Errors
    /// 404 if no object matches, 400 if several ids start with `input`.
    pub(crate) async fn find<T: Send + Sync + 'static>(
        &self,
        kind: &str,
        input: &str,
        find: fn(&State, &str) -> Lookup<T>,
    ) -> Result<Arc<T>, ApiError> {
        let wanted = input.to_owned();
        let lookup = self.read(move |state| find(state, &wanted)).await?;
        found(lookup, kind, input)
    }

    /// Makes a command durable, within the timeout of control calls.
    pub(crate) async fn propose(&self, actor: Actor, op: Op) -> Result<Applied, ApiError> {
        let proposing = self.cluster.propose(actor, op);
        commit::record(self.with_timeout(proposing, PROPOSAL_TIMED_OUT).await)
    }

    /// Replaces the cluster object, as [`Cluster::update_cluster`] does.
    pub(crate) async fn update_cluster(
        &self,
        actor: Actor,
        cluster: ClusterObject,
        expected_version: u64,
    ) -> Result<(), ApiError> {
        let updating = self
            .cluster
            .update_cluster(actor, cluster, expected_version);
        commit::record(updating.await.map_err(ApiError::from)).map(drop)
    }

    /// Replaces the spec of an object that the client read at version `read`, unless the spec
    /// changed since. `present` is the object's version if it did not, and `op` is the command for
    /// that version.
    pub(crate) async fn replace_spec(
        &self,
        actor: Actor,
        read: u64,
        present: impl Fn(&State, u64) -> Option<u64> + Clone + Send + 'static,
        op: impl Fn(u64) -> Op,
    ) -> Result<(), ApiError> {
        let replacing = async {
            for _ in 0..REPLACE_ATTEMPTS {
                let present = present.clone();
                let version = self.cluster.read(move |state| present(state, read)).await?;
                // The state itself says why it is refused.
                let Some(version) = version else { break };
                match self.cluster.propose(actor.clone(), op(version)).await {
                    // Something else of it changed in between.
                    Err(ClusterError::Refused(Refusal::Stale)) => {}
                    outcome => return outcome,
                }
            }
            // For commands, 0 stands for any version.
            let read = if read == 0 { u64::MAX } else { read };
            self.cluster.propose(actor, op(read)).await
        };
        commit::record(self.with_timeout(replacing, PROPOSAL_TIMED_OUT).await).map(drop)
    }

    /// Completes when the server is told to stop; for responses that never end by themselves.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + Send + use<C> {
        let mut stop = self.stop.subscribe();
        async move {
            // An error means that the server is gone, which counts as a stop.
            let _ = stop.wait_for(|stop| *stop).await;
        }
    }

    async fn with_timeout<R>(
        &self,
        call: impl Future<Output = Result<R, ClusterError>>,
        timed_out: &str,
    ) -> Result<R, ApiError> {
        match tokio::time::timeout(self.cluster.deadline(), call).await {
            Ok(outcome) => outcome.map_err(ApiError::from),
            Err(_) => Err(ApiError::rpc(Code::DeadlineExceeded, timed_out)),
        }
    }
}
