//! Moves a running swarm from Docker's managers to Waxseal, and back.
//!
//! The API only starts a move. A background task carries it out, records each step in
//! `progress.pb`, and resumes after a restart. This file connects those tasks to the node's state.

mod activity;
mod arrival;
mod back;
mod check;
mod docker;
mod last_log;
mod offer;
mod peers;
mod progress;
mod quorum;
mod recover;
mod release;
mod requests;
mod run;
mod status;

use std::{sync::Arc, time::Duration};

use tokio::task::block_in_place;
use waxseal_api::ClusterError;
use waxseal_autolock::{LocalNodeState, UnlockKey};
use waxseal_cluster::State;
use waxseal_engine::{Gate, Renewal};

pub(crate) use self::{activity::Activity, quorum::check_takeover_quorum};
use self::{
    docker::StockFiles,
    last_log::LastLog,
    peers::Peer,
    progress::{Progress, Step},
    run::Run,
};
use crate::{
    daemon::{Control, Daemon, status::view::View},
    error::{AnyError, MemberError, internal},
    files::{keys::Keys, node_file::Phase},
    member::{Member, node_runtime::NodeRuntime},
};

/// How often a manager checks whether a move needs it.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

/// The node's status while a move has stopped it.
const MOVING_TEXT: &str =
    "the swarm is moving between Docker and Waxseal; run `waxseal takeover status`";

impl Daemon {
    /// Resumes an interrupted move at startup. Returns false if the node should start as usual.
    pub(super) fn resume_move(self: &Arc<Daemon>, control: &mut Control) -> Result<bool, AnyError> {
        let Some(mut progress) = Progress::read(&self.context.storage)? else {
            return Ok(false);
        };
        let file = self.context.storage.node_file().ok();
        let is_member = file
            .as_ref()
            .is_some_and(|file| file.phase() == Phase::Member);
        let is_released = match (progress.step(), &file) {
            (Step::Taken | Step::Returned, _) => return Ok(false),
            (Step::Returning, Some(file)) => {
                StockFiles::new(&progress.engine_dir).identity()?.cluster_id == file.cluster_id
            }
            (step, _) => step == Step::Returning,
        };
        if is_member && !is_released {
            progress.save(&self.context.storage, Step::Taken)?;
            progress::remove_final_state(&self.context.storage)?;
            return Ok(false);
        }
        let gate = self.gate()?;
        if is_released {
            self.begin_release(control, gate, progress, None);
        } else {
            self.begin_run(control, gate, progress);
        }
        Ok(true)
    }

    /// Keeps trying to start a manager whose port is in use, if its engine hasn't moved yet. Such
    /// an engine briefly opens the port whenever it restarts its swarm component. Returns false if
    /// no takeover is in progress.
    pub(super) fn await_manager_port(self: &Arc<Daemon>, control: &mut Control) -> bool {
        let (Ok(gate), Ok(Some(progress))) = (self.gate(), Progress::read(&self.context.storage))
        else {
            return false;
        };
        let is_arriving = progress.step() == Step::Taken && gate.is_engine_moving();
        if is_arriving {
            self.begin_run(control, gate, progress);
        }
        is_arriving
    }

    fn gate(&self) -> Result<Arc<Gate>, ClusterError> {
        self.context.gate.clone().ok_or_else(|| {
            ClusterError::InvalidArgument(
                "this Waxseal daemon isn't connected to Docker Engine".to_owned(),
            )
            .hint(
                "set \"engine\": \"auto\" in /etc/waxseal/daemon.json, and restart the Waxseal \
                 daemon",
            )
        })
    }

    /// Returns true while a move has stopped this node, or hasn't started it yet.
    pub(crate) fn is_moving(&self) -> bool {
        self.view().is_moving
    }

    fn set_moving(&self) {
        self.set_view(View {
            error: MOVING_TEXT.to_owned(),
            is_moving: true,
            ..View::bare(LocalNodeState::Pending)
        });
    }

    /// Returns false if `progress` is left over from an earlier membership.
    fn is_part_of(&self, progress: &Progress) -> bool {
        let view = self.view();
        view.is_moving
            || (view.is_manager() && progress.node_id == view.node_id)
            || (view.node_id.is_empty() && progress.step() == Step::Returned)
    }

    fn peers(&self, progress: &Progress) -> Vec<Peer> {
        match self.view().manager() {
            Some(manager) => manager.read(|state| peers::from_state(state, &progress.peers)),
            None => progress.peers.clone(),
        }
    }

    fn new_run(&self, gate: Arc<Gate>) -> Run {
        Run {
            context: Arc::clone(&self.context),
            gate,
            activity: Arc::clone(&self.activity),
        }
    }

    fn begin_run(self: &Arc<Daemon>, control: &mut Control, gate: Arc<Gate>, progress: Progress) {
        let run = self.new_run(gate);
        let (daemon, cancel) = (Arc::clone(self), self.stopped.child_token());
        let canceled = cancel.clone();
        let task = tokio::spawn(async move {
            let Some(member) = run.complete(progress, &canceled).await else {
                return;
            };
            daemon.activity.clear();
            // A caller that cancels this task holds the lock while it waits for the task to end.
            match canceled.run_until_cancelled(daemon.control.lock()).await {
                Some(mut control) => daemon.enter_member_state(&mut control, member),
                None => member.stop(false).await,
            }
        });
        self.set_moving();
        *control = Control::Joining { cancel, task };
    }

