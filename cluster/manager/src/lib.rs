//! The manager, which runs the Raft node, the CA and dispatcher services, and the control loops.
//!
//! The decision logic is in `waxseal-ca` and `waxseal-cluster`. This crate connects it to the Raft
//! log, clock, and network. Traffic between hosts uses one TLS port, and writes use one proposer.
//!
//! Large public operations return boxed futures. The body of an `async fn` is compiled again in
//! every crate that awaits it, along with all the Raft and tonic code that it calls.
//!
//! Each group of modules below depends only on itself and the groups before it.

// Types and helpers.
mod audit_store;
mod change_feed;
mod clock;
mod images;
mod late_requests;
mod log_lines;
mod page_cipher;
mod rate_limit;

// Settings, errors, the replicated state, and the loop runner.
mod config;
mod error;
mod replica;
mod runner;

// Reads and writes through the leader.
mod leader_client;

// What the components share.
mod context;

// The components.
mod audit;
mod authorize;
mod ca;
mod disconnect;
mod dispatcher;
mod engines;
mod log_broker;
mod log_content;
mod membership;
mod recovery;
mod sources;
#[cfg(test)]
mod testing;
mod upgrade;

// Health checks and the leader's tasks, which combine components.
mod health;
mod leader;

// Forwarded requests and the server.
mod forward;
mod server;

// The running manager.
mod manager;

#[doc(hidden)]
pub use ca::fuzz;
pub use ca::{ExternalError, ExternalSigner, OwnCertificate};
pub use change_feed::ChangeFeed;
pub use config::{JoinCluster, ManagerConfig, NewCluster, Start, UnlockTest};
pub use context::component;
pub use error::{ExternalConfigError, IssuerError, ProposeError, RestoreError, StartError, TooOld};
pub use images::{ImageError, ImageReader};
pub use leader_client::{LogsError, ReadError};
pub use log_content::LogContent;
pub use log_lines::{IncompleteLogs, LogLines, TooManyReaders};
pub use manager::{Manager, metrics::Measured};
pub use page_cipher::{PageCipher, PageCipherError};
pub use replica::{Replica, Timings};
pub use runner::FailingLoop;
pub use sources::check_vault_source;
pub use waxseal_cluster::plan::MemberView;
pub use waxseal_raft::{Failure, Leader, MembershipError, RotateError, ticks::until_tick};
pub use waxseal_wire::FEATURE_LEVEL;
