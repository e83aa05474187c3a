//! Calls one member, applies timeouts, and records the responses.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::raft::{AppendError, VoteRequest, VoteResponse};
use tokio::time::timeout;
use tonic::Status;
use waxseal_cluster::date_time;
use waxseal_raft_store::{LogId, Vote};
use waxseal_wire::{
    ManagerChannel,
    waxseal::{BeatRequest, CampaignRequest, RaftHeader, RaftMatched},
};

use crate::{
    codec::{self, SentAppend},
    group::{Group, Lane},
    timing::{CALL_TIMEOUT, FOLLOWER_LEASE, QUORUM_CHECK_TIMEOUT},
    types::{Append, Appended, RaftId, TypeConfig, command_bytes},
};

/// Timeout for a member to write to its disk and respond.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a vote, which takes two syncs and may wait for two more for a rival candidate. It's
/// long enough for any disk that can commit. The long timeout doesn't delay anything, because
/// openraft starts new elections in the meantime.
const VOTE_TIMEOUT: Duration = Duration::from_secs(60);
/// Entries get enough additional time to cross a link of this speed.
const MIN_BYTES_PER_MILLISECOND: u64 = 50;

/// The member that receives the calls.
pub(crate) struct Target {
    pub(crate) id: RaftId,
    pub(crate) group: Arc<Group>,
}

impl Target {
    pub(super) fn header(&self) -> RaftHeader {
        self.group.me.header(self.id)
    }

    pub(super) async fn channel(&self, lane: Lane) -> Result<ManagerChannel, Status> {
        let channel = self.group.peers.channel(self.id, lane).await;
        channel.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Makes a small call. After a timeout, the next call uses a new connection.
    async fn call<T, F>(
        &self,
        limit: Duration,
        call: impl FnOnce(ManagerChannel) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let calling = async {
            let channel = self.channel(Lane::Control).await?;
            let response = call(channel.clone()).await;
            self.group.record_reply(self.id, &channel, &response).await;
            response
        };
        let Ok(response) = timeout(limit, calling).await else {
            self.group.peers.drop_connections(self.id);
            return Err(timed_out());
        };
        let response = response?.into_inner();
        self.group.contacts.record_response(self.id);
        Ok(response)
    }

    pub(super) async fn append(&self, rpc: Append) -> Result<Appended, Status> {
        let transit = Duration::from_millis(command_bytes(&rpc) as u64 / MIN_BYTES_PER_MILLISECOND);
        let sent = SentAppend::from_request(&rpc);
        let channel = self.channel(Lane::Log).await?;
        let request = codec::append_out(self.header(), rpc, channel.sealing());
        let response = timeout(WRITE_TIMEOUT + transit, channel.raft().append(request)).await;
        let response = response.map_err(|_| timed_out())??.into_inner();
        self.group.contacts.record_response(self.id);
        Ok(self.record(codec::appended_in(response, &sent)?))
    }

    /// Sends a heartbeat with the leader's status report, and records the member's report.
    pub(super) async fn heartbeat(&self, rpc: Append) -> Result<Appended, Status> {
        let group = &self.group;
        let replication = group.data(|metrics| metrics.replication.clone().unwrap_or_default());
        let matched = replication.into_iter().filter_map(|(raft_id, matched)| {
            let matched = Some(codec::log_id_out(matched?));
            Some(RaftMatched { raft_id, matched })
        });
        let request = BeatRequest {
            header: Some(self.header()),
            vote: Some(codec::vote_out(&rpc.vote)),
            prev: rpc.prev_log_id.map(codec::log_id_out),
            committed: rpc.leader_commit.map(codec::log_id_out),
            matched: matched.collect(),
            conditions: group.conditions.full_report(),
        };
        let beat = |channel: ManagerChannel| async move { channel.raft().beat(request).await };
        let response = self.call(FOLLOWER_LEASE, beat).await?;
        group.conditions.record_own(self.id, &response.conditions);
        (group.contacts).record_sync_latency(self.id, response.sync_micros);
        if let Some(theirs) = response.time.as_ref().and_then(date_time) {
            group
                .clocks
                .compare(self.id, theirs, (group.now)(), Instant::now());
        }
        let theirs = codec::vote_in(response.vote)?;
        match response.append {
            Some(append) => {
                Ok(self.record(codec::appended_in(append, &SentAppend::from_request(&rpc))?))
            }
            None if theirs > rpc.vote => Ok(Err(AppendError::HigherVote(theirs))),
            None => Err(Status::unavailable(
                "the member does not follow this leader",
            )),
        }
    }

    /// Tracks what the member has acknowledged. If it later lacks one of those entries, its disk
    /// was restored from an older copy. openraft then sends the entries again.
    fn record(&self, appended: Appended) -> Appended {
        let conditions = &self.group.conditions;
        match &appended {
            Ok(Some(last)) => conditions.record_confirmed(self.id, *last),
            Err(AppendError::Conflict { log_id, .. }) => {
                if let Some(had) = self
                    .group
                    .acknowledged_by(self.id)
                    .filter(|id| log_id <= id)
                {
                    conditions.report_rolled_back(self.id, had);
                }
            }
            Ok(None) | Err(AppendError::HigherVote(_)) => {}
        }
        appended
    }

    pub(super) async fn vote(
        &self,
        rpc: &VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, Status> {
        let request = codec::vote_request_out(self.header(), rpc);
        let vote = |channel: ManagerChannel| async move { channel.raft().vote(request).await };
        codec::vote_response_in(self.call(VOTE_TIMEOUT, vote).await?)
    }

    pub(super) async fn poll(
        &self,
        rpc: &VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, Status> {
        let request = codec::vote_request_out(self.header(), rpc);
        let poll = |channel: ManagerChannel| async move { channel.raft().poll(request).await };
        let response = self.call(CALL_TIMEOUT, poll).await?;
        self.group
            .conditions
            .record_own(self.id, &response.conditions);
        (self.group.contacts).record_sync_latency(self.id, response.sync_micros);
        codec::vote_response_in(response)
    }

    /// Asks the member to take over once it has the entry `last`. Without `last`, this only checks
    /// whether the member would.
    pub(crate) async fn campaign(&self, vote: &Vote, last: Option<LogId>) -> Result<(), Status> {
        let request = CampaignRequest {
            header: Some(self.header()),
            vote: Some(codec::vote_out(vote)),
            ask: last.is_none(),
            last: last.map(codec::log_id_out),
        };
        let limit = last.map_or(CALL_TIMEOUT + QUORUM_CHECK_TIMEOUT, |_| WRITE_TIMEOUT);
        let campaign =
            |channel: ManagerChannel| async move { channel.raft().campaign(request).await };
        self.call(limit, campaign).await.map(drop)
    }
}

fn timed_out() -> Status {
    Status::deadline_exceeded("the member did not respond")
}
