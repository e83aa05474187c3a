//! Outgoing Raft messages.

use std::{
    future::Future,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::{
    Entry, EntryPayload, LogId, Snapshot, Vote,
    error::{
        Fatal, NetworkError, PayloadTooLarge, RPCError, RaftError, ReplicationClosed,
        StreamingError, Unreachable,
    },
    network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
    },
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::AbortOnDropHandle,
};
use tonic::{Code, Status};
use waxseal_raft_store::{LogStore, Member, SnapshotData, SnapshotReader, StoredSnapshot};
use waxseal_wire::{
    Sealing,
    waxseal::{SnapshotRequest, snapshot_request::Part},
};

use super::{Identity, RaftId, TypeConfig, codec, commits::Commits};
use crate::{
    consensus::peers::{Lane, Peers},
    election::lease::LeaderLease,
    health::conditions::Conditions,
};

/// Interval between attempts to replicate to an unreachable member.
const UNREACHABLE_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// After a member accepts entries, more are expected within this window.
const STREAMING_WINDOW: Duration = Duration::from_millis(50);
/// Timeout for notifying a member of a commit.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_millis(800);
/// An entry of this size may not cross a slow link before openraft's timeout.
const LARGE_ENTRY_BYTES: usize = 64 * 1024;
/// Timeout for a member to accept a large entry.
const LARGE_ENTRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of a snapshot piece. Stream messages are limited to 256 KiB.
const PIECE_BYTES: usize = 192 * 1024;
const PIECES_AHEAD: usize = 4;
/// Timeout for a member to accept a piece of a snapshot.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a member to sync, read, and decode a complete snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Pause after a member has no space for a snapshot. It doubles after each rejection, because every
/// attempt sends the snapshot from the start and fills the member's disk again.
const FIRST_SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);
const MAX_SNAPSHOT_PAUSE: Duration = Duration::from_secs(15);

type RpcError = RPCError<RaftId, Member, RaftError<RaftId>>;
type AppendResult = Result<AppendEntriesResponse<RaftId>, RpcError>;

/// Creates clients for members.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) me: Arc<Identity>,
    pub(crate) peers: Peers,
    pub(crate) lease: LeaderLease,
    pub(crate) commits: Commits,
    pub(crate) conditions: Conditions,
    pub(crate) log: LogStore<TypeConfig>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: RaftId, node: &Member) -> Client {
        self.peers.record(target, node);
        Client::new(target, self)
    }
}

/// Sends messages to one member.
pub(crate) struct Client {
    target: RaftId,
    network: Network,
    /// Number of entries in the last non-empty append if that append timed out, or 0 otherwise.
    unanswered: u64,
    /// The last entry that the member accepted from this client, and when.
    taken: Option<(LogId<RaftId>, Instant)>,
    /// Cancels a pending commit notification when dropped.
    note: Option<DropGuard>,
    large: Option<LargeAppend>,
    /// How long to wait if the member has no space for the next snapshot.
    snapshot_pause: waxseal_cluster::Backoff,
}

/// An append with one large entry. It continues after openraft's timeout, because the entry can't
/// be split, and starting over would never finish on a slow link.
struct LargeAppend {
    vote: Vote<RaftId>,
    entry: LogId<RaftId>,
    sending: AbortOnDropHandle<AppendResult>,
}

