//! The node's membership record, `<data-root>/swarm/node.pb`.

use std::path::{Path, PathBuf};

use prost::Message;
use waxseal_agent::ManagerAddress as KnownManager;
use waxseal_manager::{JoinCluster, Start};
use waxseal_raft_store::{Disk, write_atomically};

/// The format that this binary writes. It also reads older formats. Format 2 added
/// [`Phase::JoiningRaft`] and the requested addresses.
pub(crate) const NODE_FILE_FORMAT: u32 = 2;
/// Encoded size of the checksum field: one tag byte and four value bytes.
const CHECKSUM_FIELD_BYTES: usize = 5;
/// Maximum file size. The file holds only a few IDs and a list of managers.
const MAX_BYTES: usize = 1 << 20;

/// The contents of `node.pb`.
///
/// A file with an empty cluster ID or node ID is damaged.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct NodeFile {
    /// Format version; see [`NODE_FILE_FORMAT`].
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    #[prost(enumeration = "Phase", tag = "2")]
    pub(crate) phase: i32,
    /// Cluster ID, once known.
    #[prost(string, tag = "3")]
    pub(crate) cluster_id: String,
    /// Node ID, once known.
    #[prost(string, tag = "4")]
    pub(crate) node_id: String,
    /// True if the node was created as a manager. The certificate determines the current role.
    #[prost(bool, tag = "5")]
    pub(crate) manager: bool,
    /// Address that a manager listens on.
    #[prost(string, tag = "6")]
    pub(crate) listen_addr: String,
    /// Address that other nodes use to reach this node.
    #[prost(string, tag = "7")]
    pub(crate) advertise_addr: String,
    /// The most recently received list of managers.
    #[prost(message, repeated, tag = "8")]
    pub(crate) managers: Vec<ManagerAddress>,
    /// The cluster's incarnation, which `--force-new-cluster` increments.
    #[prost(uint64, tag = "9")]
    pub(crate) incarnation: u64,
    /// True if the TLS key was stored unencrypted and must be replaced.
    #[prost(bool, tag = "10")]
    pub(crate) renewal_due: bool,
    /// The listen address as the operator specified it. Empty in format 1.
    #[prost(string, tag = "11")]
    pub(crate) listen_asked: String,
    /// The advertised address as the operator specified it. Empty in format 1 or if unspecified.
    #[prost(string, tag = "12")]
    pub(crate) advertise_asked: String,
    /// True if the log is from an earlier membership and must be removed before a manager starts.
    /// The daemon then also generates new log keys.
    #[prost(bool, tag = "13")]
    pub(crate) log_void: bool,
    /// True if the advertised address was assigned to this host, so it can be replaced when the
    /// host's address changes.
    #[prost(bool, tag = "14")]
    pub(crate) advertise_local: bool,
    /// CRC-32 of the encoding without this field, which is written last. Corruption must be detected
    /// because this file determines whether the rest of the directory is kept.
    #[prost(fixed32, tag = "15")]
    pub(crate) checksum: u32,
    /// Absent if a daemon before 0.5.0 wrote the file.
    /// The daemon then derives the addresses from the other fields and from `engine.pb`.
    #[prost(message, optional, tag = "16")]
    pub(crate) addresses: Option<StoredAddresses>,
    /// A feature level that the cluster has reached, or 0 if unknown. Only a manager records it.
    #[prost(uint32, tag = "17")]
    pub(crate) feature_level: u32,
}

/// The parts of [`Addresses`](crate::address::Addresses) that older daemons don't read.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct StoredAddresses {
    #[prost(message, optional, tag = "1")]
    pub(crate) listen: Option<StoredBinding>,
    #[prost(message, optional, tag = "2")]
    pub(crate) advertise: Option<StoredBinding>,
    #[prost(message, optional, tag = "3")]
    pub(crate) data_path: Option<StoredBinding>,
    /// The host's own address, if the node is behind NAT.
    #[prost(message, optional, tag = "4")]
    pub(crate) private: Option<StoredBinding>,
    /// The data path address as the operator specified it.
    #[prost(string, tag = "5")]
    pub(crate) data_path_asked: String,
    /// True if the engine advertised its private address before an upgrade or a takeover.
    #[prost(bool, tag = "6")]
    pub(crate) engine_advertises_private: bool,
}

