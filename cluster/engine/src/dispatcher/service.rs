//! The dispatcher for the engine, which handles its session, heartbeats, tasks, and statuses.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::OptionFuture;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use waxseal_ca::{Clock, SystemClock};
use waxseal_cluster::objects::{ExitHealth, NodeDescription};
use waxseal_wire::{
    assignments::{AssignedSet, AssignmentTracker},
    swarmkit::{
        AssignmentsMessage, AssignmentsRequest, HeartbeatRequest, HeartbeatResponse,
        SessionMessage, SessionRequest, UpdateTaskStatusRequest, UpdateTaskStatusResponse,
        dispatcher_server,
    },
};

use crate::{
    context::{ClusterUpdates, GateContext},
    dispatcher::{
        assignments::EngineAssignments,
        messages::SessionMessages,
        session::{CertificateOrigin, Session},
    },
};

/// Timeout for inspecting all the exited containers in one batch of statuses.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long after its first session an engine may still be reporting the containers that it lost.
const STARTUP_TIME: Duration = Duration::from_secs(30);
/// The engine's heartbeat interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for a newly connected engine to report its task statuses. Tasks are resent only
/// after that, with the reported statuses.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the tasks of a taken-over engine to be reassigned to this node.
const MOVED_TASKS_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a change so that changes in quick succession are sent together.
const COALESCE_DELAY: Duration = Duration::from_millis(50);
/// Delay before the first message to a new engine process. If the engine gets that message within
/// 100 ms of loading its containers, it doesn't restart the containers on cluster networks. See
/// [`crate::restart`].
const FIRST_MESSAGE_DELAY: Duration = Duration::from_millis(200);
/// Delay between sending the engine its network addresses and sending it tasks. The two use
/// separate streams, and the engine fails any task that arrives before the address for its network.
const ADDRESS_LEAD: Duration = Duration::from_millis(100);
/// How long tasks wait for the session stream to send the addresses.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of messages that can be queued for the engine.
const BACKLOG: usize = 4;

/// Serves swarmkit's `Dispatcher` to the engine.
pub(crate) struct Dispatcher(pub(crate) Arc<GateContext>);

type Messages<T> = ReceiverStream<Result<T, Status>>;

impl Dispatcher {
    /// Returns the session with this ID after checking that the caller is the engine.
    fn checked_session<T>(&self, request: &Request<T>, id: &str) -> Result<Arc<Session>, Status> {
        self.0.check_engine(request)?;
        let session = self.0.session.lock().clone();
        session
            .filter(|session| session.id == id && !session.ended.is_cancelled())
            .ok_or_else(|| Status::invalid_argument("session invalid"))
    }

    async fn exit_health(&self, container_id: &str, deadline: Instant) -> ExitHealth {
        let uptime = self.0.engine_started_at.lock().map(|at| at.elapsed());
        let started_at = uptime.map(|uptime| SystemClock.now() - uptime);
        let inspection = self.0.docker.exit_health(container_id, started_at);
        match timeout_at(deadline, inspection).await {
            Ok(Ok(health)) => health,
            // A restarted engine reports its lost containers before it serves its API.
            _ if uptime.is_some_and(|uptime| uptime < STARTUP_TIME) => ExitHealth::Stopped,
            _ => ExitHealth::Unknown,
        }
    }

    fn open(
        &self,
        request: SessionRequest,
        certified: CertificateOrigin,
    ) -> Result<Arc<Session>, Status> {
        let is_new_member = self.0.awaits_new_member.swap(false, Ordering::Relaxed);
        let session = Arc::new(Session::new(certified, request, is_new_member)?);
        // A new engine process has no keys, so it starts with the newest set.
        if session.is_first {
            *self.0.keys_given.lock() = None;
            self.0.engine_is_new.store(true, Ordering::Relaxed);
            *self.0.engine_started_at.lock() = Some(Instant::now());
        }
        self.0.has_checked_tasks.store(false, Ordering::Relaxed);
        self.0.heard_now();
        self.0.restart_due.notify_one();
        if certified == CertificateOrigin::Here && self.0.release.lock().is_none() {
            self.0.finish_adoption();
        }
        let former = self.0.session.lock().replace(Arc::clone(&session));
        if let Some(former) = former {
            former.end();
        }
        Ok(session)
    }
}

impl GateContext {
    fn describe(&self, description: NodeDescription) {
        self.set_description(description);
        self.status.send_modify(|status| {
            status.connected = true;
            status.is_lost = false;
            status.problem = None;
        });
        self.described.notify_one();
    }
}

#[tonic::async_trait]
impl dispatcher_server::Dispatcher for Dispatcher {
    type SessionStream = Messages<SessionMessage>;
    type AssignmentsStream = Messages<AssignmentsMessage>;

