//! Implements the API's `Cluster` trait for the daemon.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use time::OffsetDateTime;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use waxseal_agent::RejoinStatus;
use waxseal_api::{
    ClusterError, DaemonInfo, Fetched, ImageDescription, InitRequest, JoinRequest, LeaveMode,
    LocalNode, LogLine, LogRequest, ManagerGroup, Membership, NodeControl, Registry,
    RegistryCredentials, RegistryError, RestoreRequest, Restored, ShareProgress, StateReader,
    Store, Unlocked, health::with_fix,
};
use waxseal_api_types::{
    addresses::{AddressRequest, NodeAddresses},
    nodes::{DaemonFile, RejoinProgress, TaskFile, TaskFiles},
};
use waxseal_async_impl::async_impl;
use waxseal_ca::{IssuerInfo, JoinToken};
use waxseal_cluster::{
    Applied, ChangeRecord, SignerProbe, State,
    access::LocalRegistries,
    audit::Stored,
    chain_text, date_time,
    objects::{
        AcmeSource, Actor, Cluster as ClusterObject, ContainerSpec, HeldIdentity, NodeReport,
        RefreshReport, UpdateCluster, VaultSource, command::Op,
    },
    sources::{Fetch, RefreshOptions},
    timestamp,
    trust::unlock_key,
};
use waxseal_manager::{LogsError, MembershipError, ProposeError, ReadError};
use waxseal_native::check_spec;
use waxseal_sources::acme::Acme;
use waxseal_wire::swarmkit::{LogMessage, LogSelector, LogStream, LogSubscriptionOptions};
use zeroize::Zeroizing;

use super::{
    Control, Daemon,
    demotion::{check_demotions, demoted_by},
    init,
    status::{expiry::node_expiration, host::with_live_config},
    takeover::check_takeover_quorum,
};
use crate::error::internal;
use crate::error::{CHECK_ADDRESS, rejoin_text};

/// The API's handle to the daemon. It holds an `Arc` so that work can continue after the caller
/// disconnects.
#[derive(Clone)]
pub struct DaemonCluster(pub Arc<Daemon>);

#[async_impl]
impl NodeControl for DaemonCluster {
    fn daemon(&self) -> DaemonInfo {
        let context = &self.0.context;
        DaemonInfo {
            name: context.facts.hostname(),
            ..with_live_config(&context.info, &context.config.live.borrow())
        }
    }

    fn local(&self) -> LocalNode {
        self.0.local_node()
    }

    fn membership(&self) -> Membership {
        let view = self.0.view();
        Membership {
            state: view.state,
            control_available: view.manager().is_some(),
        }
    }

    fn now(&self) -> OffsetDateTime {
        self.0.now()
    }

    fn certificate_expiry(&self) -> Option<OffsetDateTime> {
        node_expiration(&self.0.view())
    }

    fn certificate_renewal(&self) -> Option<OffsetDateTime> {
        self.0.view().agent.as_ref()?.borrow().renewal.due
    }

    fn is_settled(&self) -> bool {
        self.0.is_settled()
    }

    fn settled(&self) -> Option<CancellationToken> {
        Some(self.0.settled.child_token())
    }

    fn has_session(&self) -> bool {
        self.0.view().has_session()
    }

    fn managers(&self) -> Option<ManagerGroup> {
        self.0.manager_group()
    }

    fn report(&self, local: &LocalNode) -> NodeReport {
        self.0.health_report(local)
    }

    async fn probe_managers(&self) -> Option<BTreeMap<String, String>> {
        Some(self.0.view().manager()?.probe_managers().await)
    }

    async fn test_unlock(&self) -> Vec<NodeReport> {
        match self.0.view().manager() {
            Some(manager) if self.0.context.unlock_methods.is_sealed() => {
                manager.test_unlock().await
            }
            _ => Vec::new(),
        }
    }

    async fn contact_manager(&self, addr: String) -> Result<(), ClusterError> {
        match self.0.manager() {
            Ok(manager) => {
                // A manager that was demoted or needs approval can only come back as a worker does.
                if let Err(error) = manager.raft.add_peer(&addr).await
                    && (!matches!(error, MembershipError::Unreachable { .. })
                        || self.0.check_manager(&addr).await.is_err())
                {
                    return Err(ClusterError::Unavailable(chain_text(&error)).hint(CHECK_ADDRESS));
                }
            }
            Err(ClusterError::NotManager | ClusterError::Preparing) => {
                self.0.check_manager(&addr).await?;
            }
            Err(ClusterError::Locked) if self.0.context.has_machine_file() => {
                let added = self.0.context.add_locked_peer(&addr).await;
                return added.map_err(|error| ClusterError::Unavailable(chain_text(&error)));
            }
            Err(error) => return Err(error),
        }
        self.0.remember_manager(&addr).await
    }

