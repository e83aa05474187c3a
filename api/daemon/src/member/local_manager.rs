//! The manager that runs on this node: none on a worker, started at a promotion, stopped at a
//! demotion.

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
use tokio::sync::{Mutex, Notify, watch};
use tokio_util::sync::CancellationToken;
use waxseal_agent::{LocalCa, ManagerAddress, SelfIssuedChain};
use waxseal_autolock::Owner;
use waxseal_ca::{IssuerRules, LiveTls, NodeCredentials, Role, TrustBundle};
use waxseal_cluster::chain_text;
use waxseal_manager::{Manager, ManagerConfig, OwnCertificate, Start, StartError};

use crate::{
    context::DaemonContext,
    error::MemberError,
    files::{
        keys::{Keys, KeysError, new_raft_keys},
        node_file::{NodeFile, NodeFileError, Phase},
    },
    unlock::state::{EnrollmentTimes, StoreHistory},
};

/// The manager on this node, or none.
pub(crate) struct LocalManager {
    pub(crate) context: Arc<DaemonContext>,
    pub(crate) tls: Arc<LiveTls>,
    /// The node's keys; every change of them goes through this lock.
    pub(crate) keys: Mutex<Keys>,
    /// Held while saved unlock keys and the key that seals the key file are replaced together; taken
    /// before `keys`.
    pub(crate) saving: Mutex<()>,
    pub(crate) stores: StoreHistory,
    /// Held while the machine file and its record are replaced; taken after `saving`.
    pub(crate) enrollment: Mutex<Option<EnrollmentTimes>>,
    /// Notified after the key file was compared with the cluster's unlock key.
    pub(crate) key_followed: watch::Sender<()>,
    /// The running manager, for readers.
    manager: ArcSwapOption<Manager>,
    /// Notified when a manager has started.
    started: Notify,
    /// Held while a manager starts or stops.
    turn: Mutex<()>,
    /// The error of the last start.
    trouble: SyncMutex<Option<String>>,
    /// True if the cluster was created again without this manager.
    pub(super) left_behind: AtomicBool,
    /// Set once, when a manager ended by itself; then the node cannot continue.
    failed: watch::Sender<Option<String>>,
    /// Cancelled when the member stops, with all its tasks.
    pub(crate) stopped: CancellationToken,
}

impl LocalManager {
    /// Creates it without a running manager.
    pub(crate) fn new(
        context: &Arc<DaemonContext>,
        keys: Keys,
        trust: TrustBundle,
        credentials: Arc<NodeCredentials>,
    ) -> Result<Arc<LocalManager>, MemberError> {
        let is_manager = credentials.identity().role == Role::Manager;
        let issuers = match keys.issuers(&trust) {
            Err(error @ KeysError::Issuers { .. }) if is_manager => {
                let error = chain_text(&error);
                tracing::warn!(%error, "the rules for accepted CAs are read from the Raft log instead");
                IssuerRules::default()
            }
            issuers => issuers?,
        };
        let clock = Arc::clone(&context.clock);
        let tls = LiveTls::new(Arc::new(trust), Some(credentials), clock);
        // A manager follows the rules in its state as soon as that is read.
        tls.set_issuer_rules(issuers);
        Ok(Arc::new(LocalManager {
            context: Arc::clone(context),
            tls,
            keys: Mutex::new(keys),
            saving: Mutex::default(),
            stores: StoreHistory::default(),
            enrollment: Mutex::default(),
            key_followed: watch::Sender::new(()),
            manager: ArcSwapOption::empty(),
            started: Notify::new(),
            turn: Mutex::default(),
            trouble: SyncMutex::default(),
            left_behind: AtomicBool::new(false),
            failed: watch::Sender::new(None),
            stopped: CancellationToken::new(),
        }))
    }

    /// The running manager.
    pub(crate) fn manager(&self) -> Option<Arc<Manager>> {
        self.manager.load_full()
    }

