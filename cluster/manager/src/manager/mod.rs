//! The daemon's handle to a running manager.

pub(crate) mod metrics;
mod start;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use waxseal_ca::LiveTls;
use waxseal_cluster::{
    Applied, State,
    objects::{Actor, HeldIdentity, NodeReport, RefreshReport, command::Op},
    problem::{Cause, Problem},
    sources::{Fetch, RefreshOptions, StoredValue},
    trust::floor::has_former_manager,
    trust::history,
};
use waxseal_raft::{CLOCK_WARNING, Failure, Leader};
use waxseal_sources::FetchError;
use waxseal_wire::{
    Listening,
    swarmkit::{LogSelector, LogSubscriptionOptions},
    waxseal::RefreshSecretsRequest,
};

use crate::{
    ca::{ExternalSigner, OwnCertificate, OwnNode, certify_temporarily},
    config::UnlockTest,
    context::Core,
    error::{ExternalConfigError, ProposeError},
    health::{Checks, unlock_test::test_managers},
    leader::LeaderSlot,
    leader_client::{LogsError, ReadError, across_leaders},
    log_lines::LogLines,
    manager::metrics::Measured,
    replica::Replica,
    sources::Stores,
};

/// How long shutdown waits for open calls to finish and for peers to be notified. Cutting off a
/// call is safe, because the caller retries and commands commit atomically.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A leadership transfer may take at most `1 / TRANSFER_SHARE` of the shutdown timeout.
const TRANSFER_SHARE: u32 = 3;

/// A running manager. Dropping it stops it immediately. See also [`Manager::shutdown`].
pub struct Manager {
    /// The manager's member of the Raft group.
    pub raft: Replica,
    core: Arc<Core>,
    tls: Arc<LiveTls>,
    slot: LeaderSlot,
    stores: Arc<Stores>,
    checks: Checks,
    unlock_test: UnlockTest,
    pending_recoveries: TaskTracker,
    /// Taken when the manager stops.
    listening: Mutex<Vec<Listening>>,
    tasks: TaskTracker,
    /// Cancels streams and loops.
    stopped: CancellationToken,
    /// Stops the proposer, which keeps accepting commands until open calls have finished.
    ended: CancellationToken,
    _stop: [DropGuard; 2],
}

impl Manager {
    /// Returns the listen address, or `None` once the manager is stopping.
    pub fn address(&self) -> Option<SocketAddr> {
        self.listening.lock().first().map(Listening::address)
    }

    /// Returns a loopback address of this manager, or `None` once the manager is stopping.
    pub fn loopback_address(&self) -> Option<SocketAddr> {
        let mut address = self.listening.lock().last()?.address();
        if address.ip().is_unspecified() {
            address.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
        }
        Some(address)
    }

    /// Makes a command durable and applies it.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(
        &self,
        actor: Actor,
        op: Op,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send + use<> {
        self.core.propose(actor, op)
    }

    /// Applies the command that [`Manager::propose`] would send to a copy of the state instead.
    ///
    /// # Errors
    /// Fails if the command is malformed or would be rejected.
    pub fn rehearse(
        &self,
        copy: &mut State,
        actor: Actor,
        op: Op,
    ) -> Result<Applied, ProposeError> {
        self.core.rehearse(copy, actor, op)
    }

    /// Creates a client for the external CA at `urls` that authenticates with this manager's
    /// certificate. The CA's servers must have certificates issued by `root`, a PEM certificate.
    ///
    /// # Errors
    /// See [`ExternalConfigError`].
    pub fn external_signer(
        &self,
        urls: Vec<String>,
        root: &[u8],
    ) -> Result<ExternalSigner, ExternalConfigError> {
        let now = self.core.clock.now();
        ExternalSigner::new(urls, root, &[root], &self.tls, now)
    }

