//! An in-memory cluster that applies commands immediately. The fuzz targets include this file too.

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use time::OffsetDateTime;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use waxseal_async_impl::async_impl;
use waxseal_autolock::UnlockKey;
use waxseal_ca::{IssuerInfo, JoinToken, RootAuthority};
use waxseal_cluster::{
    Applied, ChangeRecord, FEATURE_LEVEL, NewCluster, PlainCipher, SignerProbe, State,
    feature_level_plugin, new_cluster, new_id,
    objects::{
        self, Actor, Bootstrap, Command, CreateNode, StartNetworks, UpdateCluster, actor::Who,
        command::Op,
    },
    plan::new_ingress,
    sources::{Fetch, RefreshOptions},
    timestamp,
};
use zeroize::Zeroizing;

use crate::cluster::{
    ClusterError, DaemonInfo, Fetched, InitRequest, JoinRequest, LeaveMode, LocalNode,
    LocalNodeState, LogLine, LogRequest, ManagerGroup, Membership, NodeControl, RestoreRequest,
    Restored, ShareProgress, StateReader, Store, Unlocked,
};

/// The time at which tests start: 2026-11-20T04:35:41Z.
const START: i64 = 1_795_149_341;
/// The daemon's error when the last manager tries to leave.
const LAST_MANAGER: &str = "You are attempting to leave the swarm on a node that is participating as a manager. Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message. ";

/// The daemon's error when a locked node tries to leave.
const LOCKED: &str = "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message.";

/// An in-memory, single-node cluster.
pub(crate) struct FakeCluster {
    inner: Mutex<Inner>,
    changes: broadcast::Sender<ChangeRecord>,
}

#[derive(Clone)]
struct Inner {
    local: LocalNode,
    state: State,
    ticks: i64,
    ids: u8,
    actors: Vec<Actor>,
    refuse: Option<fn() -> ClusterError>,
    /// True if the leader is lost right after the next commit.
    loses_leader: bool,
    /// True if this manager's own state doesn't show committed changes yet.
    is_lagging: bool,
    group: Option<ManagerGroup>,
    is_settled: bool,
    has_session: bool,
    contacts: Vec<String>,
    /// Whether the external CA signs requests, or `None` if no external CA is reachable.
    signer: Option<bool>,
    /// Feature level for the next cluster that is created.
    level: u32,
    log: Vec<LogLine>,
    /// The reason that no node can run native tasks.
    native_fault: Option<&'static str>,
}

impl FakeCluster {
    /// Creates a node that isn't part of a swarm.
    pub(crate) fn inactive() -> Arc<FakeCluster> {
        Arc::new(FakeCluster {
            inner: Mutex::new(Inner {
                local: LocalNode {
                    state: LocalNodeState::Inactive,
                    node_id: String::new(),
                    node_addr: String::new(),
                    control_available: false,
                    entering: false,
                    error: String::new(),
                    engine: None,
                    unlock_methods: Vec::new(),
                    remote_managers: Vec::new(),
                    problems: Vec::new(),
                },
                state: State::new(Arc::new(PlainCipher)),
                ticks: 0,
                ids: 0,
                actors: Vec::new(),
                refuse: None,
                loses_leader: false,
                is_lagging: false,
                group: None,
                is_settled: true,
                has_session: true,
                contacts: Vec::new(),
                signer: None,
                level: FEATURE_LEVEL,
                log: Vec::new(),
                native_fault: None,
            }),
            changes: broadcast::Sender::new(1024),
        })
    }

    /// Creates the manager of a single-node cluster.
    pub(crate) async fn manager() -> Arc<FakeCluster> {
        let cluster = FakeCluster::inactive();
        cluster.init(plain_init()).await.unwrap();
        cluster
    }

    /// Like [`FakeCluster::manager`], but at an older feature level.
    pub(crate) async fn manager_of_level(level: u32) -> Arc<FakeCluster> {
        let cluster = FakeCluster::inactive();
        cluster.lock().level = level;
        cluster.init(plain_init()).await.unwrap();
        cluster
    }

    /// Makes an external CA reachable, and sets whether it signs requests.
    pub(crate) fn set_signer(&self, signs: bool) {
        self.lock().signer = Some(signs);
    }

