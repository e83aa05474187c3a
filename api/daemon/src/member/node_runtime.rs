//! Owns a member's keys and addresses, and starts and stops its manager as its role changes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use futures::future::BoxFuture;
use parking_lot::Mutex as SyncMutex;
use tokio::sync::{Mutex, MutexGuard, Notify, watch};
use tokio_util::sync::CancellationToken;
use waxseal_agent::{LocalCa, ManagerAddress, SelfIssuedChain};
use waxseal_autolock::Owner;
use waxseal_ca::{IssuerRules, LiveTls, NodeCredentials, Role, TrustBundle};
use waxseal_cluster::{
    chain_text,
    problem::{Cause, Problem, StartFailure},
};
use waxseal_manager::{Manager, ManagerConfig, OwnCertificate, Start, StartError};

use crate::{
    address::ManagerAddresses,
    context::DaemonContext,
    error::{MemberError, raft_failure},
    files::{
        keys::{Keys, KeysError, new_raft_keys},
        node_file::{NodeFile, NodeFileError, Phase},
    },
    member::{
        addresses::CurrentAddresses,
        unlock_upkeep::state::{EnrollmentTimes, StoreHistory},
    },
};

/// State that background tasks share on workers and managers: the node's keys, its addresses,
/// and its manager, if one is running.
pub(crate) struct NodeRuntime {
    pub(crate) context: Arc<DaemonContext>,
    pub(crate) tls: Arc<LiveTls>,
    /// Every change to the node's keys goes through this lock.
    pub(crate) keys: Mutex<Keys>,
    /// Held while replacing both the saved unlock keys and the key that seals the key file. Acquire
    /// it before `keys`.
    pub(crate) saving: Mutex<()>,
    pub(crate) stores: StoreHistory,
    /// Held while replacing `machine.key` and its record in the cluster state. Acquire it after
    /// `saving`.
    pub(crate) enrollment: Mutex<Option<EnrollmentTimes>>,
    /// Notified each time the key file has been checked against the cluster's unlock key.
    pub(crate) key_followed: watch::Sender<()>,
    manager: ArcSwapOption<Manager>,
    /// Notified when a manager has started.
    started: Notify,
    /// Notified when the supervisor should try to start the manager without delay.
    pub(super) start_due: Notify,
    /// Held while a manager starts or stops.
    turn: Mutex<()>,
    /// The error from the last start attempt.
    trouble: SyncMutex<Option<Problem>>,
    pub(crate) addresses: CurrentAddresses,
    /// The addresses that the manager last started with.
    started_with: SyncMutex<Option<ManagerAddresses>>,
    /// Notified when the manager has started a new cluster without the other managers.
    new_clusters: watch::Sender<()>,
    /// True if the cluster was recreated without this manager.
    pub(super) left_behind: AtomicBool,
    /// Set once if the manager stops unexpectedly, after which the node can't continue.
    failed: watch::Sender<Option<(StartFailure, String)>>,
    /// Canceled when the member stops, which ends all of its background tasks.
    pub(crate) stopped: CancellationToken,
}

impl NodeRuntime {
    pub(crate) fn new(
        context: &Arc<DaemonContext>,
        keys: Keys,
        trust: TrustBundle,
        credentials: Arc<NodeCredentials>,
    ) -> Result<Arc<NodeRuntime>, MemberError> {
        let is_manager = credentials.identity().role == Role::Manager;
        let issuers = match keys.issuers(&trust) {
            Err(error @ KeysError::Issuers { .. }) if is_manager => {
                let error = chain_text(&error);
                tracing::warn!(%error, "using the issuer rules from the Raft log instead");
                IssuerRules::default()
            }
            issuers => issuers?,
        };
        let clock = Arc::clone(&context.clock);
        let tls = LiveTls::new(Arc::new(trust), Some(credentials), clock);
        // A manager switches to the rules in its state once that is loaded.
        tls.set_issuer_rules(issuers);
        Keys::load_history(&context.storage.root.swarm(), &tls);
        Ok(Arc::new(NodeRuntime {
            context: Arc::clone(context),
            tls,
            keys: Mutex::new(keys),
            saving: Mutex::default(),
            stores: StoreHistory::default(),
            enrollment: Mutex::default(),
            key_followed: watch::Sender::new(()),
            manager: ArcSwapOption::empty(),
            started: Notify::new(),
            start_due: Notify::new(),
            turn: Mutex::default(),
            trouble: SyncMutex::default(),
            addresses: CurrentAddresses::load(context)?,
            started_with: SyncMutex::default(),
            new_clusters: watch::Sender::new(()),
            left_behind: AtomicBool::new(false),
            failed: watch::Sender::new(None),
            stopped: CancellationToken::new(),
        }))
    }

