//! Requirements for the types in the openraft configuration.

use std::fmt;

use openraft::{AppData, RaftTypeConfig};

/// A command that the log stores as opaque bytes.
///
/// The `Debug` implementation must hide the contents because openraft logs proposals.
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

/// The openraft configuration that the store supports:
///
/// ```text
/// openraft::declare_raft_types!(
///     pub TypeConfig:
///         D = LoggedCommand,          // impl Payload
///         R = Applied,
///         NodeId = u64,
///         Node = waxseal_raft_store::Member,
///         Entry = openraft::Entry<TypeConfig>,
///         SnapshotData = waxseal_raft_store::SnapshotData,
///         AsyncRuntime = openraft::TokioRuntime,
/// );
/// ```
pub trait StoreConfig:
    RaftTypeConfig<D: Payload, NodeId = u64, Node = Member, Entry = openraft::Entry<Self>>
{
}

impl<C> StoreConfig for C
where
    C: RaftTypeConfig<NodeId = u64, Node = Member, Entry = openraft::Entry<C>>,
    C::D: Payload,
{
}
