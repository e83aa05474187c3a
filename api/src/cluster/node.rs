//! The local node: its status, its membership in a cluster, and its lock.

use std::collections::BTreeMap;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use time::OffsetDateTime;
use tokio_util::sync::CancellationToken;
use waxseal_api_types::{
    Concealed,
    addresses::{AddressRequest, NodeAddresses},
    backup::RootOutcome,
    nodes::{RejoinProgress, TaskFiles},
};
pub use waxseal_api_types::{WarningCode, status::HostEngine, unlock::ShareProgress};
pub use waxseal_autolock::LocalNodeState;
use waxseal_autolock::backup::FileKey;
use waxseal_ca::{IssuerInfo, JoinToken};
use waxseal_cluster::{
    SignerProbe,
    objects::{ClusterSpec, ContainerSpec, GenericResource, NodeReport},
    plan::MemberView,
    problem::{Cause, Problem},
};
use zeroize::Zeroizing;

use super::error::ClusterError;

/// Inspects and controls the node that serves the API.
#[async_trait]
pub trait NodeControl: Send + Sync {
    /// Returns information about the daemon.
    fn daemon(&self) -> DaemonInfo;
    /// Returns the local node's status without taking any long-held locks.
    fn local(&self) -> LocalNode;
    /// Returns the part of [`NodeControl::local`] that a ping needs. Clients ping before every
    /// command, so this must not wait for the disk or the cluster state.
    fn membership(&self) -> Membership;
    /// Returns the wall clock time.
    fn now(&self) -> OffsetDateTime;
    /// Returns when the node certificate expires, or `None` if that is unknown or there is none.
    fn certificate_expiry(&self) -> Option<OffsetDateTime>;
    /// Returns the time of the next certificate renewal, if one is scheduled.
    fn certificate_renewal(&self) -> Option<OffsetDateTime>;
    /// Returns true once the daemon has loaded the node's saved state. Until then,
    /// [`NodeControl::local`] may report a member as inactive.
    fn is_settled(&self) -> bool;
    /// Returns a token that is canceled once [`NodeControl::is_settled`] is true, or `None` if
    /// requests shouldn't wait for that.
    fn settled(&self) -> Option<CancellationToken>;
    /// Returns true if this node has a session with a manager.
    fn has_session(&self) -> bool;
    /// Returns the Raft group if this node runs a manager. Doesn't block or contact other nodes.
    fn managers(&self) -> Option<ManagerGroup>;
    /// Returns what this node tells the leader about its health. `local` is its current status.
    fn report(&self, _local: &LocalNode) -> NodeReport {
        NodeReport::default()
    }
    /// Probes the other managers and returns the connection errors, keyed by node ID. Returns
    /// `None` if this node can't probe them.
    async fn probe_managers(&self) -> Option<BTreeMap<String, String>> {
        None
    }
    /// Asks the managers to test their unlock methods, and returns their updated reports.
    async fn test_unlock(&self) -> Vec<NodeReport> {
        Vec::new()
    }
    /// Gives this manager the address (`host:port`) of another manager to connect to.
    async fn contact_manager(&self, addr: String) -> Result<(), ClusterError>;
    /// Makes this worker rejoin through the manager at `addr`. Returns after the first attempt.
    async fn rejoin(&self, addr: String, token: JoinToken) -> Result<(), ClusterError>;
    /// Returns the progress of [`NodeControl::rejoin`].
    fn rejoin_progress(&self) -> RejoinProgress;
    /// Returns the addresses that this node listens on and advertises.
    fn addresses(&self) -> Result<NodeAddresses, ClusterError> {
        Err(ClusterError::NotInSwarm)
    }
    /// Changes this node's addresses, and waits until they are in use.
    async fn change_addresses(&self, _: AddressRequest) -> Result<NodeAddresses, ClusterError> {
        Err(ClusterError::NotInSwarm)
    }
    /// Lists the secret and config files of the tasks that are running on this node.
    async fn task_files(&self) -> Result<TaskFiles, ClusterError> {
        Ok(TaskFiles::default())
    }
    /// Checks whether an external CA at one of these URLs responds with a server certificate that
    /// chains to `root` (PEM).
    async fn probe_signer(
        &self,
        urls: Vec<String>,
        root: Vec<u8>,
    ) -> Result<SignerProbe, ClusterError>;
    /// Asks the external CA at these URLs to cross-sign a new root with the key of `root` (PEM).
    /// Returns the verified certificate as PEM. CA errors become [`ClusterError::Internal`].
    async fn cross_sign(
        &self,
        urls: Vec<String>,
        root: Vec<u8>,
        request: String,
        new: &IssuerInfo,
    ) -> Result<String, ClusterError>;
    /// Checks that a Waxseal node could run this spec as a native task, ignoring any node-specific
    /// requirements.
    ///
    /// # Errors
    /// Returns a message for the client that explains why the task can't run.
    fn check_native(&self, spec: &ContainerSpec) -> Result<(), String>;
    /// Creates a cluster and returns the node ID.
    async fn init(&self, request: InitRequest) -> Result<String, ClusterError>;
    /// Runs the checks of [`NodeControl::init`], without changing anything.
    async fn check_init(&self, request: InitRequest) -> Result<(), ClusterError>;
    /// Runs the checks of [`NodeControl::restore`] that don't need the content.
    async fn check_restore(&self, request: RestoreRequest) -> Result<(), ClusterError>;
    /// Runs the checks of [`NodeControl::leave`], without changing anything.
    async fn check_leave(&self, mode: LeaveMode) -> Result<(), ClusterError>;
    /// Restores a cluster from a backup, with this node as its only manager.
    async fn restore(&self, request: RestoreRequest) -> Result<Restored, ClusterError>;
    /// Joins a cluster.
    async fn join(&self, request: JoinRequest) -> Result<(), ClusterError>;
    /// Leaves the cluster.
    async fn leave(&self, mode: LeaveMode) -> Result<(), ClusterError>;
    /// Unlocks this manager with the unlock key in text form.
    async fn unlock(&self, key: Zeroizing<String>) -> Result<(), ClusterError>;
    /// Adds a share of the unlock key, and unlocks the manager once there are enough.
    async fn unlock_with_share(
        &self,
        share: Zeroizing<String>,
    ) -> Result<ShareProgress, ClusterError>;
    /// Returns a locked manager's progress in collecting shares, or `None` if it has none.
    fn collected_shares(&self) -> Option<waxseal_autolock::unlock::shares::ShareProgress>;
    /// Waits until the configured unlock methods would work after a restart, on `new_manager` if it
    /// is given, or else on every reachable manager.
    async fn wait_until_unlockable(&self, new_manager: Option<String>) -> Result<(), ClusterError>;
    /// Returns this manager's unlock history, oldest first.
    fn unlocks(&self) -> Vec<Unlocked>;
}

