//! The leader's node services, sessions, and control loops.
//!
//! They start once this manager is the leader and has applied every acknowledged command, and stop
//! when it loses leadership. The services are reached through a [`LeaderSlot`], which is empty
//! while another manager is the leader.

mod changes;
pub(crate) mod identities;
mod initial_keys;
mod lost_renewals;
mod networks;
mod peer_unlock;
mod reconcile;
mod roles;
pub(crate) mod rotation;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;
use axum::{extract::Request, http::Response};
use tokio::sync::watch;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use tonic::{Status, body::Body, service::Routes};
use tower::ServiceExt;
use waxseal_ca::{CertificateExpiry, LiveTls};
use waxseal_raft::Leader;
use waxseal_wire::{
    Connections, DispatcherService, limits,
    swarmkit::{log_broker_server::LogBrokerServer, node_ca_server::NodeCaServer},
    waxseal::{
        identities_server::IdentitiesServer, machines_server::MachinesServer,
        reclaim_server::ReclaimServer,
    },
};

use crate::{
    ca::{Ca, NodeCaService, RejoinService},
    change_feed::ChangeFeed,
    context::Core,
    dispatcher::{AwakeClock, Dispatcher, OwnLeadership, Sessions},
    error::IssuerError,
    images::{ImageReader, Images},
    leader::{
        changes::Components,
        identities::{Identities, IdentitiesService, IdentityRotation, ViewPublisher},
        initial_keys::InitialKeys,
        networks::Networks,
        peer_unlock::Machines,
        reconcile::Reconciler,
        roles::Roles,
        rotation::Rotation,
    },
    log_broker::{LogBroker, Subscriptions},
    replica::Replica,
    runner::{FailingLoop, Runner},
    sources::{Eraser, Refresher, Stores},
    upgrade,
};

/// Interval between attempts to start the leader's tasks.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the leader's tasks to stop.
const END_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a request for identities, or of a report. A report takes about 90 bytes per
/// task.
const IDENTITIES_MESSAGE_LIMIT: usize = 1024 * 1024;

/// The services and tasks that run while this manager is the leader.
pub(crate) struct ActiveLeader {
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) ca: Arc<Ca>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) identities: Arc<Identities>,
    pub(crate) refresher: Arc<Refresher>,
    components: Arc<Components>,
    routes: Routes,
    tasks: TaskTracker,
    stopped: CancellationToken,
    _stop: DropGuard,
}

impl ActiveLeader {
    pub(crate) fn failing_loops(&self) -> Vec<FailingLoop> {
        self.components.runner.failing_loops()
    }
}

/// Holds the [`ActiveLeader`] while this manager is the leader.
#[derive(Clone, Default)]
pub(crate) struct LeaderSlot(Arc<ArcSwapOption<ActiveLeader>>);

impl LeaderSlot {
    /// Returns the leader's services and tasks, or `None` if this manager isn't the leader.
    pub(crate) fn leading(&self) -> Option<Arc<ActiveLeader>> {
        self.0.load_full()
    }

    /// Routes calls to one of the leader's services. If this manager isn't the leader, responds
    /// that there is no leader.
    pub(crate) async fn serve(self, request: Request) -> Result<Response<Body>, !> {
        let Some(routes) = self.leading().map(|leading| leading.routes.clone()) else {
            let status = Status::unavailable("the manager can't find a leader; try again");
            return Ok(status.into_http());
        };
        routes.oneshot(request).await
    }
}

#[derive(Clone)]
pub(crate) struct LeaderTasks {
    pub(crate) core: Arc<Core>,
    pub(crate) replica: Replica,
    pub(crate) connections: Connections,
    pub(crate) changes: ChangeFeed,
    /// This manager's identity, used to authenticate to an external CA.
    pub(crate) tls: Arc<LiveTls>,
    pub(crate) certificate_expiry: Option<CertificateExpiry>,
    pub(crate) images: ImageReader,
    pub(crate) stores: Arc<Stores>,
    pub(crate) slot: LeaderSlot,
    /// Non-empty if this manager may have lost changes, until the state records the recovery.
    pub(crate) pending_recoveries: TaskTracker,
    /// Stops the leader's tasks permanently.
    pub(crate) stopped: CancellationToken,
    /// Reports why the leader's tasks couldn't start.
    pub(crate) trouble: watch::Sender<Option<Arc<IssuerError>>>,
}