    async fn rejoin(&self, addr: String, token: JoinToken) -> Result<(), ClusterError> {
        let not_running = || {
            ClusterError::Unavailable("this node isn't running as a worker in a cluster".to_owned())
                .hint("run `waxseal status` to see its state")
        };
        let rejoins = match &*self.0.control.lock().await {
            Control::Member(member) => member.agent.rejoins(),
            _ => return Err(not_running()),
        };
        match rejoins.request(addr, token).await.ok_or_else(not_running)? {
            RejoinStatus::Failed(error) => Err(ClusterError::InvalidArgument(rejoin_text(&error))),
            RejoinStatus::Waiting(_) | RejoinStatus::Accepted => Ok(()),
        }
    }

    fn rejoin_progress(&self) -> RejoinProgress {
        let agent = self.0.view().agent.as_ref().map(|it| it.borrow().clone());
        let agent = agent.unwrap_or_default();
        let (waits_for, error) = match (&agent.rejoin, agent.session.error()) {
            (Some(RejoinStatus::Waiting(problem)), _) => (Some(problem), None),
            (Some(RejoinStatus::Failed(problem)), _) => (None, Some(rejoin_text(problem))),
            (Some(RejoinStatus::Accepted), Some(problem)) if problem.cause.is_rejection() => {
                (None, Some(rejoin_text(problem)))
            }
            (_, session) => (agent.renewal.error.as_ref().or(session), None),
        };
        RejoinProgress {
            node_id: self.0.local_node().node_id,
            is_pending: matches!(agent.rejoin, Some(RejoinStatus::Waiting(_))),
            is_accepted: agent.rejoin == Some(RejoinStatus::Accepted),
            has_session: agent.session.is_registered(),
            waits_for: waits_for.map(|problem| problem.text.clone()),
            error,
        }
    }

    fn addresses(&self) -> Result<NodeAddresses, ClusterError> {
        self.0.addresses()
    }

    async fn change_addresses(
        &self,
        request: AddressRequest,
    ) -> Result<NodeAddresses, ClusterError> {
        detached(&self.0, async move |daemon| {
            daemon.change_addresses(request).await
        })
        .await
    }

    async fn task_files(&self) -> Result<TaskFiles, ClusterError> {
        let listing = match &*self.0.control.lock().await {
            Control::Member(member) => member.agent.running_files(),
            _ => {
                let text = "this node is locked or isn't in a cluster, so it can't list its tasks";
                return Err(ClusterError::Unavailable(text.to_owned()).hint(
                    "copy each value with `waxseal node copy-file PID /run/secrets/NAME FILE`; \
                     `docker top CONTAINER` shows the PID",
                ));
            }
        };
        let (files, is_partial) = listing.await.map_err(ClusterError::Unavailable)?;
        let files = files.into_iter().map(|file| TaskFile {
            name: file.value.name,
            object_id: file.value.object_id,
            is_config: file.value.is_config,
            version: file.value.version,
            is_template: file.value.is_template && file.in_memory.is_none(),
            task: file.value.task_name,
            path: file.value.path,
            pid: file.value.pid,
            started: file.started,
            check: file.check,
            in_memory: (file.in_memory).map(|(descriptor, inode)| DaemonFile { descriptor, inode }),
        });
        Ok(TaskFiles {
            node_id: self.0.local_node().node_id,
            files: files.collect(),
            is_partial,
        })
    }

    async fn probe_signer(
        &self,
        urls: Vec<String>,
        root: Vec<u8>,
    ) -> Result<SignerProbe, ClusterError> {
        let signer = self.0.manager()?.external_signer(urls, &root);
        let signer = signer.map_err(|error| ClusterError::InvalidArgument(chain_text(&error)))?;
        Ok(signer.probe().await)
    }