    pub(crate) fn manager(&self) -> Option<Arc<Manager>> {
        self.manager.load_full()
    }

    /// The running manager and this node's ID.
    pub(crate) fn manager_and_id(&self) -> Option<(Arc<Manager>, String)> {
        Some((self.manager()?, self.tls.identity()?.node_id.clone()))
    }

    /// Returns true if the certificate has the manager role, even if no manager is running.
    pub(crate) fn is_manager(&self) -> bool {
        let identity = self.tls.identity();
        identity.is_some_and(|identity| identity.role == Role::Manager)
    }

    /// Returns the error from the last start attempt, if it failed.
    pub(crate) fn start_error(&self) -> Option<Problem> {
        self.trouble.lock().clone()
    }

    /// Returns true if the cluster was recreated without this manager.
    pub(crate) fn is_left_behind(&self) -> bool {
        let manager = self.manager();
        manager.is_some_and(|manager| manager.raft.is_left_behind())
            || self.left_behind.load(Ordering::Relaxed)
    }

    /// Starts the manager as described by `node.pb`, unless it is already running.
    ///
    /// # Errors
    /// Returns a [`MemberError`] and leaves the manager stopped.
    pub(crate) async fn start_manager(&self) -> Result<(), MemberError> {
        let _turn = self.turn.lock().await;
        match self.manager() {
            Some(_) => Ok(()),
            None => self.start_from_files(&self.stopped).await,
        }
    }

    /// Starts the first manager of a new or restored cluster.
    ///
    /// # Errors
    /// Returns a [`MemberError`] and leaves the manager stopped.
    pub(crate) async fn start_first(&self, start: Start) -> Result<(), MemberError> {
        let _turn = self.turn.lock().await;
        self.launch(start).await
    }

    /// Starts a new manager and waits for it to join the Raft group. If no leader is available or
    /// the outcome is unknown, the join is retried in the background.
    ///
    /// # Errors
    /// Returns a [`MemberError`] only if the manager is definitely not in the group.
    pub(crate) async fn join_group(&self, canceled: &CancellationToken) -> Result<(), MemberError> {
        let _turn = self.turn.lock().await;
        match self.start_from_files(canceled).await {
            Err(error) if error.should_retry_join() && canceled.is_cancelled() => Ok(()),
            Err(error) if error.should_retry_join() => {
                let error = chain_text(&error);
                tracing::warn!(%error, "this manager may not have joined the Raft group yet; retrying in the \
                     background");
                Ok(())
            }
            joined => joined,
        }
    }

    /// Stops the manager, calls `prepare` to update `node.pb`, and starts the manager again.
    ///
    /// # Errors
    /// Returns a [`MemberError`] and leaves the manager stopped. The next start uses the log as is.
    pub(crate) async fn restart_manager(
        &self,
        prepare: impl FnOnce() -> Result<(), MemberError>,
    ) -> Result<(), MemberError> {
        let _turn = self.keep_stopped().await;
        self.require_raft_keys().await?;
        prepare()?;
        self.start_from_files(&self.stopped).await
    }

    /// Restarts the manager if its addresses have changed. If it isn't running, the supervisor starts
    /// it, because it may have to join the Raft group first.
    ///
    /// # Errors
    /// Returns a [`MemberError`] and leaves the manager stopped. The supervisor starts it again.
    pub(crate) async fn move_manager(&self) -> Result<(), MemberError> {
        let _turn = self.turn.lock().await;
        let has_moved = *self.started_with.lock() != self.addresses.get().manager();
        if !has_moved {
            return Ok(());
        }
        let was_running = self.manager().is_some();
        self.clear().await;
        if !was_running {
            self.start_due.notify_one();
            return Ok(());
        }
        self.start_from_files(&self.stopped).await
    }

