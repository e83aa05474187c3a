//! The Dispatcher service.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::sync::{mpsc, watch};
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_ca::{
    NodeIdentity,
    node::reclaim::{KnownCertificate, ReclaimWait},
};
use waxseal_cluster::{
    Change, RELEASE_0_5_LEVEL, awaits_own_engine,
    objects::{
        AdvertisedAddresses, HostRoutes, Node, NodeClock, NodeObservation, NodeState, NodeStatus,
        ObserveNodes, ReportTasks, TaskReport, command::Op,
    },
    plan::{PERIOD_SPREAD, heartbeat_period},
    random_id, serial_of,
    trust::admission::{Admission, Blocker, Call},
};
use waxseal_net::source_address;
use waxseal_wire::{
    Peer as Caller,
    assignments::AssignmentTracker,
    limits,
    swarmkit::{
        AssignmentsMessage, AssignmentsRequest, HeartbeatRequest, HeartbeatResponse,
        SessionMessage, SessionRequest, UpdateTaskStatusRequest, UpdateTaskStatusResponse,
        dispatcher_server,
    },
};

use super::{
    assignments::NodeAssignments,
    description, engine_move,
    leadership::OwnLeadership,
    messages::run_session,
    registrations::OrderedTrust,
    reports, routes,
    session::{Session, SessionRequester, Sessions, StreamSignals, ToNode, invalid_session},
    unsaved,
};
use crate::{
    authorize,
    ca::{approvals::await_approval, newest_unused},
    context::Core,
    error::propose_status,
};

/// Maximum number of messages queued on a stream whose node isn't reading.
const STREAM_BACKLOG: usize = 2;
/// Minimum interval between assignment messages to a node, so that changes in quick succession
/// share a message. swarmkit waits 100 ms after the latest change.
const ASSIGNMENT_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum interval between commands that carry one node's reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Dispatcher {
    pub(crate) core: Arc<Core>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) leadership: Arc<OwnLeadership>,
    pub(crate) pending_recoveries: TaskTracker,
    pub(crate) tasks: TaskTracker,
}

impl Dispatcher {
    /// Authenticates the caller, and returns its session.
    fn session<T>(&self, request: &Request<T>, session_id: &str) -> Result<Arc<Session>, Status> {
        let identity = authorize::member(&self.core, request)?;
        self.sessions
            .current(&identity.node_id, Caller::from_request(request)?.address)
            .filter(|session| session.id == session_id)
            .ok_or_else(invalid_session)
    }

    /// Fails if an operator must approve the caller's key, and lists the caller for approval.
    async fn record_unknown_key(&self, caller: &Caller) -> Result<(), Status> {
        let decided = authorize::decide_on_caller(&self.core, caller, Call::Member)?;
        if decided == Admission::Wait(Blocker::KeyApproval)
            && let Some(public_key) = caller.key()
        {
            let NodeIdentity {
                node_id, serial, ..
            } = caller.member()?;
            let presented = KnownCertificate {
                serial: *serial,
                public_key,
            };
            let addr = caller.address.ip().to_canonical().to_string();
            let reason = ReclaimWait::Unrecorded;
            self.sessions.record_blocked(node_id);
            let waiting = await_approval(&self.core, node_id, presented, &reason, &addr);
            return Err(authorize::awaits_approval(waiting.await?));
        }
        Ok(())
    }

    /// Returns the address to record for a node, normally the source address of its call. The
    /// leader calls itself on a local address, so it gets its advertised address instead. A copy of
    /// that manager on another host is still recorded with the other host's address.
    fn shown_address(&self, node_id: &str, caller: SocketAddr) -> IpAddr {
        let is_own = *node_id == self.core.node_id && is_local_address(caller.ip());
        match self.core.advertise_addr.parse::<SocketAddr>() {
            Ok(advertised) if is_own => self.own_source_address().unwrap_or(advertised.ip()),
            _ => caller.ip(),
        }
        .to_canonical()
    }

