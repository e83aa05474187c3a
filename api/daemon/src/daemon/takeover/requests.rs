//! Serves the API's takeover requests.

use std::{io, path::PathBuf, sync::Arc};

use tokio::task::block_in_place;
use waxseal_api::{ClusterError, Store, Takeover};
use waxseal_api_types::{
    docker::NodeRole,
    takeover::{
        CancelRequest, FinishRequest, Finished, MoveState, Phase, RecoverRequest, RunRequest,
        TakeoverPlan, TakeoverStatus,
    },
};
use waxseal_async_impl::async_impl;
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::{
    chain_text,
    objects::{Actor, FinishTakeover, GiveBack, command::Op, give_back},
};
use waxseal_takeover::convert::Finding;

use super::{
    MOVING_TEXT,
    activity::Report,
    back,
    check::{self, local_stock, refuse_blockers},
    docker::{StockApi, StockFiles},
    last_log::LastLog,
    peers::{Peer, describe_silent},
    progress::{self, PendingCopy, Progress, Step, remove_tree},
    run::{OTHER_SWARM, was_demoted},
    status,
};
use crate::{
    daemon::{
        Control, Daemon,
        cluster::{DaemonCluster, detached},
        join::cancel_join,
    },
    error::{AnyError, internal},
    files::node_file,
};

pub(super) fn refused(error: impl Into<AnyError>) -> ClusterError {
    ClusterError::InvalidArgument(chain_text(&*error.into()))
}

fn texts(paths: Vec<PathBuf>) -> Vec<String> {
    paths.iter().map(|it| it.display().to_string()).collect()
}

/// Returns the managers that the move still needs.
fn awaited(mut peers: Vec<Peer>, status: &TakeoverStatus) -> Vec<Peer> {
    let has_moved = [Phase::Taken, Phase::Returned].contains(&status.phase);
    let nodes = status.nodes.iter();
    let managers = nodes.filter(|node| node.role == NodeRole::Manager);
    let pending = managers.filter(|node| !has_moved || node.progress != MoveState::Done);
    let pending: Vec<_> = pending.map(|node| &node.id).collect();
    let is_unknown = status.nodes.is_empty() && status.phase != Phase::None;
    peers.retain(|peer| is_unknown || pending.contains(&&peer.node_id));
    peers
}

#[async_impl]
impl Takeover for DaemonCluster {
    async fn status(&self) -> Result<TakeoverStatus, ClusterError> {
        let daemon = &self.0;
        daemon.settled.cancelled().await;
        let (view, report) = (daemon.view(), daemon.activity.report());
        let progress = Progress::read(&daemon.context.storage).map_err(internal)?;
        let gate = daemon.context.gate.as_ref();
        let status = match (view.manager(), progress.as_ref().zip(gate)) {
            (Some(manager), _) => manager.read(|state| {
                let is_moving = gate.is_some_and(|gate| gate.is_engine_moving());
                status::of_manager(state, &view.node_id, is_moving)
            }),
            _ if view.state == LocalNodeState::Locked => return Err(ClusterError::Locked),
            _ if let Some(error) = view.not_running() => return Err(error),
            (None, Some((progress, gate))) if daemon.is_part_of(progress) => {
                Some(status::of_stock(progress, gate, &report).await)
            }
            _ => None,
        };
        let none = || TakeoverStatus {
            phase: Phase::None,
            ..TakeoverStatus::default()
        };
        let report = status.as_ref().map_or_else(Report::default, |_| report);
        let status = status.unwrap_or_else(none);
        let warning = match gate {
            Some(gate) if [Phase::Taken, Phase::Returned].contains(&status.phase) => {
                let info = StockApi::new(gate).info().await.ok();
                info.and_then(|info| info.swarm.degradation())
            }
            _ => None,
        };
        let peers = progress
            .map(|progress| daemon.peers(&progress))
            .unwrap_or_default();
        let silent = describe_silent(&awaited(peers, &status)).await;
        Ok(TakeoverStatus {
            activity: report.text.clone(),
            problem: silent.or(report.problem),
            warning: warning.map(str::to_owned).or(status.warning),
            leftovers: texts(progress::leftovers(&daemon.context.storage)),
            ..status
        })
    }

    async fn check(&self) -> Result<TakeoverPlan, ClusterError> {
        Ok(self.0.check_takeover().await?.0)
    }

