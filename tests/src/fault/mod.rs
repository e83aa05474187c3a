//! Fault injection for a daemon's clock and disk. The disk can be slow, fail, fill up, or stop in
//! the middle of a write.
//!
//! `waxseal-fault` is the `waxseal` binary on a [`FaultyDisk`], which passes through every
//! operation that no [`Rule`] matches. A [`Fault`] sets rules at run time over a Unix socket. The
//! product contains none of this code, because it doesn't depend on this crate.

mod client;
mod clock;
mod control;
mod disk;
mod rule;

pub use client::Fault;
pub use clock::MovedClock;
pub use control::serve;
pub use disk::FaultyDisk;
pub use rule::{Effect, Op, Rule, RuleError};

/// Environment variable for `waxseal-fault` that names the socket for setting rules. If it is
/// unset, there are no disk faults.
pub const SOCKET_VARIABLE: &str = "WAXSEAL_FAULT_SOCKET";

/// Environment variable for `waxseal-fault` that names a file with the wall clock's offset in
/// seconds.
pub const CLOCK_VARIABLE: &str = "WAXSEAL_FAULT_CLOCK";

/// Environment variable for `waxseal-fault` that selects [`FaultyDisk::without_birth_times`].
pub const NO_BIRTH_TIMES_VARIABLE: &str = "WAXSEAL_FAULT_NO_BIRTH_TIMES";

/// Environment variable for `waxseal-fault` that overrides its feature level.
pub const LEVEL_VARIABLE: &str = "WAXSEAL_FAULT_LEVEL";