    /// Returns the address that an earlier leader recorded for this manager, if its calls to the
    /// other managers still come from there. Peer unlock depends on that address.
    fn own_source_address(&self) -> Option<IpAddr> {
        let core = &self.core;
        let recorded = core.read(|state| state.node(&core.node_id)?.status().addr.parse().ok());
        let others = core.leader_client.managers().into_iter();
        others
            .filter(|member| member.node_id != core.node_id)
            .filter_map(|member| source_address(member.addr.parse().ok()?))
            .find(|source| Some(*source) == recorded && !source.is_loopback())
    }

    /// Returns the node's reported clock if it changed.
    fn reported_clock<T>(&self, session: &Session, request: &Request<T>) -> Option<NodeClock> {
        let now = self.core.clock.now();
        self.core.read(|state| {
            let node = state.node(&session.node_id).map(|node| &**node);
            session.clock.reported(request, node, now)
        })
    }

    /// Estimates a Docker Engine's clock from its reports and records it in the background.
    fn guess_clock(&self, session: &Session, reports: &[TaskReport]) {
        let now = self.core.clock.now();
        let clock = self
            .core
            .read(|state| session.clock.guess(state, &session.node_id, reports, now));
        if clock.is_none() {
            return;
        }
        self.observe_later(NodeObservation {
            node_id: session.node_id.clone(),
            clock,
            ..NodeObservation::default()
        });
    }

    /// Records in the background that a node accepts Docker's managers, if the move back to Docker
    /// requires that.
    fn confirm_release(&self, node_id: &str) {
        let released_at = self.core.read(|state| {
            let history = state.cluster()?.trust_history.as_ref()?;
            let is_news = history.is_released && state.node(node_id)?.released_at != history.floor;
            is_news.then_some(history.floor)
        });
        if let Some(released_at) = released_at {
            self.observe_later(NodeObservation {
                node_id: node_id.to_owned(),
                released_at,
                ..NodeObservation::default()
            });
        }
    }

    /// Records in the background the addresses that a node advertises, if they have changed.
    fn record_advertised(&self, node_id: &str, reported: Option<&AdvertisedAddresses>) {
        let reported = reported.and_then(description::sanitize_addresses);
        let is_news = self.core.read(|state| {
            // A state that `takeover back` has frozen can stay at a level without this field.
            state.feature_level() >= RELEASE_0_5_LEVEL
                && (state.node(node_id)).is_some_and(|node| node.advertised != reported)
        });
        if is_news {
            self.observe_later(NodeObservation {
                node_id: node_id.to_owned(),
                advertised: Some(reported.unwrap_or_default()),
                ..NodeObservation::default()
            });
        }
    }

    /// Records a node's routes in the background, if they have changed.
    fn record_routes(&self, session: &Session, reported: Option<&HostRoutes>) {
        let routes = (self.core).read(|state| routes::changed(state, &session.node_id, reported?));
        if routes.is_some() && session.route_writes.allows(Instant::now()) {
            self.observe_later(NodeObservation {
                node_id: session.node_id.clone(),
                routes,
                ..NodeObservation::default()
            });
        }
    }

    fn observe_later(&self, observed: NodeObservation) {
        let noting = self.core.propose_as("dispatcher", observe(observed));
        self.tasks.spawn(async move {
            if let Err(error) = noting.await {
                tracing::debug!(%error, "failed to record what a node reported");
            }
        });
    }

    /// Records in the background that a node has the network keys sent on its session stream. Only
    /// a later heartbeat proves that, because a stream can accept a message and then lose it.
    fn confirm_keys(&self, session: &Arc<Session>) {
        let Some(time) = session.keys.take() else {
            return;
        };
        let is_known = self.core.read(|state| {
            let node = state.node(&session.node_id);
            node.is_some_and(|node| node.network_keys_seen == time)
        });
        if is_known {
            return;
        }
        let observed = NodeObservation {
            node_id: session.node_id.clone(),
            network_keys_seen: Some(time),
            ..NodeObservation::default()
        };
        let noting = self.core.propose_as("dispatcher", observe(observed));
        let session = Arc::clone(session);
        self.tasks.spawn(async move {
            if let Err(error) = noting.await {
                session.keys.put_back(time);
                tracing::debug!(%error, "failed to record a node's network keys");
            }
        });
    }

