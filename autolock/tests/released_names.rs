//! Every path that a release has made public must keep compiling. Never remove a name from here.

#![allow(
    deprecated,
    unused_imports,
    reason = "compiling the imports is the test"
)]

mod top_level {
    use waxseal_autolock::{
        CHUNK_HEADER_LEN, ChainLink, ChunkHeader, ChunkKind, ClusterKey, CollectedShares, Dek,
        DekId, DekRing, FormatError, HeldKey, ImpossibleEvent, KEY_FILE_FORMAT, Kek, KeyChange,
        KeyCheck, KeyConflict, KeyFile, KeyFileHeader, LocalNodeEvent, LocalNodeState, LockEvent,
        LockState, MACHINE_FILE_FORMAT, MAX_CHUNK_BYTES, MAX_KEY_FILE_BYTES,
        MAX_MACHINE_FILE_BYTES, MAX_RETIRED_DEKS, MAX_SAVED_KEYS_BYTES, MAX_SHARES, MachineFile,
        MachineOwner, NONCE_LEN, OpenError, Owner, ParseShareError, ParseUnlockKeyError,
        RECORD_ALIGN, RECORD_HEADER_LEN, RaftKeys, RecordHeader, RecordKind, SALT_LEN,
        SEGMENT_FORMAT, SEGMENT_HEADER_LEN, SHARE_PREFIX, SLOT_FORMAT, SLOT_OVERHEAD,
        SNAPSHOT_FORMAT, SNAPSHOT_HEADER_LEN, SavedKeys, SavedKeysError, Sealer, Sealing,
        SegmentCipher, SegmentHeader, SegmentId, Share, ShareMismatch, ShareOwner, ShareProgress,
        SnapshotCipher, SnapshotHeader, SnapshotId, SplitError, TAG_LEN, Tag, TooManyRetiredDeks,
        UNLOCK_KEY_LEN, UNLOCK_KEY_PREFIX, Unauthentic, UnlockKey, UnlockState, open_slot,
        plan_key_change, record_disk_len, saved_text, scrub_registers, scrub_stack, seal_slot,
        slot_dek_id, split,
    };
}

mod in_backup {
    use waxseal_autolock::backup::{
        FileKey, Header, HeaderError, Identity, MAX_HEADER_BYTES, OpenReader, ParseKeyError,
        PassphraseCost, Recipient, SALT_BYTES, SECRET_BYTES, SealWriter, StreamError, seal_header,
    };
}
