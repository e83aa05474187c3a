//! Introduces Docker Engines to each other.
//!
//! Engines discover each other through a gossip protocol, but initially they only try the addresses
//! of the managers. So a manager forwards a new engine's first exchange to another engine, and
//! after that the two communicate directly. The manager only sees ciphertext. Engines repeat this
//! exchange every minute, which also reconnects the halves of a cluster after a partition.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, broadcast},
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    Change, ChangeRecord, State,
    objects::{AdvertisedAddresses, Node, NodeState},
    runs_containers,
};
use waxseal_raft::ticks::until_tick;
use waxseal_wire::{GOSSIP_PORT, MAX_INTRODUCTIONS, connect_engine, introduce};

use crate::{change_feed::ChangeFeed, context::Core};

/// Interval between checks of whether this manager needs to listen.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between attempts to listen while another process is using the port.
const BUSY_INTERVAL: Duration = Duration::from_secs(10);
const MAX_EXCHANGES: usize = 64;
/// Forwards gossip from new engines to existing engines.
pub(crate) struct GossipRelay {
    core: Arc<Core>,
    /// The manager's advertised address.
    address: IpAddr,
    /// The address to listen on, which is different behind NAT.
    local: IpAddr,
}

/// Listens for gossip whenever the cluster has Docker Engines.
pub(crate) async fn introduce_engines(
    core: Arc<Core>,
    changes: ChangeFeed,
    stopped: CancellationToken,
) {
    let Ok(advertised) = core.advertise_addr.parse::<SocketAddr>() else {
        return;
    };
    let introduction = Arc::new(GossipRelay {
        address: advertised.ip().to_canonical(),
        local: core.private_addr.unwrap_or(advertised.ip().to_canonical()),
        core,
    });
    stopped
        .run_until_cancelled(introduction.keep(changes))
        .await;
}

impl GossipRelay {
    async fn keep(self: Arc<Self>, changes: ChangeFeed) {
        let mut was_busy = false;
        loop {
            self.wait_until_needed(changes.subscribe()).await;
            match TcpListener::bind((self.local, GOSSIP_PORT)).await {
                Ok(listener) => {
                    was_busy = false;
                    self.serve(listener, changes.subscribe()).await;
                }
                Err(error) => {
                    if !was_busy {
                        tracing::info!(address = %self.local, port = GOSSIP_PORT, %error,
                            "this manager cannot listen on the gossip port; a Docker Engine that \
                             holds the port introduces engines to each other instead");
                    }
                    was_busy = true;
                    sleep(BUSY_INTERVAL).await;
                }
            }
        }
    }

    /// Takes the receiver by value, because an idle receiver would keep old changes in memory.
    async fn wait_until_needed(&self, mut changes: broadcast::Receiver<ChangeRecord>) {
        loop {
            // An engine connects within milliseconds of registering. If the port is still closed,
            // newer engines don't try again for a minute.
            let added = engine_added(&mut changes, |_| true);
            let _ = timeout(until_tick(CHECK_INTERVAL), added).await;
            if self.is_needed() {
                return;
            }
        }
    }

    /// Returns false if there are no engines, or if an engine on this host needs the port. That
    /// engine handles the introductions itself.
    fn is_needed(&self) -> bool {
        self.core.read(|state| {
            // This runs for every engine that joins, so avoid reading all nodes in the usual case.
            let own = state.node(&self.core.node_id);
            if own.is_some_and(|node| is_engine(node) && self.is_on_this_host(node)) {
                return false;
            }
            let mut has_engines = false;
            for node in engines(state) {
                if self.is_on_this_host(node) {
                    return false;
                }
                has_engines = true;
            }
            has_engines
        })
    }

    fn is_on_this_host(&self, node: &Node) -> bool {
        node.id == self.core.node_id
            || connects_from(node).is_some_and(|from| [self.address, self.local].contains(&from))
    }

    async fn serve(
        self: &Arc<Self>,
        listener: TcpListener,
        mut changes: broadcast::Receiver<ChangeRecord>,
    ) {
        let exchanges = Arc::new(Semaphore::new(MAX_EXCHANGES));
        // The first tick is immediate, which covers changes from before the subscription.
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => Some(accepted),
                _ = checks.tick() => None,
                // A new engine on this host needs the port immediately.
                () = engine_added(&mut changes, |node| self.is_on_this_host(node)) => None,
            };
            let Some(accepted) = accepted else {
                if self.is_needed() {
                    continue;
                }
                return;
            };
            let Ok((newcomer, from)) = accepted else {
                // The error may be temporary, such as too many open files.
                sleep(CHECK_INTERVAL).await;
                continue;
            };
            let Ok(place) = Arc::clone(&exchanges).try_acquire_owned() else {
                continue;
            };
            let introduction = Arc::clone(self);
            tokio::spawn(async move {
                let _place = place;
                let exchange = introduction.exchange(newcomer, from.ip().to_canonical());
                if let Err(error) = exchange.await {
                    tracing::debug!(%from, %error, "failed to introduce a Docker Engine to another engine");
                }
            });
        }
    }

    async fn exchange(&self, newcomer: TcpStream, from: IpAddr) -> io::Result<()> {
        let others = self.core.read(|state| others_for(state, from));
        let others =
            others.ok_or_else(|| io::Error::other("the caller is not a node in this cluster"))?;
        match connect_engine(others).await {
            Some(other) => introduce(newcomer, other).await,
            None => Err(io::Error::other("no other engine is responding yet")),
        }
    }
}

