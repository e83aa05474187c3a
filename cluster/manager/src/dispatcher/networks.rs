//! Sends overlay network addresses and keys to the Docker Engine of a session.
//!
//! An engine can only apply one key change at a time, so a node that missed several gets each in a
//! separate message. An engine also sets up the routing mesh while it is still processing the
//! message that describes it, and sometimes misses its own address. Any later message about the
//! node fixes that.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::time::Instant;
use waxseal_cluster::{
    State, is_waxseal_node,
    networks::KeySet,
    objects::{NetworkAttachment, NetworkKey, NetworkKeys, Node},
    plan::check_outgoing_networks,
    runs_containers,
};
use waxseal_wire::swarmkit::{EncryptionKey, SessionMessage};

/// Time that an engine needs to tear down the routing mesh before it can set up a new one.
const MESH_PAUSE: Duration = Duration::from_secs(3);
/// Delay before the message about a new routing mesh is repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(5);
/// How often to check whether a node that can't encrypt the routing mesh must leave it.
const CLEARTEXT_INTERVAL: Duration = Duration::from_secs(2);
/// Label that makes the repeated message unique, since engines ignore identical messages. Only the
/// node itself sees it.
const REPEAT_LABEL: &str = "waxseal.message";

/// Tracks the network state sent on one session stream.
#[derive(Debug, Default)]
pub(super) struct NetworkUpdates {
    /// True if the node's process restarted since its last session. A new engine accepts any keys.
    is_new_process: bool,
    /// Lamport time of the newest gossip key in the last message built (`offered`) and sent
    /// (`sent`).
    offered: u64,
    sent: u64,
    /// ID of the ingress network in the last message.
    mesh: Option<String>,
    mesh_pause: Option<Instant>,
    repeat_at: Option<Instant>,
    repeats: u32,
    /// Set while the node can't encrypt the routing mesh. Whether it stays in the mesh depends on
    /// tasks, whose changes don't wake a session.
    recheck_at: Option<Instant>,
}

/// Lamport time of the keys sent to a node but not yet confirmed by a heartbeat, or 0.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedKeys(AtomicU64);

impl UnconfirmedKeys {
    /// Takes the Lamport time of the unconfirmed keys, to store it in the node's record.
    pub(super) fn take(&self) -> Option<u64> {
        let time = self.0.swap(0, Ordering::AcqRel);
        (time != 0).then_some(time)
    }

    /// Restores `time` so that the next heartbeat retries, unless newer keys were sent.
    pub(super) fn put_back(&self, time: u64) {
        let _ = self
            .0
            .compare_exchange(0, time, Ordering::AcqRel, Ordering::Acquire);
    }
}

impl NetworkUpdates {
    pub(super) fn new(is_new_process: bool) -> NetworkUpdates {
        NetworkUpdates {
            is_new_process,
            ..NetworkUpdates::default()
        }
    }

    /// Fills in the network fields of a message. Does nothing for nodes without a Docker Engine.
    pub(super) fn complete(&mut self, state: &State, node: &Node, message: &mut SessionMessage) {
        if !runs_containers(node) {
            return;
        }
        let mut attachments = state.attachments_of_node(node);
        if let Err(fault) = check_outgoing_networks(&attachments) {
            tracing::error!(node = %node.id, %fault, "not sending networks that the node would fail to process");
            attachments.clear();
        }
        self.recheck_at =
            (state.cannot_encrypt_ingress(node)).then(|| Instant::now() + CLEARTEXT_INTERVAL);
        if state.withholds_ingress(node) {
            attachments.retain(|attachment| !attachment.network().spec().ingress);
        }
        self.pause_mesh(&mut attachments);
        let cluster = state.cluster();
        if let Some(keys) = cluster.and_then(|cluster| cluster.network_keys.as_ref()) {
            self.offer_keys(keys, node, message);
        }
        if let Some(sent) = &mut message.node {
            sent.attachments = attachments;
            sent.vxlan_udp_port = cluster.map_or(0, |cluster| cluster.data_path_port);
            if self.repeats > 0 {
                let spec = sent.spec.get_or_insert_default();
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                labels.insert(REPEAT_LABEL.to_owned(), self.repeats.to_string());
            }
        }
    }

    fn offer_keys(&mut self, keys: &NetworkKeys, node: &Node, message: &mut SessionMessage) {
        if let Some(set) = self.next_keys(keys, node) {
            self.offered = set.time;
            message.has_newer_keys = Some(keys.next_after(set.time).is_some());
            message.network_bootstrap_keys = encryption_keys(set);
        }
    }

