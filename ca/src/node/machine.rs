//! Lets a locked manager prove to the other managers that it is running on its original machine.
//!
//! A locked manager can't read its certificate's key, so it uses a separate machine key that the
//! other managers have recorded. As in a [reclaim](crate::node::reclaim), the machine key signs a
//! statement that is valid only for the current connection and time.

use time::OffsetDateTime;
use webpki::ring as algorithms;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::node::key::{KeyError, NodeKey};
use crate::node::reclaim::{ChannelBinding, RECLAIM_SKEW, signed_message};

const CONTEXT: &[u8] = b"waxseal unlock of a manager by the others, version 1";

/// The statement that the machine's key signs.
#[derive(Debug, Clone, Copy)]
pub struct MachineStatement<'a> {
    /// Channel binding of the connection that carries the statement.
    pub binding: &'a ChannelBinding,
    /// The cluster ID.
    pub cluster_id: &'a str,
    /// The manager's node ID.
    pub node_id: &'a str,
    /// SHA-256 of the hardware identifier, or empty if the machine has none.
    pub hardware: &'a [u8],
    /// Unix time in seconds, according to the machine's clock.
    pub unix_seconds: i64,
}

/// The reason that a machine proof was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MachineProofError {
    /// The clocks are too far apart.
    #[error("the clocks on this machine and the manager differ by more than 5 minutes")]
    Time,
    /// The proof was signed by a different key or for a different connection.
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

    /// Signs with the machine's key and returns a DER-encoded ECDSA P-256 SHA-256 signature.
    ///
    /// # Errors
    /// Returns [`KeyError::Signing`] if signing fails.
    pub fn sign(&self, machine_key: &NodeKey) -> Result<Vec<u8>, KeyError> {
        machine_key.sign(&self.message())
    }

    /// Verifies a signature against the machine's DER-encoded public key (SPKI).
    ///
    /// # Errors
    /// Returns a [`MachineProofError`] if the time or signature is invalid.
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
        // A replay arrives on a different connection.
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