    /// Changes the local node's state.
    pub(crate) fn set_local(&self, change: impl FnOnce(&mut LocalNode)) {
        change(&mut self.lock().local);
    }

    /// Makes all reads and writes fail.
    pub(crate) fn refuse(&self, why: fn() -> ClusterError) {
        self.lock().refuse = Some(why);
    }

    /// Loses the leader right after the next commit.
    pub(crate) fn lose_leader_after_commit(&self) {
        self.lock().loses_leader = true;
    }

    /// Makes this manager's own state lag behind the commits.
    pub(crate) fn lag(&self) {
        self.lock().is_lagging = true;
    }

    /// Makes reads and writes succeed again.
    pub(crate) fn accept(&self) {
        self.lock().refuse = None;
    }

    /// Advances the clock by one second per tick.
    pub(crate) fn advance(&self, ticks: i64) {
        self.lock().ticks += ticks;
    }

    /// Broadcasts changes as if another client had made them.
    pub(crate) fn announce(&self, record: ChangeRecord) {
        // There may be no subscribers.
        let _ = self.changes.send(record);
    }

    /// Sets the log output of tasks.
    pub(crate) fn set_log(&self, lines: Vec<LogLine>) {
        self.lock().log = lines;
    }

    /// Makes every node reject native tasks with this reason.
    pub(crate) fn refuse_native(&self, why: &'static str) {
        self.lock().native_fault = Some(why);
    }

    /// Changes the state directly, bypassing the API.
    pub(crate) fn edit(&self, edit: impl FnOnce(&mut objects::StateSnapshot)) {
        let mut inner = self.lock();
        let mut snapshot = inner.state.snapshot();
        edit(&mut snapshot);
        inner.state = State::restore(snapshot, Arc::new(PlainCipher)).unwrap();
    }

    /// Returns a function that undoes all later changes.
    #[allow(dead_code, reason = "only the fuzz targets use it")]
    pub(crate) fn checkpoint(self: &Arc<Self>) -> Box<dyn Fn()> {
        let (cluster, saved) = (Arc::clone(self), self.lock().clone());
        Box::new(move || *cluster.lock() = saved.clone())
    }

    /// Sets the node's view of the Raft group.
    pub(crate) fn set_group(&self, group: ManagerGroup) {
        self.lock().group = Some(group);
    }

    /// Sets whether the daemon has determined its node's previous state.
    pub(crate) fn set_settled(&self, is_settled: bool) {
        self.lock().is_settled = is_settled;
    }

    /// Sets whether the node has a session with a manager.
    pub(crate) fn set_session(&self, has_session: bool) {
        self.lock().has_session = has_session;
    }

    /// Returns the addresses passed to `contact_manager`.
    pub(crate) fn contacts(&self) -> Vec<String> {
        self.lock().contacts.clone()
    }

    /// Adds a worker that has reported its description, and returns its ID.
    pub(crate) fn add_worker(&self, hostname: &str, is_ours: bool) -> String {
        let id = self.next_id();
        let mut node = node(&id, hostname, objects::NodeRole::Worker);
        if is_ours && let Some(description) = &mut node.description {
            let engine = description.engine.get_or_insert_default();
            engine.plugins.extend(own_plugins());
        }
        self.apply(
            component(),
            Op::CreateNode(Box::new(CreateNode { node: Some(node) })),
        )
        .unwrap();
        id
    }

    /// Returns the actors of all commands so far.
    pub(crate) fn actors(&self) -> Vec<Actor> {
        self.lock().actors.clone()
    }

    /// Reads the state.
    pub(crate) fn look<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        look(&self.lock().state)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn next_id(&self) -> String {
        let mut inner = self.lock();
        inner.ids += 1;
        let mut random = [inner.ids; 17];
        random[0] = inner.ids.wrapping_mul(37);
        new_id(random)
    }

    fn apply(&self, actor: Actor, op: Op) -> Result<Applied, ClusterError> {
        let mut inner = self.lock();
        inner.ticks += 1;
        let time = inner.time();
        inner.actors.push(actor.clone());
        let command = inner.command(actor, op);
        let applied = inner.state.apply(command)?;
        if std::mem::take(&mut inner.loses_leader) {
            inner.refuse = Some(|| ClusterError::NoLeader);
        }
        // There may be no subscribers.
        let _ = self.changes.send(ChangeRecord {
            time,
            changes: applied.changes.clone(),
        });
        Ok(applied)
    }

