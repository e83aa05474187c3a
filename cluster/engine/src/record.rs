//! The gate's on-disk record, which holds its CA, IDs, address, and the engine's last known state.
//!
//! The record must be readable before a manager is unlocked because running containers need the
//! gate. It therefore holds no assignments, secrets, or cluster keys. Its CA key gives access to
//! only one loopback port on this host.

use std::{fmt, io};

use prost::Message;
use waxseal_cluster::objects::NodeDescription;

/// The format version that this binary writes.
const FORMAT: u32 = 1;
/// Encoded size of the checksum field: a one-byte tag and four bytes of data.
const CHECKSUM_FIELD_BYTES: usize = 5;

/// The contents of `engine.pb`.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub(crate) struct GateRecord {
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    /// The gate CA's root certificate in PEM format.
    /// It is used only for this engine, and is valid from 1970 to 9999.
    #[prost(string, tag = "2")]
    pub(crate) root_pem: String,
    /// The root's private key in PEM format.
    #[prost(string, tag = "3")]
    pub(crate) root_key_pem: String,
    /// The organization used in certificates instead of a cluster ID.
    #[prost(string, tag = "4")]
    pub(crate) organization: String,
    /// The gate's own node ID.
    #[prost(string, tag = "5")]
    pub(crate) gate_id: String,
    /// The loopback address that the gate listens on.
    #[prost(string, tag = "6")]
    pub(crate) address: String,
    /// The node ID that the engine uses. Empty while the engine isn't behind the gate.
    #[prost(string, tag = "7")]
    pub(crate) node_id: String,
    /// The engine's latest description of itself.
    /// It includes the `Waxseal` plugins that report the engine's limitations.
    #[prost(message, optional, tag = "8")]
    pub(crate) description: Option<NodeDescription>,
    /// The engine's previous node ID and its cluster's roots, kept while it still uses the
    /// certificate from before a takeover.
    #[prost(string, tag = "9")]
    pub(crate) former_id: String,
    #[prost(bytes = "vec", tag = "10")]
    pub(crate) former_roots: Vec<u8>,
    /// The address that the engine listens on, or will listen on after a restart. Empty if unknown.
    #[prost(string, tag = "11")]
    pub(crate) engine_address: String,
    /// The engine's address for container traffic, or empty if that is its advertised address.
    /// Daemons before 0.5.0 also stored interface names.
    #[prost(string, tag = "12")]
    pub(crate) data_path: String,
    /// The address that the engine advertises, or empty if that is the address that it listens on.
    #[prost(string, tag = "13")]
    pub(crate) public_address: String,
    /// Start time of the last engine process that was checked for skipped restarts, in nanoseconds
    /// since the Unix epoch.
    #[prost(int64, tag = "14")]
    pub(crate) restarts_checked: i64,
    /// CRC-32 of the encoding without this field.
    #[prost(fixed32, tag = "15")]
    pub(crate) checksum: u32,
}

impl fmt::Debug for GateRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GateRecord({} at {})", self.gate_id, self.address)
    }
}

/// Stores the gate's record across daemon restarts.
pub trait GateStore: Send + Sync {
    /// Returns the stored bytes, or `None` if nothing has been stored.
    ///
    /// # Errors
    /// Fails if the bytes can't be read.
    fn load(&self) -> io::Result<Option<Vec<u8>>>;

    /// Atomically replaces the bytes. They contain a private key, so only this daemon may read
    /// them.
    ///
    /// # Errors
    /// Fails if the bytes can't be written.
    fn save(&self, bytes: &[u8]) -> io::Result<()>;
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RecordError {
    #[error("the record is corrupt")]
    Damaged,
    #[error(
        "the record uses format version {0}, but this binary only supports up to version {FORMAT}"
    )]
    TooNew(u32),
}

impl GateRecord {
    /// Returns true if the engine has joined the gate, or has completed its move to the gate.
    pub(crate) fn has_engine_behind(&self) -> bool {
        !self.node_id.is_empty() && self.former_roots.is_empty()
    }

    pub(crate) fn decode_checked(bytes: &[u8]) -> Result<GateRecord, RecordError> {
        let record = GateRecord::decode(bytes).map_err(|_| RecordError::Damaged)?;
        let summed = bytes
            .split_last_chunk::<CHECKSUM_FIELD_BYTES>()
            .map(|(summed, _)| summed);
        match record.format {
            FORMAT if summed.is_some_and(|summed| checksum(summed) == record.checksum) => {
                Ok(record)
            }
            0..=FORMAT => Err(RecordError::Damaged),
            newer => Err(RecordError::TooNew(newer)),
        }
    }

    pub(crate) fn encode_checked(&self) -> Vec<u8> {
        let mut record = GateRecord {
            format: FORMAT,
            checksum: 0,
            ..self.clone()
        };
        record.checksum = checksum(&record.encode_to_vec());
        record.encode_to_vec()
    }
}

/// Returns the CRC-32, but never zero, because protobuf omits fields that are zero.
fn checksum(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> GateRecord {
        GateRecord {
            root_pem: "root".into(),
            gate_id: "gate".into(),
            address: "127.0.0.2".into(),
            ..GateRecord::default()
        }
    }

    #[test]
    fn damaged_and_newer_records_are_refused() {
        let bytes = record().encode_checked();
        assert_eq!(GateRecord::decode_checked(&[]), Err(RecordError::Damaged));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert!(GateRecord::decode_checked(&flipped).is_err(), "byte {at}");
            assert!(
                GateRecord::decode_checked(&bytes[..at]).is_err(),
                "cut at {at}"
            );
        }
        let newer = GateRecord {
            format: FORMAT + 1,
            ..record()
        };
        assert_eq!(
            GateRecord::decode_checked(&newer.encode_to_vec()),
            Err(RecordError::TooNew(FORMAT + 1))
        );
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let read = GateRecord::decode_checked(&record().encode_checked()).unwrap();
        assert_eq!(read.gate_id, "gate");
        assert_eq!(read.address, "127.0.0.2");
    }
}
