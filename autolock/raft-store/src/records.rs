//! Protobuf messages for openraft's types, which keep the on-disk format independent of the
//! openraft version. Fields may be added but must never be renumbered.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    LogId, Member, Membership, Meta, PayloadError, StoredMembership, Vote, leader_id, snapshot_id,
};

/// Format version of all messages except [`DiskState`]. A newer version on disk is an error.
pub(crate) const RECORDS_FORMAT: u32 = 1;

/// Format version of [`DiskState`]. Version 2 added the file's creation time and the flag for a log
/// that may be missing entries.
pub(crate) const STATE_FORMAT: u32 = 2;

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct DiskLogId {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) leader: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) index: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct DiskVote {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) leader: u64,
    /// When a candidate wins, this flag is saved with the next write to the vote file. A crash can
    /// lose the flag, but not the term or the candidate.
    #[prost(bool, tag = "3")]
    pub(crate) committed: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DiskMembership {
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    #[prost(message, repeated, tag = "2")]
    pub(crate) configs: Vec<DiskVoters>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) members: Vec<DiskMember>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DiskVoters {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) ids: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DiskMember {
    #[prost(uint64, tag = "1")]
    pub(crate) raft_id: u64,
    #[prost(string, tag = "2")]
    pub(crate) node_id: String,
    #[prost(string, tag = "3")]
    pub(crate) addr: String,
}

/// The contents of the vote file.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DiskState {
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    /// Incremented on every write. Of the two copies, the one with the higher generation is newer.
    #[prost(uint64, tag = "2")]
    pub(crate) generation: u64,
    #[prost(message, optional, tag = "3")]
    pub(crate) vote: Option<DiskVote>,
    /// The last entry that was purged.
    #[prost(message, optional, tag = "4")]
    pub(crate) purged: Option<DiskLogId>,
    /// Sequence number of the log's first segment. Earlier files are left over from a purge.
    #[prost(uint64, tag = "5")]
    pub(crate) first_sequence: u64,
    /// The log's head: a position that the log is known to have reached.
    #[prost(message, optional, tag = "6")]
    pub(crate) head: Option<DiskHead>,
    /// Creation time of the vote file, used to detect copies. 0 if unknown.
    /// The unit is nanoseconds since the Unix epoch.
    #[prost(fixed64, tag = "7")]
    pub(crate) born: u64,
    /// Whether acknowledged entries may be missing because the log was copied or truncated.
    #[prost(bool, tag = "8")]
    pub(crate) doubted: bool,
    /// Whether the log was closed cleanly, with no records after the head.
    #[prost(bool, tag = "9")]
    pub(crate) closed: bool,
    /// Entries up to this index were committed several minutes before this write. A copy of the
    /// directory that took less time than that must contain them.
    #[prost(uint64, tag = "10")]
    pub(crate) settled: u64,
    /// The first entry from each recent leader, oldest first.
    /// It covers the last 64 leaders, including those whose entries were purged.
    #[prost(message, repeated, tag = "11")]
    pub(crate) leaders: Vec<DiskLogId>,
    /// The cause of a recovery that the cluster hasn't recorded yet.
    #[prost(int32, optional, tag = "380")]
    pub(crate) unrecorded: Option<i32>,
}

/// The end of the log at the time the vote file was written.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DiskHead {
    #[prost(uint64, tag = "1")]
    pub(crate) sequence: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) segment_id: Vec<u8>,
    #[prost(uint64, tag = "3")]
    pub(crate) records: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) tag: Vec<u8>,
}

/// Snapshot metadata, stored as the last chunk of the file.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DiskSnapshotMeta {
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    #[prost(message, optional, tag = "2")]
    pub(crate) last_log_id: Option<DiskLogId>,
    #[prost(message, optional, tag = "3")]
    pub(crate) membership_log_id: Option<DiskLogId>,
    #[prost(message, optional, tag = "4")]
    pub(crate) membership: Option<DiskMembership>,
    #[prost(string, tag = "5")]
    pub(crate) snapshot_id: String,
    /// The snapshot number from the file name.
    #[prost(uint64, tag = "6")]
    pub(crate) number: u64,
}

