//! Raft snapshots, which hold all members and objects as of one log entry.
//!
//! | Message | Fields |
//! |---|---|
//! | File | CRC-32C of the body (1), body (2) |
//! | Body | Encrypted state (1), metadata (2) |
//! | Metadata | Voters (1), index (2), term (3) |
//! | State | Version, which must be 0 (1), membership (2), objects (3) |
//! | Membership | Members (1), removed Raft IDs (2) |

use std::collections::BTreeMap;

use prost::Message;
use zeroize::Zeroizing;

use super::{
    Kind, RaftKey, RaftMember, Store,
    error::{Fault, ReadError, damaged, unsupported},
    files::{Files, SNAPSHOT_DIRECTORY},
    protobuf::{self, fields, next_field},
    raft_key::decrypt,
};

/// Limit for a snapshot file and for the objects in memory. A swarm with 10,000 tasks and 10,000
/// small secrets needs about 20 MB.
pub(super) const MAX_STATE_BYTES: u64 = 1 << 30;
/// What an object costs in memory in addition to its encoding.
const OBJECT_OVERHEAD_BYTES: u64 = 128;
/// Docker recommends at most seven managers.
const MAX_MEMBERS: usize = 1024;
/// IDs have 25 characters, and an address is at most a DNS name and a port.
const MAX_NAME_BYTES: usize = 300;

/// The object types in the order of their field numbers in a snapshot, which start at 1.
pub(super) const SNAPSHOT_KINDS: [Kind; 10] = [
    Kind::Node,
    Kind::Service,
    Kind::Network,
    Kind::Task,
    Kind::Cluster,
    Kind::Secret,
    Kind::Resource,
    Kind::Extension,
    Kind::Config,
    Kind::Volume,
];

/// The swarm's state after the entry with this index and term. The default is the empty log.
#[derive(Default)]
pub(super) struct Snapshot {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) members: BTreeMap<u64, RaftMember>,
    pub(super) store: Store,
    store_bytes: u64,
}

impl Snapshot {
    /// Adds or replaces a member.
    pub(super) fn put_member(&mut self, encoded: &[u8]) -> Result<(), Fault> {
        let member = parse_member(encoded)?;
        self.members.insert(member.raft_id, member);
        if self.members.len() > MAX_MEMBERS {
            let cause = format!("the swarm has more than {MAX_MEMBERS} managers");
            return Err(unsupported(cause));
        }
        Ok(())
    }

    /// Adds or replaces an object.
    pub(super) fn put(&mut self, kind: Kind, id: &str, object: &[u8]) -> Result<(), Fault> {
        self.remove(kind, id);
        self.store_bytes += cost(id, object);
        if self.store_bytes > MAX_STATE_BYTES {
            let cause = format!("the swarm's objects exceed {MAX_STATE_BYTES} bytes");
            return Err(unsupported(cause));
        }
        let object = Zeroizing::new(object.to_vec());
        self.store.insert(kind, id.to_owned(), object);
        Ok(())
    }

    pub(super) fn remove(&mut self, kind: Kind, id: &str) {
        self.store_bytes -= self.store.get(kind, id).map_or(0, |old| cost(id, old));
        self.store.remove(kind, id);
    }

    fn restore(&mut self, plaintext: &[u8]) -> Result<(), Fault> {
        let [version, membership, store] = fields(plaintext)?;
        if let version @ 1.. = version.number()? {
            return Err(protobuf::unknown("snapshot version", version));
        }
        let (mut membership, mut store) = (membership.bytes()?, store.bytes()?);
        while let Some((number, value)) = next_field(&mut membership)? {
            // Field 2 lists the Raft IDs of former members.
            if number == 1 {
                self.put_member(value.bytes()?)?;
            }
        }
        while let Some((number, value)) = next_field(&mut store)? {
            let kind = (1..).zip(SNAPSHOT_KINDS).find(|kind| kind.0 == number);
            let (_, kind) = kind.ok_or_else(|| protobuf::unknown("object type", number))?;
            let object = value.bytes()?;
            self.put(kind, object_id(object)?, object)?;
        }
        Ok(())
    }
}

fn cost(id: &str, object: &[u8]) -> u64 {
    (id.len() + object.len()) as u64 + OBJECT_OVERHEAD_BYTES
}

/// Reads the latest intact snapshot. If a later snapshot is damaged, its error is returned too.
pub(super) fn read_latest(
    files: &mut Files,
    keys: &[RaftKey],
) -> Result<(Snapshot, Option<ReadError>), ReadError> {
    let mut skipped = None;
    for (term, index, name) in files.numbered(SNAPSHOT_DIRECTORY).into_iter().rev() {
        let at = |files: &Files, fault: Fault| fault.at(files.path(&name));
        let file = files.read(&name, MAX_STATE_BYTES)?;
        let record = match verify(&file, term, index) {
            Ok(record) => record,
            Err(fault) => {
                skipped.get_or_insert(at(files, fault));
                continue;
            }
        };
        let plaintext = decrypt(keys, record).map_err(|fault| at(files, fault))?;
        drop(file);
        let mut snapshot = Snapshot {
            index,
            term,
            ..Snapshot::default()
        };
        let restored = snapshot.restore(&plaintext);
        restored.map_err(|fault| at(files, fault))?;
        return Ok((snapshot, skipped));
    }
    Ok((Snapshot::default(), skipped))
}

/// Checks a snapshot file against its checksum and its name, and returns the encrypted record.
fn verify(file: &[u8], term: u64, index: u64) -> Result<&[u8], Fault> {
    let [crc, data] = fields(file)?;
    if crc.number()? != u64::from(crc32c::crc32c(data.bytes()?)) {
        return Err(damaged("its checksum doesn't match"));
    }
    let [record, metadata] = fields(data.bytes()?)?;
    let [_voters, stored_index, stored_term] = fields(metadata.bytes()?)?;
    if (stored_term.number()?, stored_index.number()?) != (term, index) {
        return Err(damaged("its name doesn't match its contents"));
    }
    record.bytes()
}

/// Returns an object's ID, which swarmkit encodes first.
pub(super) fn object_id(mut object: &[u8]) -> Result<&str, Fault> {
    let id = match next_field(&mut object)? {
        Some((1, id)) => str::from_utf8(id.bytes()?).ok(),
        _ => None,
    };
    let id = id.filter(|id| (1..=MAX_NAME_BYTES).contains(&id.len()));
    id.ok_or_else(|| damaged("an object's ID is missing or malformed"))
}

pub(super) fn parse_member(encoded: &[u8]) -> Result<RaftMember, Fault> {
    let member = RaftMember::decode(encoded).ok();
    let member = member.filter(|m| m.node_id.len().max(m.addr.len()) <= MAX_NAME_BYTES);
    member.ok_or_else(|| damaged("a manager's ID or address is malformed"))
}