    /// Creates the cluster's network keys and ingress network, as the leader does. Clusters at an
    /// older feature level get neither.
    fn start_networks(&self) {
        let keys = |from: u64| {
            let key = |lamport_time| objects::NetworkKey {
                key: vec![9; 16],
                lamport_time,
            };
            (from..from + 3).map(key).collect()
        };
        let op = StartNetworks {
            keys: Some(objects::NetworkKeys {
                gossip: keys(1),
                ipsec: keys(4),
                ..objects::NetworkKeys::default()
            }),
            ingress: Some(new_ingress(self.next_id())),
        };
        self.apply(component(), Op::StartNetworks(op)).unwrap();
        let mut inner = self.lock();
        // Hide this command, because tests check the times and actors of their own commands.
        inner.ticks -= 1;
        inner.actors.pop();
    }

    fn check_manager(&self) -> Result<(), ClusterError> {
        let inner = self.lock();
        if let Some(why) = inner.refuse {
            return Err(why());
        }
        match inner.local.state {
            LocalNodeState::Inactive | LocalNodeState::Error => Err(ClusterError::NotInSwarm),
            LocalNodeState::Pending => Err(ClusterError::NotManager),
            LocalNodeState::Locked => Err(ClusterError::Locked),
            LocalNodeState::Active if inner.local.control_available => Ok(()),
            LocalNodeState::Active => Err(ClusterError::NotManager),
        }
    }
}

impl Inner {
    fn command(&self, actor: Actor, op: Op) -> Command {
        let mut command = Command::new(actor, timestamp(self.time()), op);
        let Ok(()) = command.add_random_bytes(|bytes| {
            bytes.fill(self.ticks as u8);
            Ok::<_, !>(())
        });
        command
    }

    /// Returns the current time, which advances with each command.
    fn time(&self) -> OffsetDateTime {
        OffsetDateTime::from_unix_timestamp(START + self.ticks).unwrap()
            + time::Duration::nanoseconds(143_203_612)
    }
}

/// Returns true if `key` is the cluster's unlock key.
fn is_unlock_key(state: &State, key: &str) -> bool {
    let record = state
        .cluster()
        .and_then(|cluster| cluster.unlock_key.as_ref());
    record
        .and_then(|record| UnlockKey::from_slice(&record.key).ok())
        .is_some_and(|of_the_cluster| *of_the_cluster.to_text() == *key)
}

fn component() -> Actor {
    Actor {
        who: Some(Who::Component("test".to_owned())),
        client: None,
    }
}

/// Returns the request that the CLI sends for `swarm init`.
pub(crate) fn plain_init() -> InitRequest {
    InitRequest {
        listen_addr: "0.0.0.0:2377".to_owned(),
        advertise_addr: "10.77.0.1".to_owned(),
        data_path_addr: String::new(),
        force_new_cluster: false,
        spec: waxseal_cluster::default_cluster_spec(),
        auto_lock_managers: false,
        availability: objects::Availability::Active,
        default_addr_pool: Vec::new(),
        subnet_size: 24,
        data_path_port: 4789,
    }
}

/// Returns the plugins that a Waxseal node reports.
pub(super) fn own_plugins() -> Vec<objects::PluginDescription> {
    let level = feature_level_plugin(FEATURE_LEVEL);
    let plugins = ["host", &level].map(|name| objects::PluginDescription {
        r#type: "Waxseal".to_owned(),
        name: name.to_owned(),
    });
    plugins.to_vec()
}