    fn period(&self) -> Duration {
        self.core.read(|state| {
            let cluster = state.cluster().cloned().unwrap_or_default();
            heartbeat_period(&cluster)
        })
    }
}

type MessageStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[async_impl]
impl dispatcher_server::Dispatcher for Dispatcher {
    type SessionStream = MessageStream<SessionMessage>;
    type AssignmentsStream = MessageStream<AssignmentsMessage>;

    async fn session(
        &self,
        mut request: Request<SessionRequest>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        if let Some(message) = engine_move::redirect_stock_manager(&self.core, &request) {
            return Ok(Response::new(Box::pin(engine_move::linger(message))));
        }
        // 1. Check that the caller is a member.
        self.record_unknown_key(Caller::from_request(&request)?)
            .await?;
        let identity = match authorize::member(&self.core, &request) {
            Ok(identity) => identity,
            Err(status) => {
                self.log_unknown(&request, &status);
                self.record_superseded_use(&request).await;
                return Err(status);
            }
        };
        let caller = Caller::from_request(&request)?.address;
        let address = self.shown_address(&identity.node_id, caller);
        let description = description::sanitize(request.get_mut().description.take())?;
        self.leadership.record(&self.core).await?;
        unsaved::check(self, &identity.node_id, request.get_mut()).await?;
        // 2. Check that no other host owns the session, and rate-limit new sessions.
        let asker = SessionRequester {
            node_id: &identity.node_id,
            shown_id: &request.get_ref().session_id,
            address,
            caller,
            certificate: serial_of(identity.serial.as_bytes()),
            trust: (self.core)
                .read(|state| OrderedTrust::from_request(state, &identity, description.as_ref())),
        };
        self.check_only_holder(&identity, asker).await?;
        let fresh = random_id(getrandom::fill)
            .map_err(|_| Status::internal("failed to get random bytes"))?;
        let session = self
            .sessions
            .open(asker, fresh, self.period())
            .map_err(|error| Status::unavailable(error.to_string()))?;
        if let Some(newest) = self
            .core
            .read(|state| newest_unused(state, &identity.node_id))
        {
            session.expected_certificate.get_or_init(|| newest.serial);
        }
        let clock = self.reported_clock(&session, &request);
        let opening = PendingSession {
            session: Some(session),
        };
        // 3. Record the session before sending the first message.
        let reported = request.get_mut().routes.take().unwrap_or_default();
        let observed = NodeObservation {
            node_id: identity.node_id.clone(),
            description: description.map(Into::into),
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                message: String::new(),
                addr: address.to_string(),
            }),
            session_started: true,
            clock,
            session_serial: identity.serial.as_bytes().to_vec(),
            routes: (self.core).read(|state| routes::changed(state, &identity.node_id, &reported)),
            ..NodeObservation::default()
        };
        self.core
            .propose_as("dispatcher", observe(observed))
            .await
            .map_err(|error| propose_status(&error))?;
        // 4. Run the stream until either side closes it.
        let (sender, receiver) = mpsc::channel(STREAM_BACKLOG);
        let core = Arc::clone(&self.core);
        let sessions = Arc::clone(&self.sessions);
        let running = run_session(core, sessions, opening.done(), sender);
        self.tasks.spawn(running);
        Ok(Response::new(stream_of(receiver)))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let session = self.session(&request, &request.get_ref().session_id)?;
        let period = session.beat(jittered(self.period()));
        self.confirm_keys(&session);
        if request.get_ref().is_released {
            self.confirm_release(&session.node_id);
        }
        if let Some(report) = &request.get_ref().report {
            self.record_advertised(&session.node_id, report.advertised.as_ref());
            self.record_routes(&session, report.routes.as_ref());
        }
        let ahead_millis = session.record_health(request, self.core.clock.now());
        Ok(Response::new(HeartbeatResponse {
            ahead_millis,
            period: Some(prost_types::Duration::try_from(period).unwrap_or_default()),
        }))
    }

    async fn update_task_status(
        &self,
        request: Request<UpdateTaskStatusRequest>,
    ) -> Result<Response<UpdateTaskStatusResponse>, Status> {
        let session = self.session(&request, &request.get_ref().session_id)?;
        let request = request.into_inner();
        if request.too_many {
            return Err(Status::resource_exhausted(format!(
                "more than {} statuses or {} ports in one call; send fewer per call",
                limits::STATUS_UPDATES,
                limits::STATUS_PORTS
            )));
        }
        let updates = request.updates.into_iter().map(|update| TaskReport {
            task_id: update.task_id,
            status: update.status,
        });
        let node_id = session.node_id.clone();
        // Read this before the state, so that a report that is applied in between isn't missed.
        let unsettled = session.reports.unsettled_tasks();
        let reports = self
            .core
            .read(|state| reports::changed_reports(state, &node_id, &unsettled, updates));
        if reports.is_empty() {
            return Ok(Response::new(UpdateTaskStatusResponse {}));
        }
        self.guess_clock(&session, &reports);
        let core = Arc::clone(&self.core);
        let write = move |reports| {
            let core = Arc::clone(&core);
            let node_id = node_id.clone();
            let op = Op::ReportTasks(ReportTasks { node_id, reports });
            async move { core.propose_as("dispatcher", op).await.map(drop) }
        };
        session
            .reports
            .add(reports, REPORT_INTERVAL, &self.tasks, write)
            .await
            .map_err(|error| propose_status(&error))?;
        Ok(Response::new(UpdateTaskStatusResponse {}))
    }

    async fn assignments(
        &self,
        request: Request<AssignmentsRequest>,
    ) -> Result<Response<Self::AssignmentsStream>, Status> {
        let session = self.session(&request, &request.get_ref().session_id)?;
        let (sender, receiver) = mpsc::channel(STREAM_BACKLOG);
        let core = Arc::clone(&self.core);
        let turn = session
            .begin_assignments()
            .map_err(|error| Status::resource_exhausted(error.to_string()))?;
        let leadership = Arc::clone(&self.leadership);
        self.tasks
            .spawn(run_assignments(core, leadership, session, turn, sender));
        Ok(Response::new(stream_of(receiver)))
    }
}