    /// Reads the state, which includes everything that this manager has acknowledged. After
    /// [`Manager::linearize`], it includes what any manager acknowledged. `read` must not block.
    pub fn read<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        self.core.read(read)
    }

    /// Returns the ID of this manager's node.
    pub fn node_id(&self) -> &str {
        &self.core.node_id
    }

    /// Returns the control loops that have failed continuously for at least 30 seconds since this
    /// manager last became the leader. The list is empty if it isn't the leader.
    pub fn failing_loops(&self) -> Vec<crate::FailingLoop> {
        let leading = self.slot.leading();
        leading
            .map(|leader| leader.failing_loops())
            .unwrap_or_default()
    }

    /// Issues a certificate for this manager's own node. Returns `None` if it isn't the leader.
    ///
    /// # Errors
    /// Fails in the same cases as a request from any other node.
    pub fn certify_self<'a>(
        &'a self,
        csr_pem: &'a [u8],
    ) -> BoxFuture<'a, Option<Result<OwnCertificate, tonic::Status>>> {
        Box::pin(async move {
            let leading = self.slot.leading()?;
            Some(leading.ca.certify_self(csr_pem).await)
        })
    }

    /// Issues a short-lived, unrecorded certificate for this manager's own node. A leader needs
    /// one while its clock blocks signing. Other managers need one only without a trust history.
    /// Returns `None` if none is needed, or if the signing key isn't in the cluster state.
    ///
    /// # Errors
    /// Returns `PermissionDenied` if the node isn't a manager or its certificate was revoked.
    pub fn certify_temporarily(
        &self,
        csr_pem: &[u8],
    ) -> Option<Result<OwnCertificate, tonic::Status>> {
        // Once a manager has lost trust, the others accept only recorded certificates.
        let would_be_held = self.core.read(has_former_manager) && self.raft.members().len() > 1;
        if would_be_held || (self.slot.leading().is_none() && self.core.read(history::exists)) {
            return None;
        }
        let own = OwnNode {
            cluster_id: &self.core.cluster_id,
            node_id: &self.core.node_id,
        };
        self.core
            .read(|state| certify_temporarily(state, own, &self.tls, csr_pem))
    }

    /// Waits until [`Manager::read`] reflects everything that any manager acknowledged or showed
    /// before the call.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn linearize(&self) -> Result<(), ReadError> {
        self.core.leader_client.linearize().await
    }

    /// Subscribes to task logs.
    ///
    /// # Errors
    /// See [`LogsError`].
    pub fn logs(
        &self,
        selector: LogSelector,
        options: LogSubscriptionOptions,
    ) -> BoxFuture<'_, Result<LogLines, LogsError>> {
        Box::pin(async move {
            let (slot, core, tasks) = (self.slot.clone(), self.core.clone(), self.tasks.clone());
            let subscribe = move |options: LogSubscriptionOptions| {
                let (slot, core, tasks) = (slot.clone(), core.clone(), tasks.clone());
                let selector = selector.clone();
                async move {
                    match slot.leading() {
                        Some(leading) => Ok(leading.subscriptions.subscribe(selector, options)?),
                        None => core.leader_client.logs(selector, options, &tasks).await,
                    }
                }
            };
            let now = waxseal_cluster::timestamp(self.core.clock.now());
            let lines = subscribe(options.clone()).await?;
            // A single manager has no successor that could resume the stream.
            if !options.follow || self.core.leader_client.managers().len() < 2 {
                return Ok(lines);
            }
            let stopped = self.stopped.clone();
            Ok(across_leaders(
                lines,
                options,
                now,
                subscribe,
                &self.tasks,
                stopped,
            ))
        })
    }

    /// Returns what nodes have reported about the identities of one service's tasks, or of all
    /// tasks if `service_id` is empty. Returns `None` if there is no leader.
    pub async fn held_identities(&self, service_id: &str) -> Option<Vec<HeldIdentity>> {
        match self.slot.leading() {
            Some(leading) => Some(leading.identities.held(service_id)),
            None => self.core.leader_client.held_identities(service_id).await,
        }
    }

    /// Returns what the connected nodes have reported about their health, or `None` if there is no
    /// leader.
    pub async fn node_reports(&self) -> Option<Vec<NodeReport>> {
        match self.slot.leading() {
            Some(leading) => Some(leading.sessions.health_reports()),
            None => self.core.leader_client.node_reports().await,
        }
    }

    /// Asks each manager to test its unlock methods, and returns the updated reports of those that
    /// responded. This doesn't need a leader.
    pub fn test_unlock(&self) -> BoxFuture<'_, Vec<NodeReport>> {
        Box::pin(test_managers(
            &self.core.node_id,
            &self.unlock_test,
            &self.raft,
        ))
    }

    /// Probes the other managers and returns the connection errors, keyed by node ID. This doesn't
    /// need a leader, and takes at most a second.
    pub fn probe_managers(&self) -> BoxFuture<'_, BTreeMap<String, String>> {
        Box::pin(self.raft.probe_members(&self.core.node_id))
    }

    /// Reads the value of one secret from its source, without involving the leader. The caller must
    /// have read `fetch` from an up-to-date state.
    ///
    /// # Errors
    /// See [`FetchError`].
    pub async fn fetch_secret(&self, fetch: &Fetch) -> Result<StoredValue, FetchError> {
        self.stores.fetch_one(&self.core, fetch).await
    }

    /// Has the leader refresh these secrets on behalf of `actor`, and returns its reports on them.
    /// Without IDs, only returns the reports on all secrets. Returns `None` if the leader is lost.
    pub async fn refresh_secrets(
        &self,
        actor: Actor,
        secret_ids: Vec<String>,
        options: RefreshOptions,
    ) -> Option<Vec<RefreshReport>> {
        let request = RefreshSecretsRequest {
            incarnation: 0,
            secret_ids,
            force: options.force,
            accept_older: options.accept_older,
            actor: Some(actor),
        };
        match self.slot.leading() {
            Some(leading) => leading.refresher.serve(request).await,
            None => self.core.leader_client.refresh_secrets(request).await,
        }
    }

    /// Returns the problems with the managers' logs, disks, and connections.
    pub fn problems(&self) -> BTreeSet<Problem> {
        self.raft.problems(&self.core, &self.checks)
    }

    /// Explains what a node's demotion is waiting for, and what the operator can do.
    pub fn describe_demotion(&self, node_id: &str) -> Problem {
        self.raft.describe_demotion(&self.core, node_id)
    }

    /// Returns true if a host with a copy of this manager's disk is waiting to take over its
    /// membership, which would happen soon after this manager stops.
    pub fn has_waiting_copy(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.raft.has_waiting_copy(&self.core))
    }

    /// Returns a warning if there is a known problem with this manager's clock.
    pub fn clock_problem(&self) -> Option<Problem> {
        match self.raft.has_right_time() {
            Some(false) => Some(Cause::WrongClock.problem(CLOCK_WARNING)),
            _ => {
                let time = self.core.leader_client.time();
                // A long absence is only a hint, so it must not replace the advice about a lost
                // quorum.
                let has_leader = *self.raft.leader().borrow() != Leader::None;
                let ahead = time.far_ahead_warning().filter(|_| has_leader);
                (time
                    .behind_log_warning()
                    .map(|text| Cause::ClockBehindLog.problem(text)))
                .or(ahead.map(|text| Cause::WrongClock.problem(text)))
            }
        }
    }

    /// Collects this manager's metrics.
    pub fn measure(&self) -> Measured {
        Measured::collect(&self.core, &self.raft, &self.slot)
    }

    /// Returns the address advertised to other nodes, as `host:port`.
    pub fn advertise_addr(&self) -> &str {
        &self.core.advertise_addr
    }

    /// Completes when the manager stops. Returns the cause if the log became unwritable or Raft
    /// failed. The future doesn't keep the manager alive.
    pub fn failure(&self) -> impl Future<Output = Option<Arc<Failure>>> + Send + use<> {
        let (failure, stopped) = (self.raft.failure(), self.stopped.clone());
        async move {
            tokio::select! {
                biased;
                () = stopped.cancelled() => None,
                failure = failure => Some(Arc::new(failure)),
            }
        }
    }

    /// Closes sessions, stops the services, and syncs the log, which isn't written afterward.
    /// Exceeds `deadline` only if the disk is slow. A second call does nothing.
    pub fn shutdown(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let until = Instant::now() + deadline;
            // 0. Transfer leadership if possible, so that the cluster doesn't wait for an election.
            if self.raft.is_leader() && !self.raft.is_alone() {
                let transfer = self.raft.transfer_leadership(None);
                match timeout(deadline / TRANSFER_SHARE, transfer).await {
                    Ok(Ok(())) => {}
                    other => tracing::debug!(?other, "no other manager took over as leader"),
                }
            }
            // 1. Cancel the calls that never finish on their own: sessions, log readers, and long
            //    polls.
            self.stopped.cancel();
            // 2. Wait for open calls.
            let listening = std::mem::take(&mut *self.listening.lock());
            let drain = |listening: Listening| listening.shutdown(deadline.min(DRAIN_TIMEOUT));
            futures::future::join_all(listening.into_iter().map(drain)).await;
            // 3. Stop Raft and everything else. Always wait for tasks that write to the directory,
            //    because the caller may replace its keys or delete it.
            let mut stopping = pin!(self.raft.stop());
            if timeout_at(until, &mut stopping).await.is_err() {
                tracing::warn!("closing the log is taking longer than expected");
                stopping.await;
            }
            self.ended.cancel();
            self.tasks.close();
            if timeout_at(until, self.tasks.wait()).await.is_err() {
                tracing::warn!("some manager tasks did not stop in time");
            }
        })
    }
}