/// The local node's cluster membership and role.
#[derive(Clone, Copy, Debug)]
pub struct Membership {
    /// The node's swarm state.
    pub state: LocalNodeState,
    /// True if this node's manager is serving requests.
    pub control_available: bool,
}

/// The local node's status, as reported by the node itself.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// The node's swarm state.
    pub state: LocalNodeState,
    /// The node ID, or empty if it is unknown.
    pub node_id: String,
    /// The advertised address, without the port. Also set while the node is locked.
    pub node_addr: String,
    /// True if this node's manager is serving requests.
    pub control_available: bool,
    /// True if the node has a manager certificate, but its manager is not serving yet.
    pub entering: bool,

    /// The cause of the error state and its fix, or the lock message if the node is locked.
    pub error: String,
    /// Known managers as (node ID, address), including this node.
    pub remote_managers: Vec<(String, String)>,
    /// The Docker Engine that runs this node's containers, if the daemon has one.
    pub engine: Option<HostEngine>,
    /// The enabled methods for unlocking this node's manager.
    pub unlock_methods: Vec<UnlockMethodInfo>,
    /// Everything that the node's own checks have found.
    pub problems: Vec<Problem>,
}

impl LocalNode {
    pub(crate) fn has_code(&self, code: WarningCode) -> bool {
        self.problems
            .iter()
            .any(|it| crate::health::code(it) == Some(code))
    }

    fn has_cause(&self, is_wanted: impl Fn(&Cause) -> bool) -> bool {
        self.problems
            .iter()
            .any(|problem| is_wanted(&problem.cause))
    }

    /// Returns true if the managers permanently reject this node, for example because it was
    /// removed. A manager that was left behind is rejected too, but has a finding of its own.
    pub fn is_rejected(&self) -> bool {
        self.has_cause(Cause::is_rejection) && !self.has_code(WarningCode::ManagerLeftBehind)
    }

