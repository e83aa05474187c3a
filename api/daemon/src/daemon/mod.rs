//! The daemon: the local node's state and its transitions.

mod engine;
pub(crate) mod init;
mod join;
mod leave;
mod restore;
mod start;
pub(crate) mod status;
mod unlock;

use std::{collections::BTreeMap, sync::Arc};

use arc_swap::ArcSwap;
use parking_lot::Mutex as SyncMutex;
use time::OffsetDateTime;
use tokio::{sync::Mutex, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use waxseal_agent::Found;
use waxseal_api::{ClusterError, RestoreRequest, Restored};
use waxseal_autolock::{CollectedShares, LocalNodeEvent, LocalNodeState};
use waxseal_cluster::{chain_text, objects::TaskStatus};
use waxseal_manager::Manager;

use crate::{
    address::host_of,
    context::DaemonContext,
    daemon::{
        init::Addresses,
        join::give_up,
        restore::restore_cluster,
        status::{
            next_steps::StateCopy,
            view::{LEFT_BEHIND, View},
        },
    },
    error::internal,
    member::{Member, local_manager::LocalManager},
};

/// The Docker Engine's text for a locked manager.
pub(crate) const LOCKED_TEXT: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it.";

/// A daemon; the API's [`Cluster`](waxseal_api::Cluster).
pub struct Daemon {
    pub(crate) context: Arc<DaemonContext>,
    /// Held by init, join, leave and unlock, so that one runs at a time.
    pub(crate) control: Mutex<Control>,
    /// State for readers; each transition replaces it whole.
    view: ArcSwap<View>,
    /// Time of the last attempt with a wrong unlock key.
    pub(crate) unlock_failed: SyncMutex<Option<tokio::time::Instant>>,
    /// Shares of the unlock key that were entered while this manager is locked.
    pub(crate) collected_shares: SyncMutex<CollectedShares>,
    /// Cancelled once the content of the data root was read and started.
    pub(crate) settled: CancellationToken,
    pub(crate) stopped: CancellationToken,
}

/// The local node's state with its running parts.
pub(crate) enum Control {
    Inactive,
    /// A join in progress; it ends by itself or when it is cancelled.
    Joining {
        cancel: CancellationToken,
        task: JoinHandle<()>,
    },
    Member(Box<Member>),
    /// Running tasks stay connected, so that their shims know that there is a daemon.
    Locked {
        _tasks: Vec<Found>,
    },
    Error,
}

impl Daemon {
    /// A daemon that has not read its data root yet; see [`Daemon::resume`].
    pub(crate) fn new(context: Arc<DaemonContext>, stopped: CancellationToken) -> Arc<Daemon> {
        Arc::new(Daemon {
            context,
            control: Mutex::new(Control::Inactive),
            view: ArcSwap::from_pointee(View::bare(LocalNodeState::Inactive)),
            unlock_failed: SyncMutex::default(),
            collected_shares: SyncMutex::default(),
            settled: CancellationToken::new(),
            stopped,
        })
    }

    /// Returns true once the content of the data root was read and started.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled.is_cancelled()
    }

    /// Records that the content of the data root was read and started.
    pub(crate) fn settle(&self) {
        self.settled.cancel();
    }

    pub(crate) fn became_member(self: &Arc<Daemon>, control: &mut Control, member: Member) {
        let view = View {
            node_id: member.node_file.node_id.clone(),
            node_addr: host_of(&member.node_file.advertise_addr),
            local_manager: Some(Arc::clone(&member.local_manager)),
            agent: Some(member.status()),
            ..View::bare(self.after(LocalNodeEvent::Ready))
        };
        self.context.note_member(member.local_manager.is_manager());
        self.watch_local_manager(&member.local_manager);
        self.give_engine(&member.node_file);
        self.set_view(view);
        *control = Control::Member(Box::new(member));
    }

    /// Stops the node with the cause if its manager's log fails.
    fn watch_local_manager(self: &Arc<Daemon>, local_manager: &Arc<LocalManager>) {
        let daemon = Arc::downgrade(self);
        let failed = local_manager.failure();
        let local_manager = Arc::downgrade(local_manager);
        tokio::spawn(async move {
            let Some(cause) = failed.await else { return };
            let Some(daemon) = daemon.upgrade() else {
                return;
            };
            let mut control = daemon.control.lock().await;
            // The node may have left, or left and joined again, meanwhile; then this is not its
            // member.
            let is_same = matches!(
                &*control,
                Control::Member(member) if local_manager.as_ptr() == Arc::as_ptr(&member.local_manager)
            );
            if !is_same {
                return;
            }
            let addr = daemon.view().node_addr.clone();
            let failed = std::mem::replace(&mut *control, Control::Error);
            daemon.failed_with(&mut control, cause, false, &addr);
            if let Control::Member(member) = failed {
                member.stop(false).await;
            }
        });
    }

    pub(crate) fn failed_with(
        &self,
        control: &mut Control,
        cause: String,
        expired: bool,
        addr: &str,
    ) {
        tracing::error!(error = %cause, "the node does not run");
        *control = Control::Error;
        // From inactive, an unreadable node file leads directly to error.
        let state = self
            .view()
            .state
            .after(LocalNodeEvent::Fail)
            .unwrap_or(LocalNodeState::Error);
        self.set_view(View {
            error: cause,
            expired,
            node_addr: addr.to_owned(),
            state_copy: StateCopy::on(&self.context),
            ..View::bare(state)
        });
    }

    /// Creates a cluster with this node as its first manager.
    pub(crate) async fn create(
        self: &Arc<Daemon>,
        request: waxseal_api::InitRequest,
    ) -> Result<String, ClusterError> {
        let mut control = self.control.lock().await;
        match *control {
            Control::Inactive => {}
            Control::Member(ref mut member)
                if request.force_new_cluster && member.local_manager.is_manager() =>
            {
                let node_id = member.force_new_cluster(&self.context, &request).await?;
                self.set_view(View {
                    node_addr: host_of(&member.node_file.advertise_addr),
                    ..self.view().as_ref().clone()
                });
                return Ok(node_id);
            }
            Control::Locked { .. } if request.force_new_cluster => {
                return Err(ClusterError::Locked);
            }
            Control::Error if let Some(error) = self.view().not_running() => return Err(error),
            _ if request.force_new_cluster => return Err(ClusterError::NotManager),
            _ => return Err(ClusterError::AlreadyInSwarm),
        }
        self.check_blank()?;
        let plan = init::plan(&self.context, request)?;
        self.moved(LocalNodeEvent::Begin);
        let started = init::create_cluster(&self.context, plan).await;
        let member = started.inspect_err(|_| self.undo())?;
        let node_id = member.node_file.node_id.clone();
        self.became_member(&mut control, member);
        Ok(node_id)
    }

    /// Restores a cluster from a backup, with this node as its only manager.
    pub(crate) async fn restore(
        self: &Arc<Daemon>,
        request: RestoreRequest,
    ) -> Result<Restored, ClusterError> {
        let mut control = self.control.lock().await;
        if !matches!(*control, Control::Inactive) {
            return Err(ClusterError::AlreadyInSwarm);
        }
        self.check_blank()?;
        let addresses =
            Addresses::resolve(&self.context, &request.listen_addr, &request.advertise_addr)?;
        self.moved(LocalNodeEvent::Begin);
        let started = restore_cluster(&self.context, addresses, request).await;
        let (member, restored) = started.inspect_err(|_| self.undo())?;
        self.became_member(&mut control, member);
        Ok(restored)
    }

    /// Refuses to start if cluster state appeared after this daemon did, from a disk that was
    /// mounted late or a backup that was copied in. An init or join that fails clears the
    /// directory.
    pub(crate) fn check_blank(&self) -> Result<(), ClusterError> {
        let swarm = self.context.root.swarm();
        match self.context.root.has_swarm() {
            Ok(false) => Ok(()),
            Ok(true) if !self.is_settled() => Err(ClusterError::Storage(
                "this node is still starting with the state on its disk; try again in a moment"
                    .to_owned(),
            )),
            Ok(true) => Err(ClusterError::Storage(format!(
                "{} holds the state of a swarm, which appeared after this daemon had started; \
                 restart the daemon to open it, or move it away if it is not needed",
                swarm.display()
            ))),
            Err(error) => Err(ClusterError::Storage(format!(
                "{} cannot be read: {error}; check its disk",
                swarm.display()
            ))),
        }
    }

    /// Checks that a manager of this node's cluster answers at an address. It runs without the
    /// control lock, as the answer may take long.
    pub(crate) async fn check_manager(&self, addr: &str) -> Result<(), ClusterError> {
        let finder = match &*self.control.lock().await {
            Control::Member(member) => member.agent.known_managers(),
            _ => return Err(ClusterError::NotInSwarm),
        };
        finder.check(addr).await.map_err(ClusterError::Unavailable)
    }

    /// Adds the address of a manager to this node's agent, also for the next start.
    pub(crate) async fn know_manager(&self, addr: &str) -> Result<(), ClusterError> {
        let control = self.control.lock().await;
        let Control::Member(member) = &*control else {
            return Ok(());
        };
        let managers = member.agent.known_managers().add(addr);
        let kept = managers.iter().map(Into::into).collect();
        self.context
            .change_node_file(|file| file.managers = kept)
            .map_err(internal)
    }

    /// The last status of each task here; `None` during a transition of the node.
    pub(crate) fn tasks(&self) -> Option<BTreeMap<String, TaskStatus>> {
        match &*self.control.try_lock().ok()? {
            Control::Member(member) => Some(member.agent.tasks()),
            _ => Some(BTreeMap::new()),
        }
    }

    /// Updates the key file from the cluster object now.
    pub(crate) async fn follow_key(&self) -> Result<(), ClusterError> {
        let local_manager = match &*self.control.lock().await {
            Control::Member(member) => Arc::clone(&member.local_manager),
            _ => return Ok(()),
        };
        let Some(manager) = local_manager.manager() else {
            return Ok(());
        };
        let applied = local_manager.apply_unlock_key(&manager).await;
        applied.map_err(|error| {
            ClusterError::Storage(format!(
                "the unlock key changed, but this manager's key file could not be rewritten: {}; \
                 it is tried again",
                chain_text(&error)
            ))
        })
    }

    /// Takes over the tasks that an earlier daemon left running.
    pub(crate) async fn adopt_tasks(&self) -> Vec<Found> {
        match self.context.executor.adopt().await {
            Ok(tasks) => tasks.into_iter().map(|(_, task)| task).collect(),
            Err(error) => {
                tracing::warn!(%error, "tasks that an earlier daemon left running cannot be listed");
                Vec::new()
            }
        }
    }

    /// Stops the member; its tasks continue under their shims.
    pub async fn stop(&self) {
        let mut control = self.control.lock().await;
        let left = std::mem::replace(&mut *control, Control::Inactive);
        self.set_view(View::bare(LocalNodeState::Inactive));
        match left {
            Control::Member(member) => {
                member.stop(false).await;
            }
            Control::Joining { cancel, task } => give_up(cancel, task).await,
            Control::Inactive | Control::Locked { .. } | Control::Error => {}
        }
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// The manager, or the reason why there is none.
    pub(crate) fn manager(&self) -> Result<Arc<Manager>, ClusterError> {
        let view = self.view.load();
        match (view.manager(), view.state) {
            (Some(_), LocalNodeState::Active) if view.is_left_behind() => {
                Err(ClusterError::Unavailable(format!(
                    "The swarm does not have a leader for this manager: {LEFT_BEHIND}"
                )))
            }
            (Some(manager), LocalNodeState::Active) => match manager.raft.held_elsewhere() {
                None => Ok(manager),
                Some(why) => Err(ClusterError::Unavailable(format!(
                    "This manager does not take part in the swarm: {why}"
                ))),
            },
            (None, LocalNodeState::Active) if view.is_manager() => Err(ClusterError::Preparing),
            (_, LocalNodeState::Pending) if self.context.root.was_member() == Some(true) => {
                Err(ClusterError::Preparing)
            }
            (_, LocalNodeState::Locked) => Err(ClusterError::Locked),
            (_, LocalNodeState::Inactive) => Err(ClusterError::NotInSwarm),
            (_, LocalNodeState::Error) if let Some(error) = view.not_running() => Err(error),
            (_, LocalNodeState::Error) if view.expired => Err(ClusterError::CertificatesExpired),
            (_, LocalNodeState::Error) => Err(ClusterError::NotInSwarm),
            (_, LocalNodeState::Active | LocalNodeState::Pending) => Err(ClusterError::NotManager),
        }
    }

    pub(crate) fn now(&self) -> OffsetDateTime {
        self.context.clock.now()
    }

    pub(crate) fn undo(&self) {
        self.clear_files();
        self.set_view(View::bare(LocalNodeState::Inactive));
    }

    pub(crate) fn clear_files(&self) {
        if let Err(error) = self.context.root.clear_swarm() {
            tracing::error!(%error, "files of a failed init or join could not be removed");
        }
    }

    pub(crate) fn set_view(&self, view: View) {
        // Shares are wiped however the lock ends. They survive a failed attempt, which is pending.
        if !matches!(view.state, LocalNodeState::Locked | LocalNodeState::Pending) {
            *self.collected_shares.lock() = CollectedShares::default();
        }
        self.view.store(Arc::new(view));
    }

    /// Changes the state shown to readers.
    pub(crate) fn moved(&self, event: LocalNodeEvent) {
        let view = self.view();
        self.set_view(View {
            node_addr: view.node_addr.clone(),
            ..View::bare(self.after(event))
        });
    }

    /// The state after an event. [`Control`] ensures that the event is possible.
    pub(crate) fn after(&self, event: LocalNodeEvent) -> LocalNodeState {
        let state = self.view().state;
        state.after(event).unwrap_or_else(|error| {
            tracing::error!(%error, "the node's state does not change, as this event is not possible in it");
            state
        })
    }
}