fn observe(node: NodeObservation) -> Op {
    Op::ObserveNodes(ObserveNodes { nodes: vec![node] })
}

fn stream_of<T: Send + 'static>(
    receiver: mpsc::Receiver<Result<Box<T>, Status>>,
) -> MessageStream<T> {
    let messages = ReceiverStream::new(receiver);
    Box::pin(messages.map(|message| message.map(|message| *message)))
}

/// Returns true if the address is local. Sockets can only be bound to local addresses.
fn is_local_address(address: IpAddr) -> bool {
    UdpSocket::bind((address.to_canonical(), 0)).is_ok()
}

/// A session that has no stream yet. If the caller disconnects or the node can't be recorded,
/// dropping this ends the session. The session stays in the table as proof of recent contact.
struct PendingSession {
    session: Option<Arc<Session>>,
}

impl PendingSession {
    fn done(mut self) -> Arc<Session> {
        let session = self.session.take().expect("the session is only taken here");
        session.mark_recorded();
        session
    }
}

impl Drop for PendingSession {
    fn drop(&mut self) {
        if let Some(session) = &self.session {
            session.ended.cancel();
        }
    }
}

/// Wakes the sessions that a change affects.
pub(crate) fn notify(sessions: &Sessions, change: &Change) {
    match change {
        Change::Cluster { old, new } => {
            // The data sent with a task depends on the feature level.
            let levels = [old, new].map(|of| of.as_ref().map(|cluster| cluster.feature_level));
            for session in sessions.all() {
                session.node_changed.notify_one();
                if levels[0] != levels[1] {
                    session.wake_assignments();
                }
            }
        }
        Change::Node { old, new } => {
            let Some(node) = new.as_ref().or(old.as_ref()) else {
                return;
            };
            if new.is_none() {
                sessions.close(&node.id);
            } else if let Some(session) = sessions.for_node(&node.id) {
                session.node_changed.notify_one();
            }
            // Workers get the trust floor only after a takeover has moved every manager's engine.
            let awaits = |node: &Option<Arc<Node>>| node.as_deref().is_some_and(awaits_own_engine);
            if awaits(old) && !awaits(new) {
                for session in sessions.all() {
                    session.node_changed.notify_one();
                }
            }
        }
        Change::Task { old, new } => {
            let nodes = [old, new].map(|task| task.as_ref().map(|task| task.node_id.as_str()));
            for node_id in nodes.into_iter().flatten().filter(|id| !id.is_empty()) {
                if let Some(session) = sessions.for_node(node_id) {
                    session.wake_assignments();
                }
            }
        }
        Change::Secret { .. }
        | Change::Config { .. }
        | Change::Service { .. }
        | Change::Network { .. }
        | Change::Certificate { .. }
        | Change::Erasure => {}
    }
}

