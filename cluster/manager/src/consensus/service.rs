//! Handles incoming Raft messages, which only managers may send.

mod admission;

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use openraft::{
    EntryPayload, RaftMetrics, Snapshot, Vote,
    raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest},
};
use tokio::{sync::Semaphore, time::timeout};
use tokio_stream::StreamExt;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};
use waxseal_async_impl::async_impl;
use waxseal_ca::NodeIdentity;
use waxseal_cluster::timestamp;
use waxseal_raft_store::{Member, Meta, SnapshotData, SnapshotDraft, StoreError};
use waxseal_wire::{
    Peer, Sealing, peer_text,
    waxseal::{
        AppendRequest, AppendResponse, BeatRequest, BeatResponse, CampaignRequest,
        CampaignResponse, JoinRequest, JoinResponse, MoveRequest, ProbeRequest, ProbeResponse,
        RaftHeader, ReachRequest, ReachResponse, SnapshotRequest, VoteRequest as VoteMessage,
        VoteResponse, raft_server, snapshot_request::Part,
    },
};

use admission::{Call, check_vote_sender};
pub(crate) use admission::{is_old_incarnation_error, is_refusal};

use super::{RaftId, TypeConfig, codec};
use crate::{
    consensus::{clones::AddressReport, membership::JoinStep, node::RaftNode},
    context::Core,
    election::lease::VoteRejection,
    error::Failure,
    health::conditions::Condition,
};

/// Maximum number of concurrent appends across all senders. openraft's own queue is unbounded, and
/// senders time out and retry when the disk is slow.
const MAX_APPENDS: usize = 2;
/// Timeout for the next piece of a snapshot.
const PIECE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of leaders that the sender of a snapshot may list.
const MAX_LEADERS: usize = 256;
/// Maximum address length, which is enough for a DNS name and a port.
const MAX_ADDR: usize = 260;

/// The `Raft` gRPC service.
pub(crate) struct RaftService {
    core: Arc<Core>,
    raft_node: RaftNode,
    tasks: TaskTracker,
    appends: Arc<Semaphore>,
    snapshots: Arc<Semaphore>,
    /// Suppresses repeated warnings when the leader resends a snapshot that doesn't fit.
    warned_disk_full: AtomicBool,
}

impl RaftService {
    pub(crate) fn new(core: Arc<Core>, raft_node: RaftNode, tasks: TaskTracker) -> RaftService {
        RaftService {
            core,
            raft_node,
            tasks,
            appends: Arc::new(Semaphore::new(MAX_APPENDS)),
            warned_disk_full: AtomicBool::new(false),
            snapshots: Arc::new(Semaphore::new(1)),
        }
    }

    fn check_candidate(&self, request: &Request<VoteMessage>) -> Result<(), Status> {
        let VoteMessage { header, vote, .. } = request.get_ref();
        self.admit(request, header.as_ref(), Call::Candidate)?;
        check_vote_sender(header.as_ref(), vote.as_ref())?;
        header.as_ref().map_or(Ok(()), |header| {
            self.raft_node.check_candidate(header.from, header.process)
        })
    }

    async fn add(
        &self,
        request: Request<JoinRequest>,
        step: JoinStep,
    ) -> Result<JoinResponse, Status> {
        let identity = self.admit(&request, request.get_ref().header.as_ref(), Call::Newcomer)?;
        let join = request.into_inner();
        let raft_id = join.header.map_or(0, |header| header.from);
        let member = Member {
            node_id: identity.node_id,
            addr: validate_addr(&join.addr)?,
        };
        self.raft_node
            .add_member(&self.core, raft_id, member, join.feature_level, step)
            .await
    }

    fn own_vote(&self) -> Vote<RaftId> {
        self.raft_node.raft.server_metrics().borrow().vote
    }

    /// Records a leader's heartbeat, unless that leader has been replaced.
    fn record_heartbeat(&self, vote: &Vote<RaftId>) -> Result<(), Status> {
        let raft_node = &self.raft_node;
        if raft_node
            .lease
            .record_heartbeat(vote, &self.own_vote(), Instant::now())
        {
            return Ok(());
        }
        Err(Status::unavailable("the caller is no longer the leader"))
    }

    fn refusal(&self, why: VoteRejection) -> VoteResponse {
        tracing::debug!(?why, "vote rejected");
        let last = self.raft_node.last_log();
        // The candidate's next term must be one in which this manager can vote.
        let former = Vote::new(self.raft_node.lease.former_term(), 0);
        let own = self.own_vote();
        let vote = if former > own { former } else { own };
        VoteResponse {
            vote: Some(codec::vote_out(&vote)),
            granted: false,
            last: last.map(codec::log_id_out),
            conditions: self.raft_node.conditions.own_report(),
        }
    }

