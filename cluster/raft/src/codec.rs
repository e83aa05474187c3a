//! Converts between openraft's types and our wire messages. Our format is stable, while openraft's
//! may change.

use std::collections::BTreeMap;

use openraft::{
    EntryPayload,
    raft::{AppendError, ConflictHint, VoteRequest, VoteResponse},
};
use tonic::Status;
use waxseal_raft_store::{
    LogId, Member, Membership, Meta, StoredMembership, Vote, leader_id, snapshot_id,
};
use waxseal_wire::{
    Sealing,
    waxseal::{
        self as wire, AppendRequest, AppendResponse, RaftEntry, RaftHeader, RaftLogId, RaftMember,
        RaftMembership, RaftVote, RaftVoters, SnapshotBegin, append_response::Outcome, raft_entry,
    },
};

use crate::types::{Append, Appended, Entry, Payload, RaftId, TypeConfig};

/// Maximum size of a membership. At most 7 voters are useful, but a change can double that, and
/// there may also be learners.
const MAX_MEMBERS: usize = 64;

pub(crate) fn vote_out(vote: &Vote) -> RaftVote {
    RaftVote {
        term: vote.leader_id.term,
        leader: vote.leader_id.node_id,
        committed: vote.committed,
    }
}

pub(crate) fn vote_in(vote: Option<RaftVote>) -> Result<Vote, Status> {
    let vote = vote.ok_or_else(|| missing("vote"))?;
    Ok(if vote.committed {
        Vote::new_committed(vote.term, vote.leader)
    } else {
        Vote::new(vote.term, vote.leader)
    })
}

/// Decodes a vote that must belong to an elected leader.
pub(crate) fn leader_in(vote: Option<RaftVote>) -> Result<Vote, Status> {
    let vote = Some(vote_in(vote)?).filter(|vote| vote.committed);
    vote.ok_or_else(|| Status::invalid_argument("the caller is not the leader"))
}

pub(crate) fn vote_request_out(
    header: RaftHeader,
    rpc: &VoteRequest<TypeConfig>,
) -> wire::VoteRequest {
    wire::VoteRequest {
        header: Some(header),
        vote: Some(vote_out(&rpc.vote)),
        last: rpc.last_log_id.map(log_id_out),
        transfer_from: rpc.leadership_transfer_from.as_ref().map(vote_out),
    }
}

pub(crate) fn vote_request_in(
    request: wire::VoteRequest,
) -> Result<VoteRequest<TypeConfig>, Status> {
    Ok(VoteRequest {
        vote: vote_in(request.vote)?,
        last_log_id: request.last.map(log_id_in),
        leadership_transfer_from: vote_in(request.transfer_from).ok(),
    })
}

pub(crate) fn vote_response_in(
    response: wire::VoteResponse,
) -> Result<VoteResponse<TypeConfig>, Status> {
    let last = response.last.map(log_id_in);
    Ok(VoteResponse::new(
        vote_in(response.vote)?,
        last,
        response.granted,
    ))
}

pub(crate) fn log_id_out(id: LogId) -> RaftLogId {
    RaftLogId {
        term: id.leader_id.term,
        leader: id.leader_id.node_id,
        index: id.index,
    }
}

pub(crate) fn log_id_in(id: RaftLogId) -> LogId {
    LogId::new(leader_id(id.term, id.leader), id.index)
}

/// Encodes a member.
pub fn member_out(raft_id: RaftId, member: &Member) -> RaftMember {
    RaftMember {
        raft_id,
        node_id: member.node_id.clone(),
        addr: member.addr.clone(),
    }
}

fn membership_out(membership: &Membership) -> RaftMembership {
    let voters = membership.get_joint_config().iter().map(|ids| RaftVoters {
        ids: ids.iter().copied().collect(),
    });
    let members = membership
        .nodes()
        .map(|(raft_id, member)| member_out(*raft_id, member));
    RaftMembership {
        configs: voters.collect(),
        members: members.collect(),
    }
}

