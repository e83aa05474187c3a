//! An in-memory cluster for the targets that run the API server.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use time::{OffsetDateTime, macros::datetime};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use waxseal_api::{
    ClusterError, DaemonInfo, Fetched, ImageDescription, InitRequest, JoinRequest, LocalNode,
    LocalNodeState, LogLine, LogRequest, ManagerGroup, Membership, NodeControl, Registry,
    RegistryCredentials, RegistryError, RestoreRequest, Restored, ShareProgress, StateReader,
    Store, Takeover, Unlocked,
};
use waxseal_api_types::takeover::{
    CancelRequest, FinishRequest, Finished, Phase, RecoverRequest, RunRequest, TakeoverPlan,
    TakeoverStatus,
};
use waxseal_ca::{JoinToken, JoinTokens, RootAuthority, rotation::UnsignedRoot};
use waxseal_cluster::{
    Applied, ChangeRecord, FEATURE_LEVEL, NewCluster, PlainCipher, SignerProbe, State,
    access::LocalRegistries,
    default_cluster_spec, new_cluster,
    objects::{
        self, Actor, Annotations, Bootstrap, Command, CreateNode, Node, NodeRole, NodeSpec,
        RefreshReport, UpdateCluster, VaultSource, actor::Who, command::Op,
    },
    sources::{Fetch, RefreshOptions},
    timestamp,
};
use zeroize::Zeroizing;

pub(super) const NOW: OffsetDateTime = datetime!(2026-11-20 12:00 UTC);
const MANAGER: &str = "node00000000000000000000a";
pub(super) const WORKER: &str = "node00000000000000000000b";

/// A cluster with one manager and one worker.
pub(super) struct InMemory {
    state: Mutex<State>,
    /// The state that every input starts from.
    start: OnceLock<State>,
    changes: broadcast::Sender<ChangeRecord>,
}

impl InMemory {
    pub(super) fn new(root: &RootAuthority) -> InMemory {
        let cluster = InMemory {
            state: Mutex::new(State::new(Arc::new(PlainCipher))),
            start: OnceLock::new(),
            changes: broadcast::Sender::new(16),
        };
        let actor = Actor {
            who: Some(Who::Component("fuzz".to_owned())),
            client: None,
        };
        for op in beginning(root) {
            cluster.apply(actor.clone(), op).expect("the beginning");
        }
        cluster
    }

    /// Returns to the state that the cluster had when this was first called.
    pub(super) fn reset(&self) -> &State {
        let start = self.start.get_or_init(|| self.state().clone());
        *self.state() = start.clone();
        start
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn apply(&self, actor: Actor, op: Op) -> Result<Applied, ClusterError> {
        let command = Command::new(actor, timestamp(NOW), op);
        Ok(self.state().apply(command)?)
    }
}

fn beginning(root: &RootAuthority) -> [Op; 2] {
    let tokens = JoinTokens::generate(root.trust().digest(), &[1; 16], &[2; 16]);
    let text = |token: &JoinToken| token.expose_text().to_owned();
    let mut cluster = new_cluster(NewCluster {
        id: "cluster000000000000000001".to_owned(),
        root_ca: objects::RootCa {
            ca_key: root.key_pem().as_bytes().to_vec(),
            ca_cert: root.cert_pem().as_bytes().to_vec(),
            join_tokens: Some(objects::JoinTokens {
                worker: text(tokens.token(waxseal_ca::Role::Worker)),
                manager: text(tokens.token(waxseal_ca::Role::Manager)),
            }),
            ..objects::RootCa::default()
        },
        spec: default_cluster_spec(),
        unlock_key: None,
    });
    cluster.feature_level = FEATURE_LEVEL;
    let node = |id: &str, role: NodeRole| Node {
        id: id.to_owned(),
        role: role.into(),
        spec: Some(NodeSpec {
            desired_role: role.into(),
            annotations: Some(Annotations::default()),
            ..NodeSpec::default()
        }),
        ..Node::default()
    };
    [
        Op::Bootstrap(Box::new(Bootstrap {
            cluster: Some(cluster),
            node: Some(node(MANAGER, NodeRole::Manager)),
        })),
        Op::CreateNode(Box::new(CreateNode {
            node: Some(node(WORKER, NodeRole::Worker)),
        })),
    ]
}

#[async_trait]
impl NodeControl for InMemory {
    fn daemon(&self) -> DaemonInfo {
        DaemonInfo {
            id: "FUZZ".to_owned(),
            name: "host".to_owned(),
            data_root: "/var/lib/waxseal".to_owned(),
            labels: Vec::new(),
            generic_resources: Vec::new(),
            debug: false,
            kernel_version: "6.1.0".to_owned(),
            operating_system: "Debian GNU/Linux 12 (bookworm)".to_owned(),
            architecture: "x86_64".to_owned(),
            cpus: 2,
            memory_bytes: 1 << 30,
            cgroup_version: 2,
            started_at: NOW,
            user_api: None,
        }
    }