    async fn append(
        &self,
        request: AppendRequest,
        sealing: &Sealing,
    ) -> Result<AppendResponse, Status> {
        let rpc = codec::append_in(request, sealing)?;
        let vote = rpc.vote;
        let own = self.own_vote();
        if own > vote && own.leader_id != vote.leader_id {
            // openraft would respond the same way, but a deposed leader should find out right away.
            return Ok(codec::appended_out(AppendEntriesResponse::HigherVote(own)));
        }
        self.check_same_log(&rpc)?;
        self.record_heartbeat(&vote)?;
        self.check_disk_space(&rpc)?;
        let place = Arc::clone(&self.appends).acquire_owned().await;
        let place = place.map_err(|_| stopped())?;
        let raft = self.raft_node.raft.clone();
        // Keep going if the caller times out. openraft already has the entries, and the permit must
        // be held until it finishes.
        let appending = self.tasks.spawn(async move {
            let answer = raft.append_entries(rpc).await;
            drop(place);
            answer
        });
        let answer = appending.await.map_err(|_| stopped())?;
        let answer = answer.map_err(|_| stopped())?;
        if matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            self.raft_node.lease.forget_leader(&vote);
        }
        // Entries written to a deleted log file are lost on restart, so don't acknowledge them
        // unless the other managers can't form a quorum without this one. That can happen after a
        // second manager joins a manager that had lost its log.
        let raft_node = &self.raft_node;
        if !raft_node.with_quorum(|quorum| quorum.needs_me()) {
            raft_node.log.check_place().map_err(log_error_status)?;
        }
        Ok(codec::appended_out(answer))
    }

    /// Rejects a leader whose entries conflict with entries that this manager knows are committed.
    /// Such a leader was elected by a manager whose disk had lost acknowledged entries, and
    /// following it would lose them here too.
    fn check_same_log(&self, rpc: &AppendEntriesRequest<TypeConfig>) -> Result<(), Status> {
        let raft_node = &self.raft_node;
        let entries = rpc.entries.iter().map(|entry| entry.log_id);
        let found = raft_node
            .log
            .find_conflict(rpc.prev_log_id.into_iter().chain(entries));
        if let Some(committed) = found {
            raft_node
                .conditions
                .begin(Condition::Diverged(committed.index));
        }
        self.check_not_diverged(&rpc.vote)
    }

    fn check_not_diverged(&self, vote: &Vote<RaftId>) -> Result<(), Status> {
        let raft_node = &self.raft_node;
        if !raft_node.has_diverged() {
            return Ok(());
        }
        raft_node.lease.forget_leader(vote);
        Err(Status::failed_precondition(
            "this manager has acknowledged entries that the leader does not have",
        ))
    }

    /// Rejects entries that don't fit on the disk, since a failed write would stop Raft. The leader
    /// retries, and each attempt checks for space again.
    fn check_disk_space(&self, rpc: &AppendEntriesRequest<TypeConfig>) -> Result<(), Status> {
        let bytes = rpc.entries.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(payload) => payload.batch().len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        });
        // Raft's own small entries use reserved space.
        match bytes.sum() {
            0 => Ok(()),
            bytes => self.raft_node.log.can_accept(bytes).map_err(|full| {
                tracing::debug!(%full, "not enough disk space for the leader's entries");
                Status::resource_exhausted(full.to_string())
            }),
        }
    }

    async fn vote(&self, request: VoteMessage) -> Result<VoteResponse, Status> {
        let raft_node = &self.raft_node;
        let vote = codec::vote_in(request.vote)?;
        let last = request.last.map(codec::log_id_in);
        if raft_node.has_diverged() || raft_node.is_left_behind() {
            return Ok(self.refusal(VoteRejection::Unverified));
        }
        let considered = raft_node.with_quorum(|quorum| {
            raft_node
                .lease
                .consider(&vote, last, quorum, Instant::now())
        });
        let considering = match considered {
            Ok(considering) => considering,
            Err(why) => return Ok(self.refusal(why)),
        };
        let raft = raft_node.raft.clone();
        // Finish voting even if the caller disconnects. No leader is followed in the meantime.
        let voting = self.tasks.spawn(async move {
            let answer = raft.vote(VoteRequest::new(vote, last)).await;
            match &answer {
                Ok(answer) if answer.vote_granted => considering.granted(),
                _ => drop(considering),
            }
            answer
        });
        let answer = voting.await.map_err(|_| stopped())?;
        let answer = answer.map_err(|_| stopped())?;
        Ok(VoteResponse {
            vote: Some(codec::vote_out(&answer.vote)),
            granted: answer.vote_granted,
            last: answer.last_log_id.map(codec::log_id_out),
            conditions: raft_node.conditions.own_report(),
        })
    }

    fn poll(&self, request: VoteMessage) -> Result<VoteResponse, Status> {
        let raft_node = &self.raft_node;
        let vote = codec::vote_in(request.vote)?;
        let last = request.last.map(codec::log_id_in);
        let own_last = raft_node.last_log();
        let candidate = vote.leader_id.node_id;
        if raft_node.has_diverged() || raft_node.is_left_behind() {
            return Ok(self.refusal(VoteRejection::Unverified));
        }
        let would = raft_node.with_quorum(|quorum| {
            raft_node
                .lease
                .would_vote(candidate, last, quorum, Instant::now())
        });
        if let Err(why) = would {
            return Ok(self.refusal(why));
        }
        Ok(VoteResponse {
            vote: Some(codec::vote_out(&self.own_vote())),
            granted: last >= own_last,
            last: own_last.map(codec::log_id_out),
            conditions: raft_node.conditions.own_report(),
        })
    }

    async fn install(
        &self,
        begin: waxseal_wire::waxseal::SnapshotBegin,
        parts: Streaming<SnapshotRequest>,
        sealing: &Sealing,
    ) -> Result<VoteResponse, Status> {
        let raft_node = &self.raft_node;
        let _place = Arc::clone(&self.snapshots)
            .try_acquire_owned()
            .map_err(|_| {
                Status::resource_exhausted("another snapshot is already being received")
            })?;
        let leaders = begin.leaders.iter().copied().take(MAX_LEADERS);
        let leaders: Vec<_> = leaders.map(codec::log_id_in).collect();
        let (vote, meta) = codec::begin_in(begin)?;
        let last = meta.last_log_id;
        let theirs = leaders.iter().copied().chain(last);
        if let Some(committed) = raft_node.log.find_conflict(theirs) {
            raft_node
                .conditions
                .begin(Condition::Diverged(committed.index));
        }
        self.check_not_diverged(&vote)?;
        self.record_heartbeat(&vote)?;
        // Wait until the state machine responds. Installing a snapshot while the state machine is
        // stalled would block Raft.
        raft_node.raft.get_snapshot().await.map_err(|_| stopped())?;
        let draft = self.receive(meta.clone(), parts, sealing).await?;
        let snapshot = Snapshot {
            meta,
            snapshot: Box::new(SnapshotData::Draft(draft)),
        };
        let answer = raft_node.raft.install_full_snapshot(vote, snapshot).await;
        let answer = answer.map_err(|_| stopped())?;
        if let Some(last) = last.filter(|_| answer.vote <= vote) {
            let adopted = raft_node.log.adopt_leaders(&leaders, last.index);
            adopted.map_err(|_| stopped())?;
        }
        Ok(VoteResponse {
            vote: Some(codec::vote_out(&answer.vote)),
            granted: answer.vote <= vote,
            last: None,
            conditions: Vec::new(),
        })
    }

    /// Writes a snapshot to disk directly, because openraft stops if it encounters a full disk.
    /// After an error, the leader sends the snapshot again.
    async fn receive(
        &self,
        meta: Meta,
        mut parts: Streaming<SnapshotRequest>,
        sealing: &Sealing,
    ) -> Result<SnapshotDraft, Status> {
        let (monitor, snapshots) = (&self.raft_node.monitor, self.raft_node.snapshots.clone());
        let not_stored = |error| self.snapshot_error(error);
        let draft = monitor
            .blocking(move || snapshots.begin())
            .await
            .map_err(not_stored)?;
        loop {
            let part = timeout(PIECE_TIMEOUT, parts.next())
                .await
                .map_err(|_| {
                    Status::deadline_exceeded("timed out waiting for the rest of the snapshot")
                })?
                .ok_or_else(|| Status::aborted("the snapshot is incomplete"))??;
            match part.part {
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
        self.warned_disk_full.store(false, Ordering::Relaxed);
        Ok(draft)
    }

    /// Rejects a snapshot that doesn't fit on the disk. Any other disk error stops the manager.
    fn snapshot_error(&self, error: StoreError) -> Status {
        if !error.is_full() {
            self.raft_node
                .monitor
                .stop_for(Failure::Store(Arc::new(error)));
            return stopped();
        }
        if !self.warned_disk_full.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %error,
                "not enough disk space for the leader's snapshot; free some space so that this \
                 manager can catch up"
            );
        }
        Status::resource_exhausted(error.to_string())
    }
}