    async fn run(&self, request: RunRequest) -> Result<(), ClusterError> {
        match request.unlock_key {
            Some(key) => self.0.unlock_with(key.0).await,
            None => detached(&self.0, async |daemon| daemon.start_takeover().await).await,
        }
    }

    async fn check_back(&self) -> Result<TakeoverPlan, ClusterError> {
        Ok(self.0.check_way_back().await?.0)
    }

    async fn confirmation(&self) -> Result<Op, ClusterError> {
        refuse_blockers(&self.0.check_way_back().await?.1).map_err(refused)?;
        let progress = Progress::read(&self.0.context.storage).map_err(internal)?;
        let progress = progress.ok_or_else(|| refused("this host wasn't taken over"))?;
        let confirm = GiveBack {
            step: give_back::Step::Confirm.into(),
            can_start_alone: StockFiles::new(&progress.engine_dir)
                .joined_in_this_run()
                .is_none(),
            node_id: progress.node_id,
        };
        Ok(Op::GiveBack(confirm))
    }

    async fn cancel(&self, actor: Actor, request: CancelRequest) -> Result<(), ClusterError> {
        if self.0.is_moving() {
            let cancel = async move |daemon: Arc<Daemon>| daemon.cancel_run(request.force).await;
            return detached(&self.0, cancel).await;
        }
        let is_waiting = self.0.view().manager().is_some_and(|manager| {
            manager.read(|state| state.takeover().is_some_and(|it| !it.returning.is_empty()))
        });
        if !is_waiting {
            return Err(refused(
                "there is nothing to cancel; to undo a takeover, run `waxseal takeover back`",
            ));
        }
        let step = if request.force {
            give_back::Step::ForceCancel
        } else {
            give_back::Step::Cancel
        };
        self.propose(actor, back::step(step)).await.map(drop)
    }

    async fn check_recover(&self, lost: Vec<String>) -> Result<TakeoverPlan, ClusterError> {
        let check = async |daemon: Arc<Daemon>| daemon.check_recovery(lost).await;
        let changes = detached(&self.0, check).await?;
        Ok(TakeoverPlan {
            changes,
            ..TakeoverPlan::default()
        })
    }

    async fn recover(&self, actor: Actor, request: RecoverRequest) -> Result<(), ClusterError> {
        let recover = async |daemon: Arc<Daemon>| daemon.recover_move(actor, request.lost).await;
        detached(&self.0, recover).await
    }

    async fn plan_finish(
        &self,
        request: &FinishRequest,
    ) -> Result<(Finished, Option<Op>), ClusterError> {
        let (context, status) = (&self.0.context, Takeover::status(self).await?);
        let mut finished = Finished::default();
        let op = match status.phase {
            Phase::None | Phase::Returned => None,
            Phase::Taken => {
                let takeover = self.0.manager()?.read(|state| state.takeover().cloned());
                finished.other_hosts = takeover.unwrap_or_default().stock_managers;
                finished
                    .other_hosts
                    .retain(|host| *host != context.facts.hostname());
                Some(Op::FinishTakeover(FinishTakeover {}))
            }
            _ => return Err(refused(MOVING_TEXT)),
        };
        if request.wipe {
            finished.wiped = status.leftovers;
        } else {
            finished.leftovers = status.leftovers;
        }
        Ok((finished, op))
    }

    async fn wipe(&self) -> Result<(), ClusterError> {
        block_in_place(|| progress::wipe(&self.0.context.storage)).map_err(internal)
    }
}

impl Daemon {
    async fn check_takeover(&self) -> Result<(TakeoverPlan, Vec<Finding>), ClusterError> {
        if self.view().state != LocalNodeState::Inactive && !self.is_moving() {
            return Err(refused(
                "this Waxseal daemon is already in a cluster; run `waxseal takeover status`",
            ));
        }
        check::plan(&self.context, &*self.gate()?)
            .await
            .map_err(internal)
    }

    async fn start_takeover(self: Arc<Daemon>) -> Result<(), ClusterError> {
        self.settled.cancelled().await;
        if self.is_moving() {
            return Ok(());
        }
        refuse_blockers(&self.check_takeover().await?.1).map_err(refused)?;
        let gate = self.gate()?;
        let local = local_stock(&StockApi::new(&gate)).await;
        let local = local.map_err(|finding| refused(finding.problem))?;
        let mut control = self.control.lock().await;
        if !matches!(*control, Control::Inactive) {
            return self.is_moving().ok_or(ClusterError::AlreadyInSwarm);
        }
        self.ensure_no_cluster_state()?;
        let mut progress = Progress::new(local.files.path(), &local.node_id);
        progress
            .save(&self.context.storage, Step::Waiting)
            .map_err(internal)?;
        self.begin_run(&mut control, gate, progress);
        Ok(())
    }