fn membership_in(membership: RaftMembership) -> Result<Membership, Status> {
    if membership.members.len() > MAX_MEMBERS || membership.configs.len() > 2 {
        return Err(Status::invalid_argument(
            "the membership has too many managers",
        ));
    }
    let members: BTreeMap<_, _> = membership
        .members
        .into_iter()
        .map(|member| {
            let (node_id, addr) = (member.node_id, member.addr);
            (member.raft_id, Member { node_id, addr })
        })
        .collect();
    let configs: Vec<std::collections::BTreeSet<_>> = membership
        .configs
        .into_iter()
        .map(|voters| voters.ids.into_iter().collect())
        .collect();
    // openraft also requires that no voter set is empty.
    let has_voters = configs.iter().all(|voters| !voters.is_empty());
    let membership = Membership::new(configs, members)
        .ok()
        .filter(|_| has_voters);
    membership
        .ok_or_else(|| Status::invalid_argument("the membership has a voter without an address"))
}

fn entry_out(entry: Entry, sealing: &Sealing) -> RaftEntry {
    let payload = match entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Normal(payload) => {
            Some(raft_entry::Payload::Batch(sealing.seal(payload.batch())))
        }
        EntryPayload::Membership(membership) => {
            Some(raft_entry::Payload::Membership(membership_out(&membership)))
        }
    };
    RaftEntry {
        id: Some(log_id_out(entry.log_id)),
        payload,
    }
}

fn entry_in(entry: RaftEntry, sealing: &Sealing) -> Result<Entry, Status> {
    let log_id = log_id_in(entry.id.ok_or_else(|| missing("entry ID"))?);
    let payload = match entry.payload {
        None => EntryPayload::Blank,
        Some(raft_entry::Payload::Batch(batch)) => {
            EntryPayload::Normal(Payload::from(sealing.open(batch)?))
        }
        Some(raft_entry::Payload::Membership(membership)) => {
            EntryPayload::Membership(membership_in(membership)?)
        }
    };
    Ok(Entry { log_id, payload })
}

/// Encodes a request to append entries, and encrypts their commands.
pub fn append_out(header: RaftHeader, rpc: Append, sealing: &Sealing) -> AppendRequest {
    let entries = rpc.entries.into_iter();
    let entries = entries.map(|entry| entry_out(entry, sealing));
    AppendRequest {
        header: Some(header),
        vote: Some(vote_out(&rpc.vote)),
        prev: rpc.prev_log_id.map(log_id_out),
        entries: entries.collect(),
        committed: rpc.leader_commit.map(log_id_out),
    }
}

/// Decodes and validates a request to append entries.
pub fn append_in(request: AppendRequest, sealing: &Sealing) -> Result<Append, Status> {
    let vote = leader_in(request.vote)?;
    let prev_log_id = request.prev.map(log_id_in);
    let entries = request
        .entries
        .into_iter()
        .map(|entry| entry_in(entry, sealing))
        .collect::<Result<Vec<_>, _>>()?;
    // openraft requires consecutive entries.
    let mut next = prev_log_id.map_or(Some(0), |id| id.index.checked_add(1));
    let mut before = prev_log_id;
    for entry in &entries {
        if Some(entry.log_id.index) != next || Some(entry.log_id) <= before {
            return Err(Status::invalid_argument("the entries are not consecutive"));
        }
        next = entry.log_id.index.checked_add(1);
        before = Some(entry.log_id);
    }
    Ok(Append {
        vote,
        prev_log_id,
        entries,
        leader_commit: request.committed.map(log_id_in),
    })
}

pub(crate) fn appended_out(appended: &Appended) -> AppendResponse {
    let mut response = AppendResponse::default();
    match appended {
        Ok(_) => response.set_outcome(Outcome::Success),
        Err(AppendError::Conflict { hint, .. }) => {
            response.set_outcome(Outcome::Conflict);
            let samples = hint.iter().flat_map(|hint| &hint.log_ids);
            response.hint = samples.copied().map(log_id_out).collect();
        }
        Err(AppendError::HigherVote(vote)) => {
            response.set_outcome(Outcome::HigherVote);
            response.vote = Some(vote_out(vote));
        }
    }
    response
}

