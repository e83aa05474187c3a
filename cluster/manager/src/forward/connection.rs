//! The connection to the leader, which ends when the leader changes.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;
use tonic::Code;
use waxseal_ca::{LiveTls, Role, Serial};
use waxseal_wire::{
    Credentials, LeaderRoute, ManagerChannel, RemoteLeader, waxseal::ReadIndexRequest,
};

use crate::{context::Core, election::Leader};

/// Interval before the second attempt to reach the leader; it doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// Longest interval between attempts.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Timeout of a dial. A lost first packet is resent only after a second, so a new dial is faster.
const DIAL_TIMEOUT: Duration = Duration::from_millis(900);
/// Interval and timeout of probes: the network may have dropped the connection silently, and nodes
/// wait for 5 s.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks whether this manager renewed its certificate.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps one connection to the leader, separate from that of the Raft log: nodes that read slowly
/// must not hold up consensus.
pub(crate) struct LeaderConnection {
    pub(crate) core: Arc<Core>,
    pub(crate) tls: Arc<LiveTls>,
    pub(crate) leader: watch::Receiver<Leader>,
    pub(crate) route: watch::Sender<LeaderRoute>,
    pub(crate) stopped: CancellationToken,
}

impl LeaderConnection {
    /// Follows changes of the leader until the manager stops.
    pub(crate) async fn follow(mut self) {
        let stopped = self.stopped.clone();
        stopped.run_until_cancelled(self.keep()).await;
        // Calls to a local leader continue until it has ended; relayed ones end.
        self.route.send_if_modified(|route| match route {
            LeaderRoute::Local => false,
            route => {
                *route = LeaderRoute::Unknown;
                true
            }
        });
    }

    async fn keep(&mut self) {
        let mut pause = FIRST_PAUSE;
        loop {
            let leader = self.leader.borrow_and_update().clone();
            match leader {
                Leader::Me { .. } => {
                    self.route.send_replace(LeaderRoute::Local);
                }
                Leader::None => {
                    self.route.send_replace(LeaderRoute::Unknown);
                }
                Leader::Other { node_id, addr, .. } => {
                    let began = time::Instant::now();
                    if self.stay_connected(&node_id, &addr).await {
                        pause = FIRST_PAUSE;
                        continue;
                    }
                    // The connection ended or could not be made; the leader is the same.
                    pause = match began.elapsed() > MAX_PAUSE {
                        true => FIRST_PAUSE,
                        false => (pause * 2).min(MAX_PAUSE),
                    };
                    if let Ok(Err(_)) = time::timeout(pause, self.leader.changed()).await {
                        return std::future::pending().await;
                    }
                    continue;
                }
            }
            if self.leader.changed().await.is_err() {
                // The engine has ended, so this manager stops.
                return std::future::pending().await;
            }
        }
    }

    /// Connects to the leader and stays connected; returns true if the leader may have changed.
    async fn stay_connected(&mut self, node_id: &str, addr: &str) -> bool {
        self.route.send_replace(LeaderRoute::Unknown);
        let LeaderConnection {
            core,
            tls,
            leader,
            route,
            ..
        } = self;
        let dialled = tokio::select! {
            dialled = connect(core, tls, node_id, addr) => dialled,
            changed = leader.changed() => return changed.is_ok(),
        };
        let Some(mut connected) = dialled else {
            return false;
        };
        let incarnation =
            core.read(|state| state.cluster().map_or(0, |cluster| cluster.incarnation));
        let over = CancellationToken::new();
        // When this ends, all calls on the connection end.
        let _over = over.clone().drop_guard();
        let changed = loop {
            let Connected { channel, serial } = &connected;
            let to_leader = RemoteLeader {
                channel: channel.clone(),
                incarnation,
                over: over.clone(),
            };
            route.send_replace(LeaderRoute::Remote(Arc::new(to_leader)));
            tokio::select! {
                changed = leader.changed() => break changed.is_ok(),
                () = channel.closed() => break false,
                () = probe_fails(channel, incarnation) => {
                    tracing::debug!(%addr, "the leader does not answer, or refuses this manager; \
                                            connecting again");
                    break false;
                }
                // The leader soon refuses calls under the old certificate. Open calls continue on
                // the old connection.
                next = reconnect(core, tls, *serial, node_id, addr) => connected = next,
            }
        };
        route.send_replace(LeaderRoute::Unknown);
        changed
    }
}

/// A connection to the leader, with the serial of this manager's certificate that it was made with.
struct Connected {
    channel: ManagerChannel,
    serial: Option<Serial>,
}

fn own_serial(tls: &LiveTls) -> Option<Serial> {
    tls.identity().map(|identity| identity.serial)
}

/// Makes a new connection once this manager has another certificate.
async fn reconnect(
    core: &Core,
    tls: &Arc<LiveTls>,
    serial: Option<Serial>,
    node_id: &str,
    addr: &str,
) -> Connected {
    loop {
        time::sleep(RENEWAL_CHECK_INTERVAL).await;
        if own_serial(tls) != serial
            && let Some(connected) = connect(core, tls, node_id, addr).await
        {
            return connected;
        }
    }
}

/// Connects to the manager that leads.
async fn connect(core: &Core, tls: &Arc<LiveTls>, node_id: &str, addr: &str) -> Option<Connected> {
    let serial = own_serial(tls);
    let dialling = ManagerChannel::dial(addr, Credentials::Member(tls));
    let channel = match time::timeout(DIAL_TIMEOUT, dialling).await {
        Ok(Ok(channel)) => channel,
        Ok(Err(error)) => {
            tracing::debug!(%error, "the leader cannot be reached");
            return None;
        }
        Err(_) => {
            tracing::debug!(%addr, "the leader does not answer");
            return None;
        }
    };
    let is_leader = channel.server().is_some_and(|server| {
        server.node_id == node_id
            && server.role == Role::Manager
            && server.cluster_id == core.cluster_id
    });
    if !is_leader {
        tracing::warn!(%addr, "another node answers at the address of the leader");
        return None;
    }
    Some(Connected { channel, serial })
}

/// Completes when the other manager does not answer, or refuses the incarnation: a manager that has
/// just joined may have read an earlier one from its log.
async fn probe_fails(channel: &ManagerChannel, incarnation: u64) {
    loop {
        let mut control = channel.control();
        let probe = control.read_index(ReadIndexRequest { incarnation });
        match time::timeout(PROBE_INTERVAL, probe).await {
            Err(_) => return,
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => return,
            // Any other answer shows that the connection works.
            Ok(_) => time::sleep(PROBE_INTERVAL).await,
        }
    }
}