impl RaftNetwork<TypeConfig> for Client {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> AppendResult {
        let entries = rpc.entries.len() as u64;
        if entries == 0
            && self.is_streaming(rpc.prev_log_id)
            && !self.network.commits.has_waiting_reader()
        {
            self.note = Some(self.notify_later(rpc));
            // It's safe for openraft to treat this as sent. The logs are known to match, and
            // liveness checks rely on `lease` instead.
            return Ok(AppendEntriesResponse::Success);
        }
        // This append carries the commit index, so cancel the pending notification.
        self.note = None;
        let first = rpc.entries.first().map(|entry| entry.log_id);
        let last = rpc.entries.last().map(|entry| entry.log_id);
        let prev = rpc.prev_log_id;
        let answer = match resume_large(&mut self.large, rpc.vote, first).await {
            Some(answer) => answer,
            // An empty append says nothing about how many entries the link can carry.
            None if entries == 0 => self.append(rpc).await,
            None => self.append_unless_present(rpc).await,
        };
        match (&answer, last) {
            (Ok(AppendEntriesResponse::Success), Some(last)) => self.record_accepted(last),
            (Ok(AppendEntriesResponse::PartialSuccess(Some(entry))), _)
                if Some(*entry) >= first =>
            {
                self.record_accepted(*entry);
            }
            (Ok(AppendEntriesResponse::Conflict), _) => {
                self.taken = None;
                self.detect_old_disk(prev);
            }
            (Ok(AppendEntriesResponse::Success), None) => {}
            _ => self.taken = None,
        }
        answer
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftId>,
        _option: RPCOption,
    ) -> Result<VoteResponse<RaftId>, RpcError> {
        let channel = self.channel(Lane::Control).await?;
        let request = waxseal_wire::waxseal::VoteRequest {
            header: Some(self.network.me.header(self.target)),
            vote: Some(codec::vote_out(&rpc.vote)),
            last: rpc.last_log_id.map(codec::log_id_out),
        };
        let answer = channel.raft().vote(request).await;
        let answer = answer.map_err(|status| failed(&status))?.into_inner();
        let vote = codec::vote_in(answer.vote).map_err(|status| failed(&status))?;
        let last = answer.last.map(codec::log_id_in);
        Ok(VoteResponse::new(vote, last, answer.granted))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<RaftId>,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<RaftId>, StreamingError<TypeConfig, Fatal<RaftId>>> {
        tokio::select! {
            sent = self.send_snapshot(vote, snapshot) => sent,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_RETRY_INTERVAL))
    }
}