    /// Returns an error if the Raft keys are missing. A demotion removes them before it installs
    /// the worker certificate.
    async fn require_raft_keys(&self) -> Result<(), MemberError> {
        match self.keys.lock().await.file().raft {
            Some(_) => Ok(()),
            None => Err(MemberError::NoRaftKeys),
        }
    }

    /// Stops a manager that was removed from the Raft group, so that the next start joins as a new
    /// member, without the old log. Does nothing if that manager no longer runs, because a demotion
    /// or `--force-new-cluster` came first.
    pub(super) async fn prepare_rejoin(&self, removed: &Manager) -> Result<(), NodeFileError> {
        let _turn = self.turn.lock().await;
        let running = self.manager();
        if !running.is_some_and(|manager| std::ptr::eq(&*manager, removed)) {
            return Ok(());
        }
        self.clear().await;
        self.context.storage.change_node_file(|file| {
            file.phase = Phase::JoiningRaft.into();
            file.log_void = true;
        })
    }

    async fn start_from_files(&self, canceled: &CancellationToken) -> Result<(), MemberError> {
        let file = self.context.storage.node_file()?;
        if file.log_void {
            self.require_raft_keys().await?;
            // Replace the keys first, because nothing may be written with the old ones.
            self.keys.lock().await.renew_raft_keys(new_raft_keys()?)?;
            self.context.storage.clear_raft_dir()?;
            let storage = &self.context.storage;
            storage.change_node_file(|file| file.log_void = false)?;
        }
        let mut start = file.manager_start();
        if let Start::Join(join) = &mut start {
            join.canceled = canceled.clone();
            self.track_join(join);
        }
        self.launch(start).await
    }

    async fn launch(&self, start: Start) -> Result<(), MemberError> {
        let is_new_cluster = matches!(start, Start::ForceNew);
        let started = self.open_manager(start).await;
        *self.trouble.lock() = started
            .as_ref()
            .err()
            .map(|error| Cause::ManagerNotRunning(error.failure()).problem(chain_text(error)));
        let manager = Arc::new(started?);
        let (failure, failed) = (manager.failure(), self.failed.clone());
        let stopped = self.stopped.clone();
        tokio::spawn(async move {
            let cause = stopped.run_until_cancelled(failure).await.flatten();
            if let Some(cause) = cause {
                failed.send_replace(Some((raft_failure(&cause), chain_text(&*cause))));
            }
        });
        self.manager.store(Some(manager));
        self.started.notify_one();
        if is_new_cluster {
            self.new_clusters.send_replace(());
        }
        Ok(())
    }

    async fn open_manager(&self, start: Start) -> Result<Manager, MemberError> {
        self.check_log(&start)?;
        let file = self.context.storage.node_file()?;
        let config = self.config(&*self.keys.lock().await, &file)?;
        let disk = Arc::clone(&self.context.config.disk);
        let manager = Manager::start_on(disk, config, start).await?;
        if let Err(error) = self.record_raft_membership(&manager) {
            manager
                .shutdown(self.context.config.shutdown_timeout())
                .await;
            return Err(error.into());
        }
        Ok(manager)
    }

    /// Records that the manager is in the Raft group, after joining or forcing a new cluster.
    fn record_raft_membership(&self, manager: &Manager) -> Result<(), NodeFileError> {
        let incarnation = manager.read(|state| state.cluster().map(|c| c.incarnation));
        match self.context.storage.node_file()?.phase() {
            // The node that creates a cluster becomes a member once its certificate is written.
            Phase::Incomplete | Phase::Member => Ok(()),
            Phase::JoiningRaft | Phase::ForcingNewCluster => self
                .context
                .storage
                .change_node_file(|file| file.enter(incarnation.unwrap_or_default())),
        }
    }

    /// Fails if an existing log has disappeared. With a new log, this manager would forget its
    /// votes and the entries that it acknowledged, which the other managers rely on.
    fn check_log(&self, start: &Start) -> Result<(), MemberError> {
        let path = self.context.storage.raft_dir();
        match start {
            Start::Bootstrap(_) | Start::Join(_) | Start::Restore(_) => Ok(()),
            Start::Resume | Start::ForceNew => {
                let is_blank = waxseal_raft_store::is_blank(&*self.context.config.disk, &path);
                if is_blank.map_err(StartError::from)? {
                    Err(MemberError::LogMissing { path })
                } else {
                    Ok(())
                }
            }
        }
    }

