//! Local node state and data directory; starts and stops agent and manager.
//!
//! A [`Daemon`] runs on every host. It holds the state of the local node (inactive, pending,
//! active, locked, error), the files of its membership, and for a member the agent and perhaps the
//! manager. It is the [`Cluster`](waxseal_api::Cluster) behind the Engine API.

mod address;
mod cluster;
mod config;
mod context;
mod daemon;
mod error;
mod files;
mod member;
mod metrics;
mod run;
mod sockets;
mod unlock;

pub use cluster::DaemonCluster;
pub use config::{DaemonConfig, LiveConfig};
pub use daemon::Daemon;
pub use files::data_root::{DataRoot, DataRootError};
pub use files::keys::KeysError;
pub use metrics::{MetricsAddress, NotAnAddress};
pub use run::{RunError, run};
pub use sockets::{
    SocketError,
    engine::{ENGINE_SOCKET_BEHIND, ENGINE_SOCKET_USUAL},
    tls::{TlsError, TlsFiles},
};
pub use unlock::{CommandLine, KeyPlace, NotACommandLine, UnlockSettings};
/// The warning about an engine's authorization plugins, for commands that inspect the engine.
pub use waxseal_api::authorization_warning;
/// Seals payloads in memory, also for who reads a backup.
pub use waxseal_manager::PageVault;
/// The disk for a daemon's files, and its implementation by the system.
pub use waxseal_raft_store::{Disk, OsDisk};