impl Client {
    async fn channel(&self, lane: Lane) -> Result<waxseal_wire::ManagerChannel, RpcError> {
        let channel = self.network.peers.channel(self.target, lane).await;
        channel.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))
    }

    fn new(target: RaftId, network: &Network) -> Client {
        Client {
            target,
            network: network.clone(),
            unanswered: 0,
            taken: None,
            note: None,
            large: None,
            snapshot_pause: waxseal_cluster::Backoff::new(FIRST_SNAPSHOT_PAUSE, MAX_SNAPSHOT_PAUSE),
        }
    }

    fn record_accepted(&mut self, last: LogId<RaftId>) {
        self.taken = Some((last, Instant::now()));
        self.network.conditions.record_confirmed(self.target, last);
    }

    /// Sends entries unless the member already has them. A new leader finds the end of a member's
    /// log by trying several positions. Checking each position with an empty append first avoids
    /// resending large entries, which would slow down failover.
    async fn append_unless_present(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> AppendResult {
        if let Some(last) = last_inherited_entry(&rpc) {
            let probe = AppendEntriesRequest {
                vote: rpc.vote,
                prev_log_id: Some(last),
                entries: Vec::new(),
                leader_commit: rpc.leader_commit,
            };
            if self.append(probe).await? == AppendEntriesResponse::Success {
                return Ok(AppendEntriesResponse::PartialSuccess(Some(last)));
            }
        }
        self.append_in_time(rpc).await
    }

    /// Sends entries. If the previous attempt timed out, this asks openraft for fewer entries, so
    /// that they can cross a slow link in time.
    async fn append_in_time(&mut self, rpc: AppendEntriesRequest<TypeConfig>) -> AppendResult {
        let entries = rpc.entries.len() as u64;
        let before = std::mem::take(&mut self.unanswered);
        if before > 1 && entries >= before {
            return Err(RPCError::PayloadTooLarge(
                PayloadTooLarge::new_entries_hint(before / 2),
            ));
        }
        self.unanswered = entries;
        let answer = match single_large_entry(&rpc) {
            Some(entry) => self.append_large(rpc, entry).await,
            None => self.append(rpc).await,
        };
        self.unanswered = 0;
        answer
    }

    /// Sends a large entry from a separate task. If this future is dropped, the task continues.
    async fn append_large(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        entry: LogId<RaftId>,
    ) -> AppendResult {
        let (client, vote) = (Client::new(self.target, &self.network), rpc.vote);
        let sending = AbortOnDropHandle::new(tokio::spawn(async move {
            let sent = timeout(LARGE_ENTRY_TIMEOUT, client.append(rpc)).await;
            sent.map_err(|late| RPCError::Network(NetworkError::new(&late)))?
        }));
        let large = self.large.insert(LargeAppend {
            vote,
            entry,
            sending,
        });
        let answer = (&mut large.sending).await;
        self.large = None;
        answer.map_err(|ended| RPCError::Network(NetworkError::new(&ended)))?
    }

    /// Handles a member that is missing an entry. Normally, it has a different entry at that index,
    /// or none yet. But if it had already acknowledged this entry or a later one, its disk was
    /// restored from an older copy. That is the only case in which openraft may let a follower's
    /// log move backward (feature `loosen-follower-log-revert`).
    fn detect_old_disk(&self, lacks: Option<LogId<RaftId>>) {
        let Network {
            lease, conditions, ..
        } = &self.network;
        let had = lease
            .matched(self.target)
            .max(conditions.confirmed_by(self.target));
        if let Some(had) = had.filter(|had| lacks.is_some_and(|lacks| lacks <= *had)) {
            conditions.report_rolled_back(self.target, had);
        }
    }

    /// Returns true if entries are arriving in quick succession and the member has just accepted
    /// the entry at `prev`. In that case, an empty append wouldn't verify anything new.
    fn is_streaming(&self, prev: Option<LogId<RaftId>>) -> bool {
        self.taken
            .is_some_and(|(last, at)| prev == Some(last) && at.elapsed() < STREAMING_WINDOW)
    }

    /// Sends an empty append after a delay, unless the returned guard is dropped first because real
    /// entries were sent.
    fn notify_later(&self, rpc: AppendEntriesRequest<TypeConfig>) -> DropGuard {
        let client = Client::new(self.target, &self.network);
        let overtaken = CancellationToken::new();
        let note = overtaken.clone().drop_guard();
        // The guard can cancel this task until the message is sent. The task exits soon after.
        tokio::spawn(async move {
            let due = client.network.commits.due();
            if overtaken.run_until_cancelled(due).await.is_none() {
                return;
            }
            match timeout(NOTIFICATION_TIMEOUT, client.append(rpc)).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::debug!(%error, "failed to notify a follower of a commit")
                }
                Err(_) => tracing::debug!("timed out notifying a follower of a commit"),
            }
        });
        note
    }

    async fn append(&self, rpc: AppendEntriesRequest<TypeConfig>) -> AppendResult {
        if self.network.lease.is_silent() {
            let error = io::Error::other("this leader has no quorum");
            return Err(RPCError::Unreachable(Unreachable::new(&error)));
        }
        let channel = self.channel(Lane::Log).await?;
        let sent = codec::SentAppend::from_request(&rpc);
        let request =
            codec::append_out(self.network.me.header(self.target), rpc, channel.sealing());
        let at = Instant::now();
        let answer = channel.raft().append(request).await;
        let answer = answer.map_err(|status| failed(&status))?.into_inner();
        let answer = codec::appended_in(answer, &sent).map_err(|status| failed(&status))?;
        if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            self.network.lease.record_ack(self.target, &sent.vote, at);
        }
        Ok(answer)
    }

    async fn send_snapshot(
        &mut self,
        vote: Vote<RaftId>,
        snapshot: Snapshot<TypeConfig>,
    ) -> Result<SnapshotResponse<RaftId>, StreamingError<TypeConfig, Fatal<RaftId>>> {
        let SnapshotData::Stored(stored) = *snapshot.snapshot else {
            let error = io::Error::other("cannot send an incomplete snapshot");
            return Err(StreamingError::Network(NetworkError::new(&error)));
        };
        let channel = self.network.peers.channel(self.target, Lane::Log).await;
        let channel =
            channel.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))?;
        // `Unreachable` makes openraft wait before it sends the snapshot again.
        let lost = |status: Status| StreamingError::Unreachable(Unreachable::new(&status));
        let header = self.network.me.header(self.target);
        let leaders = self.network.log.leaders().into_iter();
        let begin = waxseal_wire::waxseal::SnapshotBegin {
            leaders: leaders.map(codec::log_id_out).collect(),
            ..codec::begin_out(header, &vote, &snapshot.meta)
        };
        let (pieces, stream) = mpsc::channel(PIECES_AHEAD);
        let feeding = stream_snapshot(pieces, Part::Begin(begin), stored, channel.sealing());
        let mut client = channel.raft();
        let calling = client.snapshot(ReceiverStream::new(stream));
        tokio::pin!(calling);
        // The member may reject the snapshot before all of it is sent.
        let answer = tokio::select! {
            answer = &mut calling => answer,
            fed = feeding => match fed {
                Ok(()) => timeout(INSTALL_TIMEOUT, calling)
                    .await
                    .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))),
                Err(status) => Err(status),
            },
        };
        // openraft's own backoff can't do this, because each successful heartbeat resets it.
        if answer
            .as_ref()
            .is_err_and(|status| status.code() == Code::ResourceExhausted)
        {
            tokio::time::sleep(self.snapshot_pause.advance()).await;
        }
        let answer = answer.map_err(lost)?.into_inner();
        self.snapshot_pause.reset();
        let vote = codec::vote_in(answer.vote).map_err(lost)?;
        Ok(SnapshotResponse::new(vote))
    }
}

