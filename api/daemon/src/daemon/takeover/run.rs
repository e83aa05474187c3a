//! Takes over this host's stock manager.
//!
//! Every manager's daemon runs the same steps, and repeats them after any failure:
//!
//! 1. Write this node's files and publish an offer.
//! 2. On the stock leader, once all managers have offers: remove the other stock managers, pause
//!    this one, copy its files, and remove it too. Before that removal, Docker recovers without
//!    help if the daemon dies. After it, the copy is the swarm's state.
//! 3. Start a Waxseal manager: from the copy on that host, and by joining it on the others.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use prost::Message;
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use waxseal_api_types::docker;
use waxseal_autolock::UnlockKey;
use waxseal_ca::{LiveTls, Role, TrustBundle};
use waxseal_cluster::{
    State, Successor, chain_text, hostname,
    objects::{ManagerStatus, NodeRole, Reachability},
    timestamp,
};
use waxseal_engine::Gate;
use waxseal_manager::Start;
use waxseal_takeover::stock::{self, RaftMember, StockState};

use super::{
    activity::Activity,
    check::{as_error, import, local_stock, unblocked},
    docker::{Controller, Pause, StockApi, StockFiles, StockManager, probe},
    last_log::LastLog,
    offer::{Offer, addresses, write_node_files},
    peers::{self, Peer},
    progress::{PendingCopy, Progress, Step},
};
use crate::{
    context::DaemonContext,
    error::{AnyError, MemberError},
    files::{
        keys::{Keys, new_raft_keys},
        node_file::{ManagerAddress, Phase},
    },
    member::{Member, node_runtime::NodeRuntime},
    storage::NodeStorage,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a stock manager may take to record a pause, or to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MANAGERS_CHANGED: &str = "Docker's managers changed during the takeover";
pub(super) const OTHER_SWARM: &str = "this host's Docker Engine is in another swarm, or has \
    created an empty one; run `waxseal takeover cancel --force`, which keeps the copies of the old \
    swarm. If the swarm is empty, also run `docker swarm leave --force`. Then import the last copy, \
    or continue on another host and name this one as lost";

/// One host's part in a takeover.
pub(super) struct Run {
    pub(super) context: Arc<DaemonContext>,
    pub(super) gate: Arc<Gate>,
    pub(super) activity: Arc<Activity>,
}

/// How this host's manager starts.
enum Beginning {
    /// It starts the Raft group. The state is read from the copy unless it is given here.
    Lead(Option<Box<State>>),
    /// It joins the Waxseal manager at this address.
    Join(ManagerAddress),
    /// It has already run, and starts from its own log.
    Resume,
}

impl Run {
    /// Returns the running member, or `None` if the takeover was interrupted.
    pub(super) async fn complete(
        self,
        mut progress: Progress,
        cancel: &CancellationToken,
    ) -> Option<Member> {
        let files = StockFiles::new(&progress.engine_dir);
        let peers = progress.peers.clone();
        let decided = async {
            if progress.step() == Step::Taken
                && self
                    .context
                    .storage
                    .node_file()
                    .is_ok_and(|file| file.phase() == Phase::Member)
            {
                return Beginning::Resume;
            }
            tokio::select! {
                manager = self.find_waxseal_manager(&files, &peers) => Beginning::Join(manager),
                state = self.offer_until_stopped(&mut progress) => Beginning::Lead(state),
            }
        };
        let mut beginning = cancel.run_until_cancelled(decided).await?;
        self.activity.switching("starting the Waxseal manager");
        loop {
            // This isn't interrupted, because a partially started manager would keep writing.
            match self.start(&mut beginning, &mut progress).await {
                Ok(member) => return Some(member),
                Err(error) => self.activity.failed(&*error),
            }
            cancel.run_until_cancelled(sleep(POLL_INTERVAL)).await?;
        }
    }

    /// Probes the other managers in `node.pb` and in `peers`, and returns each manager's kind.
    async fn probe_others(
        &self,
        peers: &[Peer],
    ) -> Result<Vec<(ManagerAddress, Controller)>, AnyError> {
        let context = &self.context;
        let file = context.storage.node_file()?;
        let trust =
            Arc::new(Keys::public_trust(&context.storage.root.swarm(), context.clock.now())?.0);
        let mut others = file.managers.clone();
        add_addresses(&mut others, peers);
        let others = others
            .iter()
            .filter(|manager| manager.node_id != file.node_id);
        let probes = others.map(async |other| {
            let node = (&*other.addr, Some(&*other.node_id));
            let found = probe(node, &file.cluster_id, &trust, &context.clock).await;
            Some((other.clone(), found?))
        });
        Ok(join_all(probes).await.into_iter().flatten().collect())
    }

    /// Returns true if the manager that this host is joining no longer responds, and its Raft group
    /// can't depend on this host's log.
    pub(super) async fn has_lost_leader(&self) -> bool {
        self.has_node_files()
            && self.probe_others(&[]).await.is_ok_and(|it| it.is_empty())
            && !self.context.has_vote_request()
    }

    async fn find_waxseal_manager(&self, files: &StockFiles, peers: &[Peer]) -> ManagerAddress {
        loop {
            let mut others = self
                .probe_others(peers)
                .await
                .unwrap_or_default()
                .into_iter();
            if let Some((manager, _)) = others.find(|(_, kind)| *kind == Controller::Waxseal)
                && !was_demoted(&self.context.storage, files)
            {
                return manager;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns once this host has stopped the last stock manager.
    async fn offer_until_stopped(&self, progress: &mut Progress) -> Option<Box<State>> {
        loop {
            if self.has_stopped_last_manager(progress).await {
                return None;
            }
            match self.offer_or_stop(progress).await {
                Ok(Some(state)) => return Some(Box::new(state)),
                Ok(None) => sleep(POLL_INTERVAL).await,
                Err(error) => {
                    self.activity.failed(&*error);
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn has_stopped_last_manager(&self, progress: &Progress) -> bool {
        let has_log = StockFiles::new(&progress.engine_dir).has_log();
        // If the attempt was interrupted, Docker may have recovered, and another host may have
        // removed this manager later.
        progress.step() == Step::Stopping
            && matches!(has_log, Ok(false))
            && self
                .probe_others(&progress.peers)
                .await
                .is_ok_and(|peers| peers.is_empty())
    }

    async fn offer_or_stop(&self, progress: &mut Progress) -> Result<Option<State>, AnyError> {
        let (api, files) = (
            StockApi::new(&self.gate),
            StockFiles::new(&progress.engine_dir),
        );
        if was_demoted(&self.context.storage, &files) {
            self.activity.waiting("this host can't take part");
            return Err("this node was demoted; run `waxseal takeover cancel`".into());
        }
        let local = local_stock(&api).await;
        // A manager that was removed stops serving before it erases its log.
        let is_stopping = async || {
            let swarm = api.info().await.map(|info| info.swarm);
            swarm.is_ok_and(|swarm| swarm.local_node_state == "active" && !swarm.control_available)
        };
        if self.has_node_files() && (!files.has_log()? || local.is_err() && is_stopping().await) {
            self.activity
                .switching("waiting for the Waxseal manager on the leader's host");
            // Find out now whether the operator must supply the unlock key.
            return self.open_keys().map(|_| None);
        }
        let local = local.map_err(|finding| as_error(&finding))?;
        let created_at = api.created_at().await?;
        if local.node_id != progress.node_id || !progress.is_same_swarm(&created_at) {
            return Err(OTHER_SWARM.into());
        }
        progress.swarm_created_at = created_at;
        let outdated = block_in_place(|| LastLog::new(&files).update())?;
        let nodes = api.nodes().await?;
        outdated.remove()?;
        if progress.step() == Step::Stopping {
            // Docker has a leader again, so the earlier attempt can no longer take effect.
            files.unblock_new_swarm()?;
            progress.replaces_leader = false;
            progress.save(&self.context.storage, Step::Waiting)?;
        }
        self.activity.set_key(api.unlock_key().await?);
        let (tls, offers) = self.publish_offer(&api, &files, &nodes, progress).await?;
        let managers = || nodes.iter().filter(|node| node.is_manager());
        if !managers().all(|node| offers.contains_key(&node.id)) {
            self.activity.waiting("waiting for the other managers");
            return Ok(None);
        }
        let names = managers().map(|node| (&*node.id, &*node.description.hostname));
        self.successors(names, &offers, &tls.trust())?;
        let leads = |node: &docker::Node| node.manager_status.as_ref().is_some_and(|it| it.leader);
        if !managers().any(|node| node.id == progress.node_id && leads(node)) {
            self.activity
                .waiting("waiting for the daemon on the leader's host");
            return Ok(None);
        }
        self.stop_managers(&files, &tls, progress).await.map(Some)
    }

    fn has_node_files(&self) -> bool {
        let file = self.context.storage.node_file();
        file.is_ok_and(|file| file.phase() == Phase::JoiningRaft)
    }

    pub(super) fn open_keys(&self) -> Result<Keys, AnyError> {
        let (disk, swarm) = (&self.context.config.disk, self.context.storage.root.swarm());
        let keys = Keys::open(disk, &swarm, self.activity.key()).map_err(MemberError::from);
        self.activity
            .set_locked(keys.as_ref().is_err_and(MemberError::needs_key));
        Ok(keys?)
    }

    /// Returns this node's credentials if its files match the swarm's root and unlock key.
    fn current_credentials(&self, roots: &str) -> Option<Arc<LiveTls>> {
        let (context, now) = (&self.context, self.context.clock.now());
        let keys = Keys::open(
            &context.config.disk,
            &context.storage.root.swarm(),
            self.activity.key(),
        );
        let keys = keys.ok().filter(|_| self.has_node_files())?;
        let trust = keys
            .trust(now)
            .ok()
            .filter(|bundle| bundle.pem() == roots.as_bytes())?;
        let credentials = keys.credentials(&trust, now).ok()?;
        let is_current = keys.unlock_key() == self.activity.key().as_ref()
            && credentials.identity().not_after > now;
        let clock = Arc::clone(&context.clock);
        is_current.then(|| LiveTls::new(Arc::new(trust), Some(credentials), clock))
    }

    /// Makes sure that the swarm has a current offer from this node, and returns all offers.
    async fn publish_offer(
        &self,
        api: &StockApi,
        files: &StockFiles,
        nodes: &[docker::Node],
        progress: &mut Progress,
    ) -> Result<(Arc<LiveTls>, BTreeMap<String, Vec<u8>>), AnyError> {
        let (roots, node_id) = (api.roots().await?, progress.node_id.clone());
        if self.current_credentials(&roots).is_none() {
            self.activity.waiting("preparing this node");
            api.set_offer(&self.activity.offer, &node_id, None).await?;
            block_in_place(|| self.prepare(files, progress))?;
        }
        let tls = self.current_credentials(&roots);
        let tls = tls.ok_or("the swarm's root or unlock key has just changed")?;
        let credentials = tls.credentials().ok_or("this node has no certificate")?;
        // Record the other managers first, because publishing the offer lets one of them start
        // the switch.
        self.remember_managers(nodes, progress)?;
        let (chain, stock_chain) = (credentials.chain_pem(), files.certificate_pem()?);
        let offer = Offer::new(&self.gate, &node_id, &tls.trust(), chain, stock_chain)?;
        let (offer, mut offers) = (offer.encode_to_vec(), api.offers().await?);
        if offers.get(&node_id) != Some(&offer) {
            api.set_offer(&self.activity.offer, &node_id, Some(offer.clone()))
                .await?;
            offers.insert(node_id, offer);
        }
        Ok((tls, offers))
    }

    /// Copies the stock manager's files, and writes this node's files from them.
    fn prepare(&self, files: &StockFiles, progress: &mut Progress) -> Result<(), AnyError> {
        let (context, key) = (&self.context, self.activity.key());
        let copy = PendingCopy::new(&context.storage, files.path())?;
        let stock = stock::read(copy.path(), key.as_ref())?;
        let addresses = addresses(context, &stock)?;
        let state = unblocked(import(stock, context.clock.now())?.0)?;
        progress.replace_copy(context, copy, Step::Waiting)?;
        let node = state.node(&progress.node_id);
        let description = node.and_then(|node| node.description.clone());
        // Call `expect` first, because the gate discards the description of an absent engine.
        let root = state.cluster().and_then(|cluster| cluster.root_ca.as_ref());
        let (id, roots) = (&progress.node_id, root.map_or(&[][..], |it| &it.ca_cert));
        self.gate.expect(id, id, roots)?;
        self.gate
            .assume_description(description.as_deref().cloned().unwrap_or_default());
        write_node_files(context, &state, id, &addresses, key)
    }

    fn remember_managers(
        &self,
        nodes: &[docker::Node],
        progress: &mut Progress,
    ) -> Result<(), AnyError> {
        let peers = peers::from_stock(nodes, &progress.peers);
        if peers != progress.peers {
            let mut next = progress.clone();
            let known = next.former_peers.iter().chain(&next.peers);
            next.former_peers = peers::without(known, &peers);
            next.peers = peers;
            next.save(&self.context.storage, progress.step())?;
            *progress = next;
        }
        let mut known = self.context.storage.node_file()?.managers;
        let before = known.clone();
        add_addresses(&mut known, &progress.peers);
        if known != before {
            let storage = &self.context.storage;
            storage.change_node_file(|file| file.managers = known)?;
        }
        Ok(())
    }

    /// Checks the offer of each manager, given as its node ID and hostname.
    fn successors<'a>(
        &self,
        managers: impl Iterator<Item = (&'a str, &'a str)>,
        offers: &BTreeMap<String, Vec<u8>>,
        trust: &TrustBundle,
    ) -> Result<Vec<Successor>, AnyError> {
        let accept = |(id, name): (&str, &str)| {
            let offer = offers.get(id).ok_or("has canceled the takeover");
            let now = self.context.clock.now();
            let accepted = offer.and_then(|offer| Offer::accept(offer, id, trust, now));
            accepted.map_err(|reason| format!("{name} {reason}").into())
        };
        managers.map(accept).collect()
    }

    /// Converts a stock swarm into the state that this host's manager starts with.
    fn initial_state(&self, stock: StockState, progress: &Progress) -> Result<State, AnyError> {
        let (keys, file, now) = (
            self.open_keys()?,
            self.context.storage.node_file()?,
            self.context.clock.now(),
        );
        let (imported, offers) = import(stock, now)?;
        let mut state = unblocked(imported)?;
        let managers = state
            .nodes()
            .filter(|node| node.role() == NodeRole::Manager);
        // A lost host may never have confirmed.
        let managers =
            managers.filter(|node| !progress.replaces_leader || offers.contains_key(&node.id));
        let names = managers.map(|node| (&*node.id, hostname(node)));
        let mut successors = self.successors(names, &offers, &keys.trust(now)?)?;
        let raft = keys.file().raft.as_ref().ok_or(MemberError::NoRaftKeys)?;
        let own = successors
            .iter_mut()
            .find(|successor| successor.node_id == file.node_id);
        own.ok_or("this node is no longer a manager")?
            .manager_status = Some(ManagerStatus {
            raft_id: raft.raft_id,
            addr: file.advertise_addr,
            leader: true,
            reachability: Reachability::Reachable.into(),
        });
        state.take_over(successors, timestamp(now))?;
        if progress.replaces_leader {
            state.skip_incarnation();
            // The lost managers may have accepted changes that Docker's log lacks.
            state.mark_imported(timestamp(now));
        }
        Ok(state)
    }

    /// Stops all stock managers, and returns the swarm's final state.
    async fn stop_managers(
        &self,
        files: &StockFiles,
        tls: &Arc<LiveTls>,
        progress: &mut Progress,
    ) -> Result<State, AnyError> {
        // 1. Make sure that the swarm can be converted before disturbing it.
        let stock = block_in_place(|| files.read(self.activity.key().as_ref()))?;
        let (own, mut others, term) = (stock.own.clone(), stock.members.clone(), stock.log.term);
        block_in_place(|| self.initial_state(stock, progress))?;
        // If this host is lost, the others rely on this order to find the most recent log.
        others.retain(|member| *member != own && !progress.replaces_leader);
        others.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        // As the group shrinks, an offline manager would cost Docker its quorum.
        let running = self.probe_others(&progress.peers).await?;
        let is_running = |id: &str| running.iter().any(|(it, _)| it.node_id == id);
        if let Some(offline) = others.iter().find(|member| !is_running(&member.node_id)) {
            return Err(format!("Docker's manager at {} doesn't respond", offline.addr).into());
        }
        self.activity.switching("stopping Docker's managers");
        // 2. Leave this manager as the only one, so that its log has every change.
        let manager = connect_locally(&self.context, &own, tls).await?;
        for other in &others {
            manager.remove(other).await?;
        }
        // 3. Pause it, and store a copy of its files.
        let pause = manager.pause(term).await?;
        let (copy, stock) = self.copy_paused(files, &pause).await?;
        if stock.members.len() > 1 && !progress.replaces_leader {
            return Err(MANAGERS_CHANGED.into());
        }
        let log = stock.log;
        let state = block_in_place(|| self.initial_state(stock, progress))?;
        progress.replace_copy(&self.context, copy, Step::Stopping)?;
        // 4. Remove it. This is the point of no return.
        files.block_new_swarm()?;
        pause.remove_manager(log).await?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while files.has_log()? {
            if Instant::now() > deadline {
                return Err("Docker's manager on this host didn't stop".into());
            }
            sleep(STOP_POLL_INTERVAL).await;
        }
        Ok(state)
    }

    /// Makes this host's Docker log the swarm's final state, after the host that would have started
    /// the Raft group was lost. [`Run::complete`] then continues from that state.
    pub(super) async fn replace_leader(&self, progress: &mut Progress) -> Result<(), AnyError> {
        let (files, now) = (
            StockFiles::new(&progress.engine_dir),
            self.context.clock.now(),
        );
        let keys = self.open_keys()?;
        progress.replaces_leader = true;
        let stopped = async {
            if files.has_log()? {
                let trust = keys.trust(now)?;
                let credentials = Some(keys.credentials(&trust, now)?);
                let tls = LiveTls::new(Arc::new(trust), credentials, self.context.clock.clone());
                return self.stop_managers(&files, &tls, progress).await.map(drop);
            }
            block_in_place(|| {
                let last_log = LastLog::new(&files);
                let log = last_log.path().ok_or("Docker's log is missing")?;
                let copy = PendingCopy::new(&self.context.storage, log)?;
                self.initial_state(stock::read(copy.path(), keys.unlock_key())?, progress)?;
                files.block_new_swarm()?;
                Ok(progress.replace_copy(&self.context, copy, Step::Stopping)?)
            })
        };
        let stopped: Result<(), AnyError> = stopped.await;
        progress.replaces_leader = progress.step() == Step::Stopping;
        stopped.map_err(|error| {
            let cause = chain_text(&*error);
            format!(
                "this host can't continue the takeover: {cause}. If this persists, run `waxseal \
                 takeover cancel --force`, which lists the copies that you can import"
            )
            .into()
        })
    }

    async fn copy_paused(
        &self,
        files: &StockFiles,
        pause: &Pause,
    ) -> Result<(PendingCopy, StockState), AnyError> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        let copy = || -> Result<_, AnyError> {
            let copy = PendingCopy::new(&self.context.storage, files.path())?;
            let stock = stock::read(copy.path(), self.activity.key().as_ref())?;
            Ok((copy, stock))
        };
        loop {
            sleep(STOP_POLL_INTERVAL).await;
            let error = match block_in_place(copy) {
                Ok((_, stock)) if stock.log.term < pause.term => "Docker didn't pause".into(),
                Ok((_, stock)) if stock.log.term > pause.term => {
                    return Err(MANAGERS_CHANGED.into());
                }
                Ok(copied) => return Ok(copied),
                // The manager may still be finishing a snapshot.
                Err(error) => error,
            };
            if Instant::now() > deadline {
                return Err(error);
            }
        }
    }

    async fn start(
        &self,
        beginning: &mut Beginning,
        progress: &mut Progress,
    ) -> Result<Member, AnyError> {
        let (context, now) = (&self.context, self.context.clock.now());
        let mut keys = self.open_keys()?;
        let trust = keys.trust(now)?;
        let credentials = keys.credentials(&trust, now)?;
        let is_member = context.storage.node_file()?.phase() == Phase::Member;
        let state = match beginning {
            Beginning::Join(manager) => {
                // An earlier attempt may have received part of a lost manager's log.
                let starts_over = !context.has_vote_request();
                if starts_over && context.storage.raft_dir().exists() {
                    let storage = &context.storage;
                    storage.change_node_file(|file| file.log_void = true)?;
                }
                if starts_over {
                    keys.forget_history()?;
                }
                let storage = &context.storage;
                storage.change_node_file(|file| file.managers = vec![manager.clone()])?;
                None
            }
            Beginning::Resume => None,
            Beginning::Lead(_) if is_member => None,
            Beginning::Lead(state) => match state.take() {
                Some(state) => Some(state),
                None => {
                    // An earlier attempt may have written part of a log with the current keys.
                    keys.renew_raft_keys(new_raft_keys()?)?;
                    context.storage.clear_raft_dir()?;
                    keys.forget_history()?;
                    let copy = progress
                        .copy_path(&context.storage)
                        .ok_or("the copy is missing")?;
                    let key = keys.unlock_key().map(UnlockKey::duplicate);
                    let read = || self.initial_state(stock::read(&copy, key.as_ref())?, progress);
                    Some(Box::new(block_in_place(read)?))
                }
            },
        };
        let node_runtime = NodeRuntime::new(context, keys, trust, credentials)?;
        if let Some(state) = state {
            let storage = &context.storage;
            storage
                .change_node_file(|file| (file.managers, file.log_void) = (Vec::new(), false))?;
            node_runtime.start_first(Start::Restore(state)).await?;
        }
        let started = async {
            progress.save(&context.storage, Step::Taken)?;
            Ok::<_, AnyError>(Member::start(Arc::clone(&node_runtime)).await?)
        };
        let member = started.await;
        if member.is_err() {
            node_runtime.stop_manager().await;
        }
        member
    }
}

fn add_addresses(known: &mut Vec<ManagerAddress>, peers: &[Peer]) {
    for peer in peers {
        let manager = ManagerAddress {
            node_id: peer.node_id.clone(),
            addr: peer.addr.clone(),
            weight: 1,
        };
        known.extend((!known.contains(&manager)).then_some(manager));
    }
}

/// Returns true if Docker has made this host's engine a worker while the takeover was waiting.
pub(super) fn was_demoted(storage: &NodeStorage, files: &StockFiles) -> bool {
    let (Ok(identity), Ok(file)) = (files.identity(), storage.node_file()) else {
        return false;
    };
    file.phase() != Phase::Member
        && (identity.role, identity.cluster_id) == (Role::Worker, file.cluster_id)
}

/// Connects to this host's stock manager. If its engine restarted behind the gate, it listens only
/// on the host's main address, whatever its files say.
async fn connect_locally(
    context: &DaemonContext,
    own: &RaftMember,
    tls: &Arc<LiveTls>,
) -> Result<StockManager, AnyError> {
    let file = &context.storage.node_file()?;
    let listen: SocketAddr = file.listen_addr.parse()?;
    let connect = |ip| StockManager::connect(own.clone(), SocketAddr::new(ip, listen.port()), tls);
    if !listen.ip().is_unspecified() {
        return connect(listen.ip()).await;
    }
    let engine = context.addresses(file, &context.host(&[])?).engine();
    match (connect(Ipv4Addr::LOCALHOST.into()).await, engine) {
        (Err(_), Some(engine)) => connect(engine.listen).await,
        (connected, _) => connected,
    }
}