/// Converts a follower's response and checks it against the request in `sent`. A follower that
/// claims more than was sent would corrupt openraft's bookkeeping.
pub(crate) fn appended_in(response: AppendResponse, sent: &SentAppend) -> Result<Appended, Status> {
    let appended = match response.outcome() {
        Outcome::Success => Some(Ok(sent.last)),
        // No release sends this.
        Outcome::Partial => None,
        Outcome::Conflict => sent.prev.map(|log_id| {
            let samples: Vec<_> = response.hint.into_iter().map(log_id_in).collect();
            let is_valid = samples.is_sorted_by(|a, b| a < b && a.index < b.index)
                && samples.last().is_some_and(|last| last.index < u64::MAX);
            let hint = is_valid.then(|| ConflictHint::new(samples));
            Err(AppendError::Conflict { log_id, hint })
        }),
        Outcome::HigherVote => {
            let vote = vote_in(response.vote)?;
            (vote > sent.vote).then_some(Err(AppendError::HigherVote(vote)))
        }
    };
    appended.ok_or_else(|| Status::internal("the response does not match the request"))
}

pub(crate) struct SentAppend {
    pub(crate) vote: Vote,
    pub(crate) prev: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

impl SentAppend {
    pub(crate) fn from_request(rpc: &Append) -> SentAppend {
        SentAppend {
            vote: rpc.vote,
            prev: rpc.prev_log_id,
            last: rpc.last_log_id(),
        }
    }
}

/// Encodes a snapshot's metadata.
pub fn begin_out(header: RaftHeader, vote: &Vote, meta: &Meta) -> SnapshotBegin {
    SnapshotBegin {
        header: Some(header),
        vote: Some(vote_out(vote)),
        last: meta.last_log_id.map(log_id_out),
        membership_id: (*meta.last_membership.log_id()).map(log_id_out),
        membership: Some(membership_out(meta.last_membership.membership())),
        snapshot_id: snapshot_id(meta),
        leaders: Vec::new(),
    }
}

/// Decodes and validates a snapshot's metadata.
pub fn begin_in(begin: SnapshotBegin) -> Result<(Vote, Meta), Status> {
    let vote = leader_in(begin.vote)?;
    let last = log_id_in(begin.last.ok_or_else(|| missing("log position"))?);
    let membership = begin.membership.ok_or_else(|| missing("membership"))?;
    let membership = membership_in(membership)?;
    let meta = Meta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(begin.membership_id.map(log_id_in), membership),
    };
    // openraft would panic.
    if last.leader_id > vote.leader_id {
        return Err(Status::invalid_argument(
            "the snapshot is from a later term than its sender",
        ));
    }
    Ok((vote, meta))
}