/// Waits for the large entry that is still being sent, if a new request starts with that entry.
/// Returns the member's response, in which success applies only to that entry.
async fn resume_large(
    large: &mut Option<LargeAppend>,
    vote: Vote<RaftId>,
    first: Option<LogId<RaftId>>,
) -> Option<AppendResult> {
    let first = first?;
    large.take_if(|large| (large.vote, large.entry) != (vote, first));
    let answer = (&mut large.as_mut()?.sending).await;
    *large = None;
    Some(match answer.ok()? {
        Ok(AppendEntriesResponse::Success) => {
            Ok(AppendEntriesResponse::PartialSuccess(Some(first)))
        }
        other => other,
    })
}

/// Returns the ID of the request's only entry, if that entry is large.
fn single_large_entry(rpc: &AppendEntriesRequest<TypeConfig>) -> Option<LogId<RaftId>> {
    let [entry] = &rpc.entries[..] else {
        return None;
    };
    (payload_bytes(entry) >= LARGE_ENTRY_BYTES).then_some(entry.log_id)
}

/// Returns the ID of the request's last entry from an earlier leader, if those entries are large
/// enough to justify asking the member about them first.
fn last_inherited_entry(rpc: &AppendEntriesRequest<TypeConfig>) -> Option<LogId<RaftId>> {
    let term = rpc.vote.leader_id.term;
    let count = (rpc.entries).partition_point(|entry| entry.log_id.leader_id.term < term);
    let inherited = &rpc.entries[..count];
    let bytes: usize = inherited.iter().map(payload_bytes).sum();
    (bytes >= LARGE_ENTRY_BYTES).then_some(inherited.last()?.log_id)
}

