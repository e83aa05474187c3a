//! Autolock: the unlock key, the key file, node states, and the sealed storage formats.
//!
//! This crate is pure. It doesn't access files, clocks, or random sources, and it takes salts and
//! IDs as arguments. File I/O, threads, and openraft's traits are in `waxseal-raft-store`.
//!
//! Keys form a chain. A [`Kek`] is derived from the operator's [`UnlockKey`] and the key file's
//! salt. The KEK seals the node's TLS key and the manager's [`Dek`]. A separate key for each
//! segment, snapshot, and vote is then derived from the DEK.

mod aead;
pub mod backup;
mod codec;
mod compat;
mod key_file;
mod keys;
mod local_node_state;
mod machine_file;
mod owner;
mod raft;
mod scrub;
pub mod sealed_file;
mod unlock;

pub use aead::{NONCE_LEN, Sealer, TAG_LEN, Tag, Unauthentic};
pub use codec::FormatError;
#[doc(hidden)]
pub use compat::*;
pub use key_file::{
    KEY_FILE_FORMAT, KeyFile, KeyFileHeader, MAX_KEY_FILE_BYTES, MAX_RETIRED_DEKS, OpenError,
    RaftKeys, Sealing, TooManyRetiredDeks,
};
pub use keys::{Dek, DekId, DekRing, Kek, KeyCheck, SALT_LEN};
pub use local_node_state::{ImpossibleEvent, LocalNodeEvent, LocalNodeState};
pub use machine_file::{MACHINE_FILE_FORMAT, MAX_MACHINE_FILE_BYTES, MachineFile, MachineOwner};
pub use owner::Owner;
pub use raft::segment::{
    ChainLink, RECORD_ALIGN, RECORD_HEADER_LEN, RecordHeader, RecordKind, SEGMENT_FORMAT,
    SEGMENT_HEADER_LEN, SegmentCipher, SegmentHeader, SegmentId, record_disk_len,
};
pub use raft::snapshot::{
    CHUNK_HEADER_LEN, ChunkHeader, ChunkKind, MAX_CHUNK_BYTES, SNAPSHOT_FORMAT,
    SNAPSHOT_HEADER_LEN, SnapshotCipher, SnapshotHeader, SnapshotId,
};
pub use raft::vote::{SLOT_FORMAT, SLOT_OVERHEAD, open_slot, seal_slot, slot_dek_id};
pub use scrub::{scrub_registers, scrub_stack};
pub use unlock::key_change::{KeyChange, KeyConflict, UnlockState, plan_key_change};
pub use unlock::saved_keys::{MAX_SAVED_KEYS_BYTES, SavedKeys, SavedKeysError, saved_text};
pub use unlock::saved_text::{Entry, EntryKind, SavedText, SavedTextError};
pub use unlock::shares::{
    CollectedShares, MAX_SHARES, ParseShareError, SHARE_PREFIX, Share, ShareMismatch, ShareOwner,
    ShareProgress, SplitError, split,
};
pub use unlock::unlock_key::{ParseUnlockKeyError, UNLOCK_KEY_LEN, UNLOCK_KEY_PREFIX, UnlockKey};
