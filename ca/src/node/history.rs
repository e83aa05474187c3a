//! Signatures in a cluster's trust history.
//!
//! The history is a numbered sequence of keys, each signed by the key before it. The newest key
//! signs summaries of what the cluster trusts. These keys are separate from the CA, so they don't
//! expire with it, and they work when the CA's key is offline or external.

use webpki::ring::ECDSA_P256_SHA256;
use x509_parser::{prelude::FromDer, x509::SubjectPublicKeyInfo};

use super::key::{KeyError, NodeKey};
use super::reclaim::signed_message;
use crate::PublicKeyDigest;

/// A point in the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Increases with every change to the roots, issuers, or managers.
    pub number: u64,
    /// The history's public key at that point, as a DER-encoded SubjectPublicKeyInfo.
    pub key: Vec<u8>,
}

/// What a node knows about the trust that its cluster has withdrawn.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustFloor {
    /// The latest link that withdrew trust. The node accepts only managers that this link's key or
    /// a later one vouches for. If this is `None`, a valid certificate is enough.
    pub link: Option<Checkpoint>,
    /// The keys of the CAs that an operator has marked as compromised, oldest first.
    pub compromised: Vec<PublicKeyDigest>,
}

/// Something that a history key signs.
#[derive(Debug, Clone, Copy)]
pub enum HistoryStatement<'a> {
    /// Names the key that replaces the signer.
    Successor(&'a Checkpoint),
    /// An encoded summary.
    Summary(&'a [u8]),
}

impl HistoryStatement<'_> {
    /// Returns a DER-encoded ECDSA signature.
    ///
    /// # Errors
    /// Returns [`KeyError::Signing`] if signing fails.
    pub fn sign(self, key: &NodeKey) -> Result<Vec<u8>, KeyError> {
        key.sign(&self.message())
    }

    /// Returns true if the checkpoint's key made the signature.
    pub fn is_signed_by(self, signer: &Checkpoint, signature: &[u8]) -> bool {
        SubjectPublicKeyInfo::from_der(&signer.key).is_ok_and(|(_, key)| {
            let key = &key.subject_public_key.data;
            ECDSA_P256_SHA256
                .verify_signature(key, &self.message(), signature)
                .is_ok()
        })
    }

    fn message(self) -> Vec<u8> {
        match self {
            Self::Successor(next) => signed_message(&[
                b"waxseal trust history link, version 1",
                &next.number.to_be_bytes(),
                &next.key,
            ]),
            Self::Summary(bytes) => signed_message(&[b"waxseal trust summary, version 1", bytes]),
        }
    }
}