    /// Returns [`LocalNode::error`] without its fix, for output that lists the next steps too.
    pub(crate) fn cause_of_error(&self) -> &str {
        let mut problems = self.problems.iter();
        let failure = problems.find(|it| matches!(it.cause, Cause::Failed { .. }));
        failure.map_or(&self.error, |problem| &problem.text)
    }

    /// Returns true if this manager is locked, but may unlock without an operator. Peer unlock
    /// qualifies even after a failure, because it fails until the other managers elect a leader.
    pub(crate) fn is_unlocking(&self) -> bool {
        let has_majority = self.has_cause(|it| matches!(it, Cause::Locked { managers: 3.. }));
        let may_work = |method: &UnlockMethodInfo| {
            if method.is_peers() {
                has_majority
            } else {
                method.problem.is_none()
            }
        };
        self.state == LocalNodeState::Locked && self.unlock_methods.iter().any(may_work)
    }
}

/// An enabled method for unlocking a manager.
#[derive(Clone, Debug, Default)]
pub struct UnlockMethodInfo {
    /// The method name: `key file`, `command`, `shares`, or `managers`.
    pub method: &'static str,
    /// The source of the key, such as `the key in /FILE`.
    pub from: String,
    /// A description of which threats the method does and doesn't protect against.
    pub protection: &'static str,
    /// The reason that the method currently doesn't work, if any.
    pub problem: Option<Problem>,
}

impl UnlockMethodInfo {
    pub(crate) fn is_peers(&self) -> bool {
        self.method == "managers"
    }
}

/// An entry in this manager's unlock history.
#[derive(Clone, Debug)]
pub struct Unlocked {
    /// The time of the unlock.
    pub at: OffsetDateTime,
    /// The method: `operator`, `key file`, `command`, `shares`, or `managers`.
    pub method: String,
    /// The source of the key.
    pub from: String,
}

/// Returns a problem if the engine has authorization plugins, because they don't protect the
/// cluster.
pub fn authorization_problem(plugins: &[String]) -> Option<Problem> {
    (!plugins.is_empty()).then(|| {
        Cause::EngineAuthorizationBypassed.problem(format!(
            "the Docker Engine's authorization plugins ({}) don't see cluster requests, so anyone \
             who can use the Waxseal API can manage services, secrets, and nodes regardless of \
             their policy",
            plugins.join(", ")
        ))
    })
}

/// Information about the daemon for `/info` and `/version`.
#[derive(Clone, Debug)]
pub struct DaemonInfo {
    /// The daemon's stable ID.
    pub id: String,
    /// The hostname.
    pub name: String,
    /// Data root path.
    pub data_root: String,
    /// Engine labels (`--label`), `key=value`.
    pub labels: Vec<String>,
    /// Generic resources (`--node-generic-resource`).
    pub generic_resources: Vec<GenericResource>,
    /// True if debug logging is enabled.
    pub debug: bool,
    /// The kernel release, as printed by `uname -r`.
    pub kernel_version: String,
    /// The operating system name from os-release.
    pub operating_system: String,
    /// The machine architecture, such as `x86_64`.
    pub architecture: String,
    /// The number of CPUs.
    pub cpus: usize,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    /// The version of the host's cgroup hierarchy: 1 or 2.
    pub cgroup_version: u8,
    /// The time when the daemon started.
    pub started_at: OffsetDateTime,
    /// The host and port that the daemon accepts users on (`--user-api`).
    pub user_api: Option<(String, u16)>,
}

/// A parsed `POST /swarm/init` request.
#[derive(Clone, Debug)]
pub struct InitRequest {
    /// The listen address or interface, with an optional port, as sent by the client.
    pub listen_addr: String,
    /// The advertised address as sent by the client. If empty, the daemon chooses one.
    pub advertise_addr: String,
    /// The address or interface for container traffic between hosts, as sent by the client. If
    /// empty, the advertised address is used.
    pub data_path_addr: String,
    /// Whether to recreate the cluster from this node's state, with a single manager.
    pub force_new_cluster: bool,
    /// The cluster settings, validated and merged with the defaults.
    pub spec: ClusterSpec,
    /// True if managers lock when they restart.
    pub auto_lock_managers: bool,
    /// Availability of the first node.
    pub availability: waxseal_cluster::objects::Availability,
    /// Address pools for overlay network subnets, or empty for the default.
    pub default_addr_pool: Vec<String>,
    /// The prefix length of subnets allocated from the pools.
    pub subnet_size: u32,
    /// The VXLAN port.
    pub data_path_port: u32,
}