fn payload_bytes(entry: &Entry<TypeConfig>) -> usize {
    match &entry.payload {
        EntryPayload::Normal(payload) => payload.batch().len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Reads a snapshot and sends it in pieces.
async fn stream_snapshot(
    pieces: mpsc::Sender<SnapshotRequest>,
    begin: Part,
    stored: StoredSnapshot,
    sealing: &Sealing,
) -> Result<(), Status> {
    send(&pieces, begin).await?;
    let mut reader = Some(stored.reader());
    while let Some(reading) = reader.take() {
        let (chunk, after) = next_chunk(reading).await?;
        let Some(chunk) = chunk else { break };
        reader = Some(after);
        for piece in chunk.chunks(PIECE_BYTES) {
            send(&pieces, Part::Chunk(sealing.seal(piece))).await?;
        }
    }
    send(&pieces, Part::End(true)).await
}

type Chunk = Option<zeroize::Zeroizing<Vec<u8>>>;

/// Reads the next snapshot chunk on a blocking thread.
async fn next_chunk(mut reader: SnapshotReader) -> Result<(Chunk, SnapshotReader), Status> {
    let reading = move || {
        let chunk = reader.next_chunk();
        waxseal_autolock::scrub_registers();
        chunk.map(|chunk| (chunk, reader))
    };
    tokio::task::spawn_blocking(reading)
        .await
        .map_err(|_| Status::aborted("failed to read the snapshot"))?
        .map_err(|error| Status::data_loss(error.to_string()))
}

async fn send(pieces: &mpsc::Sender<SnapshotRequest>, part: Part) -> Result<(), Status> {
    let request = SnapshotRequest { part: Some(part) };
    match timeout(PIECE_TIMEOUT, pieces.send(request)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(Status::cancelled(
            "the member stopped receiving the snapshot",
        )),
        Err(_) => Err(Status::deadline_exceeded(
            "timed out waiting for the member to accept a piece of the snapshot",
        )),
    }
}

/// Converts an error. openraft backs off after `Unreachable` and retries others immediately.
fn failed(status: &Status) -> RpcError {
    match status.code() {
        Code::DeadlineExceeded | Code::Aborted => RPCError::Network(NetworkError::new(status)),
        _ => RPCError::Unreachable(Unreachable::new(status)),
    }
}

#[cfg(test)]
mod tests {
    use AppendEntriesResponse::{Conflict, HigherVote, PartialSuccess, Success};
    use openraft::CommittedLeaderId;

    use super::*;

    fn entry(index: u64) -> LogId<RaftId> {
        LogId::new(CommittedLeaderId::new(1, 1), index)
    }

    /// Resumes entry 5 of term 1, to which the member has sent `response`.
    async fn resume(
        response: AppendEntriesResponse<RaftId>,
        term: u64,
        index: u64,
    ) -> Option<AppendEntriesResponse<RaftId>> {
        let mut large = Some(LargeAppend {
            vote: Vote::new_committed(1, 1),
            entry: entry(5),
            sending: AbortOnDropHandle::new(tokio::spawn(async { Ok(response) })),
        });
        let vote = Vote::new_committed(term, 1);
        let resumed = resume_large(&mut large, vote, Some(entry(index))).await;
        assert!(large.is_none());
        resumed.map(Result::unwrap)
    }

    #[tokio::test]
    async fn a_late_response_counts_only_for_the_same_entry_and_vote() {
        assert_eq!(resume(Success, 2, 5).await, None);
        assert_eq!(resume(Success, 1, 6).await, None);
        let accepted = PartialSuccess(Some(entry(5)));
        assert_eq!(resume(Success, 1, 5).await, Some(accepted));
    }

    #[tokio::test]
    async fn a_late_rejection_reaches_raft() {
        assert_eq!(resume(Conflict, 1, 5).await, Some(Conflict));
        let higher = || HigherVote(Vote::new(2, 2));
        assert_eq!(resume(higher(), 1, 5).await, Some(higher()));
    }
}
