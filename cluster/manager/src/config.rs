//! Manager configuration and startup modes.

use std::{
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use waxseal_autolock::{Owner, keys::DekRing};
use waxseal_ca::{CertificateExpiry, Clock, LiveTls};
use waxseal_cluster::{
    State,
    objects::{Cluster, Node, NodeReport},
};
use waxseal_sources::Programs;
use waxseal_wire::FEATURE_LEVEL;

use crate::{change_feed::ChangeFeed, images::ImageReader};

/// Configuration of a manager.
pub struct ManagerConfig {
    /// The node and cluster that the manager belongs to.
    pub owner: Owner,
    /// Encryption keys for the Raft log.
    pub deks: DekRing,
    /// Directory that holds the log, the vote, and the snapshots.
    pub dir: PathBuf,
    /// Address to listen on.
    pub listen: SocketAddr,
    /// Address advertised to other nodes, as `host:port`.
    pub advertise_addr: String,
    /// The local address that other nodes' traffic arrives at, if that isn't the advertised address.
    pub private_addr: Option<std::net::IpAddr>,
    /// The node's TLS identity and trusted roots.
    pub tls: Arc<LiveTls>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Where changes are published.
    pub changes: ChangeFeed,
    /// Whether to accept TLS 1.2 in addition to TLS 1.3.
    pub allow_tls12: bool,
    /// Overrides the cluster's certificate lifetime. For tests only.
    pub danger_certificate_expiry: Option<CertificateExpiry>,
    /// Overrides this binary's feature level. For tests only.
    pub danger_feature_level: Option<u32>,
    /// Whether to open the intact part of a damaged log. Set only at the operator's request.
    pub recover_log: bool,
    /// The programs of `exec` sources. Clones follow reloads of the daemon's configuration.
    pub programs: Programs,
    /// Reads the health checks of images for safe rollouts.
    pub images: ImageReader,
    /// Tests this node's unlock methods when a health check asks for that.
    pub unlock_test: UnlockTest,
}

impl ManagerConfig {
    /// Returns the highest feature level that this manager supports.
    pub(crate) fn feature_level(&self) -> u32 {
        self.danger_feature_level.unwrap_or(FEATURE_LEVEL)
    }
}

type Test = Box<dyn Fn() -> BoxFuture<'static, Option<NodeReport>> + Send + Sync>;

/// A function that tests this node's unlock methods and returns its updated health report. Clones
/// share the function, so the daemon can set it after the manager has started.
#[derive(Clone, Default)]
pub struct UnlockTest(Arc<OnceLock<Test>>);

impl UnlockTest {
    /// How long the function may take.
    pub const TIMEOUT: Duration = Duration::from_secs(8);

    /// Sets the function. Only the first call has an effect.
    pub fn set(&self, test: Test) {
        self.0.get_or_init(|| test);
    }

    pub(crate) async fn run(&self) -> Option<NodeReport> {
        self.0.get()?().await
    }
}

/// The initial objects of a new cluster.
pub struct NewCluster {
    /// The cluster object.
    pub cluster: Cluster,
    /// The cluster's first manager.
    pub node: Node,
}

/// The cluster that a manager joins.
#[derive(Clone)]
pub struct JoinCluster {
    /// Manager addresses, as `host:port`. Only one has to be reachable.
    pub remotes: Vec<String>,
    /// Stops further attempts. A request that was already sent can still succeed.
    pub canceled: CancellationToken,
    /// Durably records that the cluster may count on this manager's vote. The manager asks to
    /// become a voter only after this succeeds.
    pub record_vote_request: Arc<dyn Fn() -> io::Result<()> + Send + Sync>,
}

impl JoinCluster {
    /// Describes a join through the given manager addresses.
    pub fn new(remotes: Vec<String>) -> JoinCluster {
        JoinCluster {
            remotes,
            canceled: CancellationToken::new(),
            record_vote_request: Arc::new(|| Ok(())),
        }
    }
}

/// Startup mode of a manager.
pub enum Start {
    /// Creates a cluster in an empty directory.
    Bootstrap(Box<NewCluster>),
    /// Resumes from the log. If the manager is the only voter, startup waits until it is the
    /// leader. Otherwise, it returns immediately.
    Resume,
    /// Joins a cluster with an empty directory and a fresh Raft ID. Startup waits until the manager
    /// is a voter and has caught up.
    Join(JoinCluster),
    /// Resumes from the log as the only member, keeping every entry. If this is interrupted, start
    /// the manager in this mode again, because [`Start::Resume`] wouldn't separate it from the
    /// other managers.
    ForceNew,
    /// Restores a backup into an empty directory and continues as the only member.
    Restore(Box<State>),
}