    /// The running manager and this node's ID.
    pub(crate) fn manager_and_id(&self) -> Option<(Arc<Manager>, String)> {
        Some((self.manager()?, self.tls.identity()?.node_id.clone()))
    }

    /// Returns true if the certificate is a manager's, even if no manager runs.
    pub(crate) fn is_manager(&self) -> bool {
        let identity = self.tls.identity();
        identity.is_some_and(|identity| identity.role == Role::Manager)
    }

    /// The reason why no manager runs although one should.
    pub(crate) fn trouble(&self) -> Option<String> {
        self.trouble.lock().clone()
    }

    /// Returns true if the cluster was created again without this manager.
    pub(crate) fn is_left_behind(&self) -> bool {
        let manager = self.manager();
        manager.is_some_and(|manager| manager.raft.is_left_behind())
            || self.left_behind.load(Ordering::Relaxed)
    }

    /// The address at which this node's own agent reaches the manager.
    pub(crate) fn own_address(&self) -> Option<ManagerAddress> {
        let mut own = self.manager()?.address()?;
        if own.ip().is_unspecified() {
            own.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
        }
        Some(ManagerAddress::from_address(own.to_string()))
    }

    /// Starts a manager as `node.pb` says, unless one runs.
    ///
    /// # Errors
    /// [`MemberError`]; no manager runs then.
    pub(crate) async fn start(&self) -> Result<(), MemberError> {
        let _turn = self.turn.lock().await;
        match self.manager() {
            Some(_) => Ok(()),
            None => self.start_from_files().await,
        }
    }

    /// Starts the first manager of a cluster that is new or restored.
    ///
    /// # Errors
    /// [`MemberError`]; no manager runs then.
    pub(crate) async fn start_first(&self, start: Start) -> Result<(), MemberError> {
        let _turn = self.turn.lock().await;
        self.launch(start).await
    }

    /// Starts a new manager and waits until it is in the Raft group. If that is unknown, it asks
    /// again in the background, as the group may count on its log.
    ///
    /// # Errors
    /// [`MemberError`]; it is not in the group then.
    pub(crate) async fn join_group(&self) -> Result<(), MemberError> {
        match self.start().await {
            Err(error) if error.may_be_in_group() => {
                let error = chain_text(&error);
                tracing::warn!(%error, "this manager may not have joined the Raft group yet; it asks again");
                Ok(())
            }
            joined => joined,
        }
    }

    /// Stops the manager, lets `prepare` change `node.pb`, and starts the manager as that says.
    ///
    /// # Errors
    /// [`MemberError`]; no manager runs then, and the next start uses the log as it is.
    pub(crate) async fn restart(
        &self,
        prepare: impl FnOnce() -> Result<(), MemberError>,
    ) -> Result<(), MemberError> {
        let _turn = self.turn.lock().await;
        self.clear().await;
        prepare()?;
        self.start_from_files().await
    }

    async fn start_from_files(&self) -> Result<(), MemberError> {
        let file = self.context.node_file()?;
        if file.log_void {
            // Keys first, as nothing may be written under the earlier ones.
            self.keys.lock().await.renew_raft_keys(new_raft_keys()?)?;
            self.context.clear_raft_dir()?;
            self.context
                .change_node_file(|file| file.log_void = false)?;
        }
        self.launch(file.manager_start()).await
    }

    async fn launch(&self, start: Start) -> Result<(), MemberError> {
        let started = self.start_manager(start).await;
        *self.trouble.lock() = started.as_ref().err().map(|error| chain_text(error));
        let manager = Arc::new(started?);
        let (failure, failed) = (manager.failure(), self.failed.clone());
        let stopped = self.stopped.clone();
        tokio::spawn(async move {
            let cause = stopped.run_until_cancelled(failure).await.flatten();
            if let Some(cause) = cause {
                failed.send_replace(Some(chain_text(&*cause)));
            }
        });
        self.manager.store(Some(manager));
        self.started.notify_one();
        Ok(())
    }