fn missing(what: &str) -> Status {
    Status::invalid_argument(format!("the {what} is missing"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use waxseal_cluster::Wiped;

    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(leader_id(term, u64::MAX), index)
    }

    fn request(prev: Option<LogId>, ids: &[LogId]) -> AppendRequest {
        let entry = |id: &LogId| Entry {
            log_id: *id,
            payload: EntryPayload::Normal(Payload::from(Wiped::new(vec![7; 3]))),
        };
        append_out(
            RaftHeader::default(),
            Append {
                vote: Vote::new_committed(3, 9),
                prev_log_id: prev,
                entries: ids.iter().map(entry).collect(),
                leader_commit: prev,
            },
            &Sealing::danger_pair().0,
        )
    }

    fn received(request: AppendRequest) -> Result<Append, Status> {
        append_in(request, &Sealing::danger_pair().1)
    }

    #[test]
    fn entries_with_gaps_or_without_a_leader_are_refused() {
        assert!(received(request(Some(id(1, 4)), &[id(2, 6)])).is_err());
        assert!(received(request(None, &[id(2, 1)])).is_err());
        assert!(received(request(Some(id(2, 4)), &[id(1, 5)])).is_err());
        let mut headless = request(None, &[]);
        headless.vote = Some(RaftVote {
            committed: false,
            ..headless.vote.unwrap()
        });
        assert!(received(headless).is_err());
        let mut voteless = request(None, &[]);
        voteless.vote = None;
        assert!(received(voteless).is_err());
    }

    #[test]
    fn memberships_name_their_voters_and_are_bounded() {
        let member = |raft_id| RaftMember {
            raft_id,
            ..RaftMember::default()
        };
        let of = |ids: &[u64], members: &[u64]| RaftMembership {
            configs: vec![RaftVoters { ids: ids.to_vec() }],
            members: members.iter().copied().map(member).collect(),
        };
        assert!(membership_in(of(&[1, 2], &[1])).is_err());
        assert!(membership_in(of(&[], &[1])).is_err());
        let many: Vec<_> = (0..=MAX_MEMBERS as u64).collect();
        assert!(membership_in(of(&[1], &many)).is_err());
        assert!(membership_in(of(&[1, 2], &[1, 2, 3])).is_ok());
    }

    #[test]
    fn responses_that_claim_too_much_are_refused() {
        let sent = SentAppend {
            vote: Vote::new_committed(3, 9),
            prev: Some(id(1, 4)),
            last: Some(id(2, 6)),
        };
        let received = |appended: Appended| appended_in(appended_out(&appended), &sent);
        assert_eq!(received(Ok(Some(id(2, 7)))).unwrap(), Ok(sent.last));
        assert!(received(Err(AppendError::HigherVote(Vote::new(2, 1)))).is_err());
        let conflict = |samples: Option<Vec<LogId>>| {
            let (log_id, hint) = (id(1, 4), samples.map(ConflictHint::new));
            Err(AppendError::Conflict { log_id, hint })
        };
        let ordered = conflict(Some(vec![id(1, 1), id(1, 3)]));
        assert_eq!(received(ordered.clone()).unwrap(), ordered);
        for invalid in [vec![], vec![id(1, 3), id(2, 1)], vec![id(1, u64::MAX)]] {
            assert_eq!(received(conflict(Some(invalid))).unwrap(), conflict(None));
        }
    }

    #[test]
    fn debug_output_does_not_show_payloads() {
        let marker = b"marker-of-a-secret".to_vec();
        let chunk = waxseal_wire::waxseal::SnapshotRequest {
            part: Some(waxseal_wire::waxseal::snapshot_request::Part::Chunk(
                marker.clone(),
            )),
        };
        let mut append = request(None, &[id(1, 0)]);
        append.entries[0].payload = Some(raft_entry::Payload::Batch(marker.clone()));
        let numbers = format!("{marker:?}");
        let numbers = numbers.trim_matches(['[', ']']);
        for shown in [format!("{chunk:?}"), format!("{append:?}")] {
            assert!(
                !shown.contains("marker") && !shown.contains(numbers),
                "{shown}"
            );
        }
    }

    #[test]
    fn messages_round_trip() {
        let back = received(request(Some(id(1, 4)), &[id(2, 5), id(2, 6)])).unwrap();
        assert_eq!(back.prev_log_id, Some(id(1, 4)));
        assert_eq!(back.entries.len(), 2);
        let EntryPayload::Normal(payload) = &back.entries[1].payload else {
            panic!("not a batch");
        };
        assert_eq!(payload.batch(), [7; 3]);
        let member = Member {
            node_id: "n".into(),
            addr: "a:1".into(),
        };
        let membership = Membership::new(
            vec![BTreeSet::from([1]), BTreeSet::from([2])],
            BTreeMap::from([(1, member.clone()), (2, member)]),
        )
        .unwrap();
        let meta = Meta {
            last_log_id: Some(id(3, 8)),
            last_membership: StoredMembership::new(Some(id(2, 5)), membership),
        };
        let earlier = begin_out(RaftHeader::default(), &Vote::new_committed(2, 9), &meta);
        assert!(begin_in(earlier).is_err());
        let vote = Vote::new_committed(4, 9);
        let sent = begin_out(RaftHeader::default(), &vote, &meta);
        assert_eq!(begin_in(sent).unwrap(), (vote, meta));
    }
}
