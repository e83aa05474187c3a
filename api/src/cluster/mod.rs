//! The interface that the API needs from the cluster behind it.

mod registry;

use std::{future::Future, time::Duration};

use bytes::Bytes;
use futures::stream::BoxStream;
use time::OffsetDateTime;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
pub use waxseal_autolock::LocalNodeState;
use waxseal_autolock::backup::FileKey;
use waxseal_ca::rotation::UnsignedRoot;
use waxseal_cluster::{
    Applied, ChangeRecord, Refusal, State,
    objects::{
        Actor, Cluster as ClusterObject, ClusterSpec, ContainerSpec, GenericResource, command::Op,
    },
    plan::MemberView,
};
use zeroize::Zeroizing;

pub use self::registry::*;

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
    pub warnings: Vec<String>,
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

/// The result of entering a share of the unlock key.
#[derive(Clone, Copy, Debug)]
pub struct ShareProgress {
    /// The number of the share.
    pub number: u8,
    /// Shares that were entered.
    pub collected: u8,
    /// Shares that are needed.
    pub threshold: u8,
    /// True if they unlocked the manager.
    pub is_unlocked: bool,
}

/// The Docker Engine of this host.
#[derive(Clone, Debug, Default)]
pub struct HostEngine {
    /// Path of its socket.
    pub socket: String,
    /// Its version; `None` while it runs no containers of this node.
    pub version: Option<String>,
    /// True while it is connected.
    pub connected: bool,
    /// Why it runs no containers of this node.
    pub problem: Option<String>,
    /// Names of its authorization plugins.
    pub authorization_plugins: Vec<String>,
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

/// The log lines that a client asks for.
#[derive(Clone, Debug)]
pub struct LogRequest {
    /// Services (ids).
    pub service_ids: Vec<String>,
    /// Tasks (ids).
    pub task_ids: Vec<String>,
    /// Standard output.
    pub stdout: bool,
    /// Standard error.
    pub stderr: bool,
    /// Continues with new lines.
    pub follow: bool,
    /// The number of last lines of each task; `None` means all.
    pub tail: Option<u64>,
    /// The time of the earliest line.
    pub since: Option<OffsetDateTime>,
}

/// One line of a task's output.
#[derive(Clone, Debug)]
pub struct LogLine {
    /// The node that it came from.
    pub node_id: String,
    /// Its service.
    pub service_id: String,
    /// Its task.
    pub task_id: String,
    /// The time when it was written.
    pub time: OffsetDateTime,
    /// True for standard error, false for standard output.
    pub stderr: bool,
    /// The line with its newline.
    pub data: Bytes,
    /// Keys and values that the log driver adds, such as those named by `--log-opt env=…`.
    pub attributes: Vec<(String, String)>,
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
    pub warnings: Vec<String>,
}

/// The reason why the cluster did not carry out a request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The node is in no swarm.
    #[error("this node is not a swarm manager")]
    NotInSwarm,
    /// The node is a worker.
    #[error("this node is a worker")]
    NotManager,
    /// The manager is starting.
    #[error("manager is being prepared")]
    Preparing,
    /// The manager needs the unlock key.
    #[error("swarm is locked")]
    Locked,
    /// The node's certificates have expired.
    #[error("swarm certificates have expired")]
    CertificatesExpired,
    /// Init or join on a node that is in a swarm.
    #[error("this node is already part of a swarm")]
    AlreadyInSwarm,
    /// Unlock of a manager that is not locked.
    #[error("swarm is not locked")]
    NotLocked,
    /// Wrong unlock key.
    #[error("swarm could not be unlocked: invalid key provided")]
    WrongUnlockKey,
    /// The text is not an unlock key.
    #[error("invalid key string")]
    MalformedUnlockKey,
    /// Leave of a manager or a locked node without force; this is the whole text.
    #[error("{0}")]
    LeaveRefused(String),
    /// The join took longer than 20 s and continues in the background.
    #[error("timeout was reached before node joined")]
    JoinTimeout,
    /// No leader.
    #[error("the swarm does not have a leader")]
    NoLeader,
    /// No space left on the manager's disk, or the log cannot be written.
    #[error("{0}")]
    Storage(String),
    /// The state refused the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Bad argument: 400 with this text.
    #[error("{0}")]
    InvalidArgument(String),
    /// Not supported: 501 with this text.
    #[error("{0}")]
    NotImplemented(String),
    /// The remote side refused or could not be reached: 503 with this text.
    #[error("{0}")]
    Unavailable(String),
    /// Anything else: 500 with this text.
    #[error("{0}")]
    Internal(String),
}

