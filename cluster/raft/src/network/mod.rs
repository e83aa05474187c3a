//! Sends openraft's messages to the other members.

mod calls;
mod snapshot;

use std::{future::ready, sync::Arc, time::Duration};

use futures::{FutureExt, Stream, StreamExt, TryFutureExt, future::BoxFuture, stream::BoxStream};
use openraft::{
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{
        SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use tonic::{Code, Status};
use waxseal_raft_store::{Member, Snapshot, SnapshotData, Vote};

pub(crate) use self::calls::Target;
use crate::{
    eligibility::PreVotes,
    group::Group,
    types::{Append, Appended, RaftId, TypeConfig},
};

/// Interval between attempts to replicate to an unreachable member.
const UNREACHABLE_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a member has no space for a snapshot. It doubles after each rejection, because every
/// attempt sends the snapshot from the start and fills the member's disk again.
const FIRST_SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);
const MAX_SNAPSHOT_PAUSE: Duration = Duration::from_secs(15);
/// How long a commit announcement waits for the next entries, which would announce the commit too.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(5);

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Creates clients for members.
pub(crate) struct Network {
    pub(crate) group: Arc<Group>,
    pub(crate) pre_votes: Arc<PreVotes>,
}

/// Sends one kind of message to one member.
pub(crate) struct Client {
    target: Target,
    node_id: String,
    pre_votes: Arc<PreVotes>,
    sends_heartbeats: bool,
    /// How long to wait if the member has no space for the next snapshot.
    snapshot_pause: waxseal_cluster::Backoff,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, id: RaftId, member: &Member) -> Client {
        self.group.peers.record(id, member);
        let group = Arc::clone(&self.group);
        Client {
            target: Target { id, group },
            node_id: member.node_id.clone(),
            pre_votes: Arc::clone(&self.pre_votes),
            sends_heartbeats: false,
            snapshot_pause: waxseal_cluster::Backoff::new(FIRST_SNAPSHOT_PAUSE, MAX_SNAPSHOT_PAUSE),
        }
    }

    async fn new_heartbeat_client(&mut self, id: RaftId, member: &Member) -> Client {
        Client {
            sends_heartbeats: true,
            ..self.new_client(id, member).await
        }
    }
}

impl Client {
    /// Returns the next request. An empty request only announces a commit, so it is skipped if
    /// another request follows soon, unless the member has clients that may be waiting.
    async fn next(&self, input: &mut (impl Stream<Item = Append> + Unpin)) -> Option<Append> {
        let rpc = input.next().await?;
        if !rpc.entries.is_empty() || self.target.group.contacts.awaits_commits(&self.node_id) {
            return Some(rpc);
        }
        let later = tokio::time::timeout(ANNOUNCEMENT_DELAY, input.next()).await;
        later.ok().flatten().or(Some(rpc))
    }

    fn send(&self, rpc: Append) -> BoxFuture<'_, RpcResult<Appended>> {
        if self.sends_heartbeats {
            self.target.heartbeat(rpc).map_err(failed).boxed()
        } else {
            self.target.append(rpc).map_err(failed).boxed()
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(&mut self, rpc: Append, _: RPCOption) -> RpcResult<Appended> {
        self.send(rpc).await
    }

    /// Sends nonempty requests one at a time, because separate calls can arrive out of order.
    /// Entries don't wait for the response to an empty request.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<Appended>>>>
    where
        S: Stream<Item = Append> + Send + Unpin + 'static,
    {
        let client = &*self;
        let requests = futures::stream::unfold(input.fuse(), move |mut input| async move {
            Some((client.next(&mut input).await?, input))
        });
        let calls = requests.then(move |rpc| {
            let (has_entries, call) = (!rpc.entries.is_empty(), client.send(rpc));
            if has_entries {
                call.map(|result| ready(result).boxed()).boxed()
            } else {
                ready(call).boxed()
            }
        });
        ready(Ok(calls.buffered(2).boxed())).boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.pre_votes.record_vote();
        self.target.vote(&rpc).await.map_err(failed)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let in_flight = self.pre_votes.in_flight.read().await;
        let mut response = self.target.poll(&rpc).await.map_err(failed)?;
        drop(in_flight);
        let Target { id, group } = &self.target;
        if response.vote_granted
            && let Err(reason) = self.pre_votes.accept(group, *id).await
        {
            tracing::debug!(%reason, "not campaigning");
            response.vote_granted = false;
        }
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sending = async {
            let sent = self.target.send_snapshot(vote, snapshot).await;
            match &sent {
                Ok(_) => self.snapshot_pause.reset(),
                Err(status) if status.code() == Code::ResourceExhausted => {
                    tokio::time::sleep(self.snapshot_pause.advance()).await;
                }
                Err(_) => {}
            }
            // `Unreachable` makes openraft wait before it sends the snapshot again.
            sent.map_err(|status| Unreachable::new(&status))
        };
        tokio::select! {
            vote = sending => Ok(SnapshotResponse::new(vote?)),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    /// Notifies only the successor. Its vote requests notify the other members.
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        if *request.to_node_id() == self.target.id {
            let last = request.last_log_id().copied();
            let asked = self.target.campaign(request.from_leader(), last).await;
            asked.map_err(failed)?;
        }
        Ok(Ok(()))
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(UNREACHABLE_RETRY_INTERVAL)))
    }
}

/// Converts an error. openraft backs off after `Unreachable` and retries others immediately.
fn failed(status: Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::DeadlineExceeded | Code::Aborted => RPCError::Network(NetworkError::new(&status)),
        _ => RPCError::Unreachable(Unreachable::new(&status)),
    }
}
