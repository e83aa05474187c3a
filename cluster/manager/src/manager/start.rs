//! Starts a manager: its port, log, services, and loops, and then its Raft membership.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use waxseal_autolock::scrub::scrub_registers;
use waxseal_cluster::{
    PayloadCipher, State,
    objects::{
        Bootstrap, Cluster, Node, NodeObservation, NodeRole, ObserveNodes, UpdateCluster,
        command::Op, recovery::Cause,
    },
};
use waxseal_raft::{Environment, Identity, Leader, RaftNode, StateMachine, offline};
use waxseal_raft_store::{Disk, StoreError, StoreOptions};
use waxseal_wire::{LeaderRoute, listen};

use crate::{
    audit::{self, AUDIT_DIR},
    clock::LeaderClock,
    config::{ManagerConfig, NewCluster, Start},
    context::{Core, component},
    disconnect::{self, Disconnector},
    engines::{gossip::introduce_engines, ports::check_engine_ports},
    error::StartError,
    forward::connection::LeaderConnection,
    health::{Checks, latent},
    leader::{LeaderSlot, LeaderTasks, rotation::extend_history},
    leader_client::LeaderClient,
    manager::Manager,
    membership::demotion::cancel_own_demotion,
    page_cipher::PageCipher,
    recovery,
    replica::{
        Replica,
        dialer::ManagerDialer,
        proposer::Proposer,
        state_machine::{ClusterMachine, snapshot_writer},
        trust::Trust,
    },
    server::{member_connections, serve},
    sources, upgrade,
};

/// Interval at which a starting leader polls for its services to come up. There is no notification
/// for this, and it takes about a millisecond.
const SERVICES_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Timeout for creating a new cluster's first networks, which takes one log write.
const NETWORKS_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the only voter to elect itself and apply its log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the start waits for a recovery to be recorded. The attempts continue afterward.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);