pub(super) fn node(id: &str, hostname: &str, role: objects::NodeRole) -> objects::Node {
    let mut spec = objects::NodeSpec {
        annotations: Some(objects::Annotations::default()),
        ..objects::NodeSpec::default()
    };
    spec.set_desired_role(role);
    spec.set_membership(objects::Membership::Accepted);
    let mut status = objects::NodeStatus {
        addr: "10.77.0.1".to_owned(),
        ..objects::NodeStatus::default()
    };
    status.set_state(objects::NodeState::Ready);
    let mut node = objects::Node {
        id: id.to_owned(),
        spec: Some(spec),
        status: Some(status),
        description: Some(
            objects::NodeDescription {
                hostname: hostname.to_owned(),
                platform: Some(objects::Platform {
                    architecture: "x86_64".to_owned(),
                    os: "linux".to_owned(),
                }),
                resources: Some(objects::Resources {
                    nano_cpus: 2_000_000_000,
                    memory_bytes: 25_276_510_208,
                    ..objects::Resources::default()
                }),
                engine: Some(objects::EngineDescription {
                    engine_version: "20.10.24".to_owned(),
                    ..objects::EngineDescription::default()
                }),
                tls_info: Some(objects::NodeTlsInfo {
                    trust_root: b"PEM".to_vec(),
                    cert_issuer_subject: vec![1],
                    cert_issuer_public_key: vec![2],
                }),
                ..objects::NodeDescription::default()
            }
            .into(),
        ),
        ..objects::Node::default()
    };
    node.set_role(role);
    node
}

#[async_impl]
impl NodeControl for FakeCluster {
    fn daemon(&self) -> DaemonInfo {
        DaemonInfo {
            id: "OADW:RTU4".to_owned(),
            name: "vm".to_owned(),
            data_root: "/var/lib/waxseal".to_owned(),
            labels: Vec::new(),
            generic_resources: Vec::new(),
            debug: false,
            kernel_version: "6.1.0".to_owned(),
            operating_system: "Debian GNU/Linux 12 (bookworm)".to_owned(),
            architecture: "x86_64".to_owned(),
            cpus: 2,
            memory_bytes: 25_276_510_208,
            cgroup_version: 1,
            started_at: self.now(),
            user_api: None,
        }
    }

    fn local(&self) -> LocalNode {
        self.lock().local.clone()
    }

    fn membership(&self) -> Membership {
        let local = self.local();
        Membership {
            state: local.state,
            control_available: local.control_available,
        }
    }

    fn now(&self) -> OffsetDateTime {
        self.lock().time()
    }

    fn certificate_expiry(&self) -> Option<OffsetDateTime> {
        None
    }

    fn certificate_renewal(&self) -> Option<OffsetDateTime> {
        None
    }

    fn is_settled(&self) -> bool {
        self.lock().is_settled
    }

    fn settled(&self) -> Option<CancellationToken> {
        None
    }

    fn has_session(&self) -> bool {
        self.lock().has_session
    }

    fn managers(&self) -> Option<ManagerGroup> {
        let inner = self.lock();
        let group = inner.group.clone();
        group.filter(|_| inner.local.control_available)
    }

    async fn contact_manager(&self, addr: String) -> Result<(), ClusterError> {
        self.check_manager()?;
        self.lock().contacts.push(addr);
        Ok(())
    }

    async fn rejoin(&self, _: String, _: waxseal_ca::JoinToken) -> Result<(), ClusterError> {
        Err(ClusterError::InvalidArgument(
            "only a worker can rejoin".to_owned(),
        ))
    }

    fn rejoin_progress(&self) -> waxseal_api_types::nodes::RejoinProgress {
        Default::default()
    }

    async fn probe_signer(&self, _: Vec<String>, _: Vec<u8>) -> Result<SignerProbe, ClusterError> {
        Ok(match self.lock().signer {
            Some(_) => SignerProbe::Reachable,
            None => SignerProbe::Unreachable("connection refused".to_owned()),
        })
    }

    async fn cross_sign(
        &self,
        _: Vec<String>,
        _: Vec<u8>,
        request: String,
        _: &IssuerInfo,
    ) -> Result<String, ClusterError> {
        match self.lock().signer {
            Some(true) => Ok(format!("cross-signed: {} bytes", request.len())),
            _ => Err(ClusterError::Internal("the CA is on strike".to_owned())),
        }
    }

    fn check_native(&self, _: &objects::ContainerSpec) -> Result<(), String> {
        match self.lock().native_fault {
            Some(why) => Err(why.to_owned()),
            None => Ok(()),
        }
    }