/// The cluster as the API sees it: the daemon implements it.
pub trait Cluster: Send + Sync + 'static {
    /// The daemon's own facts.
    fn daemon(&self) -> DaemonInfo;
    /// The state of the local node. Takes no locks that are held for long.
    fn local(&self) -> LocalNode;
    /// The part of [`Cluster::local`] that a ping needs. Clients ping before each command, so this
    /// must wait for neither the disk nor the cluster's state.
    fn membership(&self) -> Membership {
        let local = self.local();
        Membership {
            state: local.state,
            control_available: local.control_available,
        }
    }
    /// The wall clock.
    fn now(&self) -> OffsetDateTime;
    /// The end of the node's certificate; `None` without a certificate or while that is unknown.
    fn certificate_expiry(&self) -> Option<OffsetDateTime> {
        None
    }
    /// The time of the node's next certificate renewal; `None` if none is planned.
    fn certificate_renewal(&self) -> Option<OffsetDateTime> {
        None
    }
    /// Returns true once the node's state from before the daemon's start is known. Until then
    /// [`Cluster::local`] may report a member as inactive.
    fn is_settled(&self) -> bool {
        true
    }
    /// A token that is cancelled once [`Cluster::is_settled`], if requests are to wait for that.
    fn settled(&self) -> Option<CancellationToken> {
        None
    }
    /// Returns true if this node has a session with a manager.
    fn has_session(&self) -> bool {
        true
    }
    /// The Raft group, if this node runs a manager. Neither asks other nodes nor waits.
    fn managers(&self) -> Option<ManagerGroup> {
        None
    }
    /// Tells this manager the address (`host:port`) of another one to connect to.
    fn contact_manager(
        &self,
        _addr: String,
    ) -> impl Future<Output = Result<(), ClusterError>> + Send {
        async { Err(ClusterError::NotManager) }
    }
    /// Returns true if an external CA answers at one of these URLs with a server certificate from
    /// this root (PEM).
    fn reaches_signer(
        &self,
        _urls: Vec<String>,
        _root: Vec<u8>,
    ) -> impl Future<Output = Result<bool, ClusterError>> + Send {
        async { Err(ClusterError::NotManager) }
    }
    /// Has the external CA at these URLs cross-sign a new root with the key of `root` (PEM).
    /// Returns the checked certificate as PEM; an error of the CA is [`ClusterError::Internal`].
    fn cross_sign(
        &self,
        _urls: Vec<String>,
        _root: Vec<u8>,
        _new: &UnsignedRoot,
    ) -> impl Future<Output = Result<String, ClusterError>> + Send {
        async { Err(ClusterError::NotManager) }
    }
    /// Checks whether a Waxseal node could run a native task of this spec, as far as that does not
    /// depend on the node.
    ///
    /// # Errors
    /// The reason against it, for the client.
    fn check_native(&self, _spec: &ContainerSpec) -> Result<(), String> {
        Ok(())
    }
    /// The description of an image in its registry.
    fn describe_image(
        &self,
        _image: String,
        _credentials: RegistryCredentials,
    ) -> impl Future<Output = Result<ImageDescription, RegistryError>> + Send {
        async { Err(RegistryError::NotFound("there is no registry".to_owned())) }
    }
    /// Checks credentials with a registry. Returns the identity token that replaces them, if the
    /// registry issues one.
    fn log_in(
        &self,
        _credentials: RegistryCredentials,
    ) -> impl Future<Output = Result<String, RegistryError>> + Send {
        async { Err(RegistryError::NotFound("there is no registry".to_owned())) }
    }
    /// Creates a cluster and returns the node id.
    fn init(
        &self,
        request: InitRequest,
    ) -> impl Future<Output = Result<String, ClusterError>> + Send;
    /// Restores a cluster from a backup, with this node as its only manager.
    fn restore(
        &self,
        _request: RestoreRequest,
    ) -> impl Future<Output = Result<Restored, ClusterError>> + Send {
        async { Err(ClusterError::Internal("there is no daemon".to_owned())) }
    }
    /// Joins a cluster.
    fn join(&self, request: JoinRequest) -> impl Future<Output = Result<(), ClusterError>> + Send;
    /// Leaves the cluster.
    fn leave(&self, force: bool) -> impl Future<Output = Result<(), ClusterError>> + Send;
    /// Unlocks a manager with the text of the unlock key.
    fn unlock(
        &self,
        key: Zeroizing<String>,
    ) -> impl Future<Output = Result<(), ClusterError>> + Send;
    /// Adds a share of the unlock key; enough of them unlock the manager.
    fn unlock_with_share(
        &self,
        _share: Zeroizing<String>,
    ) -> impl Future<Output = Result<ShareProgress, ClusterError>> + Send {
        async { Err(ClusterError::NotManager) }
    }
    /// The shares that a locked manager has collected; `None` if it has none.
    fn collected_shares(&self) -> Option<waxseal_autolock::ShareProgress> {
        None
    }
    /// Waits until a new manager, or every reachable manager, would be unlocked as configured after
    /// a restart.
    fn wait_until_unlockable(
        &self,
        _new_manager: Option<String>,
    ) -> impl Future<Output = Result<(), ClusterError>> + Send {
        async { Ok(()) }
    }
    /// The cluster object as this node's manager has it, even without a leader. It may be outdated.
    fn local_cluster_object(&self) -> Option<std::sync::Arc<ClusterObject>> {
        None
    }
    /// The times when this manager was unlocked, the latest last.
    fn unlocks(&self) -> Vec<Unlocked> {
        Vec::new()
    }
    /// Reads the state, which includes everything that was acknowledged before the call.
    fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> R + Send + 'static,
    ) -> impl Future<Output = Result<R, ClusterError>> + Send;
    /// Reads this manager's own copy of the state without contacting the leader.
    ///
    /// # Errors
    /// Returns `read` unused if that copy hasn't reached `version`.
    fn read_applied<R, F: FnOnce(&State) -> R>(&self, _version: u64, read: F) -> Result<R, F> {
        Err(read)
    }
    /// Makes a command durable on a quorum and applies it.
    fn propose(
        &self,
        actor: Actor,
        op: Op,
    ) -> impl Future<Output = Result<Applied, ClusterError>> + Send;
    /// Replaces the cluster object. If the unlock key changed, it returns only after this manager's
    /// own files are rewritten.
    fn update_cluster(
        &self,
        actor: Actor,
        cluster: ClusterObject,
        expected_version: u64,
    ) -> impl Future<Output = Result<Applied, ClusterError>> + Send;
    /// All changes from now on. A receiver that falls behind gets an error that says so.
    fn changes(&self) -> broadcast::Receiver<ChangeRecord>;
    /// Log lines; the stream ends when all tasks have answered, or never with `follow`.
    fn logs(
        &self,
        request: LogRequest,
    ) -> impl Future<
        Output = Result<BoxStream<'static, Result<LogLine, ClusterError>>, ClusterError>,
    > + Send;
    /// The timeout of a control call.
    fn deadline(&self) -> Duration {
        Duration::from_secs(20)
    }
}