/// Wakes every session after changes were missed, since anything may have changed.
pub(crate) fn notify_all(sessions: &Sessions) {
    for session in sessions.all() {
        session.node_changed.notify_one();
        session.wake_assignments();
    }
}

async fn run_assignments(
    core: Arc<Core>,
    leadership: Arc<OwnLeadership>,
    session: Arc<Session>,
    turn: StreamSignals,
    sender: ToNode<AssignmentsMessage>,
) {
    let StreamSignals {
        mut tasks_changed,
        over,
    } = turn;
    let messages = send_assignments(
        &core,
        &leadership,
        &session.node_id,
        &mut tasks_changed,
        &sender,
    );
    let messages = Box::pin(messages);
    if over.run_until_cancelled(messages).await.is_some() {
        return;
    }
    let reason = if session.ended.is_cancelled() {
        "node must disconnect"
    } else {
        "another assignment stream has taken over"
    };
    let _ = sender.try_send(Err(Status::aborted(reason)));
}

/// Sends assignments until the node disconnects.
async fn send_assignments(
    core: &Core,
    leadership: &OwnLeadership,
    node_id: &str,
    tasks_changed: &mut watch::Receiver<()>,
    sender: &ToNode<AssignmentsMessage>,
) {
    // Later changes wake the loop again.
    tasks_changed.mark_unchanged();
    let ((mut sent, mut messages), mut position) = core.read(|state| {
        let first = AssignmentTracker::first(&NodeAssignments { state, node_id });
        (first, leadership.position(state))
    });
    loop {
        for mut message in messages.drain(..) {
            message.position = position;
            if sender.send(Ok(Box::new(message))).await.is_err() {
                return;
            }
        }
        tokio::select! {
            changed = tasks_changed.changed() => if changed.is_err() { return },
            () = sender.closed() => return,
        }
        tokio::time::sleep(ASSIGNMENT_INTERVAL).await;
        // The feature level may have risen since the session began. After a failure, the messages
        // have no position.
        let _ = Box::pin(leadership.record(core)).await;
        tasks_changed.mark_unchanged();
        (messages, position) = core.read(|state| {
            let next = sent.next(&NodeAssignments { state, node_id });
            (next, leadership.position(state))
        });
    }
}

/// Returns `period` plus or minus [`PERIOD_SPREAD`], to spread out the nodes' heartbeats.
fn jittered(period: Duration) -> Duration {
    let mut random = [0u8; 2];
    // If this fails, all nodes use the same period, which only makes the load less even.
    let _ = getrandom::fill(&mut random);
    let part = f64::from(u16::from_be_bytes(random)) / f64::from(u16::MAX);
    period.mul_f64(1.0 + PERIOD_SPREAD * (2.0 * part - 1.0))
}