    async fn session(
        &self,
        request: Request<SessionRequest>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let certified = self.0.check_engine(&request)?;
        let session = self.open(request.into_inner(), certified)?;
        tracing::info!(session = %session.id, "this host's Docker Engine has connected");
        let (sender, receiver) = mpsc::channel(BACKLOG);
        let context = Arc::clone(&self.0);
        tokio::spawn(async move {
            let ended = session.ended.clone();
            let release = context.release.lock().clone();
            let sending = async {
                match release {
                    Some(release) => release.send_messages(&context, &session, &sender).await,
                    None => send_session_messages(&context, &session, &sender).await,
                }
            };
            if ended.run_until_cancelled(sending).await.is_none() {
                let _ = sender.try_send(Err(Status::aborted("node must disconnect")));
            }
            session.closed.cancel();
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        self.checked_session(&request, &request.get_ref().session_id)?;
        self.0.heard_now();
        Ok(Response::new(HeartbeatResponse {
            ahead_millis: 0,
            period: Some(prost_types::Duration::try_from(HEARTBEAT_INTERVAL).unwrap_or_default()),
        }))
    }

    async fn update_task_status(
        &self,
        request: Request<UpdateTaskStatusRequest>,
    ) -> Result<Response<UpdateTaskStatusResponse>, Status> {
        let session = self.checked_session(&request, &request.get_ref().session_id)?;
        let deadline = Instant::now() + INSPECT_TIMEOUT;
        for update in request.into_inner().updates {
            if let Some(mut status) = update.status {
                if let Some(id) = self
                    .0
                    .statuses
                    .container_to_inspect(&update.task_id, &status)
                {
                    let health = self.exit_health(id, deadline).await;
                    status.set_exit_health(health);
                }
                self.0.statuses.record(&update.task_id, status);
            }
        }
        session.has_reported.send_replace(true);
        Ok(Response::new(UpdateTaskStatusResponse {}))
    }

    async fn assignments(
        &self,
        request: Request<AssignmentsRequest>,
    ) -> Result<Response<Self::AssignmentsStream>, Status> {
        let session = self.checked_session(&request, &request.get_ref().session_id)?;
        let (sender, receiver) = mpsc::channel(BACKLOG);
        let context = Arc::clone(&self.0);
        tokio::spawn(async move {
            let ended = session.ended.clone();
            let sending = send_assignments(&context, &session, &sender);
            if ended.run_until_cancelled(sending).await.is_none() {
                let _ = sender.try_send(Err(Status::aborted("node must disconnect")));
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

/// Sends the node, its networks, and their keys on the session stream. Returns when the engine
/// disconnects.
async fn send_session_messages(
    context: &GateContext,
    session: &Session,
    sender: &mpsc::Sender<Result<SessionMessage, Status>>,
) {
    if session.is_first && !session.is_new_member {
        sleep(FIRST_MESSAGE_DELAY).await;
    }
    let mut cluster = context.cluster.subscribe();
    let mut news = SessionMessages::new(session.id.clone(), session.certified, context);
    loop {
        let mut from_cluster = cluster.borrow_and_update().clone();
        if session.is_arriving(from_cluster.node.as_deref()) {
            context.arrived.send_replace(true);
            from_cluster = ClusterUpdates::default();
        } else if let Some(description) = session.description.lock().take() {
            context.describe(description);
        }
        if from_cluster.node.is_some() && context.must_join_again() {
            // Trigger an immediate membership check.
            context.wanted.send_modify(|_| {});
            from_cluster = ClusterUpdates::default();
        }
        let given = *context.keys_given.lock();
        // A new engine must start with the newest keys, or it can't read the other engines' gossip.
        let awaits_keys = given.is_none() && from_cluster.keys.expects_newer();
        let keys_deadline = from_cluster.keys.deadline().filter(|_| awaits_keys);
        if awaits_keys {
            from_cluster = ClusterUpdates::default();
        }
        let listen = context.wanted.borrow().addresses().map(|it| it.listen);
        // A new engine tries to open its gossip port only once, when it receives its first keys. Its
        // tasks must wait too, or other engines would never learn about them.
        if given.is_none() && (from_cluster.node.iter()).any(|node| news.awaits_port(node, listen))
        {
            from_cluster = ClusterUpdates::default();
        }
        if let Some(message) = news.next(&from_cluster, given, listen) {
            let has_node = message.message.node.is_some();
            if sender.send(Ok(message.message)).await.is_err() {
                return;
            }
            if let Some(number) = message.keys {
                *context.keys_given.lock() = Some(number);
            }
            if has_node {
                context.engine_is_new.store(false, Ordering::Relaxed);
            }
            session.networks.send_modify(|(sent, added_at)| {
                let networks = attached_network_ids(&from_cluster);
                if !networks.is_subset(sent) {
                    *added_at = Instant::now();
                }
                *sent = networks;
            });
            session.knows_node.send_if_modified(|knows| {
                let is_first = has_node && !*knows;
                *knows |= has_node;
                is_first
            });
            if from_cluster.keys.has_after(message.keys) {
                continue;
            }
        }
        tokio::select! {
            changed = cluster.changed() => if changed.is_err() { return },
            () = sender.closed() => return,
            Some(()) = OptionFuture::from(news.wake_at().map(sleep_until)) => news.wake(),
            Some(()) = OptionFuture::from(keys_deadline.map(sleep_until)) => {}
            () = context.leftover_removed.notified() => news.set_up_mesh_again(),
        }
    }
}

/// Returns the IDs of the networks in which this node has an address.
fn attached_network_ids(cluster: &ClusterUpdates) -> BTreeSet<String> {
    let attachments = cluster.node.iter().flat_map(|node| &node.attachments);
    attachments
        .filter_map(|attachment| Some(attachment.network.as_ref()?.id.clone()))
        .collect()
}

fn uses_networks(assigned: &AssignedSet) -> bool {
    (assigned.tasks.values()).any(|task| !task.networks.is_empty())
}

/// Waits until [`ADDRESS_LEAD`] after the engine was sent its addresses in these networks.
async fn wait_for_addresses(session: &Session, networks: &BTreeSet<String>) {
    let mut sent = session.networks.subscribe();
    let has_all = sent.wait_for(|(sent, _)| networks.is_subset(sent));
    let _ = timeout(ADDRESS_TIMEOUT, has_all).await;
    let added_at = session.networks.borrow().1;
    sleep_until(added_at + ADDRESS_LEAD).await;
}

/// Sends tasks with their secrets and configs. Returns when the engine disconnects.
async fn send_assignments(
    context: &GateContext,
    session: &Session,
    sender: &mpsc::Sender<Result<AssignmentsMessage, Status>>,
) {
    // 1. Wait for the engine to report its task statuses.
    let mut has_reported = session.has_reported.subscribe();
    let _ = timeout(STATUS_TIMEOUT, has_reported.wait_for(|has| *has)).await;
    let mut knows_node = session.knows_node.subscribe();
    let mut cluster = context.cluster.subscribe();
    if session.certified == CertificateOrigin::Before {
        tokio::select! {
            known = knows_node.wait_for(|knows| *knows) => if known.is_err() { return },
            () = sender.closed() => return,
        }
        let all = cluster.wait_for(|cluster| {
            let assigned = cluster.assigned.as_ref();
            assigned.is_some_and(|assigned| context.statuses.are_all_in(assigned))
        });
        // Any task that is still missing after the timeout has been removed.
        let _ = timeout(MOVED_TASKS_TIMEOUT, all).await;
    }
    // 2. Send all assigned tasks. Send nothing until the cluster provides them, because an empty
    //    set would stop all containers.
    let mut sent: Option<AssignmentTracker<_>> = None;
    let mut has_tasks = false;
    loop {
        let (assigned, networks) = {
            let cluster = cluster.borrow_and_update();
            (cluster.assigned.clone(), attached_network_ids(&cluster))
        };
        // A task's networks must be sent before the task.
        let knows_node_now = *knows_node.borrow_and_update();
        let assigned = assigned.filter(|set| knows_node_now || set.tasks.is_empty());
        if let Some(assigned) = assigned {
            has_tasks = !assigned.tasks.is_empty();
            if uses_networks(&assigned) {
                wait_for_addresses(session, &networks).await;
            }
            let identities = Arc::clone(&context.identities.lock());
            let source = || {
                EngineAssignments::new(&assigned, &context.statuses, &identities, &context.launcher)
            };
            let messages = match &mut sent {
                Some(sent) => sent.next(&source()),
                None => {
                    if session.is_first {
                        context.statuses.end_started_attachments(&assigned);
                    }
                    let (first, messages) = AssignmentTracker::first(&source());
                    sent = Some(first);
                    messages
                }
            };
            for message in messages {
                if sender.send(Ok(message)).await.is_err() {
                    return;
                }
            }
        }
        tokio::select! {
            changed = cluster.changed() => if changed.is_err() { return },
            changed = knows_node.changed() => if changed.is_err() { return },
            () = sender.closed() => return,
        }
        // An idle engine gets its first tasks right away. Tasks that use a network wait, because
        // the manager may not have sent the node's addresses yet.
        let needs_addresses = (cluster.borrow().assigned.as_deref()).is_some_and(uses_networks);
        if has_tasks || needs_addresses {
            sleep(COALESCE_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{Network, NetworkAttachment, Task, TaskSpec};
    use waxseal_wire::swarmkit::EncryptionKey;

    use super::*;
    use crate::testing;

    /// Connects a new engine while a manager sends one key set every `interval` milliseconds, with
    /// these values for `has_newer_keys`. Returns the number of the engine's first set, and the
    /// milliseconds until the engine gets it.
    async fn first_keys(has_newer: &[Option<bool>], interval: u64) -> (u64, u128) {
        let dir = tempfile::tempdir().unwrap();
        let context = testing::context(dir.path());
        *context.keys_given.lock() = None;
        let session = Session::new(CertificateOrigin::Here, SessionRequest::default(), true);
        let session = session.unwrap();
        let (sender, mut receiver) = mpsc::channel(BACKLOG);
        let gate = send_session_messages(&context, &session, &sender);
        let begin = Instant::now();
        let manager = async {
            for (lamport_time, has_newer) in (1..).zip(has_newer) {
                let key = EncryptionKey {
                    lamport_time,
                    ..EncryptionKey::default()
                };
                context.cluster.send_modify(|cluster| {
                    cluster.node = Some(Arc::default());
                    cluster.keys.record(vec![key], *has_newer);
                });
                sleep(Duration::from_millis(interval)).await;
            }
        };
        let engine = async move {
            loop {
                let message = receiver.recv().await.unwrap();
                let SessionMessage {
                    node,
                    network_bootstrap_keys: keys,
                    ..
                } = message.unwrap();
                match keys.first() {
                    Some(key) => return (key.lamport_time, begin.elapsed().as_millis()),
                    None => assert!(node.is_none(), "tasks would start without keys"),
                }
            }
        };
        let all = async { tokio::join!(manager, gate, engine).2 };
        timeout(Duration::from_secs(60), all).await.unwrap()
    }

    fn task(id: String, networks: usize) -> Task {
        let mut network = Network::default();
        let name = &mut network.spec.get_or_insert_default().annotations;
        name.get_or_insert_default().name = "app".into();
        network.driver_state.get_or_insert_default().name = "bridge".into();
        network.ipam.get_or_insert_default().driver = Some(Default::default());
        let attachment = NetworkAttachment {
            network: Some(network.into()),
            ..NetworkAttachment::default()
        };
        let mut spec = TaskSpec::default();
        spec.container.get_or_insert_default().image = "app".into();
        let mut task = Task {
            id,
            spec: Some(spec.into()),
            networks: vec![attachment; networks],
            ..Task::default()
        };
        task.annotations.get_or_insert_default().name = "app".into();
        task
    }

    /// Assigns tasks one at a time to an engine that has just received its addresses. Returns
    /// the milliseconds that each task takes to arrive.
    async fn delays(networks_per_task: &[usize]) -> Vec<u128> {
        let dir = tempfile::tempdir().unwrap();
        let context = testing::context(dir.path());
        let session = Session::new(CertificateOrigin::Here, SessionRequest::default(), true);
        let session = session.unwrap();
        session.knows_node.send_replace(true);
        let (sender, mut receiver) = mpsc::channel(BACKLOG);
        let gate = send_assignments(&context, &session, &sender);
        let mut assigned = AssignedSet::default();
        let assign = |assigned: &AssignedSet| {
            let assigned = Some(Arc::new(assigned.clone()));
            (context.cluster).send_modify(|cluster| cluster.assigned = assigned);
        };
        let engine = async move {
            assign(&assigned);
            receiver.recv().await.unwrap().unwrap();
            let mut delays = Vec::new();
            for (number, &count) in networks_per_task.iter().enumerate() {
                let task = task(number.to_string(), count);
                assigned.tasks.insert(task.id.clone(), Arc::new(task));
                let begin = Instant::now();
                assign(&assigned);
                assert_eq!(receiver.recv().await.unwrap().unwrap().changes.len(), 1);
                delays.push(begin.elapsed().as_millis());
            }
            delays
        };
        let both = async { tokio::join!(gate, engine).1 };
        timeout(Duration::from_secs(60), both).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_first_task_without_networks_is_sent_right_away() {
        assert_eq!(delays(&[0, 0]).await, [0, 50]);
        assert_eq!(delays(&[1, 0]).await, [100, 50]);
        assert_eq!(delays(&[0, 1]).await, [0, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_engine_gets_the_newest_keys_as_soon_as_they_arrive() {
        assert_eq!(first_keys(&[Some(false)], 1).await, (1, 0));
        let backlog = [Some(true), Some(true), Some(false)];
        assert_eq!(first_keys(&backlog, 1000).await, (3, 2000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_engine_waits_for_a_pause_if_the_manager_does_not_report_its_backlog() {
        assert_eq!(first_keys(&[None], 1).await, (1, 50));
        assert_eq!(first_keys(&[None; 4], 40).await, (4, 170));
    }
}