    fn local(&self) -> LocalNode {
        LocalNode {
            engine: None,
            unlock_methods: Vec::new(),
            state: LocalNodeState::Active,
            node_id: MANAGER.to_owned(),
            node_addr: "10.77.0.1".to_owned(),
            control_available: true,
            entering: false,
            is_rejected: false,
            error: String::new(),
            remote_managers: vec![(MANAGER.to_owned(), "10.77.0.1:2377".to_owned())],
            warnings: Vec::new(),
            situation: None,
        }
    }

    fn membership(&self) -> Membership {
        let local = self.local();
        Membership {
            state: local.state,
            control_available: local.control_available,
        }
    }

    fn now(&self) -> OffsetDateTime {
        NOW
    }

    fn certificate_expiry(&self) -> Option<OffsetDateTime> {
        None
    }

    fn certificate_renewal(&self) -> Option<OffsetDateTime> {
        None
    }

    fn is_settled(&self) -> bool {
        true
    }

    fn settled(&self) -> Option<CancellationToken> {
        None
    }

    fn has_session(&self) -> bool {
        true
    }

    fn managers(&self) -> Option<ManagerGroup> {
        None
    }

    async fn contact_manager(&self, _: String) -> Result<(), ClusterError> {
        Err(ClusterError::NotManager)
    }

    async fn rejoin(&self, _: String, _: JoinToken) -> Result<(), ClusterError> {
        Err(ClusterError::InvalidArgument(
            "only a worker can rejoin".to_owned(),
        ))
    }

    fn rejoin_progress(&self) -> waxseal_api_types::nodes::RejoinProgress {
        Default::default()
    }

    async fn probe_signer(&self, _: Vec<String>, _: Vec<u8>) -> Result<SignerProbe, ClusterError> {
        Err(ClusterError::NotManager)
    }

    async fn cross_sign(
        &self,
        _: Vec<String>,
        _: Vec<u8>,
        _: &UnsignedRoot,
    ) -> Result<String, ClusterError> {
        Err(ClusterError::NotManager)
    }

    fn check_native(&self, _: &objects::ContainerSpec) -> Result<(), String> {
        Ok(())
    }

    async fn init(&self, _: InitRequest) -> Result<String, ClusterError> {
        Err(ClusterError::AlreadyInSwarm)
    }

    async fn restore(&self, _: RestoreRequest) -> Result<Restored, ClusterError> {
        Err(ClusterError::Internal("no daemon is available".to_owned()))
    }

    async fn join(&self, _: JoinRequest) -> Result<(), ClusterError> {
        Err(ClusterError::AlreadyInSwarm)
    }

    async fn leave(&self, _: bool) -> Result<(), ClusterError> {
        Err(ClusterError::LeaveRefused("a manager".to_owned()))
    }

    async fn unlock(&self, _: Zeroizing<String>) -> Result<(), ClusterError> {
        Err(ClusterError::NotLocked)
    }

    async fn unlock_with_share(&self, _: Zeroizing<String>) -> Result<ShareProgress, ClusterError> {
        Err(ClusterError::NotManager)
    }

