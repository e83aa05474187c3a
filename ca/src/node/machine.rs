//! How a locked manager proves to the others that it runs on its own machine.
//!
//! The key of its certificate is sealed, so its machine has another key, which the managers have on
//! record. It signs a statement that is only valid on this connection and at this time, as that of a
//! [reclaim](crate::node::reclaim).

use time::OffsetDateTime;
use webpki::ring as algorithms;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::node::key::{KeyError, NodeKey};
use crate::node::reclaim::{ChannelBinding, RECLAIM_SKEW, signed_message};

/// First part of the signed message.
const CONTEXT: &[u8] = b"waxseal unlock of a manager by the others, version 1";

/// The statement that the machine's key signs.
#[derive(Debug, Clone, Copy)]
pub struct MachineStatement<'a> {
    /// Binding of the connection that it is sent over.
    pub binding: &'a ChannelBinding,
    /// The cluster's id.
    pub cluster_id: &'a str,
    /// The manager's node id.
    pub node_id: &'a str,
    /// SHA-256 of what identifies the hardware; empty if it has no such thing.
    pub hardware: &'a [u8],
    /// Seconds since 1970 by the machine's clock.
    pub unix_seconds: i64,
}

/// Reasons why a proof does not count.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MachineProofError {
    /// The clocks differ by too much.
    #[error("the clocks of this machine and the manager differ by more than 5 min; set them")]
    Time,
    /// Another key signed it, or it was sent over another connection.
    #[error("the machine's proof is not valid for this connection")]
    Signature,
}

impl MachineStatement<'_> {
    fn message(&self) -> Vec<u8> {
        signed_message(&[
            CONTEXT,
            self.binding.as_bytes(),
            self.cluster_id.as_bytes(),
            self.node_id.as_bytes(),
            self.hardware,
            &self.unix_seconds.to_be_bytes(),
        ])
    }

    /// Signs with the machine's key: ECDSA on P-256 with SHA-256, in DER.
    ///
    /// # Errors
    /// [`KeyError::Signing`].
    pub fn sign(&self, machine_key: &NodeKey) -> Result<Vec<u8>, KeyError> {
        machine_key.sign(&self.message())
    }

    /// Checks a signature against the machine's public key (SPKI in DER).
    ///
    /// # Errors
    /// [`MachineProofError`].
    pub fn check(
        &self,
        signature: &[u8],
        public_key: &[u8],
        now: OffsetDateTime,
    ) -> Result<(), MachineProofError> {
        let skew = now.unix_timestamp().saturating_sub(self.unix_seconds);
        if skew.unsigned_abs() > RECLAIM_SKEW.whole_seconds().unsigned_abs() {
            return Err(MachineProofError::Time);
        }
        let key = SubjectPublicKeyInfo::from_der(public_key);
        let (_, key) = key.map_err(|_| MachineProofError::Signature)?;
        algorithms::ECDSA_P256_SHA256
            .verify_signature(&key.subject_public_key.data, &self.message(), signature)
            .map_err(|_| MachineProofError::Signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BINDING: ChannelBinding = ChannelBinding::from_bytes([7; 32]);

    fn statement(binding: &ChannelBinding) -> MachineStatement<'_> {
        MachineStatement {
            binding,
            cluster_id: "c1",
            node_id: "n1",
            hardware: &[3; 32],
            unix_seconds: 1_000,
        }
    }

    fn at(seconds: i64) -> OffsetDateTime {
        OffsetDateTime::from_unix_timestamp(seconds).unwrap()
    }

    #[test]
    fn a_proof_counts_for_its_connection_key_machine_and_time_only() {
        let (key, other) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let own = statement(&BINDING);
        let signature = own.sign(&key).unwrap();
        assert_eq!(own.check(&signature, key.spki_der(), at(1_299)), Ok(()));
        let refused = Err(MachineProofError::Signature);
        assert_eq!(own.check(&signature, other.spki_der(), at(1_000)), refused);
        assert_eq!(own.check(&signature, b"", at(1_000)), refused);
        assert_eq!(own.check(b"", key.spki_der(), at(1_000)), refused);
        // A replay goes over another connection.
        let elsewhere = ChannelBinding::from_bytes([8; 32]);
        let replayed = statement(&elsewhere).check(&signature, key.spki_der(), at(1_000));
        assert_eq!(replayed, refused);
        for changed in [
            MachineStatement {
                node_id: "n2",
                ..own
            },
            MachineStatement {
                cluster_id: "c2",
                ..own
            },
            MachineStatement {
                hardware: &[],
                ..own
            },
            MachineStatement {
                unix_seconds: 1_001,
                ..own
            },
        ] {
            let checked = changed.check(&signature, key.spki_der(), at(1_000));
            assert_eq!(checked, refused, "{changed:?}");
        }
        for late in [1_301, 699, 200_000_000_000] {
            let checked = own.check(&signature, key.spki_der(), at(late));
            assert_eq!(checked, Err(MachineProofError::Time), "{late}");
        }
    }
}