impl From<LogId> for DiskLogId {
    fn from(id: LogId) -> Self {
        Self {
            term: id.leader_id.term,
            leader: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<DiskLogId> for LogId {
    fn from(id: DiskLogId) -> Self {
        Self::new(leader_id(id.term, id.leader), id.index)
    }
}

impl From<Vote> for DiskVote {
    fn from(vote: Vote) -> Self {
        let leader = vote.leader_id;
        Self {
            term: leader.term,
            leader: leader.node_id,
            committed: vote.committed,
        }
    }
}

impl From<DiskVote> for Vote {
    fn from(vote: DiskVote) -> Self {
        if vote.committed {
            Self::new_committed(vote.term, vote.leader)
        } else {
            Self::new(vote.term, vote.leader)
        }
    }
}

impl From<&Membership> for DiskMembership {
    fn from(membership: &Membership) -> Self {
        let voters = |ids: &BTreeSet<u64>| DiskVoters {
            ids: ids.iter().copied().collect(),
        };
        let member = |(raft_id, member): (&u64, &Member)| DiskMember {
            raft_id: *raft_id,
            node_id: member.node_id.clone(),
            addr: member.addr.clone(),
        };
        Self {
            format: RECORDS_FORMAT,
            configs: membership.get_joint_config().iter().map(voters).collect(),
            members: membership.nodes().map(member).collect(),
        }
    }
}

impl TryFrom<DiskMembership> for Membership {
    type Error = PayloadError;

    fn try_from(membership: DiskMembership) -> Result<Self, PayloadError> {
        let configs = membership.configs.into_iter();
        let configs = configs.map(|voters| voters.ids.into_iter().collect());
        let members = membership.members.into_iter().map(|member| {
            let (node_id, addr) = (member.node_id, member.addr);
            (member.raft_id, Member { node_id, addr })
        });
        Self::new(configs.collect(), members.collect::<BTreeMap<_, _>>())
            .map_err(|_| PayloadError::Malformed)
    }
}

impl From<&Meta> for DiskSnapshotMeta {
    fn from(meta: &Meta) -> Self {
        Self {
            format: RECORDS_FORMAT,
            last_log_id: meta.last_log_id.map(Into::into),
            membership_log_id: (*meta.last_membership.log_id()).map(Into::into),
            membership: Some(meta.last_membership.membership().into()),
            snapshot_id: snapshot_id(meta),
            number: 0,
        }
    }
}

impl TryFrom<DiskSnapshotMeta> for Meta {
    type Error = PayloadError;

    fn try_from(meta: DiskSnapshotMeta) -> Result<Self, PayloadError> {
        let membership = meta.membership.unwrap_or_default().try_into()?;
        let log_id = meta.membership_log_id.map(Into::into);
        Ok(Self {
            last_log_id: meta.last_log_id.map(Into::into),
            last_membership: StoredMembership::new(log_id, membership),
        })
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    fn membership() -> Membership {
        let member = |n: u64| Member {
            node_id: format!("node{n}"),
            addr: format!("10.0.0.{n}:2377"),
        };
        let configs = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])];
        Membership::new(
            configs,
            BTreeMap::from([1, 2, 3, 4].map(|n| (n, member(n)))),
        )
        .unwrap()
    }

    fn log_id(term: u64, index: u64) -> LogId {
        LogId::new(leader_id(term, u64::MAX), index)
    }

    #[test]
    fn round_trips() {
        assert_eq!(LogId::from(DiskLogId::from(log_id(3, 9))), log_id(3, 9));
        for vote in [Vote::new(3, 7), Vote::new_committed(4, 8)] {
            assert_eq!(Vote::from(DiskVote::from(vote)), vote);
        }
        assert_eq!(
            Membership::try_from(DiskMembership::from(&membership())).unwrap(),
            membership()
        );
        let meta = Meta {
            last_log_id: Some(log_id(3, 9)),
            last_membership: StoredMembership::new(Some(log_id(2, 8)), membership()),
        };
        assert_eq!(Meta::try_from(DiskSnapshotMeta::from(&meta)).unwrap(), meta);
        let empty = Meta::default();
        assert_eq!(
            Meta::try_from(DiskSnapshotMeta::from(&empty)).unwrap(),
            empty
        );
    }

    /// These messages are in the original format. Every later version must be able to read them.
    #[test]
    fn reads_the_golden_messages() {
        let state = DiskState {
            format: 1,
            generation: 5,
            vote: Some(DiskVote {
                term: 3,
                leader: 7,
                committed: true,
            }),
            purged: Some(log_id(2, 40).into()),
            first_sequence: 6,
            head: Some(DiskHead {
                sequence: 8,
                segment_id: vec![1; 16],
                records: 12,
                tag: vec![2; 16],
            }),
            ..DiskState::default()
        };
        let golden = include_bytes!("../tests/golden/vote-state-v1.bin");
        assert_eq!(state.encode_to_vec(), golden);
        assert_eq!(DiskState::decode(&golden[..]).unwrap(), state);
        let state = DiskState {
            format: 2,
            born: 0x17_1234_5678_9abc,
            doubted: true,
            closed: true,
            settled: 39,
            leaders: vec![log_id(1, 0).into(), log_id(2, 40).into()],
            ..state
        };
        let golden = include_bytes!("../tests/golden/vote-state-v2.bin");
        assert_eq!(state.encode_to_vec(), golden);
        assert_eq!(DiskState::decode(&golden[..]).unwrap(), state);
        let description = DiskSnapshotMeta {
            format: 1,
            last_log_id: Some(log_id(3, 41).into()),
            membership_log_id: Some(log_id(2, 8).into()),
            membership: Some((&membership()).into()),
            snapshot_id: "3-41".into(),
            number: 2,
        };
        let golden = include_bytes!("../tests/golden/snapshot-description-v1.bin");
        assert_eq!(description.encode_to_vec(), golden);
        assert_eq!(DiskSnapshotMeta::decode(&golden[..]).unwrap(), description);
        let membership = DiskMembership::from(&membership());
        let golden = include_bytes!("../tests/golden/membership-v1.bin");
        assert_eq!(membership.encode_to_vec(), golden);
        assert_eq!(DiskMembership::decode(&golden[..]).unwrap(), membership);
    }
}