    async fn cross_sign(
        &self,
        urls: Vec<String>,
        root: Vec<u8>,
        request: String,
        new: &IssuerInfo,
    ) -> Result<String, ClusterError> {
        let signer = self.0.manager()?.external_signer(urls, &root);
        let signer = signer.map_err(internal)?;
        let signed = signer.cross_sign(request, new, self.now());
        signed.await.map_err(internal)
    }

    fn check_native(&self, spec: &ContainerSpec) -> Result<(), String> {
        check_spec(spec).map_err(|error| chain_text(&error))
    }

    async fn init(&self, request: InitRequest) -> Result<String, ClusterError> {
        // Continue even if the caller disconnects, to avoid leaving a partially created cluster.
        detached(&self.0, async move |daemon| {
            let node_id = daemon.create(request).await?;
            daemon.wait_for_engine_join().await;
            // Ignore a timeout, because an error would keep the client from printing the unlock
            // key. `waxseal status` shows a warning instead.
            let _ = daemon.wait_until_self_unlockable().await;
            Ok(node_id)
        })
        .await
    }

    async fn check_init(&self, request: InitRequest) -> Result<(), ClusterError> {
        self.0.check_create(request).await
    }

    async fn check_restore(&self, request: RestoreRequest) -> Result<(), ClusterError> {
        let control = self.0.control.lock().await;
        init::check_bind(&self.0.plan_restore(&control, &request)?)
    }

    async fn check_leave(&self, mode: LeaveMode) -> Result<(), ClusterError> {
        self.0.check_leave(mode).await
    }

    async fn restore(&self, request: RestoreRequest) -> Result<Restored, ClusterError> {
        let restoring = detached(&self.0, async move |daemon| {
            let restored = daemon.restore(request).await?;
            daemon.wait_for_engine_join().await;
            // Ignore a timeout, as in `init`, so that the client prints the unlock key.
            let _ = daemon.wait_until_self_unlockable().await;
            Ok(restored)
        });
        restoring.await
    }

    async fn join(&self, request: JoinRequest) -> Result<(), ClusterError> {
        self.0.join_cluster(request).await?;
        self.0.wait_for_engine_join().await;
        self.0.wait_until_self_unlockable().await
    }

    async fn leave(&self, mode: LeaveMode) -> Result<(), ClusterError> {
        detached(&self.0, async move |daemon| {
            daemon.leave_cluster(mode).await?;
            daemon.wait_for_engine_leave().await;
            Ok(())
        })
        .await
    }

    async fn unlock(&self, key: Zeroizing<String>) -> Result<(), ClusterError> {
        detached(&self.0, async move |daemon| {
            daemon.unlock_with(key).await?;
            daemon.apply_missed_key_change().await;
            Ok(())
        })
        .await
    }

    async fn unlock_with_share(
        &self,
        share: Zeroizing<String>,
    ) -> Result<ShareProgress, ClusterError> {
        detached(&self.0, async move |daemon| {
            let progress = daemon.unlock_with_share(share).await?;
            if progress.unlocked {
                daemon.apply_missed_key_change().await;
            }
            Ok(progress)
        })
        .await
    }

    fn collected_shares(&self) -> Option<waxseal_autolock::unlock::shares::ShareProgress> {
        self.0.collected_shares.lock().progress()
    }

    async fn wait_until_unlockable(&self, new_manager: Option<String>) -> Result<(), ClusterError> {
        self.0.wait_until_unlockable(new_manager.as_deref()).await
    }

    fn unlocks(&self) -> Vec<Unlocked> {
        self.0.context.unlocks.entries()
    }
}

#[async_impl]
impl Store for DaemonCluster {
    async fn with_state(&self, read: StateReader<'_>) -> Result<(), ClusterError> {
        let manager = self.0.manager()?;
        manager.linearize().await.map_err(read_error)?;
        manager.read(read);
        Ok(())
    }

    fn with_applied_state(&self, version: u64, read: StateReader<'_>) -> bool {
        match self.0.manager() {
            Ok(manager) if manager.read(State::version) >= version => {
                manager.read(read);
                true
            }
            _ => false,
        }
    }

    fn local_cluster_object(&self) -> Option<Arc<ClusterObject>> {
        self.0
            .view()
            .manager()?
            .read(|state| state.cluster().cloned())
    }

