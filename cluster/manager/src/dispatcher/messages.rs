//! Session messages, which carry the node object, the list of managers, and the root CA.
//!
//! A node that receives a new root opens a new session. To keep a whole fleet from reconnecting at
//! the same moment, nodes take turns. The next node gets the root when another has reconnected.

use std::{
    hash::{BuildHasher, RandomState},
    net::SocketAddr,
    ops::ControlFlow,
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use futures::future::OptionFuture;
use prost::Message;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep_until, timeout_at},
};
use tonic::Status;
use waxseal_ca::PublicKeyDigest;
use waxseal_cluster::{
    RELEASE_0_5_LEVEL, issuer_rules,
    objects::{HeldValue, Node, TrustLink},
    reported_feature_level, runs_containers,
    trust::{floor, history},
};
use waxseal_wire::swarmkit::{Peer, SessionMessage, WeightedPeer};

use super::{
    engine_move,
    networks::NetworkUpdates,
    session::{Session, Sessions, ToNode},
};
use crate::context::Core;

/// Weight of each manager in the list (swarmkit's default).
const MANAGER_WEIGHT: i64 = 10;
/// How long to wait for a node to reconnect before the next node gets its turn.
const ROOT_TURN_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for a manager to release the gossip port to a Docker Engine on the same host. The engine
/// tries to bind the port only once, when it receives its first session message.
const PORT_PAUSE: Duration = Duration::from_millis(1200);

/// A node's turn to receive a new root, and its deadline.
struct Turn {
    _place: OwnedSemaphorePermit,
    until: Instant,
}

/// Hashes of the last message, used to detect changes. Keeping the message itself would account for
/// most of an idle session's memory.
struct LastMessage {
    hasher: RandomState,
    last: Option<Hashes>,
    networks: NetworkUpdates,
}

#[derive(PartialEq)]
struct Hashes {
    /// Hash of the message without its root.
    content: u64,
    root: u64,
    checkpoint: Option<TrustLink>,
    issuers: Vec<Vec<u8>>,
}

/// What to do with a message. Messages are boxed to keep idle sessions small.
#[derive(Debug, PartialEq)]
enum Verdict {
    /// Nothing has changed.
    Same,
    Send(Box<SessionMessage>),
    /// It isn't this node's turn for the new root. Any other changes are sent without it.
    Later(Option<Box<SessionMessage>>),
}

impl LastMessage {
    fn nothing(is_new_process: bool) -> LastMessage {
        LastMessage {
            hasher: RandomState::new(),
            last: None,
            networks: NetworkUpdates::new(is_new_process),
        }
    }

    /// Decides what to send for the current state. Returns `None` if the node was removed.
    fn next_message(&mut self, core: &Core, session: &Session, has_turn: bool) -> Option<Verdict> {
        let message = session_message(core, session, &mut self.networks)?;
        Some(self.decide(message, has_turn))
    }

    /// Decides whether to send `message`. A new root and its intermediate issuers are only sent
    /// during the node's turn.
    fn decide(&mut self, mut message: SessionMessage, has_turn: bool) -> Verdict {
        let root_ca = std::mem::take(&mut message.root_ca);
        let root = self.hasher.hash_one(&root_ca);
        let is_kept = |last: &Hashes| last.root != root && !has_turn;
        if let Some(last) = self.last.as_mut().filter(|last| is_kept(last)) {
            message.issuers.clone_from(&last.issuers);
            message.checkpoint.clone_from(&last.checkpoint);
            let content = self.hasher.hash_one(message.encode_to_vec());
            let before = std::mem::replace(&mut last.content, content);
            return Verdict::Later((before != content).then(|| Box::new(message)));
        }
        let now = Hashes {
            content: self.hasher.hash_one(message.encode_to_vec()),
            root,
            issuers: message.issuers.clone(),
            checkpoint: message.checkpoint.clone(),
        };
        if self.last.as_ref() == Some(&now) {
            return Verdict::Same;
        }
        self.last = Some(now);
        Verdict::Send(Box::new(SessionMessage { root_ca, ..message }))
    }
}

