//! Replicates a log between managers. openraft runs the elections, leases, and replication.
//!
//! This crate adds the encrypted log, the wire format, and checks for restored disks, clones,
//! clocks, and disk space. It doesn't interpret commands or certificates. The manager supplies an
//! [`Application`] and a [`Dialer`], and authorizes each call before it reaches [`RaftNode`].
//!
//! Each group of modules below depends only on the groups before it.

// Types and rules.
pub mod codec;
mod error;
mod identity;
mod quorum;
pub mod ticks;
mod timing;
mod types;

// What this member knows about itself and the others.
mod group;
mod monitor;

// The connection between openraft and the application.
mod machine;

// Checks that run before openraft, and offline operations on the log.
mod eligibility;
pub mod offline;

// Outgoing calls.
mod network;

// The running node, with its incoming calls and loops.
mod node;

pub use error::{Failure, MembershipError, RotateError, WriteError};
pub use group::{
    CLOCK_WARNING, Clocks, Condition, Conditions, Contacts, Dialer, Group, Hosts, Lane, PeerError,
    Peers, Position, REFUSED_RETRY_INTERVAL, Refused,
};
pub use identity::Identity;
pub use machine::{Application, SnapshotWriter, StateMachine};
pub use monitor::{LastRemoval, Monitor};
pub use node::{DiskSpace, Environment, RaftNode, next_part};
pub use quorum::Quorum;
pub use types::{Leader, Log, Outcomes, Payload, RaftId, TypeConfig};
