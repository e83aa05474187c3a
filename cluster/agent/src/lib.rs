//! The node agent, which joins the cluster, renews the node's certificate, maintains a session with
//! a manager, and runs the assigned tasks.
//!
//! [`join()`] turns a join token into an identity, and [`Agent`] does the rest. The daemon persists
//! the agent's state through [`IdentityStore`].

// `println!` and `eprintln!` panic if the output is full or closed.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod agent;
mod backoff;
mod context;
mod floor;
mod node_certificate;
mod random;
mod session;
mod status;
mod store;
mod task_identity;
mod tasks;

pub use agent::{Agent, KnownManagers, Renewals, StartError};
pub use context::AgentConfig;
pub use floor::dial_verified;
pub use node_certificate::certificate::CertificateError;
pub use node_certificate::history::fetch_managers;
pub use node_certificate::join::{JoinError, JoinRequest, Joined, join};
pub use node_certificate::rejoin::{
    ConnectError, connect_with_certificate, connect_without_certificate,
};
pub use node_certificate::token_rejoin::Rejoins;
pub use node_certificate::withdraw::Withdrawal;
pub use session::held_values::{RunningFile, forget_held_values};
pub use session::managers::ManagerAddress;
pub use session::node_description::{HostFacts, NodeSettings};
pub use status::{AgentStatus, RejoinStatus, RenewalStatus, SessionStatus};
pub use store::{IdentityError, IdentityStore, LocalCa, SelfIssuedChain};
pub use task_identity::{IdentitySummary, TaskIdentities};
pub use tasks::generic_resources::{GenericResourceError, parse_generic_resources};
pub use tasks::native::executor::{Execution, Executor, Found, TaskProcess};
pub use tasks::native::worker::NotRemoved;
