//! The sealed, segmented log, and the vote file.
//!
//! **A full disk.** openraft stops at any storage error, so the log avoids them: the current and
//! the next segment are allocated beforehand, the vote is overwritten in place, and a manager calls
//! [`LogStore::can_accept`] before it proposes a command. That refuses while the next segment
//! cannot be allocated and only the reserve for Raft's own small records is left. Reads still work,
//! and each refusal tries to allocate again, so writes resume once there is space.

mod core;
mod index;
mod leaders;
mod log_store;
mod open;
mod recovery;
mod retired;
mod salvage;
mod segment_file;
mod spare;
#[cfg(test)]
mod tests;
mod vote_file;
mod write_latency;
mod writer;

pub(crate) use retired::Retired;
pub(crate) use salvage::set_aside;

pub use log_store::LogStore;
pub use open::{Opened, is_blank, open, remove_all};
pub use recovery::{Recovery, TornTail};
