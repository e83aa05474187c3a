//! The local node: its status, its membership in a cluster, and its lock.

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use time::OffsetDateTime;
use tokio_util::sync::CancellationToken;
pub use waxseal_api_types::{Warning, WarningCode, status::HostEngine, unlock::ShareProgress};
pub use waxseal_autolock::LocalNodeState;
use waxseal_autolock::backup::FileKey;
use waxseal_ca::rotation::UnsignedRoot;
use waxseal_cluster::{
    objects::{ClusterSpec, ContainerSpec, GenericResource},
    plan::MemberView,
};
use zeroize::Zeroizing;

use super::error::ClusterError;

/// Inspects and controls the node that serves the API.
#[async_trait]
pub trait NodeControl: Send + Sync {
    /// The daemon's own facts.
    fn daemon(&self) -> DaemonInfo;
    /// The state of the local node. Takes no locks that are held for long.
    fn local(&self) -> LocalNode;
    /// The part of [`NodeControl::local`] that a ping needs. Clients ping before each command, so this
    /// must wait for neither the disk nor the cluster's state.
    fn membership(&self) -> Membership;
    /// The wall clock.
    fn now(&self) -> OffsetDateTime;
    /// The end of the node's certificate; `None` without a certificate or while that is unknown.
    fn certificate_expiry(&self) -> Option<OffsetDateTime>;
    /// The time of the node's next certificate renewal; `None` if none is planned.
    fn certificate_renewal(&self) -> Option<OffsetDateTime>;
    /// Returns true once the node's state from before the daemon's start is known. Until then
    /// [`NodeControl::local`] may report a member as inactive.
    fn is_settled(&self) -> bool;
    /// A token that is cancelled once [`NodeControl::is_settled`], if requests are to wait for that.
    fn settled(&self) -> Option<CancellationToken>;
    /// Returns true if this node has a session with a manager.
    fn has_session(&self) -> bool;
    /// The Raft group, if this node runs a manager. Neither asks other nodes nor waits.
    fn managers(&self) -> Option<ManagerGroup>;
    /// Tells this manager the address (`host:port`) of another one to connect to.
    async fn contact_manager(&self, addr: String) -> Result<(), ClusterError>;
    /// Returns true if an external CA answers at one of these URLs with a server certificate from
    /// this root (PEM).
    async fn reaches_signer(&self, urls: Vec<String>, root: Vec<u8>) -> Result<bool, ClusterError>;
    /// Has the external CA at these URLs cross-sign a new root with the key of `root` (PEM).
    /// Returns the checked certificate as PEM; an error of the CA is [`ClusterError::Internal`].
    async fn cross_sign(
        &self,
        urls: Vec<String>,
        root: Vec<u8>,
        new: &UnsignedRoot,
    ) -> Result<String, ClusterError>;
    /// Checks whether a Waxseal node could run a native task of this spec, as far as that does not
    /// depend on the node.
    ///
    /// # Errors
    /// The reason against it, for the client.
    fn check_native(&self, spec: &ContainerSpec) -> Result<(), String>;
    /// Creates a cluster and returns the node id.
    async fn init(&self, request: InitRequest) -> Result<String, ClusterError>;
    /// Restores a cluster from a backup, with this node as its only manager.
    async fn restore(&self, request: RestoreRequest) -> Result<Restored, ClusterError>;
    /// Joins a cluster.
    async fn join(&self, request: JoinRequest) -> Result<(), ClusterError>;
    /// Leaves the cluster.
    async fn leave(&self, force: bool) -> Result<(), ClusterError>;
    /// Unlocks a manager with the text of the unlock key.
    async fn unlock(&self, key: Zeroizing<String>) -> Result<(), ClusterError>;
    /// Adds a share of the unlock key; enough of them unlock the manager.
    async fn unlock_with_share(
        &self,
        share: Zeroizing<String>,
    ) -> Result<ShareProgress, ClusterError>;
    /// The shares that a locked manager has collected; `None` if it has none.
    fn collected_shares(&self) -> Option<waxseal_autolock::ShareProgress>;
    /// Waits until a new manager, or every reachable manager, would be unlocked as configured after
    /// a restart.
    async fn wait_until_unlockable(&self, new_manager: Option<String>) -> Result<(), ClusterError>;
    /// The times when this manager was unlocked, the latest last.
    fn unlocks(&self) -> Vec<Unlocked>;
}

/// Whether the local node is in a cluster, and as what.
#[derive(Clone, Copy, Debug)]
pub struct Membership {
    /// The state.
    pub state: LocalNodeState,
    /// True if this node runs a manager that serves.
    pub control_available: bool,
}

/// The local node's own view of itself.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// The state.
    pub state: LocalNodeState,
    /// Empty while it is unknown.
    pub node_id: String,
    /// Advertised address without port; kept while locked.
    pub node_addr: String,
    /// True if this node runs a manager that serves.
    pub control_available: bool,
    /// True if its certificate says manager, but the manager does not serve yet.
    pub entering: bool,
    /// The cause of state error, and the text about the lock while locked.
    pub error: String,
    /// Known managers (node id, address), including this node.
    pub remote_managers: Vec<(String, String)>,
    /// The Docker Engine that runs the containers of this node, if the daemon has one.
    pub engine: Option<HostEngine>,
    /// The ways in which this node's manager is unlocked without a human.
    pub unlock_ways: Vec<UnlockWay>,
    /// Operator-facing warnings (TLS 1.2 enabled, no swap exclusion, …).
    pub warnings: Vec<Warning>,
    /// The next steps for an operator, where they depend on more than the state.
    pub next: Vec<String>,
}

