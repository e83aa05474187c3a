//! Daemon configuration.

use std::{fmt::Debug, path::PathBuf, sync::Arc, time::Duration};

use tokio::sync::{Notify, watch};
use waxseal_agent::{Executor, HostFacts};
use waxseal_api::{RegistryCredentials, RegistryError};
use waxseal_cluster::objects::{GenericResource, NativePolicy, Role};
use waxseal_manager::{ImageError, ImageReader};
use waxseal_raft_store::Disk;
use waxseal_registry::Registries;
use waxseal_sources::Programs;

use crate::{
    sockets::{metrics_address::MetricsAddress, tls::TlsFiles},
    unlock_methods::UnlockSettings,
};

/// A daemon's validated configuration. The flags are in `waxseal daemon --help`.
#[derive(Clone, Debug)]
pub struct DaemonConfig {
    /// Unix sockets to serve the Engine API on.
    pub hosts: Vec<PathBuf>,
    /// TCP addresses (`host:port`) to serve the Engine API on, and their mutual TLS files.
    pub tcp: Option<(Vec<String>, TlsFiles)>,
    /// Host and port to accept users on.
    pub user_api: Option<(String, u16)>,
    /// Unix sockets that each serve one role.
    pub sockets: Vec<RestrictedSocket>,
    /// Whether systemd must pass sockets (`-H fd://`). Passed sockets are served either way.
    pub activated: bool,
    /// Socket of the local Docker Engine, which runs this node's containers.
    pub engine: Option<PathBuf>,
    /// Directory for the daemon's state.
    pub data_root: PathBuf,
    /// Disk that stores the keys, the Raft log, and `node.pb`. Tests can substitute their own.
    pub disk: Arc<dyn Disk>,
    /// Directory for the sockets and identities of running tasks.
    pub exec_root: PathBuf,
    /// Path of the PID file.
    pub pidfile: Option<PathBuf>,
    /// Group that owns the sockets. Defaults to `docker` if it exists, or else the daemon's group.
    pub group: Option<String>,
    /// Settings that can change while the daemon runs.
    pub live: watch::Receiver<LiveConfig>,
    /// Notified when the daemon should log its state.
    pub report: Arc<Notify>,
    /// Address or interface to advertise if `swarm init` doesn't specify one.
    pub default_advertise_addr: Option<String>,
    /// Policy for tasks whose daemon stays offline or whose node is removed.
    pub orphan_tasks: waxseal_native::OrphanPolicy,
    /// Whether to accept TLS 1.2 from older engines and from older API clients over TCP.
    pub allow_tls12: bool,
    /// Overrides the cluster's certificate lifetime. Only for the test harness; no flag sets it.
    pub danger_certificate_expiry: Option<waxseal_ca::CertificateExpiry>,
    /// Whether to start from the intact part of a damaged Raft log.
    pub recover_log: bool,
    /// Overrides this binary's feature level. Only for the test harness.
    pub danger_feature_level: Option<u32>,
    /// Replaces this host's task executor and description. Only for the test harness.
    pub danger_host: Option<Arc<dyn HostOverride>>,
}

/// A Unix socket whose clients all have one role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestrictedSocket {
    /// The socket's absolute path. Its directory is created if necessary and is never removed,
    /// because containers mount it.
    pub path: PathBuf,
    /// The clients' role.
    pub role: Role,
    /// The lowercase names of the stacks that the role is limited to.
    pub stacks: Vec<String>,
    /// The group that owns the socket. Defaults to the main socket's group.
    pub group: Option<String>,
}

impl DaemonConfig {
    /// Returns the paths of the main and restricted sockets.
    pub(crate) fn socket_paths(&self) -> Vec<PathBuf> {
        let restricted = self.sockets.iter().map(|socket| &socket.path);
        self.hosts.iter().chain(restricted).cloned().collect()
    }
}

/// Lets several daemons in one test process behave as if each had its own host.
pub trait HostOverride: Debug + Send + Sync {
    /// Returns the executor to use for native tasks.
    fn executor(&self) -> Arc<dyn Executor>;

    /// Changes the facts that the daemon read from the real host.
    fn describe(&self, facts: &mut HostFacts);
}

/// Settings that can be reloaded while the daemon runs.
#[derive(Clone, Debug, Default)]
pub struct LiveConfig {
    /// Engine labels, as `key=value`.
    pub labels: Vec<String>,
    /// Generic resources that this node offers.
    pub generic_resources: Vec<GenericResource>,
    /// The users that native tasks may run as, unless the cluster's limit is stricter.
    pub native_tasks: NativePolicy,
    /// Address to serve metrics on.
    pub metrics_addr: Option<MetricsAddress>,
    /// True if debug logging is on.
    pub debug: bool,
    /// Maximum time that a shutdown may take.
    pub shutdown_timeout: Duration,
    /// Settings for requests to image registries.
    pub registries: Registries,
    /// Methods for unlocking this node's manager automatically.
    pub unlock: UnlockSettings,
    /// The programs that read secrets for `exec` sources.
    pub programs: Programs,
}

impl LiveConfig {
    /// Applies reloaded settings, including to the programs that a running manager uses.
    pub fn reload(&mut self, new: LiveConfig) {
        self.programs.replace(&new.programs);
        let programs = self.programs.clone();
        *self = LiveConfig { programs, ..new };
    }
}

impl DaemonConfig {
    /// Returns the highest feature level that this daemon supports.
    pub(crate) fn feature_level(&self) -> u32 {
        self.danger_feature_level
            .unwrap_or(waxseal_cluster::FEATURE_LEVEL)
    }

    pub(crate) fn shutdown_timeout(&self) -> Duration {
        self.live.borrow().shutdown_timeout
    }

    pub(crate) fn registries(&self) -> Registries {
        self.live.borrow().registries.clone()
    }

    /// Returns a reader that follows reloads of the registry settings.
    pub(crate) fn image_reader(&self) -> ImageReader {
        let live = self.live.clone();
        Arc::new(move |image, credentials| {
            let registries = live.borrow().registries.clone();
            let credentials = RegistryCredentials::from_header(credentials);
            Box::pin(async move {
                let checks = registries.health_checks(&image, &credentials).await;
                checks.map_err(|error| match error {
                    RegistryError::Failed(text) | RegistryError::TooManyRequests(text) => {
                        ImageError::Temporary(text)
                    }
                    RegistryError::RetryAfter(error, delay) => {
                        ImageError::RetryAfter(error.to_string(), delay)
                    }
                    error => ImageError::Permanent(error.to_string()),
                })
            })
        })
    }
}
