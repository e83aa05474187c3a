//! Encrypted on-disk storage for openraft's log, vote, and snapshots.
//!
//! [`open`] reads a directory and returns a [`LogStore`] (openraft's `RaftLogStorage`) and a
//! [`SnapshotStore`] for the state machine's snapshots. Commands are stored as opaque bytes through
//! [`Payload`]. `waxseal-autolock` defines the encrypted formats, while this crate manages the
//! files and decides when to sync them.
//!
//! All file I/O goes through [`Disk`] so that tests can simulate a power failure at any point.

mod atomic;
mod disk;
mod durations;
mod error;
mod keys;
mod options;
mod records;
mod snapshots;
mod types;
mod wal;

// The unit tests have their own `Disk` trait, which `waxseal-test-disk` doesn't implement.
#[cfg(test)]
extern crate self as waxseal_raft_store;
#[cfg(test)]
#[path = "../../../tests/disk/src/lib.rs"]
#[allow(dead_code, unreachable_pub, reason = "other crates use the rest")]
mod sim;

pub use atomic::{PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, write_atomically};
pub use disk::{Disk, DiskFile, FileIdentity, OpenMode, OsDisk};
pub use durations::DurationHistogram;
pub use error::{LogFull, StoreError};
pub use options::{LogLimits, LogUsage, SnapshotPolicy, StoreOptions};
pub use snapshots::{SnapshotData, SnapshotDraft, SnapshotReader, SnapshotStore, StoredSnapshot};
pub use types::{
    Entry, LeaderId, LogId, Member, Membership, Meta, Payload, PayloadError, Snapshot, StoreConfig,
    StoredMembership, Vote, WeakPayload, leader_id, snapshot_id,
};
pub use wal::{LogStore, Opened, Recovery, TornTail, is_blank, open, remove_all};