    /// Stops the member, if it is given, and hands the engine to the stock swarm.
    fn begin_release(
        self: &Arc<Daemon>,
        control: &mut Control,
        gate: Arc<Gate>,
        progress: Progress,
        running: Option<(Box<Member>, Renewal)>,
    ) {
        let (daemon, cancel) = (Arc::clone(self), self.stopped.child_token());
        let canceled = cancel.clone();
        self.set_moving();
        let task = tokio::spawn(async move {
            let (member, renewal) = running.unzip();
            if let Some(member) = member {
                // This frees the manager port for the engine.
                member.stop(false).await;
            }
            let releasing = async {
                release::release(&daemon.context, &gate, &daemon.activity, progress, renewal).await;
                daemon.remove_tasks().await;
                let mut control = daemon.control.lock().await;
                daemon.activity.clear();
                daemon.set_view(View::bare(LocalNodeState::Inactive));
                *control = Control::Inactive;
                tracing::info!("takeover: this host's Docker Engine is a swarm manager again");
            };
            canceled.run_until_cancelled(releasing).await;
        });
        *control = Control::Joining { cancel, task };
    }

    /// Performs the steps of a move that need a running member, on a host that was taken over.
    pub(super) fn follow_moves(self: &Arc<Daemon>, node_runtime: &Arc<NodeRuntime>) {
        let (Ok(gate), Ok(Some(progress))) = (self.gate(), Progress::read(&self.context.storage))
        else {
            return;
        };
        if progress.step() != Step::Taken || progress.node_id != self.view().node_id {
            return;
        }
        let (daemon, node_runtime) = (Arc::downgrade(self), Arc::clone(node_runtime));
        tokio::spawn(async move {
            while node_runtime.pause(FOLLOW_INTERVAL).await
                && let Some(daemon) = daemon.upgrade()
            {
                let round = daemon.follow_move(&node_runtime, &gate, progress.clone());
                if let Some(Err(error)) = node_runtime.stopped.run_until_cancelled(round).await {
                    daemon.activity.failed(&*error);
                }
            }
        });
    }

    async fn follow_move(
        self: &Arc<Daemon>,
        node_runtime: &Arc<NodeRuntime>,
        gate: &Arc<Gate>,
        mut progress: Progress,
    ) -> Result<(), AnyError> {
        let last_log = LastLog::new(&StockFiles::new(&progress.engine_dir));
        let Some(manager) = node_runtime.manager() else {
            if !node_runtime.is_manager() {
                self.activity.clear();
                return Ok(last_log.remove()?);
            }
            self.activity.switching("joining the other managers");
            let Some(error) = node_runtime.start_error() else {
                return Ok(());
            };
            if self.new_run(Arc::clone(gate)).has_lost_leader().await {
                // Stopping the member cancels this task.
                tokio::spawn(Arc::clone(self).look_for_leader(Arc::clone(node_runtime)));
            }
            return Err(error.into());
        };
        let has_confirmed = |state: &State| {
            let mut confirmed = state.takeover().into_iter().flat_map(|it| &it.returning);
            confirmed.any(|it| it.node_id == progress.node_id)
        };
        let goes_back = manager.read(has_confirmed);
        // This manager has the state now.
        last_log.remove()?;
        if !goes_back && gate.is_engine_moving() {
            self.activity
                .switching("connecting this host's Docker Engine to Waxseal");
            return arrival::assist(&self.context, gate, &manager, &progress).await;
        }
        if !goes_back {
            self.activity.clear();
            return Ok(StockFiles::new(&progress.engine_dir).unblock_new_swarm()?);
        }
        let first = back::await_turn(node_runtime, &manager, gate, &self.activity).await?;
        // The way back may have been canceled in the meantime.
        let Some(first) = first.filter(|_| manager.read(has_confirmed)) else {
            return Ok(());
        };
        (progress.first_id, progress.first_addr) = first;
        let state = manager.read(Clone::clone);
        progress.peers = peers::from_state(&state, &[]);
        let renewal =
            block_in_place(|| release::prepare(&self.context, &self.activity, &state, &progress))?;
        let mut control = self.control.lock().await;
        if matches!(&*control, Control::Member(it) if Arc::ptr_eq(&it.node_runtime, node_runtime)) {
            progress.save(&self.context.storage, Step::Returning)?;
            if let Control::Member(member) = std::mem::replace(&mut *control, Control::Inactive) {
                self.begin_release(
                    &mut control,
                    Arc::clone(gate),
                    progress,
                    Some((member, renewal)),
                );
            }
        }
        Ok(())
    }

    /// Gives up joining a manager that no longer responds, and waits for any other manager.
    async fn look_for_leader(self: Arc<Daemon>, node_runtime: Arc<NodeRuntime>) {
        let mut control = self.control.lock().await;
        if matches!(&*control, Control::Member(it) if Arc::ptr_eq(&it.node_runtime, &node_runtime))
            && let Ok(gate) = self.gate()
            && let Some(progress) = self.interrupt_run(&mut control).await
        {
            self.begin_run(&mut control, gate, progress);
        }
    }

    /// Returns true if a takeover is waiting for the unlock key.
    pub(crate) fn is_move_locked(&self) -> bool {
        self.activity.report().is_locked
    }

    /// Gives the unlock key to a takeover that is waiting for it.
    pub(crate) fn unlock_move(&self, key: UnlockKey) -> Result<(), ClusterError> {
        let (disk, swarm) = (&self.context.config.disk, self.context.storage.root.swarm());
        match Keys::open(disk, &swarm, Some(key.duplicate())).map_err(MemberError::from) {
            Ok(_) => self.activity.set_key(Some(key)),
            Err(error) if error.needs_key() => return Err(ClusterError::WrongUnlockKey),
            Err(error) => return Err(internal(error)),
        }
        Ok(())
    }
}