#[async_impl]
impl raft_server::Raft for RaftService {
    async fn append(
        &self,
        request: Request<AppendRequest>,
    ) -> Result<Response<AppendResponse>, Status> {
        let call = request.get_ref();
        self.admit(&request, call.header.as_ref(), Call::Leader)?;
        check_vote_sender(call.header.as_ref(), call.vote.as_ref())?;
        let (_, extensions, call) = request.into_parts();
        let caller = Request::from_parts(Default::default(), extensions, ());
        let appended = self
            .append(call, Peer::from_request(&caller)?.sealing()?)
            .await;
        appended.map(Response::new)
    }

    async fn vote(&self, request: Request<VoteMessage>) -> Result<Response<VoteResponse>, Status> {
        self.check_candidate(&request)?;
        self.vote(request.into_inner()).await.map(Response::new)
    }

    async fn poll(&self, request: Request<VoteMessage>) -> Result<Response<VoteResponse>, Status> {
        self.check_candidate(&request)?;
        self.poll(request.into_inner()).map(Response::new)
    }

    async fn beat(&self, request: Request<BeatRequest>) -> Result<Response<BeatResponse>, Status> {
        self.admit(&request, request.get_ref().header.as_ref(), Call::Leader)?;
        let beat = request.into_inner();
        check_vote_sender(beat.header.as_ref(), beat.vote.as_ref())?;
        let vote = codec::vote_in(beat.vote)?;
        let lease = &self.raft_node.lease;
        let own = self.own_vote();
        let conditions = &self.raft_node.conditions;
        let follows =
            !self.raft_node.has_diverged() && lease.record_heartbeat(&vote, &own, Instant::now());
        if vote.committed && vote >= own {
            conditions.record_others(&beat.conditions);
        }
        if follows {
            let matched = beat
                .matched
                .into_iter()
                .filter_map(|known| Some((known.raft_id, codec::log_id_in(known.matched?))));
            lease.record_log(beat.committed.map(codec::log_id_in), matched);
        }
        Ok(Response::new(BeatResponse {
            vote: Some(codec::vote_out(&own)),
            follows,
            time: Some(timestamp(self.core.clock.now())),
            conditions: conditions.own_report(),
        }))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotRequest>>,
    ) -> Result<Response<VoteResponse>, Status> {
        let (metadata, extensions, mut parts) = request.into_parts();
        let first = timeout(PIECE_TIMEOUT, parts.next())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the snapshot"))?
            .ok_or_else(|| Status::aborted("the snapshot stream is empty"))??;
        let Some(Part::Begin(begin)) = first.part else {
            return Err(Status::invalid_argument(
                "the snapshot does not start with its metadata",
            ));
        };
        let request = Request::from_parts(metadata, extensions, ());
        self.admit(&request, begin.header.as_ref(), Call::Leader)?;
        check_vote_sender(begin.header.as_ref(), begin.vote.as_ref())?;
        let sealing = Peer::from_request(&request)?.sealing()?;
        let installed = self.install(begin, parts, sealing).await;
        installed.map(Response::new)
    }

    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        self.admit(&request, request.get_ref().header.as_ref(), Call::Leader)?;
        let campaign = request.into_inner();
        check_vote_sender(campaign.header.as_ref(), campaign.vote.as_ref())?;
        let vote = codec::vote_in(campaign.vote)?;
        let raft_node = &self.raft_node;
        // Only the current leader may transfer leadership.
        if raft_node.lease.leader(Instant::now()) != Some(vote) {
            return Err(Status::failed_precondition("another manager is the leader"));
        }
        if !raft_node.has_room() {
            return Err(Status::resource_exhausted(
                "this manager's disk is also full",
            ));
        }
        if raft_node.has_lost_files() {
            return Err(Status::failed_precondition(
                "this manager's Raft log was deleted",
            ));
        }
        if campaign.ask {
            return if raft_node.lease.has_former_log() {
                Ok(Response::new(CampaignResponse {}))
            } else {
                Err(Status::failed_precondition(
                    "this manager has not yet verified that its log is complete",
                ))
            };
        }
        raft_node.stand(true).await.map_err(|why| {
            Status::failed_precondition(format!("this manager cannot run for election ({why:?})"))
        })?;
        Ok(Response::new(CampaignResponse {}))
    }

    async fn reach(
        &self,
        request: Request<ReachRequest>,
    ) -> Result<Response<ReachResponse>, Status> {
        self.admit(&request, request.get_ref().header.as_ref(), Call::Leader)?;
        let voters = self.raft_node.callable_voters().await;
        let slow_disk = self.raft_node.has_slow_disk();
        Ok(Response::new(ReachResponse { voters, slow_disk }))
    }

    async fn probe(
        &self,
        request: Request<ProbeRequest>,
    ) -> Result<Response<ProbeResponse>, Status> {
        let identity = self.admit(&request, request.get_ref().header.as_ref(), Call::Newcomer)?;
        let host = Peer::from_request(&request)?.address.ip().to_canonical();
        let probe = request.into_inner();
        let from = probe.header.as_ref().map_or(0, |header| header.from);
        let raft_node = &self.raft_node;
        if !probe.addr.is_empty() && probe.addr.len() <= MAX_ADDR {
            let arrival = arrival(probe.header, identity, probe.addr, host);
            let (raft_node, core) = (raft_node.clone(), Arc::clone(&self.core));
            // Finish even if the caller disconnects, so that its retry can use the result.
            let placing = self.tasks.spawn(async move {
                raft_node.check_holder(&core, &arrival).await?;
                raft_node
                    .peers
                    .override_address(arrival.raft_id, &arrival.addr);
                Ok::<_, Status>(())
            });
            placing.await.map_err(|_| stopped())??;
        }
        let metrics: RaftMetrics<RaftId, Member> = raft_node.raft.metrics().borrow().clone();
        let replicated = metrics.replication.as_ref();
        let replicated = replicated.and_then(|known| *known.get(&from)?);
        let confirmed = raft_node.conditions.confirmed_by(from);
        let matched = raft_node.lease.matched(from).max(replicated).max(confirmed);
        let leads = metrics.state == openraft::ServerState::Leader;
        let leader = raft_node.leading_member();
        let members = raft_node.peers.members().into_iter();
        let members = members.map(|(raft_id, member)| codec::member_out(raft_id, &member));
        Ok(Response::new(ProbeResponse {
            raft_id: raft_node.me.raft_id,
            node_id: raft_node.me.node_id.clone(),
            vote: Some(codec::vote_out(&metrics.vote)),
            last: raft_node.last_log().map(codec::log_id_out),
            committed: metrics.last_applied.map(codec::log_id_out),
            matched: matched.map(codec::log_id_out),
            leader: leader.map(|(raft_id, member)| codec::member_out(raft_id, &member)),
            feature_level: self.core.feature_level,
            time: Some(timestamp(self.core.clock.now())),
            members: members.collect(),
            led: leads || raft_node.lease.leader(Instant::now()).is_some(),
            process: raft_node.me.process,
            audit_gap_end: raft_node.audit_gap_end(&self.core),
            is_copy: raft_node.me.is_copy,
        }))
    }

    async fn learn(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.add(request, JoinStep::Learner)
            .await
            .map(Response::new)
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.add(request, JoinStep::Voter).await.map(Response::new)
    }

    async fn r#move(
        &self,
        request: Request<MoveRequest>,
    ) -> Result<Response<JoinResponse>, Status> {
        let identity = self.admit(&request, request.get_ref().header.as_ref(), Call::Newcomer)?;
        let host = Peer::from_request(&request)?.address.ip().to_canonical();
        let moved = request.into_inner();
        let addr = validate_addr(&moved.addr)?;
        let arrival = arrival(moved.header, identity, addr, host);
        let answer = self.raft_node.update_address(&self.core, arrival);
        answer.await.map(Response::new)
    }
}

fn arrival(
    header: Option<RaftHeader>,
    identity: NodeIdentity,
    addr: String,
    host: IpAddr,
) -> AddressReport {
    let header = header.unwrap_or_default();
    AddressReport {
        raft_id: header.from,
        process: header.process,
        identity,
        addr,
        host,
    }
}

fn validate_addr(text: &str) -> Result<String, Status> {
    let is_address = text.len() <= MAX_ADDR
        && text
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if is_address {
        Ok(text.to_owned())
    } else {
        Err(Status::invalid_argument(format!(
            "{} is not a valid manager address (expected host:port)",
            peer_text(text)
        )))
    }
}

fn log_error_status(error: waxseal_raft_store::LogFull) -> Status {
    Status::failed_precondition(error.to_string())
}

fn stopped() -> Status {
    Status::unavailable("the manager is stopping")
}