    /// Returns the keys for the next message, one rotation after the last keys sent.
    fn next_keys<'a>(&self, keys: &'a NetworkKeys, node: &Node) -> Option<KeySet<'a>> {
        let last = match self.sent {
            // The engine behind a restarted daemon may still be running with the recorded keys.
            0 if self.is_new_process && !is_waxseal_node(node) => 0,
            0 => node.network_keys_seen,
            sent => sent,
        };
        match last {
            0 => keys.current(),
            last => keys.next_after(last).or_else(|| keys.current()),
        }
    }

    /// Omits a new ingress network for a while after the previous one was removed.
    fn pause_mesh(&mut self, attachments: &mut Vec<NetworkAttachment>) {
        let now = Instant::now();
        let id = |attachment: &NetworkAttachment| {
            let network = attachment.network();
            network.spec().ingress.then(|| network.id.clone())
        };
        let mesh = attachments.iter().find_map(id);
        if self.mesh.is_some() && self.mesh != mesh {
            self.mesh = None;
            self.mesh_pause = Some(now + MESH_PAUSE);
        }
        if self.mesh_pause.is_some_and(|until| now < until) {
            attachments.retain(|attachment| id(attachment).is_none());
        } else if self.mesh != mesh {
            self.mesh_pause = None;
            self.mesh = mesh;
            self.repeat_at = Some(now + REPEAT_AFTER);
        }
    }

    /// Records that the message was sent. Returns true if the next keys can follow immediately.
    pub(super) fn mark_sent(&mut self, unconfirmed: &UnconfirmedKeys) -> bool {
        let is_step = self.sent != self.offered;
        self.sent = self.offered;
        if is_step {
            unconfirmed.0.store(self.sent, Ordering::Release);
        }
        is_step
    }

    /// Returns when the next message is due if nothing changes before then.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        [self.mesh_pause, self.repeat_at, self.recheck_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Handles the deadline returned by [`NetworkUpdates::wake_at`].
    pub(super) fn wake(&mut self) {
        let is_over = |at: &mut Instant| *at <= Instant::now();
        self.mesh_pause.take_if(is_over);
        self.recheck_at.take_if(is_over);
        if self.repeat_at.take_if(is_over).is_some() {
            self.repeats += 1;
        }
    }
}

fn encryption_keys(set: KeySet<'_>) -> Vec<EncryptionKey> {
    let keys = |subsystem: &'static str, keys: &[NetworkKey]| {
        let key = |key: &NetworkKey| EncryptionKey {
            subsystem: subsystem.to_owned(),
            algorithm: 0,
            key: key.key.clone(),
            lamport_time: key.lamport_time,
        };
        keys.iter().map(key).collect::<Vec<_>>()
    };
    [
        keys("networking:gossip", set.gossip),
        keys("networking:ipsec", set.ipsec),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{
        EngineDescription, Network, NetworkSpec, NodeDescription, PluginDescription,
    };

    use super::*;

    fn mesh(id: &str) -> Vec<NetworkAttachment> {
        let network = Network {
            id: id.into(),
            spec: Some(NetworkSpec {
                ingress: true,
                ..NetworkSpec::default()
            }),
            ..Network::default()
        };
        vec![NetworkAttachment {
            network: Some(network.into()),
            ..NetworkAttachment::default()
        }]
    }

    /// Returns how many of these attachments are sent.
    fn sent(news: &mut NetworkUpdates, mut attachments: Vec<NetworkAttachment>) -> usize {
        news.pause_mesh(&mut attachments);
        attachments.len()
    }

    async fn pass(news: &mut NetworkUpdates, time: Duration) {
        tokio::time::advance(time).await;
        news.wake();
    }

    /// Returns the Lamport time of each key set that a restarted node gets, and whether the message
    /// announces newer keys.
    fn keys_of_new_process(node: &Node) -> Vec<(u64, bool)> {
        let key = |lamport_time| NetworkKey {
            lamport_time,
            ..NetworkKey::default()
        };
        let keys = NetworkKeys {
            gossip: (1..=5).map(key).collect(),
            ipsec: (11..=15).map(key).collect(),
            ..NetworkKeys::default()
        };
        let mut news = NetworkUpdates::new(true);
        let next = || {
            let mut message = SessionMessage::default();
            news.offer_keys(&keys, node, &mut message);
            let is_step = news.mark_sent(&UnconfirmedKeys::default());
            is_step.then_some((news.sent, message.has_newer_keys?))
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn an_engine_that_outlived_its_daemon_gets_each_set_of_keys() {
        let had_first = Node {
            network_keys_seen: 3,
            ..Node::default()
        };
        assert_eq!(
            keys_of_new_process(&had_first),
            [(5, false)],
            "an engine alone"
        );
        let plugin = PluginDescription {
            r#type: "Waxseal".into(),
            name: "host".into(),
        };
        let description = NodeDescription {
            engine: Some(EngineDescription {
                plugins: vec![plugin],
                ..EngineDescription::default()
            }),
            ..NodeDescription::default()
        };
        let behind_daemon = Node {
            description: Some(description.into()),
            ..had_first
        };
        assert_eq!(keys_of_new_process(&behind_daemon), [(4, true), (5, false)]);
    }

    #[tokio::test(start_paused = true)]
    async fn another_mesh_waits_until_the_former_one_is_down() {
        let mut news = NetworkUpdates::new(true);
        assert_eq!(sent(&mut news, mesh("a")), 1);
        assert_eq!(sent(&mut news, mesh("b")), 0, "replaced within a moment");
        pass(&mut news, MESH_PAUSE).await;
        assert_eq!(sent(&mut news, mesh("b")), 1);
        pass(&mut news, REPEAT_AFTER).await;
        assert_eq!(news.repeats, 1, "both were told within the time of one");
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_without_a_mesh_sleeps() {
        let mut news = NetworkUpdates::new(true);
        sent(&mut news, mesh("a"));
        pass(&mut news, REPEAT_AFTER).await;
        sent(&mut news, Vec::new());
        assert!(news.wake_at().is_some());
        pass(&mut news, MESH_PAUSE).await;
        sent(&mut news, Vec::new());
        assert_eq!(news.wake_at(), None);
    }
}