/// A parsed `POST /swarm/join` request.
pub struct JoinRequest {
    /// The listen address as sent by the client.
    pub listen_addr: String,
    /// The advertised address as sent by the client. If empty, the daemon chooses one.
    pub advertise_addr: String,
    /// The address or interface for container traffic between hosts, as sent by the client. If
    /// empty, the advertised address is used.
    pub data_path_addr: String,
    /// One or more manager addresses, each with a port.
    pub remote_addrs: Vec<String>,
    /// The join token.
    pub join_token: Zeroizing<String>,
    /// The requested availability.
    pub availability: waxseal_cluster::objects::Availability,
}

/// What a node may give up when it leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveMode {
    /// Only a worker can leave.
    Plain,
    /// A manager can leave too, unless it has the only copy of a generated value.
    Forced,
    /// The last manager discards the generated values that no backup contains.
    DiscardUnsaved,
}

impl LeaveMode {
    /// Converts the options of a request. Discarding values also requires `force`.
    pub fn new(force: bool, discard_unsaved: bool) -> LeaveMode {
        match (force, discard_unsaved) {
            (false, _) => LeaveMode::Plain,
            (true, false) => LeaveMode::Forced,
            (true, true) => LeaveMode::DiscardUnsaved,
        }
    }
}

/// A parsed request to restore a backup or to import a stock swarm.
pub struct RestoreRequest {
    /// The listen address as sent by the client.
    pub listen_addr: String,
    /// The advertised address as sent by the client. If empty, the daemon chooses one.
    pub advertise_addr: String,
    /// Where the state comes from.
    pub source: RestoreSource,
    /// The key that decrypts the backup.
    pub file_key: FileKey,
    /// The encrypted backup content.
    pub content: BoxStream<'static, std::io::Result<Bytes>>,
}

/// The origin of a state that is restored, which determines what the new cluster keeps.
pub enum RestoreSource {
    /// A Waxseal backup. The managers, join tokens, and unlock key are replaced.
    Backup {
        /// Whether to keep the root certificate.
        keep_root: bool,
        /// Whether all previous workers may rejoin without an operator's approval.
        approve_nodes: bool,
    },
    /// A stopped stock manager, whose node this daemon becomes. All credentials are kept.
    Stock(StockManager),
}

/// The stock manager whose state is imported.
pub struct StockManager {
    /// The manager's node ID.
    pub node_id: String,
    /// The manager's certificate chain in PEM format.
    pub certificate: String,
    /// The address for container traffic between hosts. If empty, the advertised address is used.
    pub data_path_addr: String,
}

/// The result of restoring a cluster.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The node ID of the new manager.
    pub node_id: String,
    /// The time when the backup was created.
    pub backup_at: Option<OffsetDateTime>,
    /// The hostnames of the previous managers, which must join again.
    pub former_managers: Vec<String>,
    /// The number of workers in the restored state.
    pub workers: usize,
    /// The number of workers that are waiting for approval.
    pub waiting: usize,
    /// The root CA's status: `kept`, `rotating`, or `replaced` (by a root that no node trusts yet).
    pub root: RootOutcome,
    /// The new unlock key, if there is one.
    pub unlock_key: Option<Concealed>,
    /// The new manager's address, unless a previous manager had the same one.
    pub new_address: Option<String>,
    /// Messages that describe any other differences between the cluster and the backup.
    pub changes: Vec<String>,
}

/// A manager's view of the Raft group.
#[derive(Clone, Debug, Default)]
pub struct ManagerGroup {
    /// The members in the Raft log, including learners. Only the leader tracks reachability.
    pub members: Vec<MemberView>,
    /// The leader's node ID, if known.
    pub leader: Option<String>,
    /// The number of log entries that have not been applied yet, if known.
    pub lag: Option<u64>,
    /// The node IDs of the managers whose disks are slow.
    pub slow_disks: Vec<String>,
    /// The problems with the managers' logs, disks, and connections.
    pub problems: Vec<Problem>,
}