/// An IP address, and where the host last had it.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct StoredBinding {
    #[prost(string, tag = "1")]
    pub(crate) address: String,
    /// The address that `address` replaced.
    #[prost(string, tag = "2")]
    pub(crate) original: String,
    #[prost(bool, tag = "3")]
    pub(crate) was_local: bool,
    /// Empty if the interface is unknown.
    /// If the address is then lost, the daemon uses the interface whose subnet contains it.
    #[prost(string, tag = "4")]
    pub(crate) interface: String,
    /// The interface's other addresses.
    #[prost(string, repeated, tag = "5")]
    pub(crate) neighbors: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ManagerAddress {
    #[prost(string, tag = "1")]
    pub(crate) node_id: String,
    /// `host:port`.
    #[prost(string, tag = "2")]
    pub(crate) addr: String,
    /// Weight used when choosing a manager.
    #[prost(int64, tag = "3")]
    pub(crate) weight: i64,
}

/// Returns the CRC-32, but never zero, because protobuf omits fields that are zero.
fn checksum(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes).max(1)
}

impl From<&KnownManager> for ManagerAddress {
    fn from(manager: &KnownManager) -> ManagerAddress {
        ManagerAddress {
            node_id: manager.node_id.clone(),
            addr: manager.address.clone(),
            weight: manager.weight,
        }
    }
}

impl From<&ManagerAddress> for KnownManager {
    fn from(manager: &ManagerAddress) -> KnownManager {
        KnownManager {
            node_id: manager.node_id.clone(),
            address: manager.addr.clone(),
            weight: manager.weight,
        }
    }
}

/// A node's progress toward becoming a member.
///
/// Format 2 added phases 3 and 4. Any other value, including 0, means that the file is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Phase {
    /// An init or join is in progress. If it doesn't complete, the next start removes its files.
    Incomplete = 1,
    /// The node is a member. Its files are removed only when it leaves.
    Member = 2,
    /// The node's manager has asked to join the Raft group and may already be in it. The group may
    /// depend on this manager's log, so the join is retried and no files are removed.
    JoiningRaft = 3,
    /// `--force-new-cluster` is making this the only manager. Every start repeats that operation
    /// until the new incarnation, which excludes the other managers, is recorded.
    ForcingNewCluster = 4,
}

/// Errors from using `node.pb`. The node starts in the error state and changes nothing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum NodeFileError {
    #[error("cannot access {}", path.display())]
    Io {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error(
        "{} is damaged",
        path.display()
    )]
    Damaged { path: PathBuf },
    #[error("{} has format {format}, but this binary supports only formats up to {NODE_FILE_FORMAT}", path.display())]
    TooNew { path: PathBuf, format: u32 },
}

impl NodeFile {
    /// Creates the record for a new node, whose files are removed unless the init or join
    /// completes.
    pub(crate) fn joining(cluster_id: &str, node_id: &str) -> NodeFile {
        NodeFile {
            format: NODE_FILE_FORMAT,
            phase: Phase::Incomplete.into(),
            cluster_id: cluster_id.to_owned(),
            node_id: node_id.to_owned(),
            ..NodeFile::default()
        }
    }

    /// Marks the node as a member. `incarnation` is recorded when forcing a new cluster.
    pub(crate) fn enter(&mut self, incarnation: u64) {
        if self.phase() == Phase::ForcingNewCluster {
            // The other managers now belong to a different cluster.
            self.incarnation = incarnation;
            self.managers.clear();
        }
        self.phase = Phase::Member.into();
    }

    /// Returns the start mode for this node's manager.
    pub(crate) fn manager_start(&self) -> Start {
        match self.phase() {
            Phase::JoiningRaft => Start::Join(JoinCluster::new(self.remotes())),
            Phase::ForcingNewCluster => Start::ForceNew,
            Phase::Incomplete | Phase::Member => Start::Resume,
        }
    }

    pub(crate) fn remotes(&self) -> Vec<String> {
        self.managers.iter().map(|m| m.addr.clone()).collect()
    }

    /// Returns the addresses of the other managers.
    pub(crate) fn other_managers(&self) -> Vec<String> {
        let others = self.managers.iter().filter(|m| m.node_id != self.node_id);
        others.map(|m| m.addr.clone()).collect()
    }

