//! The encrypted, segmented log and the vote file.
//!
//! **Handling a full disk.** openraft stops on any storage error, so the log avoids them. The
//! current and next segments are preallocated, the vote is overwritten in place, and the manager
//! calls [`LogStore::can_accept`] before proposing a command. That check fails when the next
//! segment can't be allocated and only the reserve for Raft's small internal records is left. Reads
//! keep working, and each failed check retries the allocation, so writes resume once space is
//! available.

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
mod verify;
mod vote_file;
mod write_latency;
mod writer;

pub(crate) use retired::RetiredFiles;
pub(crate) use salvage::set_aside;

pub use log_store::LogStore;
pub use open::{Opened, is_blank, open, remove_all};
pub use recovery::{Recovery, TornTail};
