//! Reads and changes a log while Raft isn't running.

use std::{collections::BTreeMap, error::Error};

use futures::future::BoxFuture;
use openraft::{
    EntryPayload, LogIdOptionExt, RaftLogReader, StorageHelper,
    storage::{RaftLogStorage, RaftLogStorageExt},
};
use waxseal_raft_store::{
    LogId, Member, Membership, Meta, SnapshotStore, StoreError, StoredMembership, Vote, leader_id,
};

use crate::{
    error::Failure,
    identity::Identity,
    machine::{SnapshotWriter, StateMachine, write_snapshot},
    types::{Entry, RaftId},
};

/// Number of entries to read at a time.
const CHUNK: u64 = 64;

type AnyResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Applies the committed entries, or all entries if `raft_id` is the only voter. Returns the
/// voters.
pub fn replay(
    raft_id: RaftId,
    mut machine: StateMachine,
) -> BoxFuture<'static, Result<Vec<(RaftId, Member)>, Failure>> {
    Box::pin(async move {
        let voters = apply_all(raft_id, &mut machine).await;
        voters.map_err(|error| machine.files.monitor.failure(error))
    })
}

async fn apply_all(
    raft_id: RaftId,
    machine: &mut StateMachine,
) -> AnyResult<Vec<(RaftId, Member)>> {
    let mut log = machine.files.log.clone();
    let mut helper = StorageHelper::new(&mut log, machine).with_id(raft_id);
    let initial = helper.get_initial_state().await?;
    let membership = initial.membership_state.effective();
    let voter = |id| Some((id, membership.get_node(&id)?.clone()));
    let voters: Vec<_> = membership.voter_ids().filter_map(voter).collect();
    if voters.iter().all(|(voter, _)| *voter == raft_id) {
        let end = log.get_log_state().await?.last_log_id.next_index();
        for start in (machine.last_applied().next_index()..end).step_by(CHUNK as usize) {
            for entry in log.try_get_log_entries(start..start + CHUNK).await? {
                machine.apply_entry(entry)?;
            }
        }
    }
    Ok(voters)
}

/// Writes a backup's state as the first snapshot of a new log, with this manager as the only
/// member. This call blocks.
pub fn write_first_snapshot(
    me: &Identity,
    snapshots: &SnapshotStore,
    writer: &SnapshotWriter,
) -> Result<(), StoreError> {
    let log_id = Some(LogId::new(leader_id(1, me.raft_id), 1));
    let meta = Meta {
        last_log_id: log_id,
        last_membership: StoredMembership::new(log_id, only(me)),
    };
    write_snapshot(snapshots, writer, &meta).map(drop)
}

/// Makes this manager the only member by appending a membership entry as the leader of a new term.
/// All earlier entries are kept and committed with it. If this is interrupted between the vote and
/// the entry, only the term changes. Returns false without changing anything if the log is empty.
pub async fn force_single_member(me: &Identity, machine: &StateMachine) -> Result<bool, Failure> {
    let forcing = async {
        let mut log = machine.files.log.clone();
        let mut last = log.get_log_state().await?.last_log_id;
        // A snapshot was installed, but the log that it covers hasn't been purged yet.
        if let Some(applied) = machine.last_applied().filter(|id| last < Some(*id)) {
            log.purge(applied).await?;
            last = Some(applied);
        }
        let Some(last) = last else { return Ok(false) };
        let voted = log.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
        let vote = Vote::new_committed(voted.max(last.leader_id.term) + 1, me.raft_id);
        log.save_vote(&vote).await?;
        let entry = Entry {
            log_id: LogId::new(vote.leader_id, last.index + 1),
            payload: EntryPayload::Membership(only(me)),
        };
        log.blocking_append([entry]).await?;
        AnyResult::Ok(true)
    };
    forcing
        .await
        .map_err(|error| machine.files.monitor.failure(error))
}

/// Returns the membership whose only member is this manager.
pub(crate) fn only(me: &Identity) -> Membership {
    BTreeMap::from([(me.raft_id, me.member())]).into()
}
