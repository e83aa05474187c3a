//! Manages the local node's state and data directory, and starts and stops its agent and manager.
//!
//! A [`Daemon`] runs on every host. It owns the local node's state (inactive, pending, active,
//! locked, or error) and its membership files. On a cluster member, it also runs the agent and, on
//! a manager node, the manager. It backs the Engine API's [`Cluster`](waxseal_api::Cluster).
//!
//! Each group of modules below depends only on itself and the groups before it.

// The host's files and sockets, and the sources of the unlock key.
mod files;
mod sockets;
mod unlock_methods;

// The node's addresses and the daemon's settings.
mod address;
mod config;

// The errors that keep a member from running.
mod error;

// The files that record the node's membership.
mod storage;

// The resources that the components share.
mod context;

// The agent and manager of a node that is in a cluster.
mod member;

// The node's state and its transitions.
mod daemon;

// Prometheus metrics.
mod metrics;

// Entry points.
#[doc(hidden)]
pub mod fuzz;
mod run;

pub use config::{DaemonConfig, HostOverride, LiveConfig, RestrictedSocket};
pub use daemon::{Daemon, cluster::DaemonCluster};
pub use files::data_root::{DataRoot, DataRootError};
pub use files::keys::KeysError;
pub use run::{RunError, run};
pub use sockets::{
    SocketError,
    engine::{ENGINE_SOCKET_BEHIND, ENGINE_SOCKET_USUAL},
    metrics_address::{InvalidMetricsAddress, MetricsAddress},
    tls::{TlsError, TlsFiles},
};
pub use unlock_methods::{CommandLine, CommandLineError, KeyLocation, UnlockSettings};
/// The warning about an engine's authorization plugins, for commands that inspect the engine.
pub use waxseal_api::{
    authorization_problem,
    health::{fix, with_fix},
};
/// The warning about an engine's `live-restore` option, for commands that inspect the engine.
pub use waxseal_engine::live_restore_problem;
/// Seals payloads in memory. Exported for code that reads backups.
pub use waxseal_manager::PageCipher;
/// The disk abstraction for a daemon's files, and its implementation on the real file system.
pub use waxseal_raft_store::{Disk, OsDisk};
/// The programs of `exec` sources, from the configuration file.
pub use waxseal_sources::Programs;