    fn collected_shares(&self) -> Option<waxseal_autolock::ShareProgress> {
        None
    }

    async fn wait_until_unlockable(&self, _: Option<String>) -> Result<(), ClusterError> {
        Ok(())
    }

    fn unlocks(&self) -> Vec<Unlocked> {
        Vec::new()
    }
}

#[async_trait]
impl Store for InMemory {
    async fn with_state(&self, read: StateReader<'_>) -> Result<(), ClusterError> {
        read(&self.state());
        Ok(())
    }

    fn with_applied_state(&self, _: u64, _: StateReader<'_>) -> bool {
        false
    }

    fn local_cluster_object(&self) -> Option<Arc<objects::Cluster>> {
        None
    }

    async fn propose(&self, actor: Actor, op: Op) -> Result<Applied, ClusterError> {
        self.apply(actor, op)
    }

    async fn update_cluster(
        &self,
        actor: Actor,
        cluster: objects::Cluster,
        expected_version: u64,
    ) -> Result<Applied, ClusterError> {
        let op = Op::UpdateCluster(Box::new(UpdateCluster {
            cluster: Some(cluster),
            expected_version,
        }));
        self.apply(actor, op)
    }

    fn check_vault(&self, _: &VaultSource) -> Result<(), String> {
        Ok(())
    }

    async fn fetch_secret(&self, _: &Fetch) -> Result<Fetched, ClusterError> {
        Err(ClusterError::NoLeader)
    }

    async fn refresh_secrets(
        &self,
        _: Actor,
        _: Vec<String>,
        _: RefreshOptions,
    ) -> Result<Vec<RefreshReport>, ClusterError> {
        Err(ClusterError::NoLeader)
    }

    fn changes(&self) -> broadcast::Receiver<ChangeRecord> {
        self.changes.subscribe()
    }

    async fn logs(
        &self,
        _: LogRequest,
    ) -> Result<BoxStream<'static, Result<LogLine, ClusterError>>, ClusterError> {
        Ok(stream::empty().boxed())
    }
}

#[async_trait]
impl Takeover for InMemory {
    async fn status(&self) -> Result<TakeoverStatus, ClusterError> {
        Ok(TakeoverStatus {
            phase: Phase::None,
            ..TakeoverStatus::default()
        })
    }

    async fn check(&self) -> Result<TakeoverPlan, ClusterError> {
        Err(no_engine())
    }

    async fn run(&self, _: RunRequest) -> Result<(), ClusterError> {
        Err(no_engine())
    }

    async fn check_back(&self) -> Result<TakeoverPlan, ClusterError> {
        Err(no_engine())
    }

    async fn back(&self, _: Actor) -> Result<(), ClusterError> {
        Err(no_engine())
    }

    async fn cancel(&self, _: Actor, _: CancelRequest) -> Result<(), ClusterError> {
        Err(no_engine())
    }

    async fn check_recover(&self, _: Vec<String>) -> Result<TakeoverPlan, ClusterError> {
        Err(no_engine())
    }

    async fn recover(&self, _: Actor, _: RecoverRequest) -> Result<(), ClusterError> {
        Err(no_engine())
    }

    async fn finish(&self, _: Actor, _: FinishRequest) -> Result<Finished, ClusterError> {
        Err(no_engine())
    }
}

fn no_engine() -> ClusterError {
    ClusterError::Unavailable("no Docker Engine is available".to_owned())
}

#[async_trait]
impl Registry for InMemory {
    async fn describe_image(
        &self,
        _: String,
        _: RegistryCredentials,
        _: LocalRegistries,
    ) -> Result<ImageDescription, RegistryError> {
        Err(RegistryError::NotFound(
            "no registry is available".to_owned(),
        ))
    }

    async fn check_address(&self, _: String, _: LocalRegistries) -> Result<(), RegistryError> {
        Ok(())
    }

    async fn log_in(&self, _: RegistryCredentials) -> Result<String, RegistryError> {
        Err(RegistryError::NotFound(
            "no registry is available".to_owned(),
        ))
    }
}