/// Runs a session's stream until either side closes it.
pub(super) async fn run_session(
    core: Arc<Core>,
    sessions: Arc<Sessions>,
    session: Arc<Session>,
    sender: ToNode<SessionMessage>,
) {
    let ended = session.ended.clone();
    let mut turn = None;
    // Boxed, because the enclosing future would otherwise store it twice for the entire session.
    let messages = Box::pin(send_session(
        &core,
        &session,
        &sessions.root_turns,
        &sender,
        &mut turn,
    ));
    match ended.run_until_cancelled(messages).await {
        Some(ControlFlow::Break(())) => {
            session.leave();
            // The turn lasts until the node reconnects, which ends this session.
            if let Some(Turn { until, .. }) = &turn {
                let _ = timeout_at(*until, ended.cancelled()).await;
            }
            return;
        }
        // The node was removed, possibly before the session was added to the table.
        Some(ControlFlow::Continue(())) => sessions.close(&session.node_id),
        None => {}
    }
    let _ = sender.try_send(Err(Status::aborted("node must disconnect")));
}

/// Sends a session's messages. Returns `Continue` if the node was removed, or `Break` if it
/// disconnected.
async fn send_session(
    core: &Core,
    session: &Session,
    turns: &Arc<Semaphore>,
    sender: &ToNode<SessionMessage>,
    turn: &mut Option<Turn>,
) -> ControlFlow<()> {
    if needs_port_pause(core, session) {
        tokio::time::sleep(PORT_PAUSE).await;
    }
    let mut last_message = LastMessage::nothing(session.is_new_process);
    let mut waiting: Option<Pin<Box<dyn Future<Output = Option<Turn>> + Send>>> = None;
    while let Some(verdict) = last_message.next_message(core, session, turn.is_some()) {
        let has_root = !matches!(verdict, Verdict::Later(_));
        let news = match verdict {
            Verdict::Same => None,
            Verdict::Send(message) => Some(message),
            Verdict::Later(message) => {
                waiting.get_or_insert_with(|| Box::pin(next_turn(Arc::clone(turns))));
                message
            }
        };
        if let Some(message) = news {
            if sender.send(Ok(message)).await.is_err() {
                return ControlFlow::Break(());
            }
            if last_message.networks.mark_sent(&session.keys) {
                continue;
            }
        }
        if let Some(move_to_gate) = engine_move::for_session(core, session).filter(|_| has_root) {
            return engine_move::send(move_to_gate, core, session, sender).await;
        }
        let until = turn.as_ref().map(|turn| turn.until);
        tokio::select! {
            () = session.node_changed.notified() => {}
            () = sender.closed() => return ControlFlow::Break(()),
            Some(next) = OptionFuture::from(waiting.as_mut()) => {
                waiting = None;
                *turn = next;
            }
            Some(()) = OptionFuture::from(until.map(sleep_until)) => *turn = None,
            Some(()) = OptionFuture::from(last_message.networks.wake_at().map(sleep_until)) => {
                last_message.networks.wake();
            }
        }
    }
    ControlFlow::Continue(())
}

/// Returns true if the node is a Docker Engine on the same host as a manager. A current gate checks
/// the port itself, and waits only if it's in use.
fn needs_port_pause(core: &Core, session: &Session) -> bool {
    let is_engine = core.read(|state| {
        let node = state.node(&session.node_id);
        let node = node.filter(|node| reported_feature_level(node) < Some(RELEASE_0_5_LEVEL));
        node.is_some_and(|node| node.description.is_some() && runs_containers(node))
    });
    let mut managers = core.leader_client.managers().into_iter();
    is_engine
        && managers.any(|manager| {
            let address = manager.addr.parse::<SocketAddr>();
            address.is_ok_and(|address| address.ip().to_canonical() == session.address)
        })
}

/// Waits for a turn. Returns `None` if the semaphore is closed.
async fn next_turn(turns: Arc<Semaphore>) -> Option<Turn> {
    let place = turns.acquire_owned().await.ok()?;
    Some(Turn {
        _place: place,
        until: Instant::now() + ROOT_TURN_TIMEOUT,
    })
}

