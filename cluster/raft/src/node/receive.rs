//! Handles calls from other members. The manager must have authorized the caller.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use openraft::raft::{AppendError, TransferLeaderRequest, VoteRequest, VoteResponse};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::{Status, Streaming};
use waxseal_cluster::timestamp;
use waxseal_raft_store::{LogId, Meta, Snapshot, SnapshotData, SnapshotDraft, StoreError, Vote};
use waxseal_wire::{
    Sealing,
    waxseal::{
        self as wire, AppendRequest, AppendResponse, BeatRequest, BeatResponse, CampaignRequest,
        ProbeResponse, SnapshotBegin, SnapshotRequest, snapshot_request::Part,
    },
};

use crate::{
    codec,
    eligibility::{self, Ineligible},
    error::Failure,
    group::Condition,
    node::RaftNode,
    timing::READ_LEASE,
    types::{Append, Appended, Leader, RaftId, TypeConfig, command_bytes},
};

/// Timeout for the next piece of a snapshot.
const PIECE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of leaders that the sender of a snapshot may list.
const MAX_LEADERS: usize = 256;

impl RaftNode {
    /// Stores a leader's entries.
    pub async fn receive_entries(
        &self,
        request: AppendRequest,
        sealing: &Sealing,
    ) -> Result<AppendResponse, Status> {
        let appended = self.append(codec::append_in(request, sealing)?).await?;
        // Entries written to a deleted log file are lost on restart, so don't acknowledge them
        // unless the other managers can't form a quorum without this one. That can happen after a
        // second manager joins a manager that had lost its log.
        if appended.is_ok() && !self.with_quorum(|quorum| quorum.needs_me()) {
            let found = self.log.check_place();
            found.map_err(|error| Status::failed_precondition(error.to_string()))?;
        }
        Ok(codec::appended_out(&appended))
    }

    /// Renews the leader's lease, and exchanges status reports.
    pub async fn receive_heartbeat(&self, beat: BeatRequest) -> Result<BeatResponse, Status> {
        let vote = codec::leader_in(beat.vote)?;
        let committed = beat.committed.map(codec::log_id_in);
        if vote >= self.vote() {
            self.conditions.record_others(&beat.conditions);
        }
        let rpc = Append {
            vote,
            prev_log_id: beat.prev.map(codec::log_id_in),
            entries: Vec::new(),
            leader_commit: committed,
        };
        // Respond even if this fails or waits for a hung disk, because the report shows the cause.
        let appended = timeout(READ_LEASE, self.append(rpc)).await;
        let appended = appended.ok().and_then(Result::ok);
        let follows = matches!(appended, Some(Ok(_) | Err(AppendError::Conflict { .. })));
        if follows {
            let matched = beat.matched.into_iter();
            let matched = matched
                .filter_map(|matched| Some((matched.raft_id, codec::log_id_in(matched.matched?))));
            self.contacts.record_log(committed, matched);
        }
        Ok(BeatResponse {
            vote: Some(codec::vote_out(&self.vote())),
            follows,
            time: Some(timestamp((self.now)())),
            conditions: self.conditions.own_report(),
            append: appended.as_ref().map(codec::appended_out),
            sync_micros: self.sync_micros(),
        })
    }

    async fn append(&self, rpc: Append) -> Result<Appended, Status> {
        if let Some(own) = self.newer_vote(&rpc.vote) {
            return Ok(Err(AppendError::HigherVote(own)));
        }
        let entries = rpc.entries.iter().map(|entry| entry.log_id);
        self.check_same_log(rpc.prev_log_id.into_iter().chain(entries))?;
        if rpc.entries.is_empty() {
            return self
                .openraft
                .append_entries(rpc)
                .await
                .map_err(|_| stopped());
        }
        // A failed write would stop Raft. Raft's own small entries use reserved space.
        let bytes = command_bytes(&rpc);
        if bytes > 0
            && let Err(full) = self.log.can_accept(bytes)
        {
            tracing::debug!(%full, "not enough disk space for the leader's entries");
            return Err(Status::resource_exhausted(full.to_string()));
        }
        let permit = Arc::clone(&self.limits.appends).acquire_owned().await;
        let openraft = self.openraft.clone();
        // Keep the permit until the entries are stored, even if the caller times out.
        let appending = tokio::spawn(async move {
            let appended = openraft.append_entries(rpc).await;
            drop(permit);
            appended.ok()
        });
        appending.await.ok().flatten().ok_or_else(stopped)
    }