/// Waits until a relevant node starts to report a Docker Engine, or until such a change may have
/// been missed.
async fn engine_added(
    changes: &mut broadcast::Receiver<ChangeRecord>,
    is_relevant: impl Fn(&Node) -> bool,
) {
    let adds_engine = |change: &Change| {
        matches!(change, Change::Node { old, new: Some(new) }
            if is_engine(new) && !old.as_deref().is_some_and(is_engine) && is_relevant(new))
    };
    while let Ok(record) = changes.recv().await {
        if record.changes.iter().any(adds_engine) {
            return;
        }
    }
}

fn engines(state: &State) -> impl Iterator<Item = &Node> {
    let nodes = state.nodes().map(|node| &**node);
    nodes.filter(|node| is_engine(node))
}

fn is_engine(node: &Node) -> bool {
    node.description.is_some() && runs_containers(node)
}

/// Returns [`others`] for the engine that connects from `from`, or `None` if there is no such engine.
fn others_for(state: &State, from: IpAddr) -> Option<Vec<IpAddr>> {
    others(
        state,
        engines(state).find(|node| connects_from(node) == Some(from))?,
    )
}

/// Returns the addresses of the other nodes' engines, in a different order for each node. Returns
/// `None` if `own` has no engine.
pub(crate) fn others(state: &State, own: &Node) -> Option<Vec<IpAddr>> {
    let from = engine_address(own).filter(|_| is_engine(own))?;
    let others = engines(state).filter_map(|node| Some((engine_address(node)?, is_live(node))));
    let mut others: Vec<_> = others.filter(|(address, _)| *address != from).collect();
    others.sort_unstable();
    // Start at the next higher address, so that callers don't all contact the same engine.
    let next = others.partition_point(|(address, _)| *address < from);
    others.rotate_left(next);
    // Engines on offline nodes go last, since they may still respond.
    others.sort_by_key(|(_, is_live)| !is_live);
    let mut others: Vec<IpAddr> = others.into_iter().map(|(address, _)| address).collect();
    others.dedup();
    Some(others)
}

/// Returns the addresses of the other connected engines that don't advertise their nodes' addresses.
pub(crate) fn mismatched(state: &State, own_id: &str) -> Vec<AdvertisedAddresses> {
    let others = engines(state).filter(|node| node.id != own_id && is_live(node));
    let addresses = others.filter_map(|node| node.advertised.as_ref());
    let mismatched = addresses.filter(|addresses| !addresses.engine.is_empty());
    mismatched.take(MAX_INTRODUCTIONS).cloned().collect()
}

fn is_live(node: &Node) -> bool {
    node.status().state() == NodeState::Ready
}

pub(crate) fn engine_address(node: &Node) -> Option<IpAddr> {
    Some(node.engine_address().parse::<IpAddr>().ok()?.to_canonical())
}

fn connects_from(node: &Node) -> Option<IpAddr> {
    Some(node.status().addr.parse::<IpAddr>().ok()?.to_canonical())
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{
        EngineDescription, NodeDescription, NodeObservation, NodeStatus, ObserveNodes,
        PluginDescription, command::Op,
    };

    use super::*;
    use crate::testing::World;

    fn observe(world: &mut World, id: &str, addr: &str, is_ours: bool) {
        let plugins = is_ours.then(|| PluginDescription {
            r#type: "Waxseal".into(),
            name: "host".into(),
        });
        let node = NodeObservation {
            node_id: id.into(),
            description: Some(
                NodeDescription {
                    engine: Some(EngineDescription {
                        plugins: plugins.into_iter().collect(),
                        ..EngineDescription::default()
                    }),
                    ..NodeDescription::default()
                }
                .into(),
            ),
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                addr: addr.into(),
                ..NodeStatus::default()
            }),
            ..NodeObservation::default()
        };
        world.run(Op::ObserveNodes(ObserveNodes { nodes: vec![node] }));
    }

    #[test]
    fn only_engines_of_the_cluster_are_introduced_and_never_to_themselves() {
        let mut world = World::new();
        observe(&mut world, "m1", "10.0.0.1", true);
        observe(&mut world, "w1", "::ffff:10.0.0.2", false);
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let others = |world: &World, from: &str| others_for(&world.state, address(from));
        assert_eq!(others(&world, "10.0.0.9"), None);
        assert_eq!(others(&world, "10.0.0.1"), None, "a node without engine");
        assert_eq!(others(&world, "10.0.0.2"), Some(vec![]));
        observe(&mut world, "w2", "10.0.0.3", false);
        assert_eq!(others(&world, "10.0.0.2"), Some(vec![address("10.0.0.3")]));
        assert_eq!(others(&world, "10.0.0.3"), Some(vec![address("10.0.0.2")]));
        // An advertised address says where to reach an engine, but it doesn't admit a caller.
        let advertised = AdvertisedAddresses {
            node: "203.0.113.3".into(),
            engine: "172.31.0.3".into(),
        };
        let nodes = vec![NodeObservation {
            node_id: "w2".into(),
            advertised: Some(advertised.clone()),
            ..NodeObservation::default()
        }];
        world.run(Op::ObserveNodes(ObserveNodes { nodes }));
        assert_eq!(
            others(&world, "10.0.0.2"),
            Some(vec![address("172.31.0.3")])
        );
        assert_eq!(others(&world, "10.0.0.3"), Some(vec![address("10.0.0.2")]));
        assert_eq!(others(&world, "172.31.0.3"), None);
        assert_eq!(mismatched(&world.state, "w1"), [advertised]);
        assert_eq!(mismatched(&world.state, "w2"), []);
    }
}