    async fn init(&self, request: InitRequest) -> Result<String, ClusterError> {
        if request.force_new_cluster && self.look(|state| state.cluster().is_some()) {
            return Ok(self.local().node_id);
        }
        if !request.data_path_addr.is_empty() {
            let text = "--data-path-addr (DataPathAddr) needs a Docker Engine";
            return Err(ClusterError::NotImplemented(text.to_owned()));
        }
        let root = RootAuthority::generate(self.now())
            .map_err(|error| ClusterError::Internal(error.to_string()))?;
        let digest = root.trust().digest();
        let token = |fill: u8| {
            JoinToken::generate(digest, &[fill; 16])
                .expose_text()
                .to_owned()
        };
        let unlock_key = request.auto_lock_managers.then(|| vec![7; 32]);
        let ca = request.spec.ca_config.as_ref();
        let forced = ca.map_or(0, |ca| ca.force_rotate);
        let mut cluster = new_cluster(NewCluster {
            id: self.next_id(),
            root_ca: objects::RootCa {
                ca_key: root.key_pem().as_bytes().to_vec(),
                ca_cert: root.cert_pem().as_bytes().to_vec(),
                ca_cert_hash: String::new(),
                join_tokens: Some(objects::JoinTokens {
                    worker: token(1),
                    manager: token(2),
                }),
                last_forced_rotation: forced,
                ..objects::RootCa::default()
            },
            spec: request.spec,
            unlock_key,
        });
        cluster.feature_level = self.lock().level;
        cluster.default_addr_pool = request.default_addr_pool;
        cluster.subnet_size = request.subnet_size;
        cluster.data_path_port = request.data_path_port;
        let node_id = self.next_id();
        let mut first = node(&node_id, "vm", objects::NodeRole::Manager);
        let mut manager = objects::ManagerStatus {
            raft_id: 1,
            addr: "10.77.0.1:2377".to_owned(),
            leader: true,
            ..objects::ManagerStatus::default()
        };
        manager.set_reachability(objects::Reachability::Reachable);
        first.manager_status = Some(manager);
        if let Some(spec) = &mut first.spec {
            spec.set_availability(request.availability);
        }
        self.apply(
            component(),
            Op::Bootstrap(Box::new(Bootstrap {
                cluster: Some(cluster),
                node: Some(first),
            })),
        )?;
        self.start_networks();
        self.set_local(|local| {
            local.state = LocalNodeState::Active;
            local.control_available = true;
            local.node_id.clone_from(&node_id);
            local.node_addr = "10.77.0.1".to_owned();
            local.remote_managers = vec![(node_id.clone(), "10.77.0.1:2377".to_owned())];
        });
        Ok(node_id)
    }

    async fn check_init(&self, _: InitRequest) -> Result<(), ClusterError> {
        Ok(())
    }

    async fn check_restore(&self, _: RestoreRequest) -> Result<(), ClusterError> {
        Ok(())
    }

    async fn check_leave(&self, _: LeaveMode) -> Result<(), ClusterError> {
        Ok(())
    }

    async fn restore(&self, _: RestoreRequest) -> Result<Restored, ClusterError> {
        Err(ClusterError::Internal("no daemon is available".to_owned()))
    }

    async fn join(&self, request: JoinRequest) -> Result<(), ClusterError> {
        Err(ClusterError::Unavailable(format!(
            "{} cannot be reached",
            request.remote_addrs.join(" ")
        )))
    }

    async fn leave(&self, mode: LeaveMode) -> Result<(), ClusterError> {
        let (local, force) = (self.local(), mode != LeaveMode::Plain);
        match local.state {
            LocalNodeState::Inactive => Err(ClusterError::NotInSwarm),
            LocalNodeState::Locked if !force => Err(ClusterError::LeaveRefused(LOCKED.to_owned())),
            _ if !force && local.control_available => {
                Err(ClusterError::LeaveRefused(LAST_MANAGER.to_owned()))
            }
            _ => {
                if local.control_available || local.state == LocalNodeState::Locked {
                    self.lock().state = State::new(Arc::new(PlainCipher));
                }
                self.set_local(|local| {
                    local.state = LocalNodeState::Inactive;
                    local.control_available = false;
                    local.node_addr.clear();
                });
                Ok(())
            }
        }
    }