    /// Returns this manager's vote if it supersedes the caller's. The log of a deposed leader
    /// must not be compared with this manager's log.
    fn newer_vote(&self, theirs: &Vote) -> Option<Vote> {
        Some(self.vote()).filter(|own| own.leader_id > theirs.leader_id)
    }

    /// Rejects a leader whose entries conflict with entries that this manager knows are committed.
    /// Such a leader was elected by a manager whose disk had lost acknowledged entries, and
    /// following it would lose them here too.
    fn check_same_log(&self, entries: impl Iterator<Item = LogId>) -> Result<(), Status> {
        if let Some(committed) = self.log.find_conflict(entries) {
            self.conditions.begin(Condition::Diverged(committed.index));
            self.publish(Leader::None);
        }
        if self.has_diverged() {
            return Err(Status::failed_precondition(
                "this manager has acknowledged entries that the leader does not have",
            ));
        }
        Ok(())
    }

    /// Votes for a candidate, or rejects it.
    pub async fn receive_vote(
        &self,
        request: wire::VoteRequest,
    ) -> Result<wire::VoteResponse, Status> {
        let rpc = codec::vote_request_in(request)?;
        if let Err(reason) = eligibility::may_vote(self, rpc.vote.leader_id.term, rpc.last_log_id) {
            return Ok(self.rejection(reason));
        }
        self.pre_votes.record_vote();
        let response = self.openraft.vote(rpc).await.map_err(|_| stopped())?;
        if response.vote_granted {
            self.pre_votes.record_vote();
        }
        Ok(self.vote_response(&response))
    }

    /// Reports whether this manager would vote for a candidate in a new term. The candidate learns
    /// the current term from the real vote.
    pub async fn receive_poll(
        &self,
        request: wire::VoteRequest,
    ) -> Result<wire::VoteResponse, Status> {
        let rpc = codec::vote_request_in(request)?;
        if let Err(reason) = eligibility::may_vote(self, u64::MAX, rpc.last_log_id) {
            return Ok(self.rejection(reason));
        }
        let vote = Vote::new(u64::MAX, rpc.vote.leader_id.node_id);
        let response = self
            .openraft
            .pre_vote(VoteRequest::new(vote, rpc.last_log_id))
            .await;
        Ok(self.vote_response(&response.map_err(|_| stopped())?))
    }

    fn rejection(&self, reason: Ineligible) -> wire::VoteResponse {
        tracing::debug!(%reason, "vote rejected");
        // The candidate's next term must be one in which this manager can vote.
        let term = self.contacts.acknowledged_log().map_or(0, |log| log.term);
        let (former, own) = (Vote::new(term, 0), self.vote());
        let vote = if former > own { former } else { own };
        self.vote_response(&VoteResponse::new(vote, self.last_log(), false))
    }

    fn vote_response(&self, response: &VoteResponse<TypeConfig>) -> wire::VoteResponse {
        wire::VoteResponse {
            vote: Some(codec::vote_out(&response.vote)),
            granted: response.vote_granted,
            last: response.last_log_id.map(codec::log_id_out),
            conditions: self.conditions.own_report(),
            sync_micros: self.sync_micros(),
        }
    }

    /// Takes over from the leader, or only checks that this manager could.
    pub async fn receive_transfer(&self, request: CampaignRequest) -> Result<(), Status> {
        let vote = codec::leader_in(request.vote)?;
        if self.vote() != vote || self.heard_leader().is_none() {
            return Err(Status::failed_precondition("another manager is the leader"));
        }
        eligibility::may_take_over(self)
            .map_err(|reason| Status::failed_precondition(reason.to_string()))?;
        let is_accepted = match request.last.map(codec::log_id_in) {
            _ if request.ask => self.can_call_quorum().await,
            None => {
                return Err(Status::invalid_argument(
                    "the leader's last entry is missing",
                ));
            }
            last => {
                let request = TransferLeaderRequest::new(vote, self.me.raft_id, last);
                matches!(
                    self.openraft.handle_transfer_leader(request).await,
                    Ok(Ok(()))
                )
            }
        };
        is_accepted.ok_or_else(|| Status::unavailable("this manager is not ready to take over"))
    }

    /// Describes this manager's log and leader, and the last entry that `caller` acknowledged.
    pub fn describe(&self, caller: RaftId) -> ProbeResponse {
        let matched = self.acknowledged_by(caller).max(self.matched(caller));
        let member_out = |(raft_id, member)| codec::member_out(raft_id, &member);
        ProbeResponse {
            raft_id: self.me.raft_id,
            node_id: self.me.node_id.clone(),
            vote: Some(codec::vote_out(&self.vote())),
            last: self.last_log().map(codec::log_id_out),
            committed: self.last_applied().map(codec::log_id_out),
            matched: matched.map(codec::log_id_out),
            leader: self.leading_member().map(member_out),
            time: Some(timestamp((self.now)())),
            members: self.peers.members().into_iter().map(member_out).collect(),
            led: self.leading_vote().is_some() || self.heard_leader().is_some(),
            process: self.me.process,
            is_copy: self.me.is_copy,
            sync_micros: self.sync_micros(),
            ..ProbeResponse::default()
        }
    }