/// Builds the session message for the current state, or returns `None` if the node was removed.
///
/// The node's status and versions are omitted. A worker only uses its spec, role, and certificate,
/// and would otherwise be woken by each of its own reports.
fn session_message(
    core: &Core,
    session: &Session,
    networks: &mut NetworkUpdates,
) -> Option<SessionMessage> {
    let managers = weighted_managers(core);
    core.read(|state| {
        let stored = state.node(&session.node_id)?;
        let cluster = state.cluster()?;
        let node = Node {
            meta: None,
            status: None,
            manager_status: None,
            state_since: None,
            renewal_asked_at: None,
            renewal_reason: String::new(),
            quarantined_at: None,
            engine_move: None,
            addresses: Vec::new(),
            network_keys_seen: 0,
            machine: None,
            unlock_key_epoch: 0,
            unlock_key_unsaved: false,
            checked_position: None,
            released_at: 0,
            routes: Vec::new(),
            engine_offline_since: None,
            ..Node::clone(stored)
        };
        let rules = issuer_rules(cluster);
        let bytes = |keys: Vec<PublicKeyDigest>| -> Vec<Vec<u8>> {
            keys.iter().map(|key| key.as_bytes().to_vec()).collect()
        };
        let mut message = SessionMessage {
            session_id: session.id.clone(),
            node: Some(node),
            managers,
            network_bootstrap_keys: Vec::new(),
            has_newer_keys: None,
            root_ca: engine_move::roots(stored, cluster),
            issuers: bytes(rules.only.unwrap_or_default()),
            refused_issuers: bytes(rules.refused),
            issuer_rules: true,
            checkpoint: history::checkpoint(cluster).map(|checkpoint| TrustLink {
                number: checkpoint.number,
                public_key: checkpoint.key,
                signature: Vec::new(),
            }),
            trust_floor: floor::published(state),
            is_released: floor::is_released(state),
            kept_values: (state.unsaved().kept_by(&stored.id).iter())
                .filter(|value| !value.is_gone)
                .map(|value| HeldValue {
                    object_id: value.object_id.clone(),
                    version: value.version,
                    ..HeldValue::default()
                })
                .collect(),
        };
        networks.complete(state, stored, &mut message);
        Some(message)
    })
}

/// Returns all managers with equal weight, so that nodes spread across them. Nodes detect
/// unreachable managers on their own. The list is never empty, or the node couldn't reconnect.
fn weighted_managers(core: &Core) -> Vec<WeightedPeer> {
    let weighted = |node_id: String, addr: String| WeightedPeer {
        peer: Some(Peer { node_id, addr }),
        weight: MANAGER_WEIGHT,
    };
    let members = core.leader_client.managers().into_iter();
    let managers: Vec<_> = members
        .filter(|member| !member.addr.is_empty())
        .map(|member| weighted(member.node_id, member.addr))
        .collect();
    if managers.is_empty() {
        vec![weighted(core.node_id.clone(), core.advertise_addr.clone())]
    } else {
        managers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(message: &SessionMessage) -> Verdict {
        Verdict::Send(Box::new(message.clone()))
    }

    fn message(session_id: &str, root: &str) -> SessionMessage {
        SessionMessage {
            session_id: session_id.to_owned(),
            root_ca: root.as_bytes().to_vec(),
            ..SessionMessage::default()
        }
    }

    #[test]
    fn only_changes_are_sent() {
        let mut last_message = LastMessage::nothing(false);
        let first = message("s", "A");
        assert_eq!(last_message.decide(first.clone(), false), send(&first));
        assert_eq!(last_message.decide(first.clone(), false), Verdict::Same);
        let second = message("t", "A");
        assert_eq!(last_message.decide(second.clone(), false), send(&second));
        assert_eq!(last_message.decide(first.clone(), true), send(&first));
    }

    #[test]
    fn only_a_new_root_waits_for_the_nodes_turn() {
        let mut last_message = LastMessage::nothing(false);
        last_message.decide(message("s", "A"), false);
        assert_eq!(
            last_message.decide(message("s", "B"), false),
            Verdict::Later(None)
        );
        let without = Verdict::Later(Some(Box::new(message("t", ""))));
        assert_eq!(last_message.decide(message("t", "B"), false), without);
        assert_eq!(
            last_message.decide(message("t", "B"), false),
            Verdict::Later(None)
        );
        let pinned = SessionMessage {
            issuers: vec![vec![7]],
            ..message("t", "B")
        };
        assert_eq!(last_message.decide(pinned, false), Verdict::Later(None));
        // The rotation was aborted, and the node already has this root.
        assert_eq!(last_message.decide(message("t", "A"), false), Verdict::Same);
        let second = message("t", "B");
        assert_eq!(last_message.decide(second.clone(), true), send(&second));
        assert_eq!(last_message.decide(second, false), Verdict::Same);
    }
}