    fn config(&self, keys: &Keys, node_file: &NodeFile) -> Result<ManagerConfig, MemberError> {
        let context = &self.context;
        let raft = keys.file().raft.as_ref().ok_or(MemberError::NoRaftKeys)?;
        let addresses = self.addresses.get().manager();
        *self.started_with.lock() = addresses;
        let addresses = addresses.ok_or(MemberError::NoAddress)?;
        Ok(ManagerConfig {
            owner: Owner {
                cluster_id: node_file.cluster_id.clone(),
                node_id: node_file.node_id.clone(),
                raft_id: raft.raft_id,
            },
            deks: raft.deks(),
            dir: context.storage.raft_dir(),
            listen: addresses.listen,
            advertise_addr: addresses.advertise.to_string(),
            private_addr: addresses.private,
            tls: Arc::clone(&self.tls),
            clock: Arc::clone(&context.clock),
            changes: context.changes.clone(),
            allow_tls12: context.config.allow_tls12,
            danger_certificate_expiry: context.config.danger_certificate_expiry,
            danger_feature_level: context.config.danger_feature_level,
            recover_log: context.config.recover_log,
            programs: context.config.live.borrow().programs.clone(),
            images: context.config.image_reader(),
            unlock_test: context.unlock_methods.test.clone(),
        })
    }

    /// Stops the manager if it is running. Afterward, nothing reads or writes its log.
    pub(crate) async fn stop_manager(&self) {
        drop(self.keep_stopped().await);
    }

    /// Stops the manager, and prevents it from starting until the returned guard is dropped.
    pub(super) async fn keep_stopped(&self) -> MutexGuard<'_, ()> {
        let turn = self.turn.lock().await;
        self.clear().await;
        turn
    }

    async fn clear(&self) {
        // Readers hold the manager only for the duration of a call.
        let manager = self.manager.swap(None);
        *self.trouble.lock() = None;
        if let Some(manager) = manager {
            manager
                .shutdown(self.context.config.shutdown_timeout())
                .await;
        }
    }

    /// Sleeps between the rounds of a background task. Returns false once the member stops.
    pub(crate) async fn pause(&self, duration: Duration) -> bool {
        let sleep = tokio::time::sleep(duration);
        self.stopped.run_until_cancelled(sleep).await.is_some()
    }

    /// Completes when a manager has started since the last wait.
    pub(crate) async fn started(&self) {
        self.started.notified().await;
    }

    /// Completes with the cause if the manager stops unexpectedly.
    pub(crate) fn failure(
        &self,
    ) -> impl Future<Output = Option<(StartFailure, String)>> + Send + use<> {
        let mut failed = self.failed.subscribe();
        async move {
            let cause = failed.wait_for(Option::is_some).await.ok()?;
            cause.clone()
        }
    }
}

impl LocalCa for NodeRuntime {
    fn own_manager(&self) -> Option<ManagerAddress> {
        let manager = self.manager()?;
        let own = manager.loopback_address()?;
        Some(ManagerAddress::new(manager.node_id(), &own.to_string()))
    }

    fn new_clusters(&self) -> watch::Receiver<()> {
        self.new_clusters.subscribe()
    }

    fn managers(&self) -> Vec<ManagerAddress> {
        let known = self
            .manager()
            .into_iter()
            .flat_map(|manager| manager.raft.known_managers());
        known
            .map(|(id, addr)| ManagerAddress::new(&id, &addr))
            .collect()
    }

    fn issue<'a>(
        &'a self,
        csr_pem: &'a str,
    ) -> BoxFuture<'a, Option<Result<SelfIssuedChain, tonic::Status>>> {
        Box::pin(async move {
            let manager = self.manager()?;
            let certified = manager.certify_self(csr_pem.as_bytes()).await?;
            Some(certified.map(own_chain))
        })
    }

    fn issue_temporary(&self, csr_pem: &str) -> Option<Result<SelfIssuedChain, tonic::Status>> {
        let certified = self.manager()?.certify_temporarily(csr_pem.as_bytes())?;
        Some(certified.map(own_chain))
    }
}

fn own_chain(own: OwnCertificate) -> SelfIssuedChain {
    SelfIssuedChain {
        chain_pem: own.chain_pem,
        root_pem: own.root_pem,
    }
}
