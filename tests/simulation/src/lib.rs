//! A deterministic simulator. It runs real daemons and the real CLI in one process, and a seed
//! drives their threads, clocks, randomness, disks, and TCP connections. See `docs/testing.md`.
//!
//! Linking this crate replaces C library functions, so no product crate may depend on it.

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