    async fn propose(&self, mut actor: Actor, mut op: Op) -> Result<Applied, ClusterError> {
        let manager = self.0.manager()?;
        let notes = match &mut op {
            Op::NoteAccess(op) => &mut op.notes[..],
            _ => &mut [],
        };
        let actors = notes.iter_mut().filter_map(|note| note.actor.as_mut());
        for client in actors
            .chain([&mut actor])
            .filter_map(|actor| actor.client.as_mut())
        {
            manager.node_id().clone_into(&mut client.node_id);
        }
        self.wait_until_ready_for(&op).await?;
        let demoted = manager.read(|state| demoted_by(state, &op));
        let applied = manager.propose(actor, op).await.map_err(cluster_error)?;
        if let Some(node_id) = demoted {
            self.0.wait_for_demotion(&manager, &node_id).await?;
        }
        Ok(applied)
    }

    async fn wait_until_ready_for(&self, op: &Op) -> Result<(), ClusterError> {
        let manager = self.0.manager()?;
        check_takeover_quorum(&manager, op, self.0.now()).await?;
        check_demotions(&manager, op).await
    }

    fn rehearse(&self, copy: &mut State, actor: Actor, op: Op) -> Result<Applied, ClusterError> {
        (self.0.manager()?.rehearse(copy, actor, op)).map_err(cluster_error)
    }

    async fn update_cluster(
        &self,
        actor: Actor,
        cluster: ClusterObject,
        expected_version: u64,
    ) -> Result<Applied, ClusterError> {
        let old_epoch = self
            .local_cluster_object()
            .map(|old| unlock_key::epoch(&old));
        let changes_key = old_epoch != Some(unlock_key::epoch(&cluster));
        let update = UpdateCluster {
            cluster: Some(cluster),
            expected_version,
        };
        let applied = self
            .propose(actor, Op::UpdateCluster(Box::new(update)))
            .await?;
        detached(&self.0, async move |daemon| daemon.sync_unlock_key().await).await?;
        if changes_key {
            // Ignore a timeout so that the client prints the new key. `waxseal status` shows a
            // warning.
            let _ = self.0.wait_until_unlockable(None).await;
            let manager_problems =
                (self.0.view().manager()).map(|it| it.read(unlock_key::problems));
            for warning in manager_problems.into_iter().flatten() {
                tracing::warn!("{}", with_fix(&warning));
            }
        }
        Ok(applied)
    }

    async fn held_identities(&self, service_id: &str) -> Result<Vec<HeldIdentity>, ClusterError> {
        let held = self.0.manager()?.held_identities(service_id).await;
        held.ok_or(ClusterError::NoLeader)
    }

    async fn node_reports(&self) -> Result<Vec<NodeReport>, ClusterError> {
        let reports = self.0.manager()?.node_reports().await;
        reports.ok_or(ClusterError::NoLeader)
    }

    fn check_vault(&self, vault: &VaultSource) -> Result<(), String> {
        waxseal_manager::check_vault_source(vault)
    }

    fn acme_client(&self, source: &AcmeSource) -> Result<Acme, String> {
        Acme::new(&source.directory, &source.ca_cert).map_err(|error| error.to_string())
    }

    async fn fetch_secret(&self, fetch: &Fetch) -> Result<Fetched, ClusterError> {
        Ok(self.0.manager()?.fetch_secret(fetch).await)
    }

    async fn refresh_secrets(
        &self,
        mut actor: Actor,
        ids: Vec<String>,
        options: RefreshOptions,
    ) -> Result<Vec<RefreshReport>, ClusterError> {
        let manager = self.0.manager()?;
        if let Some(client) = &mut actor.client {
            manager.node_id().clone_into(&mut client.node_id);
        }
        let reports = manager.refresh_secrets(actor, ids, options).await;
        reports.ok_or(ClusterError::NoLeader)
    }

    async fn audit_records(&self, seq: u64, wanted: Range<u64>) -> Result<Stored, ClusterError> {
        let stored = self.0.manager()?.raft.audit_records(seq, wanted).await;
        stored.map_err(|error| ClusterError::Storage(chain_text(&error)))
    }

    fn changes(&self) -> broadcast::Receiver<ChangeRecord> {
        self.0.context.changes.subscribe_to_all()
    }

