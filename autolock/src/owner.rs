//! The manager that sealed data belongs to.

use sha2::{Digest, Sha256};

/// The manager that owns a log, vote, or snapshot. Every key and tag depends on the owner, so files
/// can't be moved between managers or clusters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The cluster ID.
    pub cluster_id: String,
    /// The node ID.
    pub node_id: String,
    /// The manager's random Raft ID.
    pub raft_id: u64,
}

impl Owner {
    /// Returns the SHA-256 of the length-prefixed IDs, which is used to distinguish another
    /// manager's file from a corrupt file.
    pub fn digest(&self) -> [u8; 32] {
        let mut hash = Sha256::new();
        hash.update(b"waxseal owner v1");
        for part in self.parts() {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        hash.update(self.raft_id.to_be_bytes());
        hash.finalize().into()
    }

    fn parts(&self) -> [&[u8]; 2] {
        [self.cluster_id.as_bytes(), self.node_id.as_bytes()]
    }
}