    /// Creates a placeholder for a lost `node.pb` from the IDs in the key file. The remaining
    /// fields must be restored from the Raft log.
    pub(crate) fn lost(cluster_id: &str, node_id: &str) -> NodeFile {
        NodeFile {
            phase: Phase::Member.into(),
            ..NodeFile::joining(cluster_id, node_id)
        }
    }

    /// Returns true for a [`NodeFile::lost`] placeholder. Every saved file has addresses.
    pub(crate) fn is_lost(&self) -> bool {
        self.listen_addr.is_empty() && self.advertise_addr.is_empty()
    }

    /// Reads the file, or returns `None` if it doesn't exist.
    ///
    /// # Errors
    /// Returns a [`NodeFileError`] if it is unreadable, damaged, or too new.
    pub(crate) fn read(path: &Path) -> Result<Option<NodeFile>, NodeFileError> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(source) => {
                return Err(NodeFileError::Io {
                    path: path.to_owned(),
                    source,
                });
            }
        };
        NodeFile::parse(&bytes, path).map(Some)
    }

    /// Parses the content of the file at `path`.
    pub(crate) fn parse(bytes: &[u8], path: &Path) -> Result<NodeFile, NodeFileError> {
        let damaged = || NodeFileError::Damaged {
            path: path.to_owned(),
        };
        if bytes.is_empty() || bytes.len() > MAX_BYTES {
            return Err(damaged());
        }
        let file = NodeFile::decode(bytes).map_err(|_| damaged())?;
        match file.format {
            1..=NODE_FILE_FORMAT if file.passes_integrity_check(bytes) => Ok(file),
            0..=NODE_FILE_FORMAT => Err(damaged()),
            format => Err(NodeFileError::TooNew {
                path: path.to_owned(),
                format,
            }),
        }
    }

    /// Returns true if the file is intact. The checksum is the last field and covers the raw bytes,
    /// because different encodings can decode to the same content.
    fn passes_integrity_check(&self, bytes: &[u8]) -> bool {
        let phase = Phase::try_from(self.phase);
        let known = !self.cluster_id.is_empty() && !self.node_id.is_empty();
        let summed = bytes
            .split_last_chunk::<CHECKSUM_FIELD_BYTES>()
            .map(|(summed, _)| summed);
        summed.is_some_and(|summed| checksum(summed) == self.checksum) && phase.is_ok() && known
    }

    /// Encodes the file. The checksum comes last, although its field number isn't the highest.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let unsummed = NodeFile {
            checksum: 0,
            ..self.clone()
        };
        let mut bytes = unsummed.encode_to_vec();
        let sum = NodeFile {
            checksum: checksum(&bytes),
            ..NodeFile::default()
        };
        bytes.extend(sum.encode_to_vec());
        bytes
    }

    /// Replaces the file atomically.
    ///
    /// # Errors
    /// Returns [`NodeFileError::Io`] and leaves the file unchanged.
    pub(crate) fn write(&self, disk: &dyn Disk, path: &Path) -> Result<(), NodeFileError> {
        let file = NodeFile {
            format: NODE_FILE_FORMAT,
            ..self.clone()
        };
        write_atomically(disk, path, &file.to_bytes()).map_err(|source| NodeFileError::Io {
            path: path.to_owned(),
            source,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use waxseal_raft_store::OsDisk;

    use super::*;

    #[test]
    fn damaged_and_newer_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.pb");
        assert_eq!(NodeFile::read(&path).unwrap(), None);
        for bytes in [&b""[..], b"\xff\xff\xff", b"\x10\x01"] {
            std::fs::write(&path, bytes).unwrap();
            assert_matches!(
                NodeFile::read(&path),
                Err(NodeFileError::Damaged { .. }),
                "{bytes:?}"
            );
        }
        let newer = NodeFile {
            format: NODE_FILE_FORMAT + 1,
            ..NodeFile::default()
        };
        std::fs::write(&path, newer.encode_to_vec()).unwrap();
        assert_matches!(
            NodeFile::read(&path),
            Err(NodeFileError::TooNew { format: 3, .. })
        );
    }

    fn member() -> NodeFile {
        NodeFile {
            feature_level: 0,
            format: NODE_FILE_FORMAT,
            phase: Phase::Member.into(),
            cluster_id: "c".into(),
            node_id: "n".into(),
            manager: true,
            listen_addr: "127.0.0.1:1".into(),
            advertise_addr: "127.0.0.1:1".into(),
            managers: vec![ManagerAddress {
                node_id: "n".into(),
                addr: "a:1".into(),
                weight: 10,
            }],
            incarnation: 1,
            renewal_due: false,
            listen_asked: "lo:1".into(),
            advertise_asked: String::new(),
            log_void: false,
            advertise_local: false,
            checksum: 0,
            addresses: None,
        }
    }

    #[test]
    fn a_forced_new_cluster_stays_forced_until_recorded() {
        let at = |phase: Phase| NodeFile {
            phase: phase.into(),
            ..member()
        };
        let mut forcing = at(Phase::ForcingNewCluster);
        assert!(matches!(forcing.manager_start(), Start::ForceNew));
        forcing.enter(2);
        assert!(matches!(forcing.manager_start(), Start::Resume));
        assert_eq!((forcing.incarnation, forcing.managers.len()), (2, 0));
        // A joining manager keeps its list of the other managers.
        let mut entering = at(Phase::JoiningRaft);
        assert!(matches!(entering.manager_start(), Start::Join(_)));
        entering.enter(2);
        assert!(matches!(entering.manager_start(), Start::Resume));
        assert_eq!(entering.managers.len(), 1);
    }

    /// Golden files, one for each format. Never change them.
    const GOLDEN_V1: &str = "080110021a016322016e2801320b3132372e302e302e313a313a0b3132372e302e302e313a31420a\
         0a016e1203613a31180a48017d4b52f4a5";
    const GOLDEN_V2: &str = "080210031a016322016e2801320b3132372e302e302e313a313a0b3132372e302e302e313a31420a\
         0a016e1203613a31180a48015a046c6f3a317dd48b5c55";

    const GOLDEN_V2_FORCING: &str = "080210041a016322016e2801320b3132372e302e302e313a313a0b3132372e302e302e313a31420a\
         0a016e1203613a31180a48015a046c6f3a317da49256bb";

    fn bytes(hex: &str) -> Vec<u8> {
        let digit = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(digit).collect()
    }

    #[test]
    fn files_of_all_formats_are_read_and_the_newest_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.pb");
        std::fs::write(&path, bytes(GOLDEN_V1)).unwrap();
        let old = NodeFile::read(&path).unwrap().unwrap();
        assert_eq!(
            (old.phase(), old.listen_asked.as_str()),
            (Phase::Member, "")
        );
        std::fs::write(&path, bytes(GOLDEN_V2)).unwrap();
        let new = NodeFile::read(&path).unwrap().unwrap();
        assert_eq!(
            (new.phase(), new.listen_asked.as_str()),
            (Phase::JoiningRaft, "lo:1")
        );
        new.write(&OsDisk, &path).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), bytes(GOLDEN_V2));
        std::fs::write(&path, bytes(GOLDEN_V2_FORCING)).unwrap();
        let forcing = NodeFile::read(&path).unwrap().unwrap();
        assert_eq!(forcing.phase(), Phase::ForcingNewCluster);
        forcing.write(&OsDisk, &path).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), bytes(GOLDEN_V2_FORCING));
    }

    #[test]
    fn an_older_format_is_read_and_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.pb");
        let mut old = NodeFile {
            format: 1,
            listen_asked: String::new(),
            ..member()
        };
        old.checksum = checksum(&old.encode_to_vec());
        std::fs::write(&path, old.encode_to_vec()).unwrap();
        let read = NodeFile::read(&path).unwrap().unwrap();
        assert_eq!(read, old);
        read.write(&OsDisk, &path).unwrap();
        let read = NodeFile::read(&path).unwrap().unwrap();
        assert_eq!((read.format, read.phase()), (2, Phase::Member));
    }

    #[test]
    fn truncation_and_bit_flips_are_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.pb");
        member().write(&OsDisk, &path).unwrap();
        let good = std::fs::read(&path).unwrap();
        let cuts = (0..good.len()).map(|end| good[..end].to_vec());
        let flips = (0..good.len() * 8).map(|bit| {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        });
        for bytes in cuts.chain(flips) {
            std::fs::write(&path, &bytes).unwrap();
            assert!(NodeFile::read(&path).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn a_written_file_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.pb");
        member().write(&OsDisk, &path).unwrap();
        let read = NodeFile::read(&path).unwrap().unwrap();
        assert_eq!(
            NodeFile {
                checksum: 0,
                ..read
            },
            member()
        );
    }
}
