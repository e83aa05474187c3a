//! The daemon: the local node's state and its transitions.

mod addresses;
pub(crate) mod cluster;
mod demotion;
mod engine;
mod fence;
mod init;
mod join;
mod leave;
mod restore;
mod start;
pub(crate) mod status;
mod takeover;
mod unlock;

use std::{collections::BTreeMap, sync::Arc};

use arc_swap::ArcSwap;
use parking_lot::Mutex as SyncMutex;
use time::OffsetDateTime;
use tokio::{sync::Mutex, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use waxseal_agent::Found;
use waxseal_api::{
    ClusterError, RestoreRequest, RestoreSource, Restored,
    health::{fix, with_fix},
};
use waxseal_api_types::ErrorReason;
use waxseal_autolock::{LocalNodeEvent, LocalNodeState, unlock::shares::CollectedShares};
use waxseal_cluster::{
    chain_text,
    objects::TaskStatus,
    problem::{Cause, StartFailure},
};
use waxseal_manager::Manager;

use crate::{
    address::{Addresses, Purpose},
    context::DaemonContext,
    daemon::{
        join::cancel_join,
        restore::restore_cluster,
        status::{state_copy, view::View},
    },
    error::{command_error, internal},
    member::{Member, node_runtime::NodeRuntime},
};

/// Docker Engine's message for a locked manager.
pub(crate) const LOCKED_TEXT: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it.";

/// The daemon, which backs the API's [`Cluster`](waxseal_api::Cluster).
pub struct Daemon {
    pub(crate) context: Arc<DaemonContext>,
    /// Serializes init, join, leave, and unlock.
    pub(crate) control: Mutex<Control>,
    /// Snapshot of the state for readers. Each transition replaces it atomically.
    view: ArcSwap<View>,
    /// Time of the last attempt with an incorrect unlock key.
    pub(crate) unlock_failed: SyncMutex<Option<tokio::time::Instant>>,
    /// Unlock key shares entered so far while this manager is locked.
    pub(crate) collected_shares: SyncMutex<CollectedShares>,
    /// The progress of a takeover or of the way back.
    activity: Arc<takeover::Activity>,
    /// Canceled once the initial start from the data root has finished.
    pub(crate) settled: CancellationToken,
    pub(crate) stopped: CancellationToken,
    disk_checks: status::disk_space::SlowChecks,
}

/// The local node's state, which owns its running components.
pub(crate) enum Control {
    Inactive,
    /// A join, a takeover, or the way back is in progress. It
    ///  runs until it finishes or is canceled.
    Joining {
        cancel: CancellationToken,
        task: JoinHandle<()>,
    },
    Member(Box<Member>),
    /// A locked manager. Stays connected to its tasks so that their shims don't act as orphans.
    Locked {
        tasks: Arc<BTreeMap<String, Found>>,
    },
    Error,
}

impl Daemon {
    /// Creates a daemon that hasn't read its data root yet. See [`Daemon::resume`].
    pub(crate) fn new(context: Arc<DaemonContext>, stopped: CancellationToken) -> Arc<Daemon> {
        Arc::new(Daemon {
            context,
            control: Mutex::new(Control::Inactive),
            view: ArcSwap::from_pointee(View::bare(LocalNodeState::Inactive)),
            unlock_failed: SyncMutex::default(),
            collected_shares: SyncMutex::default(),
            activity: Arc::default(),
            disk_checks: status::disk_space::SlowChecks::default(),
            settled: CancellationToken::new(),
            stopped,
        })
    }

    /// Returns true once the initial start from the data root has finished.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled.is_cancelled()
    }

    pub(crate) fn enter_member_state(self: &Arc<Daemon>, control: &mut Control, member: Member) {
        let view = View {
            node_id: member.node_file.node_id.clone(),
            node_runtime: Some(Arc::clone(&member.node_runtime)),
            agent: Some(member.agent.status()),
            ..View::bare(self.after(LocalNodeEvent::Ready))
        };
        let storage = &self.context.storage;
        storage.record_role(member.node_runtime.is_manager());
        self.watch_local_manager(&member.node_runtime);
        self.assign_engine(&member);
        self.set_view(view);
        let daemon = Arc::downgrade(self);
        member.agent.set_reporter(move || {
            let daemon = daemon.upgrade()?;
            Some(daemon.health_report(&daemon.local_node()))
        });
        self.serve_unlock_tests();
        self.follow_moves(&member.node_runtime);
        *control = Control::Member(Box::new(member));
    }

    /// Lets the managers test this node's key file and key command.
    fn serve_unlock_tests(self: &Arc<Daemon>) {
        let (daemon, running) = (Arc::downgrade(self), Arc::<Mutex<()>>::default());
        self.context.unlock_methods.test.set(Box::new(move || {
            let (daemon, running) = (daemon.upgrade(), Arc::clone(&running));
            Box::pin(async move {
                let daemon = daemon?;
                let node_runtime = daemon.view().node_runtime.clone()?;
                node_runtime.probe(running).await;
                Some(daemon.health_report(&daemon.local_node()))
            })
        }));
    }

    /// Stops the node and records the cause if its manager's Raft log fails.
    fn watch_local_manager(self: &Arc<Daemon>, node_runtime: &Arc<NodeRuntime>) {
        let daemon = Arc::downgrade(self);
        let failed = node_runtime.failure();
        let node_runtime = Arc::downgrade(node_runtime);
        tokio::spawn(async move {
            let Some((failure, text)) = failed.await else {
                return;
            };
            let Some(daemon) = daemon.upgrade() else {
                return;
            };
            let mut control = daemon.control.lock().await;
            // The node may have left, or left and joined again, in the meantime.
            let is_same = matches!(
                &*control,
                Control::Member(member) if node_runtime.as_ptr() == Arc::as_ptr(&member.node_runtime)
            );
            if !is_same {
                return;
            }
            let addr = daemon.view().address();
            let failed = std::mem::replace(&mut *control, Control::Error);
            daemon.enter_error_state(&mut control, failure, text, &addr);
            if let Control::Member(member) = failed {
                member.stop(false).await;
            }
            if failure == StartFailure::OldManager {
                daemon.resume_when_repaired(true);
            }
        });
    }

    pub(crate) fn enter_error_state(
        &self,
        control: &mut Control,
        failure: StartFailure,
        text: String,
        addr: &str,
    ) {
        let copy = state_copy::from_disk(&self.context.storage);
        let problem = Cause::Failed { failure, copy }.problem(text);
        let error = with_fix(&problem);
        tracing::error!(%error, "the node is not running");
        *control = Control::Error;
        // If `node.pb` is unreadable, the node goes directly from inactive to error.
        let state = self
            .view()
            .state
            .after(LocalNodeEvent::Fail)
            .unwrap_or(LocalNodeState::Error);
        self.set_view(View {
            error,
            node_addr: addr.to_owned(),
            failure: Some(problem),
            ..View::bare(state)
        });
    }

    /// Creates a cluster with this node as its first manager.
    pub(crate) async fn create(
        self: &Arc<Daemon>,
        request: waxseal_api::InitRequest,
    ) -> Result<String, ClusterError> {
        let mut control = self.control.lock().await;
        self.check_state_for_init(&control, request.force_new_cluster)?;
        if let Control::Member(member) = &mut *control {
            let change = addresses::forced_change(&request);
            return self.force_new_cluster(member, &change).await;
        }
        let plan = init::plan(&self.context, request)?;
        self.publish_transition(LocalNodeEvent::Begin);
        let started = init::create_cluster(&self.context, plan).await;
        let member = started.inspect_err(|_| self.reset_to_inactive())?;
        let node_id = member.node_file.node_id.clone();
        self.enter_member_state(&mut control, member);
        Ok(node_id)
    }

    /// Runs the checks of [`Daemon::create`], without changing anything.
    pub(crate) async fn check_create(
        &self,
        request: waxseal_api::InitRequest,
    ) -> Result<(), ClusterError> {
        let control = self.control.lock().await;
        self.check_state_for_init(&control, request.force_new_cluster)?;
        if matches!(*control, Control::Member(_)) {
            let (old, host) = self.current_addresses()?;
            let change = addresses::forced_change(&request);
            return self.plan_addresses(&old, &change, &host).map(drop);
        }
        init::plan(&self.context, request)?.check(&self.context)
    }

    /// Accepts a node without a cluster, or a manager that forces a new one.
    fn check_state_for_init(&self, control: &Control, force: bool) -> Result<(), ClusterError> {
        match control {
            Control::Inactive => self.ensure_no_cluster_state(),
            Control::Member(member) if force && member.node_runtime.is_manager() => Ok(()),
            Control::Locked { .. } if force => Err(ClusterError::Locked),
            Control::Error if let Some(error) = self.view().not_running() => Err(error),
            _ if force => Err(ClusterError::NotManager),
            _ => Err(ClusterError::AlreadyInSwarm),
        }
    }

    /// Restores a cluster from a backup, with this node as its only manager.
    pub(crate) async fn restore(
        self: &Arc<Daemon>,
        request: RestoreRequest,
    ) -> Result<Restored, ClusterError> {
        let mut control = self.control.lock().await;
        let addresses = self.plan_restore(&control, &request)?;
        self.publish_transition(LocalNodeEvent::Begin);
        let started = restore_cluster(&self.context, addresses, request).await;
        let (member, restored) = started.inspect_err(|_| self.reset_to_inactive())?;
        self.enter_member_state(&mut control, member);
        Ok(restored)
    }

    /// Returns the addresses for a restore, or an error if this node can't start one.
    fn plan_restore(
        &self,
        control: &Control,
        request: &RestoreRequest,
    ) -> Result<Addresses, ClusterError> {
        if !matches!(*control, Control::Inactive) {
            return Err(ClusterError::AlreadyInSwarm);
        }
        self.ensure_no_cluster_state()?;
        let (purpose, data_path) = match &request.source {
            RestoreSource::Backup { .. } => (Purpose::Restore, ""),
            RestoreSource::Stock(manager) => (Purpose::NewManager, manager.data_path_addr.as_str()),
        };
        let (listen, advertise) = (&request.listen_addr, &request.advertise_addr);
        let addresses = Addresses::new(listen, advertise, data_path, &self.context.host(&[])?)?;
        addresses.check(purpose)?;
        Ok(addresses)
    }

    /// Fails if cluster state appeared after the daemon started, such as from a disk mounted late
    /// or a copied backup. Otherwise, a failed init or join would delete that state. Also fails if
    /// the disk still isn't mounted, because mounting it would hide the new state.
    pub(crate) fn ensure_no_cluster_state(&self) -> Result<(), ClusterError> {
        if let Some(point) = status::missing_mount::find(&self.context.config.data_root) {
            let path = point.display().to_string();
            let text = format!(
                "the data directory is on {path}, which is in /etc/fstab but isn't mounted"
            );
            return Err(ClusterError::Storage(text).hint(fix(&Cause::DiskNotMounted { path })));
        }
        let swarm = self.context.storage.root.swarm();
        match self.context.storage.root.has_swarm() {
            Ok(false) => Ok(()),
            Ok(true) if !self.is_settled() => Err(ClusterError::Storage(
                "this node is still loading its state from disk; try again in a moment".to_owned(),
            )),
            Ok(true) => Err(ClusterError::Storage(format!(
                "{} contains swarm state that appeared after the daemon started",
                swarm.display()
            ))
            .hint(fix(&Cause::StateAppearedLate))),
            Err(error) => Err(ClusterError::Storage(format!(
                "cannot read {}: {error}; check the disk",
                swarm.display()
            ))),
        }
    }

    /// Checks that one of this cluster's managers responds at `addr`. The control lock is released
    /// first, because the response may be slow.
    pub(crate) async fn check_manager(&self, addr: &str) -> Result<(), ClusterError> {
        let finder = match &*self.control.lock().await {
            Control::Member(member) => member.agent.known_managers(),
            _ => return Err(ClusterError::NotInSwarm),
        };
        finder
            .check(addr)
            .await
            .map_err(|problem| command_error(&problem))
    }

    /// Adds a manager's address to this node's agent and saves it for the next start.
    pub(crate) async fn remember_manager(&self, addr: &str) -> Result<(), ClusterError> {
        let control = self.control.lock().await;
        let Control::Member(member) = &*control else {
            return Ok(());
        };
        let managers = member.agent.known_managers().add(addr);
        let kept = managers.iter().map(Into::into).collect();
        let storage = &self.context.storage;
        storage
            .change_node_file(|file| file.managers = kept)
            .map_err(internal)
    }

    /// Returns the latest status of each local task, or `None` during a state transition.
    pub(crate) fn tasks(&self) -> Option<BTreeMap<String, TaskStatus>> {
        match &*self.control.try_lock().ok()? {
            Control::Member(member) => Some(member.agent.tasks()),
            _ => Some(BTreeMap::new()),
        }
    }

    /// Immediately applies the cluster's current unlock key to the key file.
    pub(crate) async fn sync_unlock_key(&self) -> Result<(), ClusterError> {
        let node_runtime = match &*self.control.lock().await {
            Control::Member(member) => Arc::clone(&member.node_runtime),
            _ => return Ok(()),
        };
        let Some(manager) = node_runtime.manager() else {
            return Ok(());
        };
        let applied = node_runtime.apply_unlock_key(&manager).await;
        applied.map_err(|error| {
            ClusterError::Storage(format!(
                "the unlock key changed, but this manager's key file could not be rewritten: {}; \
                 the daemon will retry",
                chain_text(&error)
            ))
        })
    }

    /// Takes over the tasks that an earlier daemon left running. Returns `None` if they can't be
    /// listed.
    pub(crate) async fn adopt_tasks(&self) -> Option<BTreeMap<String, Found>> {
        match self.context.executor.adopt().await {
            Ok(tasks) => Some(tasks.into_iter().collect()),
            Err(error) => {
                tracing::warn!(%error, "failed to list the tasks that an earlier daemon left running");
                None
            }
        }
    }

    /// Stops the node. Its tasks keep running under their shims.
    pub async fn stop(&self) {
        let mut control = self.control.lock().await;
        let left = std::mem::replace(&mut *control, Control::Inactive);
        self.set_view(View::bare(LocalNodeState::Inactive));
        match left {
            Control::Member(member) => {
                member.stop(false).await;
            }
            Control::Joining { cancel, task } => cancel_join(cancel, task).await,
            Control::Inactive | Control::Locked { .. } | Control::Error => {}
        }
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Returns the running manager, or an error that explains why there isn't one.
    pub(crate) fn manager(&self) -> Result<Arc<Manager>, ClusterError> {
        let view = self.view.load();
        match (view.manager(), view.state) {
            _ if view.is_moving => Err(ClusterError::Unavailable(view.error.clone())),
            (Some(_), _) if let Some(problem) = view.left_behind() => Err(match problem.cause {
                Cause::LeftBehind => ClusterError::Unavailable(format!(
                    "The swarm does not have a leader for this manager: {}",
                    with_fix(&problem)
                ))
                .because(ErrorReason::ManagerLeftBehind),
                _ => ClusterError::blocked_by(&problem),
            }),
            (Some(manager), LocalNodeState::Active) => match manager.raft.owned_elsewhere() {
                None => Ok(manager),
                Some(why) => Err(ClusterError::Unavailable(format!(
                    "This manager is not participating in the swarm: {why}"
                ))
                .hint(fix(&Cause::IdentityInUse))),
            },
            (None, LocalNodeState::Active) if view.is_manager() => {
                let missing = view
                    .node_runtime
                    .iter()
                    .find_map(|it| it.missing_addresses());
                Err(missing.map_or(ClusterError::Preparing, |why| {
                    ClusterError::Unavailable(format!("This manager is not running: {why}"))
                        .hint(fix(&why.cause))
                }))
            }
            (_, LocalNodeState::Pending)
                if self.context.storage.root.read_role_marker() == Some(true) =>
            {
                Err(ClusterError::Preparing)
            }
            (_, LocalNodeState::Locked) => Err(ClusterError::Locked),
            (_, LocalNodeState::Inactive) => Err(ClusterError::NotInSwarm),
            (_, LocalNodeState::Error) if let Some(error) = view.not_running() => Err(error),

            (_, LocalNodeState::Error) => Err(ClusterError::NotInSwarm),
            (_, LocalNodeState::Active | LocalNodeState::Pending) => Err(ClusterError::NotManager),
        }
    }

    pub(crate) fn now(&self) -> OffsetDateTime {
        self.context.clock.now()
    }

    pub(crate) fn reset_to_inactive(&self) {
        self.clear_files();
        self.set_view(View::bare(LocalNodeState::Inactive));
    }

    pub(crate) fn clear_files(&self) {
        if let Err(error) = self.context.storage.root.clear_swarm() {
            tracing::error!(%error, "failed to remove the files left by an unsuccessful init or join");
        }
    }

    pub(crate) fn set_view(&self, view: View) {
        // Wipe the shares once the node is no longer locked. Keep them while an unlock attempt is
        // pending, because it may fail.
        if !matches!(view.state, LocalNodeState::Locked | LocalNodeState::Pending) {
            *self.collected_shares.lock() = CollectedShares::default();
        }
        self.view.store(Arc::new(view));
    }

    /// Updates the published view with the node's state after `event`.
    pub(crate) fn publish_transition(&self, event: LocalNodeEvent) {
        let view = self.view();
        self.set_view(View {
            node_addr: view.address(),
            ..View::bare(self.after(event))
        });
    }

    /// Returns the state after an event. [`Control`] ensures that the transition is valid.
    pub(crate) fn after(&self, event: LocalNodeEvent) -> LocalNodeState {
        let state = self.view().state;
        state.after(event).unwrap_or_else(|error| {
            tracing::error!(%error, "ignoring an event that is invalid in the node's current state");
            state
        })
    }
}
