//! The openraft types that the store supports.

use std::fmt;

use openraft::{AppData, EntryPayload, RaftTypeConfig};

use crate::SnapshotData;

/// A term, and the Raft ID of a leader or candidate in that term.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
/// An entry's index, and the leader that created the entry.
pub type LogId = openraft::LogId<LeaderId>;
/// A vote, which is committed once a quorum has granted it.
pub type Vote = openraft::Vote<LeaderId>;
/// The voters and learners.
pub type Membership = openraft::Membership<u64, Member>;
/// A membership, and the entry that introduced it.
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
/// A log entry whose commands have the type `D`.
pub type Entry<D> = openraft::Entry<LeaderId, EntryPayload<D, Membership>>;
/// The last entry that a snapshot covers, and the membership at that entry.
pub type Meta = openraft::SnapshotMeta<LeaderId, Membership>;
/// A snapshot's metadata and content.
pub type Snapshot = openraft::Snapshot<LeaderId, Membership, SnapshotData>;

/// Creates a [`LeaderId`].
pub const fn leader_id(term: u64, node_id: u64) -> LeaderId {
    LeaderId { term, node_id }
}

/// Returns the snapshot ID that the disk and wire formats require. Waxseal no longer reads it.
pub fn snapshot_id(meta: &Meta) -> String {
    let (term, index) = (meta.last_log_id).map_or((0, 0), |id| (id.leader_id.term, id.index));
    format!("{term}-{index}")
}

/// A command that the log stores as opaque bytes.
///
/// `Debug` and `Display` must hide the contents because openraft logs proposals.
pub trait Payload: AppData + Sized {
    /// Returns the exact number of bytes that [`Self::encode`] appends. The store allocates the
    /// buffer up front because growing it would leave copies of the plaintext in memory.
    fn encoded_len(&self) -> usize;

    /// Appends the encoding to `out`, which the store then seals in place.
    fn encode(&self, out: &mut Vec<u8>);

    /// Decodes a command. The store wipes `bytes` afterward.
    ///
    /// # Errors
    /// Returns a [`PayloadError`], which stops the manager because entries must never be skipped.
    fn decode(bytes: &[u8]) -> Result<Self, PayloadError>;

    /// Returns a weak reference to this command, if the type supports one. While the proposer holds
    /// the command, the store then returns it without decrypting the entry again.
    fn downgrade(&self) -> Option<WeakPayload<Self>> {
        None
    }
}

/// Returns a command if it is still in memory. It must not keep the plaintext alive.
pub type WeakPayload<P> = Box<dyn Fn() -> Option<P> + Send>;

/// An error from decoding a command in the log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PayloadError {
    /// The command was written by a newer version of Waxseal.
    #[error(
        "a command in the Raft log uses format version {version}, but this binary only supports \
         up to version {supported}"
    )]
    TooNew {
        /// The command's format version.
        version: u32,
        /// The latest format version that this binary supports.
        supported: u32,
    },
    /// The bytes aren't a valid command.
    #[error("a command in the Raft log is malformed")]
    Malformed,
}

/// A manager in the Raft membership.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Member {
    /// The manager's node ID.
    pub node_id: String,
    /// Host and port that other managers connect to.
    pub addr: String,
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node_id, self.addr)
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// An openraft configuration with [`Member`] as its node, a [`Payload`] as its command, and the
/// defaults for the other types.
pub trait StoreConfig:
    RaftTypeConfig<
        D: Payload,
        LeaderId = LeaderId,
        Vote = Vote,
        Entry = Entry<<Self as RaftTypeConfig>::D>,
    >
{
}

impl<C> StoreConfig for C
where
    C: RaftTypeConfig<LeaderId = LeaderId, Vote = Vote, Entry = Entry<<C as RaftTypeConfig>::D>>,
    C::D: Payload,
{
}