    async fn start_manager(&self, start: Start) -> Result<Manager, MemberError> {
        self.check_log(&start)?;
        let file = self.context.node_file()?;
        let config = self.config(&*self.keys.lock().await, &file)?;
        let disk = Arc::clone(&self.context.config.disk);
        let manager = Manager::start_on(disk, config, start).await?;
        if let Err(error) = self.record_entry(&manager) {
            manager
                .shutdown(self.context.config.shutdown_timeout())
                .await;
            return Err(error.into());
        }
        Ok(manager)
    }

    /// Records that the manager is in the Raft group: it joined, or it is the only one.
    fn record_entry(&self, manager: &Manager) -> Result<(), NodeFileError> {
        let incarnation = manager.read(|state| state.cluster().map(|c| c.incarnation));
        match self.context.node_file()?.phase() {
            // The node that creates a cluster becomes a member once its certificate is written.
            Phase::Incomplete | Phase::Member => Ok(()),
            Phase::JoiningRaft | Phase::ForcingNewCluster => self
                .context
                .change_node_file(|file| file.enter(incarnation.unwrap_or_default())),
        }
    }

    /// Refuses to create a new log where there was one: this manager would forget its votes and the
    /// entries that it confirmed, which the others count on.
    fn check_log(&self, start: &Start) -> Result<(), MemberError> {
        let path = self.context.raft_dir();
        match start {
            Start::Bootstrap(_) | Start::Join(_) | Start::Restore(_) => Ok(()),
            Start::Resume | Start::ForceNew => {
                let is_blank = waxseal_raft_store::is_blank(&*self.context.config.disk, &path);
                match is_blank.map_err(StartError::from)? {
                    true => Err(MemberError::LogMissing { path }),
                    false => Ok(()),
                }
            }
        }
    }

    fn config(&self, keys: &Keys, node_file: &NodeFile) -> Result<ManagerConfig, MemberError> {
        let context = &self.context;
        let raft = keys.file().raft.as_ref().ok_or(MemberError::NoRaftKeys)?;
        let listen = node_file
            .listen_addr
            .parse()
            .map_err(|_| MemberError::Address {
                text: node_file.listen_addr.clone(),
            })?;
        Ok(ManagerConfig {
            owner: Owner {
                cluster_id: node_file.cluster_id.clone(),
                node_id: node_file.node_id.clone(),
                raft_id: raft.raft_id,
            },
            deks: raft.deks(),
            dir: context.raft_dir(),
            listen,
            advertise_addr: node_file.advertise_addr.clone(),
            tls: Arc::clone(&self.tls),
            clock: Arc::clone(&context.clock),
            changes: context.changes.clone(),
            allow_tls12: context.config.allow_tls12,
            danger_certificate_expiry: context.config.danger_certificate_expiry,
            danger_feature_level: context.config.danger_feature_level,
            recover_log: context.config.recover_log,
        })
    }

    /// Stops the manager, if one runs. After this nothing reads or writes its log.
    pub(crate) async fn stop(&self) {
        let _turn = self.turn.lock().await;
        self.clear().await;
    }

    async fn clear(&self) {
        // Readers hold it only for the length of a call.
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

    /// Completes with the cause when a manager ended by itself.
    pub(crate) fn failure(&self) -> impl Future<Output = Option<String>> + Send + use<> {
        let mut failed = self.failed.subscribe();
        async move {
            let cause = failed.wait_for(Option::is_some).await.ok()?;
            cause.clone()
        }
    }
}

impl LocalCa for LocalManager {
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
        let certified = self.manager()?.certify_for_now(csr_pem.as_bytes())?;
        Some(certified.map(own_chain))
    }
}

fn own_chain(own: OwnCertificate) -> SelfIssuedChain {
    SelfIssuedChain {
        chain_pem: own.chain_pem,
        root_pem: own.root_pem,
    }
}
