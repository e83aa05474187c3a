//! Continues a move without managers whose hosts are permanently lost.
//!
//! Only the operator can know that a host won't return, so this never starts automatically. It gets
//! one working manager from the most recent state that survives, and then removes the lost nodes:
//!
//! | What survives | What continues |
//! |---|---|
//! | A Docker manager with a quorum | That manager |
//! | A Waxseal manager, even without a quorum | That manager; the way back is canceled |
//! | The logs of Docker's removed managers | A new Waxseal manager, from the most recent log |
//! | Waxseal managers that stopped for the way back | Those managers; the way back is canceled |

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};
use waxseal_api::{ClusterError, Store};
use waxseal_api_types::addresses::AddressChange;
use waxseal_autolock::{LocalNodeState, UnlockKey};
use waxseal_cluster::{
    chain_text,
    objects::{Actor, NodeRole, RemoveNode, UpdateNode, command::Op, give_back},
    shell_word, version_of,
};
use waxseal_engine::Gate;
use waxseal_manager::Manager;

use super::{
    back,
    docker::{Controller, StockApi, StockFiles, identify},
    peers::{self, Peer},
    progress::{Progress, Step},
    requests::refused,
    run::OTHER_SWARM,
};
use crate::{
    daemon::{Control, Daemon, cluster::DaemonCluster, join::cancel_join},
    error::{AnyError, internal},
    files::{keys::Keys, node_file::Phase},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// No step starts after this, which leaves time to respond before the client gives up.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Docker's managers elect a leader within this time if they have a quorum.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(25);

const STOCK_MANAGER: [Controller; 2] = [Controller::Docker, Controller::LeaderlessDocker];
const ANY_MANAGER: [Controller; 3] = [STOCK_MANAGER[0], STOCK_MANAGER[1], Controller::Waxseal];

/// The result of one step.
enum Outcome {
    Done,
    /// The next step follows. If time runs out, this text is the error.
    Pending(String),
}

/// One `waxseal takeover recover` request.
struct Recovery {
    daemon: Arc<Daemon>,
    gate: Arc<Gate>,
    actor: Actor,
    lost: Vec<Peer>,
    /// The other managers, including this one.
    survivors: Vec<Peer>,
    began: Instant,
}

impl Daemon {
    /// Checks that `names` identifies lost managers, and prepares to continue without them.
    async fn prepare_recovery(
        self: Arc<Daemon>,
        actor: Actor,
        names: Vec<String>,
    ) -> Result<Recovery, ClusterError> {
        self.settled.cancelled().await;
        let (view, progress) = (
            self.view(),
            Progress::read(&self.context.storage).map_err(internal)?,
        );
        if view.state == LocalNodeState::Locked || self.is_move_locked() {
            return Err(ClusterError::Locked);
        }
        let progress = progress.filter(|progress| self.is_part_of(progress));
        let progress = progress.ok_or_else(|| refused("no move is in progress on this host"))?;
        let split = peers::split(self.peers(&progress), &progress.former_peers, &names);
        let (lost, survivors) = split.map_err(refused)?;
        if lost.is_empty() || lost.iter().any(|peer| peer.node_id == progress.node_id) {
            return Err(refused("name at least one lost manager, and not this host"));
        }
        let recovery = Recovery {
            gate: self.gate()?,
            daemon: self,
            actor,
            lost,
            survivors,
            began: Instant::now(),
        };
        if let Ok(Some(peer)) = recovery.find_among(&recovery.lost, &ANY_MANAGER).await {
            let name = &peer.hostname;
            return Err(refused(format!("{name} isn't lost: its manager responds")));
        }
        Ok(recovery)
    }

    /// Returns what [`Daemon::recover_move`] would do.
    pub(super) async fn check_recovery(
        self: Arc<Daemon>,
        names: Vec<String>,
    ) -> Result<Vec<String>, ClusterError> {
        let recovery = self.prepare_recovery(Actor::default(), names).await?;
        let removal = |peer: &Peer| {
            let (name, id) = (&peer.hostname, &peer.node_id);
            format!("remove manager {name} ({id}) from the swarm")
        };
        Ok(recovery.lost.iter().map(removal).collect())
    }

    /// Removes the managers that `names` identifies, so that the move can continue.
    pub(super) async fn recover_move(
        self: Arc<Daemon>,
        actor: Actor,
        names: Vec<String>,
    ) -> Result<(), ClusterError> {
        let recovery = self.prepare_recovery(actor, names).await?;
        loop {
            match recovery.step().await.map_err(refused)? {
                Outcome::Done => return Ok(()),
                Outcome::Pending(why) if recovery.began.elapsed() > TIMEOUT => {
                    return Err(ClusterError::Unavailable(why));
                }
                Outcome::Pending(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Stops the takeover's task, or a member that hasn't joined the Raft group. Returns the
    /// progress to continue with, or `None` if this manager has joined in the meantime.
    pub(super) async fn interrupt_run(
        self: &Arc<Daemon>,
        control: &mut Control,
    ) -> Option<Progress> {
        if self.view().manager().is_some() {
            return None;
        }
        self.set_moving();
        match std::mem::replace(control, Control::Inactive) {
            Control::Joining { cancel, task } => cancel_join(cancel, task).await,
            Control::Member(member) => {
                let keys = member.node_runtime.keys.lock().await;
                self.activity
                    .set_key(keys.unlock_key().map(UnlockKey::duplicate));
                drop(keys);
                member.stop(false).await;
            }
            Control::Inactive | Control::Locked { .. } | Control::Error => {}
        }
        let is_joining =
            (self.context.storage.node_file()).is_ok_and(|file| file.phase() != Phase::Member);
        match Progress::read(&self.context.storage) {
            Ok(Some(progress)) if is_joining => Some(progress),
            _ => {
                self.restart_from_files(control).await;
                None
            }
        }
    }
}

impl Recovery {
    async fn step(&self) -> Result<Outcome, AnyError> {
        let daemon = &self.daemon;
        let progress = Progress::read(&daemon.context.storage)?.ok_or("the move was canceled")?;
        let view = daemon.view();
        if view.state == LocalNodeState::Locked || daemon.is_move_locked() {
            return Err(
                "this host is locked; run `waxseal unlock`, then this command again".into(),
            );
        }
        if let Some(manager) = view.manager() {
            return self.continue_waxseal(&manager, &progress).await;
        }
        let files = StockFiles::new(&progress.engine_dir);
        let is_way_back = matches!(progress.step(), Step::Returning | Step::Returned);
        let has_state = if is_way_back {
            files.has_snapshot()
        } else {
            files.has_log()?
        };
        if has_state {
            let api = StockApi::new(&self.gate);
            match api.nodes().await {
                Ok(_) if is_way_back || progress.is_same_swarm(&api.created_at().await?) => {
                    return self.continue_docker(&api).await;
                }
                Ok(_) => return Err(OTHER_SWARM.into()),
                Err(error) if self.began.elapsed() < ELECTION_TIMEOUT => return pending(&*error),
                Err(_) if is_way_back && files.has_autolock()? => {
                    return Err(format!(
                        "Docker controls the swarm, but has no leader, and can't force a new \
                         cluster while autolock is on. If no other Docker manager survives, stop \
                         Docker Engine and Waxseal on all managers, move Waxseal's data \
                         directories aside, start Waxseal here, and run `waxseal takeover import \
                         {}`",
                        shell_word(&progress.engine_dir)
                    )
                    .into());
                }
                Err(_) if is_way_back => {
                    return Err(format!(
                        "Docker controls the swarm, but has no leader. If no other Docker \
                         manager survives, run `docker -H unix://{} swarm init \
                         --force-new-cluster{}`, then this command again",
                        shell_word(self.gate.socket()),
                        files.init_flags()
                    )
                    .into());
                }
                Err(_) => {}
            }
        }
        match progress.step() {
            Step::Returned => Err("this host's Docker Engine is no longer a manager".into()),
            Step::Returning => self.cancel_release(&progress).await,
            _ => self.lead(&progress, has_state).await,
        }
    }

    fn is_lost(&self, node_id: &str) -> bool {
        self.lost.iter().any(|peer| peer.node_id == node_id)
    }

    /// Returns one of `peers`, other than this host, that runs one of these kinds of manager.
    async fn find_among<'a>(
        &self,
        peers: &'a [Peer],
        kinds: &[Controller],
    ) -> Result<Option<&'a Peer>, AnyError> {
        let found = self.find_with_incarnation(peers, kinds).await?;
        Ok(found.map(|(peer, _)| peer))
    }

    /// Returns the matching peer with the highest cluster incarnation, and that incarnation.
    async fn find_with_incarnation<'a>(
        &self,
        peers: &'a [Peer],
        kinds: &[Controller],
    ) -> Result<Option<(&'a Peer, u64)>, AnyError> {
        let (context, file) = (
            &self.daemon.context,
            self.daemon.context.storage.node_file()?,
        );
        let trust =
            Arc::new(Keys::public_trust(&context.storage.root.swarm(), context.clock.now())?.0);
        let others = peers.iter().filter(|peer| peer.node_id != file.node_id);
        let probes = others.map(async |peer| {
            let node = (&*peer.addr, Some(&*peer.node_id));
            let (kind, incarnation) =
                identify(node, &file.cluster_id, &trust, &context.clock).await?;
            kinds.contains(&kind).then_some((peer, incarnation))
        });
        let found = join_all(probes).await.into_iter().flatten();
        Ok(found.max_by_key(|(_, incarnation)| *incarnation))
    }

    async fn continue_docker(&self, api: &StockApi) -> Result<Outcome, AnyError> {
        for peer in &self.lost {
            if let Err(error) = api.remove_manager(&peer.node_id).await {
                return pending(&*error);
            }
        }
        Ok(Outcome::Done)
    }

    async fn continue_waxseal(
        &self,
        manager: &Manager,
        progress: &Progress,
    ) -> Result<Outcome, AnyError> {
        let takeover = manager.read(|state| state.takeover().cloned());
        let (takeover, own_id) = (takeover.unwrap_or_default(), &progress.node_id);
        let first = &takeover.first_to_return;
        // 1. Once another host may have started Docker's manager, Waxseal must not continue.
        if takeover.is_frozen() {
            if let Some(peer) = self.find_among(&self.survivors, &STOCK_MANAGER).await? {
                return Ok(Outcome::Pending(run_there(peer)));
            }
            let mut others = self.survivors.iter().filter(|peer| peer.node_id != *own_id);
            if let Some(peer) = others.find(|peer| peer.node_id == *first) {
                return Ok(Outcome::Pending(run_there(peer)));
            }
        }
        // 2. Restore the quorum if the lost managers were the only other voters.
        let mut voters = manager.raft.members();
        voters.retain(|member| member.voter && member.node_id != *own_id);
        let is_alone =
            !voters.is_empty() && voters.iter().all(|member| self.is_lost(&member.node_id));
        if is_alone || self.daemon.view().left_behind().is_some() {
            let found = self.find_with_incarnation(&self.survivors, &[Controller::Waxseal]);
            if let Some((peer, incarnation)) = found.await? {
                let own = manager.read(|state| state.cluster().map(|cluster| cluster.incarnation));
                // If the incarnations match, the peer is in this cluster. It joined after this
                // manager last heard from a leader.
                return Ok(Outcome::Pending(if own == Some(incarnation) {
                    run_there(peer)
                } else {
                    format!(
                        "{0} has started a separate cluster. If you used `--force-new-cluster` \
                         on {0}, run `waxseal swarm leave --force` on this host, and then join \
                         that cluster. Otherwise, {0} has an older state. In that case, run \
                         `waxseal swarm leave --force` on {0}, and then run this command again on \
                         this host with `--lost {1}` added",
                        peer.hostname, peer.node_id
                    )
                }));
            }
        }
        if is_alone {
            if let Control::Member(member) = &mut *self.daemon.control.lock().await {
                self.daemon
                    .force_new_cluster(member, &AddressChange::default())
                    .await?;
            }
            return Ok(Outcome::Pending("the manager has restarted".to_owned()));
        }
        if manager.linearize().await.is_err() {
            return Ok(Outcome::Pending(
                "the surviving managers have no leader; run this command on each of their hosts. If \
                 half of the managers or more are lost, run `waxseal swarm init \
                 --force-new-cluster` on one host first"
                    .to_owned(),
            ));
        }
        // With a quorum, this host may have learned of a freeze, or may start Docker's manager.
        if manager.read(|state| state.takeover().is_some_and(|other| *other != takeover)) {
            return Ok(Outcome::Pending("the move has advanced".to_owned()));
        } else if first == own_id {
            let text = "this host's Docker Engine is becoming a manager; try again afterward";
            return Ok(Outcome::Pending(text.to_owned()));
        }
        // 3. A manager that hasn't resumed may have given its engine a more recent state.
        let voters = self
            .survivors
            .iter()
            .filter(|peer| voters.iter().any(|member| member.node_id == peer.node_id));
        for peer in voters.filter(|_| takeover.is_frozen()) {
            let found = self.find_among(std::slice::from_ref(peer), &[Controller::Waxseal]);
            if found.await?.is_none() {
                return Ok(Outcome::Pending(run_there(peer)));
            }
        }
        // 4. Cancel the way back, whose plan has changed, and remove the lost nodes.
        let cancel = if takeover.is_frozen() {
            give_back::Step::ForceCancel
        } else {
            give_back::Step::Cancel
        };
        let cancel = (!takeover.returning.is_empty()).then(|| back::step(cancel));
        let Some(op) = cancel.or_else(|| self.next_removal(manager)) else {
            return Ok(Outcome::Done);
        };
        let cluster = DaemonCluster(Arc::clone(&self.daemon));
        match cluster.propose(self.actor.clone(), op).await {
            Ok(_) => Ok(Outcome::Pending("a lost node is being removed".to_owned())),
            Err(error) => pending(&error),
        }
    }

    fn next_removal(&self, manager: &Manager) -> Option<Op> {
        let mut lost = self.lost.iter();
        let node =
            manager.read(|state| lost.find_map(|peer| state.node(&peer.node_id).cloned()))?;
        let (node_id, mut spec) = (node.id.clone(), node.spec().clone());
        if spec.desired_role() == NodeRole::Worker {
            return Some(Op::RemoveNode(RemoveNode {
                node_id,
                force: true,
                ..RemoveNode::default()
            }));
        }
        spec.set_desired_role(NodeRole::Worker);
        Some(Op::UpdateNode(UpdateNode {
            node_id,
            expected_version: version_of(node.meta.as_ref()),
            spec: Some(spec),
            ..UpdateNode::default()
        }))
    }

    /// Starts Waxseal's first manager from this host's Docker log, unless another host has a more
    /// recent state.
    async fn lead(&self, progress: &Progress, has_log: bool) -> Result<Outcome, AnyError> {
        let (daemon, own_id) = (&self.daemon, &progress.node_id);
        let starting = || {
            let problem = daemon.activity.report().problem;
            Outcome::Pending(problem.unwrap_or_else(|| "the manager is still starting".to_owned()))
        };
        let file = daemon.context.storage.node_file()?;
        let is_joining = !daemon.is_moving();
        // A lost manager's address may have been redirected, so let the first attempt finish.
        let local = daemon.view().node_runtime.clone();
        let has_leader_left = file.managers.iter().all(|it| self.is_lost(&it.node_id))
            && local.is_some_and(|it| it.start_error().is_some());
        let has_final_copy = progress.step() == Step::Stopping && !has_log;
        if file.phase() == Phase::Member || has_final_copy || (is_joining && !has_leader_left) {
            return Ok(starting());
        }
        let running = [Controller::Docker, Controller::Waxseal];
        let running = self.find_among(&self.survivors, &running).await?;
        let last = peers::last_removed(&self.survivors).filter(|peer| peer.node_id != *own_id);
        for peer in &self.survivors {
            if running.is_none() && peer.is_silent().await {
                return Ok(Outcome::Pending(run_there(peer)));
            }
        }
        if has_log && running.is_none() {
            match block_in_place(|| self.describe_other_log(progress)) {
                Ok(None) => {}
                Ok(Some(choice)) => return Ok(Outcome::Pending(choice)),
                // If the unlock key is missing, the next step asks for it.
                Err(error) => return pending(&*error),
            }
        }
        if is_joining || running.or(last).is_none() {
            let mut control = daemon.control.lock().await;
            let Some(mut progress) = daemon.interrupt_run(&mut control).await else {
                return Ok(starting());
            };
            // The Raft group that this manager asked to join no longer exists.
            let mut led = daemon.context.forget_vote_request().map_err(Into::into);
            if led.is_ok() && running.or(last).is_none() {
                let run = daemon.new_run(Arc::clone(&self.gate));
                led = run.replace_leader(&mut progress).await;
            }
            daemon.begin_run(&mut control, Arc::clone(&self.gate), progress);
            led?;
        }
        match (running, last) {
            // This host joins that manager automatically.
            (Some(peer), _) => Ok(Outcome::Pending(run_there(peer))),
            (None, Some(peer)) => Err(run_there(peer).into()),
            (None, None) => Ok(starting()),
        }
    }

    /// Explains how to continue if Docker lost its quorum while another survivor was still in its
    /// Raft group. Either host may have the longer log, and Docker's managers don't report where
    /// their logs end.
    fn describe_other_log(&self, progress: &Progress) -> Result<Option<String>, AnyError> {
        let keys = self.daemon.new_run(Arc::clone(&self.gate)).open_keys()?;
        let stock = StockFiles::new(&progress.engine_dir).read(keys.unlock_key())?;
        let mut others = self
            .survivors
            .iter()
            .filter(|it| it.node_id != progress.node_id);
        let member = others.find(|peer| stock.members.iter().any(|it| it.node_id == peer.node_id));
        Ok(member.map(|peer| {
            format!(
                "Docker's managers have no quorum, and {} also has a Raft log. If its Docker \
                 Engine is stopped or locked, start and unlock it, and try again. Otherwise, run \
                 this command on each surviving host, and choose the host whose log ends with the \
                 highest term, or with the highest index if the terms are equal. This host's log \
                 ends at term {} and index {}. On the other hosts, run `waxseal takeover cancel \
                 --force` and `docker swarm leave --force`. Then run this command again on the \
                 chosen host, and add a `--lost` flag for each of the other hosts",
                peer.hostname, stock.log.last_term, stock.log.last_index
            )
        }))
    }

    /// Starts this host's Waxseal manager again, after Docker's only manager was lost.
    async fn cancel_release(&self, progress: &Progress) -> Result<Outcome, AnyError> {
        let first = self
            .survivors
            .iter()
            .find(|peer| peer.node_id == progress.first_id);
        if let Some(peer) = self
            .find_among(&self.survivors, &STOCK_MANAGER)
            .await?
            .or(first)
        {
            return Ok(Outcome::Pending(if peer.node_id == progress.node_id {
                "this host's Docker Engine isn't a manager yet; run `waxseal takeover \
                         status`"
                    .to_owned()
            } else {
                run_there(peer)
            }));
        }
        let daemon = &self.daemon;
        let mut control = daemon.control.lock().await;
        if let Control::Joining { cancel, task } =
            std::mem::replace(&mut *control, Control::Inactive)
        {
            cancel_join(cancel, task).await;
        }
        let canceled = async {
            let progress = Progress::read(&daemon.context.storage)?;
            let files = |progress: &Progress| StockFiles::new(&progress.engine_dir);
            let is_stuck = |progress: &Progress| {
                progress.step() == Step::Returning && !files(progress).has_snapshot()
            };
            if let Some(mut progress) = progress.filter(is_stuck) {
                self.gate.forget();
                progress.save(&daemon.context.storage, Step::Taken)?;
                // The engine knows only the lost manager, so it has to join the gate again.
                StockApi::new(&self.gate).leave().await?;
            }
            Ok::<_, AnyError>(())
        };
        let canceled = canceled.await;
        daemon.activity.clear();
        daemon.restart_from_files(&mut control).await;
        canceled.map(|()| Outcome::Pending("the manager is still starting".to_owned()))
    }
}

fn pending(error: &(dyn std::error::Error + 'static)) -> Result<Outcome, AnyError> {
    Ok(Outcome::Pending(chain_text(error)))
}

fn run_there(peer: &Peer) -> String {
    format!(
        "{} may have a more recent state, so run this command on that host. If it is lost too, add \
         `--lost {}`",
        peer.hostname, peer.node_id
    )
}