    async fn check_way_back(&self) -> Result<(TakeoverPlan, Vec<Finding>), ClusterError> {
        let manager = self.manager()?;
        manager
            .linearize()
            .await
            .map_err(|_| ClusterError::NoLeader)?;
        let state = manager.read(Clone::clone);
        if state.takeover().is_none() {
            return Err(refused(
                "this swarm wasn't taken over from Docker, or the takeover was finished",
            ));
        }
        let plan = back::plan(&self.context, &state, &self.view().node_id).await;
        plan.map_err(internal)
    }

    /// Withdraws this host from a takeover that is still waiting.
    async fn cancel_run(self: Arc<Daemon>, force: bool) -> Result<(), ClusterError> {
        let (gate, mut control) = (self.gate()?, self.control.lock().await);
        let has_failed = self.activity.report().problem.is_some();
        let waiting = || {
            // With `force`, this host can also give up as long as it has no part in a Raft group.
            let is_outside = force
                && !self.context.has_vote_request()
                && (self.context.storage.node_file())
                    .is_ok_and(|file| file.phase() == node_file::Phase::JoiningRaft);
            let can_cancel = |progress: &Progress| match progress.step() {
                Step::Waiting => true,
                Step::Stopping => is_outside && has_failed,
                Step::Taken => is_outside,
                Step::Returning | Step::Returned => false,
            };
            let progress = Progress::read(&self.context.storage).map_err(internal)?;
            let progress = progress.filter(|progress| can_cancel(progress) && self.is_moving());
            progress
                .ok_or_else(|| refused("it's too late to cancel; run `waxseal takeover status`"))
        };
        waiting()?;
        if let Control::Joining { cancel, task } =
            std::mem::replace(&mut *control, Control::Inactive)
        {
            cancel_join(cancel, task).await;
        }
        let withdrawn = async {
            let progress = waiting()?;
            let (api, files) = (StockApi::new(&gate), StockFiles::new(&progress.engine_dir));
            let is_demoted = was_demoted(&self.context.storage, &files);
            let withdrawal = api.set_offer(&self.activity.offer, &progress.node_id, None);
            match withdrawal.await {
                Err(error) if !force && !is_demoted => Err(refused(format!(
                    "can't withdraw this host's confirmation: {}. The takeover may have already \
                     started, so run `waxseal takeover status`. If this host has left its swarm, \
                     add --force",
                    chain_text(&*error)
                ))),
                withdrawn => {
                    // The engine may now manage a different swarm.
                    let info = api.info().await;
                    let is_same = info.is_ok_and(|info| info.swarm.node_id == progress.node_id)
                        && (api.created_at().await)
                            .is_ok_and(|created_at| progress.is_same_swarm(&created_at));
                    if !(is_same || is_demoted || force) {
                        return Err(refused(OTHER_SWARM));
                    }
                    Ok((progress, is_demoted || (withdrawn.is_ok() && is_same)))
                }
            }
        };
        let withdrawn = withdrawn.await;
        self.activity.clear();
        let canceled = withdrawn.and_then(|(progress, has_other_copy)| {
            block_in_place(|| self.dispose_of_copies(&progress, has_other_copy))
                .map_err(internal)?;
            gate.forget();
            self.context.storage.root.clear_swarm().map_err(internal)?;
            progress.discard(&self.context.storage).map_err(internal)
        });
        // On success or failure, the files on disk determine how to continue.
        self.restart_from_files(&mut control).await;
        canceled
    }

    /// Deletes a canceled takeover's copies if Docker is known to have the state. Otherwise, moves
    /// them all to the `takeover` directory.
    fn dispose_of_copies(&self, progress: &Progress, has_other_copy: bool) -> io::Result<()> {
        let files = StockFiles::new(&progress.engine_dir);
        let last_log = LastLog::new(&files);
        if has_other_copy {
            files.unblock_new_swarm()?;
        }
        match (
            has_other_copy,
            progress.copy_path(&self.context.storage),
            last_log.path(),
        ) {
            (true, Some(copy), _) => remove_tree(&copy)?,
            (false, _, Some(log)) => {
                PendingCopy::new(&self.context.storage, log)?.keep(&self.context, "docker")?;
            }
            _ => {}
        }
        last_log.remove()
    }
}
