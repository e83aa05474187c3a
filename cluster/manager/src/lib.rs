//! The manager, which runs the Raft node, the CA and dispatcher services, and the control loops.
//!
//! The decision logic is in `waxseal-ca` and `waxseal-cluster`. This crate connects it to the Raft
//! log, clock, and network. Traffic between hosts uses one TLS port, and writes use one proposer.
//!
//! Large public operations return boxed futures. The body of an `async fn` is compiled again in
//! every crate that awaits it, along with all the Raft and tonic code that it calls.

mod audit;
mod authorize;
mod ca;
mod clock;
mod config;
mod context;
mod disconnect;
mod dispatcher;
mod engines;
mod error;
mod forward;
mod health;
mod hello;
mod late_requests;
mod leader;
mod log_broker;
mod log_content;
mod manager;
mod page_cipher;
mod recovery;
mod replica;
mod server;
mod sources;
#[cfg(test)]
mod testing;
mod trust;
mod unknown_nodes;

#[doc(hidden)]
pub use ca::fuzz;
pub use ca::{ExternalConfigError, ExternalError, ExternalSigner, IssuerError, OwnCertificate};
pub use config::{JoinCluster, ManagerConfig, NewCluster, Start};
pub use context::component;
pub use error::{ProposeError, RestoreError, StartError, TooOld};
pub use forward::{LogsError, ReadError};
pub use health::{metrics::Measured, timings::Timings, unlock_test::UnlockTest};
pub use leader::{
    images::{ImageError, ImageReader},
    runner::FailingLoop,
};
pub use log_broker::{IncompleteLogs, LogLines, TooManyReaders};
pub use log_content::LogContent;
pub use manager::Manager;
pub use page_cipher::{PageCipher, PageCipherError};
pub use replica::Replica;
pub use sources::check_vault_source;
pub use waxseal_cluster::plan::MemberView;
pub use waxseal_raft::{Failure, Leader, MembershipError, RotateError, ticks::until_tick};
pub use waxseal_wire::FEATURE_LEVEL;