    async fn logs(
        &self,
        request: LogRequest,
    ) -> Result<BoxStream<'static, Result<LogLine, ClusterError>>, ClusterError> {
        let (selector, options) = subscription(request);
        let lines =
            self.0
                .manager()?
                .logs(selector, options)
                .await
                .map_err(|error| match error {
                    LogsError::NoLeader => ClusterError::NoLeader,
                    other => ClusterError::Unavailable(other.to_string()),
                })?;
        let lines = lines.flat_map(|lines| {
            let (lines, missing) = match lines {
                Ok(messages) => (messages, None),
                Err(missing) => (Vec::new(), Some(missing)),
            };
            let lines = lines.into_iter().map(|message| Ok(log_line(message)));
            let missing = missing.map(|error| Err(ClusterError::Unavailable(error.to_string())));
            stream::iter(lines.chain(missing))
        });
        Ok(lines.boxed())
    }
}

#[async_impl]
impl Registry for DaemonCluster {
    async fn describe_image(
        &self,
        image: String,
        credentials: RegistryCredentials,
        local: LocalRegistries,
    ) -> Result<ImageDescription, RegistryError> {
        let registries = self.0.context.config.registries();
        registries.describe(&image, &credentials, &local).await
    }

    async fn check_address(
        &self,
        registry: String,
        local: LocalRegistries,
    ) -> Result<(), RegistryError> {
        waxseal_registry::check_address(&registry, &local).await
    }

    async fn log_in(&self, credentials: RegistryCredentials) -> Result<String, RegistryError> {
        let registries = self.0.context.config.registries();
        registries.log_in(&credentials).await
    }
}

/// Runs a state transition to completion even if the caller disconnects.
pub(crate) async fn detached<T, F>(
    daemon: &Arc<Daemon>,
    work: impl FnOnce(Arc<Daemon>) -> F,
) -> Result<T, ClusterError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, ClusterError>> + Send + 'static,
{
    let running = tokio::spawn(work(Arc::clone(daemon)));
    running.await.map_err(internal)?
}

fn cluster_error(error: ProposeError) -> ClusterError {
    match error {
        ProposeError::Refused(refusal) => ClusterError::Refused(refusal),
        ProposeError::Malformed(error) => ClusterError::InvalidArgument(error.to_string()),
        ProposeError::NoLeader => ClusterError::NoLeader,
        // The other managers may already have the log entry, so it could still be committed.
        ProposeError::Stopped => ClusterError::Unavailable(format!(
            "{error}, so the change may or may not have taken effect"
        ))
        .hint("check on another manager before you try again"),
        ProposeError::Unknown | ProposeError::Undecided { .. } => {
            ClusterError::Unavailable(error.to_string())
        }
        ProposeError::NoSpace { reason } => ClusterError::Storage(reason)
            .hint("run `waxseal doctor` to see the fix before you restart a manager"),
        other => internal(other),
    }
}

fn read_error(error: ReadError) -> ClusterError {
    match error {
        ReadError::NoLeader => ClusterError::NoLeader,
        other => ClusterError::Unavailable(other.to_string()),
    }
}

fn subscription(request: LogRequest) -> (LogSelector, LogSubscriptionOptions) {
    let mut streams = Vec::new();
    if request.stdout {
        streams.push(LogStream::Stdout.into());
    }
    if request.stderr {
        streams.push(LogStream::Stderr.into());
    }
    // In swarmkit's `tail` field, 0 means all lines, -1 none, and -(n + 1) the last n.
    let tail = request
        .tail
        .map_or(0, |lines| -1 - i64::try_from(lines).unwrap_or(i64::MAX - 1));
    let selector = LogSelector {
        service_ids: request.service_ids,
        node_ids: Vec::new(),
        task_ids: request.task_ids,
    };
    let options = LogSubscriptionOptions {
        streams,
        follow: request.follow,
        tail,
        since: request.since.map(timestamp),
    };
    (selector, options)
}

fn log_line(message: LogMessage) -> LogLine {
    let stderr = message.stream() == LogStream::Stderr;
    let context = message.context.unwrap_or_default();
    let attributes = message.attrs.into_iter();
    LogLine {
        node_id: context.node_id,
        service_id: context.service_id,
        task_id: context.task_id,
        time: message
            .timestamp
            .as_ref()
            .and_then(date_time)
            .unwrap_or(OffsetDateTime::UNIX_EPOCH),
        stderr,
        data: message.data.into(),
        attributes: attributes.map(|attr| (attr.key, attr.value)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proposal_that_may_have_been_replicated_is_not_reported_as_rejected() {
        for error in [ProposeError::Stopped, ProposeError::Unknown] {
            let text = cluster_error(error).to_string();
            assert!(text.contains("may or may not have taken effect"), "{text}");
        }
    }
}