    /// Installs a leader's snapshot, whose content follows in `parts`.
    pub async fn receive_snapshot(
        &self,
        begin: SnapshotBegin,
        parts: Streaming<SnapshotRequest>,
        sealing: &Sealing,
    ) -> Result<wire::VoteResponse, Status> {
        let _receiving = self.limits.snapshot.try_lock().map_err(|_| {
            Status::resource_exhausted("another snapshot is already being received")
        })?;
        let leaders = begin.leaders.iter().copied().take(MAX_LEADERS);
        let leaders: Vec<_> = leaders.map(codec::log_id_in).collect();
        let (vote, meta) = codec::begin_in(begin)?;
        let respond = |own: Vote| self.vote_response(&VoteResponse::new(own, None, own <= vote));
        if let Some(own) = self.newer_vote(&vote) {
            return Ok(respond(own));
        }
        let last = meta.last_log_id;
        self.check_same_log(leaders.iter().copied().chain(last))?;
        // Wait until the state machine responds. Installing a snapshot while the state machine is
        // stalled would block Raft.
        self.openraft.get_snapshot().await.map_err(|_| stopped())?;
        let draft = self.write_draft(meta.clone(), parts, sealing).await?;
        let snapshot = Snapshot {
            meta,
            snapshot: SnapshotData::Draft(draft),
        };
        let response = self.openraft.install_full_snapshot(vote, snapshot).await;
        let own = response.map_err(|_| stopped())?.vote;
        if let Some(last) = last.filter(|_| own <= vote) {
            let adopted = self.log.adopt_leaders(&leaders, last.index);
            adopted.map_err(|_| stopped())?;
        }
        Ok(respond(own))
    }

    /// Writes a snapshot to disk directly, because openraft stops if it encounters a full disk.
    /// After an error, the leader sends the snapshot again.
    async fn write_draft(
        &self,
        meta: Meta,
        mut parts: Streaming<SnapshotRequest>,
        sealing: &Sealing,
    ) -> Result<SnapshotDraft, Status> {
        let (monitor, snapshots) = (&self.monitor, self.snapshots.clone());
        let not_stored = |error| self.snapshot_error(error);
        let draft = monitor
            .blocking(move || snapshots.begin())
            .await
            .map_err(not_stored)?;
        loop {
            match next_part(&mut parts).await? {
                Some(Part::Chunk(chunk)) => {
                    let (draft, chunk) = (draft.clone(), sealing.open(chunk)?);
                    monitor
                        .blocking(move || draft.write(&chunk))
                        .await
                        .map_err(not_stored)?;
                }
                Some(Part::End(true)) => break,
                _ => {
                    return Err(Status::invalid_argument(
                        "unexpected message in the snapshot stream",
                    ));
                }
            }
        }
        let preparing = move || draft.prepare(&meta).map(|()| draft);
        let draft = monitor.blocking(preparing).await.map_err(not_stored)?;
        self.limits.warned_disk_full.store(false, Ordering::Relaxed);
        Ok(draft)
    }

    /// Rejects a snapshot that doesn't fit on the disk. Any other disk error stops the manager.
    fn snapshot_error(&self, error: StoreError) -> Status {
        if !error.is_full() {
            self.monitor.stop_for(Failure::Store(Arc::new(error)));
            return stopped();
        }
        if !self.limits.warned_disk_full.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %error,
                "not enough disk space for the leader's snapshot; free some space so that this \
                 manager can catch up"
            );
        }
        Status::resource_exhausted(error.to_string())
    }
}

/// Waits for the next part of a snapshot. Returns `None` if the part's type is unknown.
pub async fn next_part(parts: &mut Streaming<SnapshotRequest>) -> Result<Option<Part>, Status> {
    let next = timeout(PIECE_TIMEOUT, parts.next()).await;
    let next = next.map_err(|_| Status::deadline_exceeded("timed out waiting for the snapshot"))?;
    Ok(next
        .ok_or_else(|| Status::aborted("the snapshot is incomplete"))??
        .part)
}

fn stopped() -> Status {
    Status::unavailable("the manager is stopping")
}