impl LeaderTasks {
    /// Runs the leader's tasks whenever this manager is the leader, until the manager stops.
    pub(crate) async fn run(self) {
        let mut leader = self.replica.leader();
        let stopped = self.stopped.clone();
        loop {
            let leads = leader.wait_for(|leader| matches!(leader, Leader::Me { .. }));
            let term = match stopped.run_until_cancelled(leads).await {
                Some(Ok(leader)) => leader.clone(),
                Some(Err(_)) | None => return,
            };
            let raising = upgrade::raise_level_if_due(&self.core, &self.replica);
            if stopped.run_until_cancelled(raising).await.is_none() {
                return;
            }
            match self.begin() {
                Ok(leading) => self.serve(leading, &mut leader, &term).await,
                Err(error) => {
                    tracing::error!(%error, "this manager cannot act as leader; transferring leadership");
                    self.trouble.send_replace(Some(Arc::new(error)));
                    // Ignore the error, since there may be no other manager to take over.
                    let _ = self.replica.transfer_leadership(None).await;
                    stopped
                        .run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL))
                        .await;
                }
            }
            if stopped.is_cancelled() {
                return;
            }
        }
    }

    async fn serve(
        &self,
        leading: ActiveLeader,
        leader: &mut watch::Receiver<Leader>,
        term: &Leader,
    ) {
        tracing::info!(node = %self.core.node_id, "leads");
        self.trouble.send_replace(None);
        let leading = Arc::new(leading);
        self.slot.0.store(Some(Arc::clone(&leading)));
        tokio::select! {
            _ = leader.wait_for(|leader| leader != term) => {}
            () = self.stopped.cancelled() => {}
        }
        // Stop routing new calls to the services, then cancel the calls in progress.
        self.slot.0.store(None);
        leading.stopped.cancel();
        leading.tasks.close();
        if tokio::time::timeout(END_TIMEOUT, leading.tasks.wait())
            .await
            .is_err()
        {
            tracing::warn!("some leader tasks did not stop in time");
        }
        tracing::info!(node = %self.core.node_id, "no longer the leader");
    }

    fn begin(&self) -> Result<ActiveLeader, IssuerError> {
        let tasks = TaskTracker::new();
        let stopped = self.stopped.child_token();
        let changes = self.changes.subscribe();
        let core = &self.core;
        let leadership = OwnLeadership::begin(core);
        let ca = Arc::new(Ca::new(
            Arc::clone(core),
            Arc::clone(&self.tls),
            self.certificate_expiry,
            tasks.clone(),
            stopped.clone(),
        )?);
        let awake_clock = Arc::new(AwakeClock::new(Instant::now()));
        let sessions = Arc::new(Sessions::new(stopped.clone(), Arc::clone(&awake_clock)));
        let subscriptions = Subscriptions::new(Arc::clone(core), tasks.clone(), stopped.clone());
        let identities = Arc::new(Identities::new(Arc::clone(core), stopped.clone()));
        let stores = Arc::clone(&self.stores);
        let refresher = Arc::new(Refresher::new(Arc::clone(core), stores, stopped.clone()));

        let mut runner = Runner::new(tasks.clone(), stopped.clone());
        runner.start(ViewPublisher::new(Arc::clone(&identities)));
        runner.start(IdentityRotation::new(Arc::clone(&identities)));
        runner.start(Eraser(Arc::clone(&refresher)));
        runner.start(Reconciler::new(
            Arc::clone(core),
            Arc::clone(&awake_clock),
            Arc::clone(&sessions),
            Arc::clone(&ca),
            self.connections.clone(),
            Images::new(Arc::clone(&self.images), tasks.clone(), stopped.clone()),
        ));
        runner.start(Roles::new(Arc::clone(core), self.replica.clone()));
        runner.start(InitialKeys(Arc::clone(core)));
        runner.start(Rotation::new(Arc::clone(core), Arc::clone(&sessions)));
        runner.start(Networks(Arc::clone(core)));
        let refreshing = Arc::clone(&refresher);
        runner.spawn(async move { refreshing.follow_schedule().await });
        let (keeping, signing) = (stopped.clone(), Arc::clone(&ca));
        tasks.spawn(async move { awake_clock.keep(keeping).await });
        tasks.spawn(async move { signing.keep_signing().await });

        let components = Arc::new(Components {
            core: Arc::clone(core),
            sessions: Arc::clone(&sessions),
            subscriptions: Arc::clone(&subscriptions),
            ca: Arc::clone(&ca),
            connections: self.connections.clone(),
            runner,
        });
        let runner = &components.runner;
        runner.spawn(Arc::clone(&components).follow_changes(changes));
        runner.spawn(Arc::clone(&components).follow_managers());
        let routes = routes(
            &components,
            leadership,
            &identities,
            &self.pending_recoveries,
            &tasks,
            &stopped,
        );
        Ok(ActiveLeader {
            subscriptions,
            ca,
            sessions,
            components,
            identities,
            refresher,
            routes,
            tasks,
            _stop: stopped.clone().drop_guard(),
            stopped,
        })
    }
}

/// Builds the routes for the services that nodes call.
fn routes(
    components: &Components,
    leadership: OwnLeadership,
    identities: &Arc<Identities>,
    pending_recoveries: &TaskTracker,
    tasks: &TaskTracker,
    stopped: &CancellationToken,
) -> Routes {
    let Components {
        core,
        sessions,
        subscriptions,
        ca,
        ..
    } = components;
    let dispatcher = Dispatcher {
        leadership: Arc::new(leadership),
        core: Arc::clone(core),
        sessions: Arc::clone(sessions),
        pending_recoveries: pending_recoveries.clone(),
        tasks: tasks.clone(),
    };
    let log_broker = LogBroker {
        core: Arc::clone(core),
        subscriptions: Arc::clone(subscriptions),
        stopped: stopped.clone(),
    };
    let node_ca = NodeCaServer::new(NodeCaService(Arc::clone(ca)))
        .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT);
    let log_broker =
        LogBrokerServer::new(log_broker).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT);
    let rejoin = ReclaimServer::new(RejoinService(Arc::clone(ca)))
        .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT);
    let machines = MachinesServer::new(Machines::new(Arc::clone(core), Arc::clone(sessions)))
        .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT);
    let identities = IdentitiesService {
        identities: Arc::clone(identities),
        sessions: Arc::clone(sessions),
    };
    let identities =
        IdentitiesServer::new(identities).max_decoding_message_size(IDENTITIES_MESSAGE_LIMIT);
    Routes::new(node_ca)
        .add_service(identities)
        .add_service(rejoin)
        .add_service(machines)
        .add_service(DispatcherService::new(dispatcher))
        .add_service(log_broker)
        .prepare()
}