impl Manager {
    /// Starts a manager whose directory is on `disk`. The leader's services start once every
    /// acknowledged command is applied.
    ///
    /// # Errors
    /// Returns [`StartError`] and leaves nothing running.
    pub fn start_on(
        disk: Arc<dyn Disk>,
        config: ManagerConfig,
        start: Start,
    ) -> BoxFuture<'static, Result<Manager, StartError>> {
        Box::pin(async move {
            // 1. Bind the port first, since nothing else is useful without it.
            let listener = listen(config.listen).map_err(|source| StartError::Listen {
                address: config.listen,
                source,
            })?;
            // 2. Open the log, load the latest snapshot, and start Raft.
            let (start, restored) = match start {
                Start::Restore(state) => (Start::Resume, Some(state)),
                start => (start, None),
            };
            let forced = matches!(start, Start::ForceNew) || restored.is_some();
            let (replica, state) = open_replica(disk, &config, forced, restored).await?;
            // 3. Start the services and loops.
            match Manager::assemble(&config, replica.clone(), state, listener, start).await {
                Ok(manager) => Ok(manager),
                Err(error) => {
                    replica.stop().await;
                    Err(error)
                }
            }
        })
    }

    async fn assemble(
        config: &ManagerConfig,
        replica: Replica,
        state: Arc<RwLock<State>>,
        listener: TcpListener,
        start: Start,
    ) -> Result<Manager, StartError> {
        let tasks = TaskTracker::new();
        let (stopped, ended) = (CancellationToken::new(), CancellationToken::new());
        let stop = [stopped.clone().drop_guard(), ended.clone().drop_guard()];
        let (proposer, proposing) = Proposer::new(
            replica.node.clone(),
            tasks.clone(),
            Arc::clone(&replica.status.timings),
        );
        tasks.spawn(ended.clone().run_until_cancelled_owned(proposing));
        let (route_sender, route) = watch::channel(LeaderRoute::Unknown);
        let time = Arc::new(LeaderClock::new(
            Arc::clone(&config.clock),
            replica.clocks.clone(),
            Arc::clone(&state),
        ));
        let leader_client = LeaderClient::new(
            proposer,
            Arc::clone(&state),
            route.clone(),
            &replica,
            Arc::clone(&time),
        );
        let core = Arc::new(Core {
            node_id: config.owner.node_id.clone(),
            cluster_id: config.owner.cluster_id.clone(),
            advertise_addr: config.advertise_addr.clone(),
            private_addr: config.private_addr,
            feature_level: config.feature_level(),
            state,
            leader_client: Arc::new(leader_client),
            clock: Arc::clone(&config.clock),
            tls: Arc::downgrade(&config.tls),
            timings: Arc::clone(&replica.status.timings),
            unknown_nodes: Default::default(),
        });
        let connection = LeaderConnection {
            peers: replica.peers.clone(),
            core: Arc::clone(&core),
            tls: Arc::clone(&config.tls),
            leader: replica.leader(),
            route: route_sender,
            stopped: stopped.clone(),
        };
        tasks.spawn(connection.follow());
        let leader_tasks = LeaderTasks {
            images: Arc::clone(&config.images),
            stores: Arc::new(sources::Stores::new(config.programs.clone())),
            core: Arc::clone(&core),
            replica: replica.clone(),
            connections: member_connections(&core, Arc::clone(&replica.trust)),
            changes: config.changes.clone(),
            tls: Arc::clone(&config.tls),
            certificate_expiry: config.danger_certificate_expiry,
            slot: LeaderSlot::default(),
            pending_recoveries: TaskTracker::new(),
            stopped: stopped.clone(),
            trouble: watch::Sender::default(),
        };
        // 1. Start the common tasks. The manager is a follower until confirmed as leader.
        let checks = Checks::default();
        spawn_common_tasks(&leader_tasks, &checks, time, &tasks, &ended);
        // 2. With `ForceNew`, record that the previous managers are no longer members before they
        //    can connect, since they still consider this manager part of their cluster.
        if matches!(start, Start::ForceNew) {
            catch_up(&core, &replica).await?;
            replica.status.go_live();
            mark_former_managers(&core).await?;
            cancel_own_demotion(&core).await?;
            raise_incarnation(&core, &replica).await?;
        }
        // 3. Load the members that split off from the cluster, before contacting the others.
        replica.load_parted(&core);
        // 4. Start the server. Other managers must be able to reach this one before it can join.
        let listening = serve(config, &leader_tasks, route, &tasks, listener)?;
        let manager = Manager {
            slot: leader_tasks.slot.clone(),
            stores: Arc::clone(&leader_tasks.stores),
            core,
            checks,
            pending_recoveries: leader_tasks.pending_recoveries.clone(),
            unlock_test: config.unlock_test.clone(),
            raft: replica,
            tls: Arc::clone(&config.tls),
            listening: Mutex::new(listening),
            tasks,
            stopped,
            ended,
            _stop: stop,
        };
        // 5. Enter the cluster and start the leader's tasks.
        manager.enter_cluster(start, leader_tasks).await?;
        tracing::info!(node = %manager.core.node_id, address = %config.listen, "manager is serving");
        Ok(manager)
    }

    /// Joins, creates, or resumes the cluster. A leader never serves nodes until every acknowledged
    /// command is applied, because an empty assignment set would stop every task on every node.
    async fn enter_cluster(
        &self,
        start: Start,
        leader_tasks: LeaderTasks,
    ) -> Result<(), StartError> {
        let replica = &self.raft;
        let is_bootstrap = matches!(start, Start::Bootstrap(_));
        if is_bootstrap {
            replica.create_group().await.map_err(refused)?;
        }
        // Also check the log when joining, since an earlier attempt may have acknowledged entries.
        if !replica.knows_acknowledged_log() {
            let (replica, recording) = (replica.clone(), self.record_recovery(Cause::Copy));
            let verifying = async move {
                if replica.verify_log(|| replica.newer_voters()).await {
                    recording.await;
                }
            };
            self.tasks
                .spawn(self.stopped.clone().run_until_cancelled_owned(verifying));
        }
        if let Start::Join(cluster) = &start {
            self.tasks.spawn(leader_tasks.run());
            return replica.join(cluster, &self.core).await;
        }
        if !is_bootstrap && !replica.is_alone() {
            if let Some(cause) = replica.unrecorded {
                self.tasks.spawn(self.record_recovery(cause));
            }
            self.tasks.spawn(leader_tasks.run());
            return Ok(());
        }
        if !matches!(start, Start::ForceNew) {
            catch_up(&self.core, replica).await?;
            replica.status.go_live();
        }
        let recovery = self.recovery_cause(&start);
        if recovery.is_none() && matches!(start, Start::ForceNew) {
            replica.log.set_unrecorded(None).await?;
        }
        if let Start::Bootstrap(new) = start {
            let NewCluster { cluster, node } = *new;
            let bootstrap = Bootstrap {
                cluster: Some(cluster),
                node: Some(node),
            };
            self.core
                .propose(component("bootstrap"), Op::Bootstrap(Box::new(bootstrap)))
                .await
                .map_err(StartError::Bootstrap)?;
        }
        if let Some(cause) = recovery {
            let recording = self.tasks.spawn(self.record_recovery(cause));
            let _ = tokio::time::timeout(RECOVERY_TIMEOUT, recording).await;
        }
        // Start the audit log before any client can make a change. If one of these steps fails, the
        // leader's loops retry it and report the error.
        let _ = audit::start_if_due(&self.core).await;
        let _ = sources::create_keys_if_due(&self.core).await;
        let _ = extend_history(&self.core).await;
        let mut trouble = leader_tasks.trouble.subscribe();
        let mut leader = replica.leader();
        self.tasks.spawn(leader_tasks.run());
        // `start_on` returns once the leader's services are up.
        while self.slot.leading().is_none() {
            if let Some(error) = trouble.borrow_and_update().clone() {
                return Err(StartError::Issuer(error));
            }
            tokio::select! {
                _ = trouble.changed() => {}
                _ = leader.changed() => {}
                () = tokio::time::sleep(SERVICES_POLL_INTERVAL) => {}
            }
        }
        if is_bootstrap {
            self.wait_for_networks().await;
        }
        Ok(())
    }

    /// Returns why the only manager's state may lack changes that were acknowledged.
    fn recovery_cause(&self, start: &Start) -> Option<Cause> {
        let is_copy = self.raft.me.is_copy;
        let is_other = |it: &Node| it.role() == NodeRole::Manager && it.id != self.core.node_id;
        let had_others = || self.core.read(|state| state.nodes().any(|it| is_other(it)));
        match start {
            Start::ForceNew if is_copy || had_others() => Some(Cause::ForceNewCluster),
            Start::Resume if is_copy => Some(Cause::Copy),
            _ => self.raft.unrecorded,
        }
    }

    fn record_recovery(&self, cause: Cause) -> impl Future<Output = Option<()>> + use<> {
        let recording = recovery::record(Arc::clone(&self.core), self.raft.log.clone(), cause);
        let recording = self.pending_recoveries.track_future(recording);
        self.stopped.clone().run_until_cancelled_owned(recording)
    }

    /// Waits for a new cluster's ingress network, because a stack that publishes ports may be
    /// deployed right away. If this times out, only services that publish ports are rejected.
    async fn wait_for_networks(&self) {
        let is_due = |cluster: &Cluster| cluster.network_keys.is_none();
        let waiting = async {
            while self
                .core
                .read(|state| state.cluster().is_some_and(|cluster| is_due(cluster)))
            {
                tokio::time::sleep(SERVICES_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(NETWORKS_TIMEOUT, waiting)
            .await
            .is_err()
        {
            tracing::warn!("the cluster has no ingress network yet; the leader will retry");
        }
    }
}

/// Opens the log and starts Raft on it. A restored state becomes the log's first snapshot.
async fn open_replica(
    disk: Arc<dyn Disk>,
    config: &ManagerConfig,
    forced: bool,
    restored: Option<Box<State>>,
) -> Result<(Replica, Arc<RwLock<State>>), StartError> {
    let cipher: Arc<dyn PayloadCipher> = Arc::new(PageCipher::new()?);
    let options = StoreOptions {
        disk: Arc::clone(&disk),
        recover: config.recover_log,
        ..StoreOptions::new(&config.dir, config.owner.clone(), config.deks.clone())
    };
    let is_force_new = forced && restored.is_none();
    let (changes, level) = (config.changes.clone(), config.feature_level());
    let (owner, addr) = (config.owner.clone(), config.advertise_addr.clone());
    let audit_dir = config.dir.join(AUDIT_DIR);
    let opening = move || {
        let opened = waxseal_raft_store::open(options)?;
        let me = Identity::new(&owner, &addr, opened.recovery.doubted);
        if let Some(state) = restored {
            offline::write_first_snapshot(&me, &opened.snapshots, &snapshot_writer(&state))?;
        }
        let mut cluster = ClusterMachine::open(&opened.snapshots, cipher, changes, level)?;
        let audit = cluster.open_audit(disk, audit_dir)?;
        Ok::<_, StartError>((me, opened, cluster, audit))
    };
    // An idle thread's registers keep the last data that it read, which may be a key.
    let opening = move || {
        let opened = opening();
        scrub_registers();
        opened
    };
    let (me, opened, cluster, audit) = tokio::task::spawn_blocking(opening)
        .await
        .map_err(|_| StoreError::Stopped)??;
    let unrecorded = opened.recovery.unrecorded;
    let unrecorded = unrecorded.map(|cause| Cause::try_from(cause).unwrap_or(Cause::Copy));
    if let Some(index) = opened.recovery.cut_after {
        tracing::warn!(
            index,
            "the Raft log was opened up to its last intact entry; later entries are lost from \
             this directory"
        );
    }
    let (state, status) = (Arc::clone(&cluster.state), Arc::clone(&cluster.status));
    let leader = watch::Sender::<Leader>::default();
    let trust = Trust::new(
        config.owner.cluster_id.clone(),
        Arc::clone(&state),
        Arc::clone(&config.tls),
        leader.subscribe(),
    );
    let clock = Arc::clone(&config.clock);
    let environment = Environment {
        dialer: Box::new(ManagerDialer {
            tls: Arc::clone(&config.tls),
            state: Arc::clone(&state),
            trust: Arc::clone(&trust),
        }),
        now: Box::new(move || clock.now()),
        leader,
    };
    let (log, monitor) = (opened.log, cluster.monitor.clone());
    let machine = StateMachine::new(Box::new(cluster), log.clone(), opened.snapshots, monitor);
    let starting = async {
        // Save this before the membership changes. It is cleared if there were no other managers.
        if is_force_new && unrecorded.is_none() {
            let cause = if me.is_copy {
                Cause::Copy
            } else {
                Cause::ForceNewCluster
            };
            log.set_unrecorded(Some(cause.into())).await?;
        }
        if forced && !offline::force_single_member(&me, &machine).await? {
            return Err(StartError::NothingToForce);
        }
        let node = RaftNode::start(me, environment, machine).await?;
        if node.me.is_copy
            && let Err(error) = node.mark_incomplete().await
        {
            node.stop().await;
            return Err(error.into());
        }
        Ok(node)
    };
    let started = starting.await;
    if started.is_err() {
        // Release the directory. Ignore a failure to close, since `started` has the cause.
        let _ = log.close().await;
    }
    let replica = Replica {
        node: started?,
        audit,
        trust,
        status,
        unrecorded,
    };
    Ok((replica, state))
}

/// Waits until the only voter is the leader, has applied its log, and accepts changes.
async fn catch_up(core: &Core, replica: &Replica) -> Result<(), StartError> {
    if replica.members().is_empty() {
        return Err(refused("the log has no membership"));
    }
    let within = CATCH_UP_TIMEOUT;
    let led = tokio::time::timeout(within, replica.wait_until_leader()).await;
    led.or(Err(StartError::NotCaughtUp { within }))??;
    upgrade::raise_level_if_due(core, replica).await;
    Ok(())
}

fn refused(reason: impl Into<String>) -> StartError {
    StartError::Raft {
        reason: reason.into(),
    }
}

/// Marks the previous managers as non-members, so they must leave and join again.
async fn mark_former_managers(core: &Core) -> Result<(), StartError> {
    let nodes: Vec<_> = core.read(|state| {
        let others = state.nodes().filter(|node| node.id != core.node_id);
        let former = others.filter(|node| node.manager_status.is_some());
        let observe = |node: &Arc<Node>| NodeObservation {
            node_id: node.id.clone(),
            not_a_member: true,
            parted: true,
            ..NodeObservation::default()
        };
        former.map(observe).collect()
    });
    if nodes.is_empty() {
        return Ok(());
    }
    let op = Op::ObserveNodes(ObserveNodes { nodes });
    core.propose(component("force-new-cluster"), op)
        .await
        .map(drop)
        .map_err(StartError::Bootstrap)
}

/// Increments the cluster's incarnation to separate it from the cluster that its previous managers
/// may keep running.
async fn raise_incarnation(core: &Core, replica: &Replica) -> Result<(), StartError> {
    let cluster = core.read(|state| state.cluster().cloned());
    let Some(cluster) = cluster else {
        return Err(refused("this manager's log does not contain a cluster"));
    };
    let incarnation = cluster.incarnation + 1;
    let update = UpdateCluster {
        cluster: Some(Cluster {
            incarnation,
            ..(*cluster).clone()
        }),
        expected_version: 0,
    };
    core.propose(
        component("force-new-cluster"),
        Op::UpdateCluster(Box::new(update)),
    )
    .await
    .map_err(StartError::Bootstrap)?;
    replica.me.learn_incarnation(incarnation);
    tracing::warn!(
        incarnation,
        "this manager is now the only manager in its swarm"
    );
    Ok(())
}

fn spawn_common_tasks(
    leader_tasks: &LeaderTasks,
    checks: &Checks,
    time: Arc<LeaderClock>,
    tasks: &TaskTracker,
    ended: &CancellationToken,
) {
    let LeaderTasks {
        core,
        replica,
        connections,
        changes,
        stopped,
        ..
    } = leader_tasks;
    let disconnector = Disconnector {
        core: Arc::clone(core),
        replica: replica.clone(),
        connections: connections.clone(),
        stopped: stopped.clone(),
    };
    disconnector.load();
    tasks.spawn(disconnector.clone().follow(changes.subscribe()));
    tasks.spawn(disconnect::announce(disconnector, changes.clone()));
    let node = || replica.node.clone();
    let state = Arc::clone(&core.state);
    let settings = move || state.read().cluster()?.spec.as_ref()?.raft;
    tasks.spawn(node().keep_snapshots(settings, stopped.clone()));
    // The leader keeps its role until open calls have finished.
    tasks.spawn(node().track_leader(move || time.load_newest(), ended.clone()));
    tasks.spawn(node().run_elections(stopped.clone()));
    let (core, stopped) = (|| Arc::clone(core), || stopped.clone());
    tasks.spawn(
        replica
            .clone()
            .keep_healthy(core(), checks.clone(), stopped()),
    );
    let Checks {
        closed_ports,
        faults,
    } = checks.clone();
    tasks.spawn(latent::watch(core(), replica.clone(), faults, stopped()));
    tasks.spawn(replica.clone().keep_audit_log(core(), stopped()));
    tasks.spawn(replica.clone().keep_address(stopped()));
    tasks.spawn(replica.clone().keep_trust(stopped()));
    let raising = upgrade::raise_level_eventually(core(), replica.clone());
    tasks.spawn(stopped().run_until_cancelled_owned(raising));
    let dropping = Arc::clone(&leader_tasks.stores).drop_outdated_clients(core());
    tasks.spawn(stopped().run_until_cancelled_owned(dropping));
    tasks.spawn(introduce_engines(core(), changes.clone(), stopped()));
    tasks.spawn(check_engine_ports(core(), closed_ports, stopped()));
}