    async fn unlock(&self, key: Zeroizing<String>) -> Result<(), ClusterError> {
        let local = self.local();
        match local.state {
            LocalNodeState::Inactive | LocalNodeState::Error => Err(ClusterError::NotInSwarm),
            LocalNodeState::Pending => Err(ClusterError::NotManager),
            LocalNodeState::Active if !local.control_available => Err(ClusterError::NotManager),
            LocalNodeState::Active => Err(ClusterError::NotLocked),
            LocalNodeState::Locked if self.look(|state| is_unlock_key(state, &key)) => {
                self.set_local(|local| {
                    local.state = LocalNodeState::Active;
                    local.control_available = true;
                    local.error.clear();
                });
                Ok(())
            }
            LocalNodeState::Locked if key.starts_with("SWMKEY-1-") => {
                Err(ClusterError::WrongUnlockKey)
            }
            LocalNodeState::Locked => Err(ClusterError::MalformedUnlockKey),
        }
    }

    async fn unlock_with_share(&self, _: Zeroizing<String>) -> Result<ShareProgress, ClusterError> {
        Err(ClusterError::NotManager)
    }

    fn collected_shares(&self) -> Option<waxseal_autolock::unlock::shares::ShareProgress> {
        None
    }

    async fn wait_until_unlockable(&self, _: Option<String>) -> Result<(), ClusterError> {
        Ok(())
    }

    fn unlocks(&self) -> Vec<Unlocked> {
        Vec::new()
    }
}

#[async_impl]
impl Store for FakeCluster {
    async fn with_state(&self, read: StateReader<'_>) -> Result<(), ClusterError> {
        self.check_manager()?;
        self.look(read);
        Ok(())
    }

    fn with_applied_state(&self, version: u64, read: StateReader<'_>) -> bool {
        let inner = self.lock();
        if inner.is_lagging || inner.state.version() < version {
            return false;
        }
        read(&inner.state);
        true
    }

    fn local_cluster_object(&self) -> Option<Arc<objects::Cluster>> {
        self.check_manager().ok()?;
        self.look(|state| state.cluster().cloned())
    }

    async fn propose(&self, actor: Actor, op: Op) -> Result<Applied, ClusterError> {
        self.check_manager()?;
        self.apply(actor, op)
    }

    fn rehearse(&self, copy: &mut State, actor: Actor, op: Op) -> Result<Applied, ClusterError> {
        Ok(copy.apply(self.lock().command(actor, op))?)
    }

    async fn update_cluster(
        &self,
        actor: Actor,
        cluster: objects::Cluster,
        expected_version: u64,
    ) -> Result<Applied, ClusterError> {
        self.check_manager()?;
        let op = Op::UpdateCluster(Box::new(UpdateCluster {
            cluster: Some(cluster),
            expected_version,
        }));
        self.apply(actor, op)
    }

    fn check_vault(&self, _: &objects::VaultSource) -> Result<(), String> {
        Ok(())
    }

    /// Every store returns the reference as the value, except that `broken` fails.
    async fn fetch_secret(&self, fetch: &Fetch) -> Result<Fetched, ClusterError> {
        Ok(match fetch.reference.rsplit('/').next() {
            Some("broken") => Err(waxseal_sources::FetchError {
                cause: waxseal_sources::Cause::ProgramFailed,
                message: "the program failed".into(),
                detail: "its standard error".into(),
                is_unavailable: false,
            }),
            _ => Ok(zeroize::Zeroizing::new(fetch.reference.clone().into_bytes()).into()),
        })
    }

    async fn refresh_secrets(
        &self,
        _: Actor,
        _: Vec<String>,
        _: RefreshOptions,
    ) -> Result<Vec<objects::RefreshReport>, ClusterError> {
        Ok(Vec::new())
    }

    fn changes(&self) -> broadcast::Receiver<ChangeRecord> {
        self.changes.subscribe()
    }

    async fn logs(
        &self,
        _request: LogRequest,
    ) -> Result<BoxStream<'static, Result<LogLine, ClusterError>>, ClusterError> {
        let lines = self.lock().log.clone();
        Ok(stream::iter(lines.into_iter().map(Ok)).boxed())
    }
}