/// A way in which a manager is unlocked without a human.
#[derive(Clone, Debug, Default)]
pub struct UnlockWay {
    /// Its kind: `key file`, `command`, `shares`, `managers`.
    pub way: &'static str,
    /// What unlocks the manager, as in `the key in /FILE`.
    pub from: String,
    /// What it protects from, and what not.
    pub protection: &'static str,
    /// Why it does not work now.
    pub problem: Option<String>,
}

/// A time when this manager was unlocked.
#[derive(Clone, Debug)]
pub struct Unlocked {
    /// When.
    pub at: OffsetDateTime,
    /// The way: `operator`, `key file`, `command`, `shares` or `managers`.
    pub way: String,
    /// Where the key came from.
    pub from: String,
}

/// Warns that an engine's authorization plugins don't protect the cluster. Returns `None` if there
/// are no plugins.
pub fn authorization_warning(plugins: &[String]) -> Option<String> {
    (!plugins.is_empty()).then(|| {
        format!(
            "the Docker Engine's authorization plugins ({}) don't see cluster requests, so anyone \
             who can use the Waxseal API can manage services, secrets, and nodes regardless of \
             their policy; give API access only to administrators",
            plugins.join(", ")
        )
    })
}

/// The daemon's own facts for `/info` and `/version`.
#[derive(Clone, Debug)]
pub struct DaemonInfo {
    /// Stable id of this daemon.
    pub id: String,
    /// Host name.
    pub name: String,
    /// Data root path.
    pub data_root: String,
    /// Engine labels (`--label`), `key=value`.
    pub labels: Vec<String>,
    /// Generic resources (`--node-generic-resource`).
    pub generic_resources: Vec<GenericResource>,
    /// True if debug logging is on.
    pub debug: bool,
    /// `uname -r`.
    pub kernel_version: String,
    /// From os-release.
    pub operating_system: String,
    /// `x86_64`, …
    pub architecture: String,
    /// Processors.
    pub cpus: usize,
    /// Memory, bytes.
    pub memory_bytes: u64,
    /// The version of the host's cgroup hierarchy: 1 or 2.
    pub cgroup_version: u8,
    /// Start time of the daemon.
    pub started_at: OffsetDateTime,
}

/// `POST /swarm/init`, parsed.
#[derive(Clone, Debug)]
pub struct InitRequest {
    /// The address or interface, with optional port, as sent.
    pub listen_addr: String,
    /// As sent; if empty, the daemon chooses.
    pub advertise_addr: String,
    /// The address or interface that containers' traffic between hosts uses, as sent; if empty, the
    /// advertised one.
    pub data_path_addr: String,
    /// Restarts this node's data as a cluster of one manager.
    pub force_new_cluster: bool,
    /// The settings, validated and merged with the defaults.
    pub spec: ClusterSpec,
    /// True if managers lock when they restart.
    pub auto_lock_managers: bool,
    /// Availability of the first node.
    pub availability: waxseal_cluster::objects::Availability,
    /// Pools that overlay networks get their subnets from; empty for the default.
    pub default_addr_pool: Vec<String>,
    /// Prefix length of these subnets.
    pub subnet_size: u32,
    /// The port of VXLAN.
    pub data_path_port: u32,
}

/// `POST /swarm/join`, parsed.
pub struct JoinRequest {
    /// As sent.
    pub listen_addr: String,
    /// As sent; if empty, the daemon chooses.
    pub advertise_addr: String,
    /// The address or interface that containers' traffic between hosts uses, as sent; if empty, the
    /// advertised one.
    pub data_path_addr: String,
    /// At least one, port filled in.
    pub remote_addrs: Vec<String>,
    /// The token text.
    pub join_token: Zeroizing<String>,
    /// The requested availability.
    pub availability: waxseal_cluster::objects::Availability,
}

/// `POST /waxseal/v1/restore`, parsed.
pub struct RestoreRequest {
    /// As sent.
    pub listen_addr: String,
    /// As sent; if empty, the daemon chooses.
    pub advertise_addr: String,
    /// Keeps the root certificate.
    pub keep_root: bool,
    /// Lets all former workers back in without an operator's approval.
    pub approve_nodes: bool,
    /// The key of the backup's content.
    pub file_key: FileKey,
    /// The sealed content.
    pub content: BoxStream<'static, std::io::Result<Bytes>>,
}

/// A cluster that was restored.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The new manager.
    pub node_id: String,
    /// When the backup was made.
    pub backup_at: Option<OffsetDateTime>,
    /// The host names of the former managers, which have to join again.
    pub former_managers: Vec<String>,
    /// The number of workers on record.
    pub workers: usize,
    /// The number of those that wait for approval.
    pub waiting: usize,
    /// `kept`, `rotating`, or `replaced` by one that no node trusts yet.
    pub root: &'static str,
    /// True if there is a new unlock key.
    pub autolock: bool,
    /// One message for each other difference from the backup.
    pub changes: Vec<String>,
}

/// The Raft group as a manager sees it.
#[derive(Clone, Debug, Default)]
pub struct ManagerGroup {
    /// The members in the log, including learners. Only the leader knows which of them are
    /// reachable.
    pub members: Vec<MemberView>,
    /// The leader's node id, as far as this manager knows it.
    pub leader: Option<String>,
    /// The number of log entries that are not applied yet, if it is known.
    pub lag: Option<u64>,
    /// Problems with the logs and disks of managers, each with advice.
    pub warnings: Vec<Warning>,
}
