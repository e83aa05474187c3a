//! The connection to the leader, which is closed when the leader changes.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;
use tonic::Code;
use waxseal_ca::{LiveTls, Serial};
use waxseal_cluster::Backoff;
use waxseal_raft::{Leader, Peers};
use waxseal_wire::{LeaderRoute, ManagerChannel, RemoteLeader, waxseal::ReadIndexRequest};

use crate::context::Core;

/// Delay before the second attempt to reach the leader. It doubles after each attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Interval and timeout for probes. The network can drop a connection silently, and nodes only wait
/// 5 s.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks for a renewal of this manager's certificate.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Maintains a connection to the leader. It is separate from the Raft log connection so that slow
/// readers can't hold up consensus.
pub(crate) struct LeaderConnection {
    pub(crate) core: Arc<Core>,
    pub(crate) peers: Peers,
    pub(crate) tls: Arc<LiveTls>,
    pub(crate) leader: watch::Receiver<Leader>,
    pub(crate) route: watch::Sender<LeaderRoute>,
    pub(crate) stopped: CancellationToken,
}

impl LeaderConnection {
    /// Follows leader changes until the manager stops.
    pub(crate) async fn follow(mut self) {
        let stopped = self.stopped.clone();
        stopped.run_until_cancelled(self.keep()).await;
        // Calls handled by this manager continue until shutdown. Relayed calls are canceled.
        self.route.send_if_modified(|route| match route {
            LeaderRoute::Local => false,
            route => {
                *route = LeaderRoute::Unknown;
                true
            }
        });
    }

    async fn keep(&mut self) {
        let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE);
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
                        backoff.reset();
                        continue;
                    }
                    // The connection closed or failed, but the leader hasn't changed.
                    if began.elapsed() > MAX_PAUSE {
                        backoff.reset();
                    } else {
                        backoff.advance();
                    }
                    if let Ok(Err(_)) = time::timeout(backoff.delay(), self.leader.changed()).await
                    {
                        return std::future::pending().await;
                    }
                    continue;
                }
            }
            if self.leader.changed().await.is_err() {
                // Raft has stopped, so this manager is shutting down.
                return std::future::pending().await;
            }
        }
    }

    /// Connects to the leader and stays connected. Returns true if the leader may have changed.
    async fn stay_connected(&mut self, node_id: &str, addr: &str) -> bool {
        self.route.send_replace(LeaderRoute::Unknown);
        let LeaderConnection {
            core,
            peers,
            tls,
            leader,
            route,
            ..
        } = self;
        let dialled = tokio::select! {
            dialled = connect(peers, tls, node_id, addr) => dialled,
            changed = leader.changed() => return changed.is_ok(),
        };
        let Some(mut connected) = dialled else {
            return false;
        };
        let incarnation =
            core.read(|state| state.cluster().map_or(0, |cluster| cluster.incarnation));
        let over = CancellationToken::new();
        // Dropping this guard cancels all calls on the connection.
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
                    tracing::debug!(%addr, "the leader is not responding or rejects this manager; reconnecting");
                    break false;
                }
                // The leader will soon reject calls made with the old certificate. Calls in
                // progress continue on the old connection.
                next = reconnect(peers, tls, *serial, node_id, addr) => connected = next,
            }
        };
        route.send_replace(LeaderRoute::Unknown);
        changed
    }
}

/// A connection to the leader and the serial number of the certificate used to open it.
struct Connected {
    channel: ManagerChannel,
    serial: Option<Serial>,
}

fn own_serial(tls: &LiveTls) -> Option<Serial> {
    tls.identity().map(|identity| identity.serial)
}

/// Waits for this manager's certificate to change, then opens a new connection.
async fn reconnect(
    peers: &Peers,
    tls: &Arc<LiveTls>,
    serial: Option<Serial>,
    node_id: &str,
    addr: &str,
) -> Connected {
    loop {
        time::sleep(RENEWAL_CHECK_INTERVAL).await;
        if own_serial(tls) != serial
            && let Some(connected) = connect(peers, tls, node_id, addr).await
        {
            return connected;
        }
    }
}

/// Connects to the leader with the same checks as Raft's connections. Nodes rely on those checks,
/// because they verify only the manager that relays their calls.
async fn connect(peers: &Peers, tls: &LiveTls, node_id: &str, addr: &str) -> Option<Connected> {
    let serial = own_serial(tls);
    let dialed = peers.dial_as(addr, Some(node_id)).await;
    let dialed =
        dialed.inspect_err(|error| tracing::debug!(%error, "the leader cannot be reached"));
    Some(Connected {
        channel: dialed.ok()?,
        serial,
    })
}

/// Completes when the leader stops responding or rejects our incarnation. A manager that has just
/// joined may have read an earlier incarnation from its log.
async fn probe_fails(channel: &ManagerChannel, incarnation: u64) {
    loop {
        let mut control = channel.control();
        let probe = control.read_index(ReadIndexRequest { incarnation });
        match time::timeout(PROBE_INTERVAL, probe).await {
            Err(_) => return,
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => return,
            // Any other response shows that the connection works.
            Ok(_) => time::sleep(PROBE_INTERVAL).await,
        }
    }
}
