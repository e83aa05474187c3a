//! Manages the local node's state and data directory, and starts and stops its agent and manager.
//!
//! A [`Daemon`] runs on every host. It owns the local node's state (inactive, pending, active,
//! locked, or error) and its membership files. On a cluster member, it also runs the agent and, on
//! a manager node, the manager. It backs the Engine API's [`Cluster`](waxseal_api::Cluster).

mod address;
mod cluster;
mod config;
mod context;
mod daemon;
mod error;
mod files;
#[doc(hidden)]
pub mod fuzz;
mod member;
mod metrics;
mod run;
mod sockets;
mod unlock;

pub use cluster::DaemonCluster;
pub use config::{DaemonConfig, HostOverride, LiveConfig};
pub use daemon::Daemon;
pub use files::data_root::{DataRoot, DataRootError};
pub use files::keys::KeysError;
pub use metrics::{InvalidMetricsAddress, MetricsAddress};
pub use run::{RunError, run};
pub use sockets::{
    SocketError,
    access::RestrictedSocket,
    engine::{ENGINE_SOCKET_BEHIND, ENGINE_SOCKET_USUAL},
    tls::{TlsError, TlsFiles},
};
pub use unlock::{CommandLine, CommandLineError, KeyLocation, UnlockSettings};
/// The warning about an engine's authorization plugins, for commands that inspect the engine.
pub use waxseal_api::authorization_warning;
/// Seals payloads in memory. Exported for code that reads backups.
pub use waxseal_manager::PageCipher;
/// The disk abstraction for a daemon's files, and its implementation on the real file system.
pub use waxseal_raft_store::{Disk, OsDisk};
/// The programs of `exec` sources, from the configuration file.
pub use waxseal_sources::Programs;
