//! A deterministic simulator. It runs real daemons and the real CLI in one process, and a seed
//! drives their threads, clocks, randomness, disks, and TCP connections. See `docs/testing.md`.
//!
//! Linking this crate replaces C library functions, so no product crate may depend on it.
//!
//! The simulated disks and networks differ from real ones in these ways:
//!
//! - A power loss doesn't undo file truncation, directory creation, or directory removal.
//! - In a one-way partition, data keeps flowing in the open direction. Real TCP would soon stall.
//! - On a simulated disk, the `low_disk_space` warning detects only hung writes. A full simulated
//!   disk causes a finding only after a manager fails to write its Raft log.

#![cfg(feature = "harness")]

mod campaign;
mod child;
mod node;
mod os;
pub mod search;

pub use campaign::step::{Schedule, Step};
pub use child::{Outcome, simulate};
pub use node::{Cli, Floor, Node, Tasks, copy_dir};
pub use os::{Host, ROOT, Space, elapsed, skip};
