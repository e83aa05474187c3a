//! Messages of a session: the node itself, the managers and the root CA.
//!
//! A node that receives a new root opens a new session. So that a whole fleet does not reconnect at
//! the same moment, nodes get the root in turn: the next one when another is back.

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
use waxseal_cluster::{issuer_rules, objects::Node, runs_containers};
use waxseal_wire::swarmkit::{Peer, SessionMessage, WeightedPeer};

use super::{
    engine_move,
    networks::NetworkNews,
    session::{Session, Sessions, ToNode},
};
use crate::context::Core;

/// Weight of each manager in the list (swarmkit's default).
const MANAGER_WEIGHT: i64 = 10;
/// Timeout for a node to return; the next one then gets its turn.
const ROOT_TURN_TIMEOUT: Duration = Duration::from_secs(2);

/// Time in which a manager gives the port of the engines' gossip to an engine on its host, which
/// tries it once, with the first message.
const PORT_PAUSE: Duration = Duration::from_millis(1200);

/// A node's turn to receive a new root, and its deadline.
struct Turn {
    _place: OwnedSemaphorePermit,
    until: Instant,
}

/// Hashes of the last message, to detect changes: the message itself would be most of the memory of
/// an idle session.
struct LastMessage {
    hasher: RandomState,
    last: Option<Hashes>,
    networks: NetworkNews,
}

#[derive(PartialEq)]
struct Hashes {
    /// Hash of the message without its root.
    content: u64,
    /// Hash of the root.
    root: u64,
    issuers: Vec<Vec<u8>>,
}

/// Decision about a message. Boxed, as the waiting task keeps space for it for ever.
#[derive(Debug, PartialEq)]
enum Verdict {
    /// Nothing has changed.
    Same,
    /// Send it.
    Send(Box<SessionMessage>),
    /// Send it, if anything else has changed, without the new root, which has to wait.
    Later(Option<Box<SessionMessage>>),
}

impl LastMessage {
    fn nothing(is_new_process: bool) -> LastMessage {
        LastMessage {
            hasher: RandomState::new(),
            last: None,
            networks: NetworkNews::new(is_new_process),
        }
    }

    /// Checks the current state; `None` once the node is gone.
    fn next_message(&mut self, core: &Core, session: &Session, has_turn: bool) -> Option<Verdict> {
        let message = session_message(core, session, &mut self.networks)?;
        Some(self.decide(message, has_turn))
    }

    /// Decides on the message for the current state. A new root, and the issuers below it, are sent
    /// only during the node's turn.
    fn decide(&mut self, mut message: SessionMessage, has_turn: bool) -> Verdict {
        let root_ca = std::mem::take(&mut message.root_ca);
        let root = self.hasher.hash_one(&root_ca);
        let is_kept = |last: &Hashes| last.root != root && !has_turn;
        if let Some(last) = self.last.as_mut().filter(|last| is_kept(last)) {
            message.issuers.clone_from(&last.issuers);
            let content = self.hasher.hash_one(message.encode_to_vec());
            let before = std::mem::replace(&mut last.content, content);
            return Verdict::Later((before != content).then(|| Box::new(message)));
        }
        let now = Hashes {
            content: self.hasher.hash_one(message.encode_to_vec()),
            root,
            issuers: message.issuers.clone(),
        };
        if self.last.as_ref() == Some(&now) {
            return Verdict::Same;
        }
        self.last = Some(now);
        Verdict::Send(Box::new(SessionMessage { root_ca, ..message }))
    }
}

/// Runs the stream of a session until either side ends it.
pub(super) async fn run_session(
    core: Arc<Core>,
    sessions: Arc<Sessions>,
    session: Arc<Session>,
    sender: ToNode<SessionMessage>,
) {
    let ended = session.ended.clone();
    let mut turn = None;
    // Boxed: the future that runs it would otherwise hold it twice, for the whole session.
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
            // The turn lasts until the node is back, which ends this session.
            if let Some(Turn { until, .. }) = &turn {
                let _ = timeout_at(*until, ended.cancelled()).await;
            }
            return;
        }
        // The node was removed, possibly before the session was in the table.
        Some(ControlFlow::Continue(())) => sessions.close(&session.node_id),
        None => {}
    }
    let _ = sender.try_send(Err(Status::aborted("node must disconnect")));
}

/// Sends the messages of a session. Returns `Continue` when the node was removed, `Break` when it
/// disconnected.
async fn send_session(
    core: &Core,
    session: &Session,
    turns: &Arc<Semaphore>,
    sender: &ToNode<SessionMessage>,
    turn: &mut Option<Turn>,
) -> ControlFlow<()> {
    if is_beside_a_manager(core, session) {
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
            if last_message.networks.note_sent(&session.keys) {
                continue;
            }
        }
        if let Some(move_to_gate) = engine_move::of(core, session).filter(|_| has_root) {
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

/// Returns true for a Docker Engine on the host of a manager.
fn is_beside_a_manager(core: &Core, session: &Session) -> bool {
    let is_engine = core.read(|state| {
        let node = state.node(&session.node_id);
        node.is_some_and(|node| node.description.is_some() && runs_containers(node))
    });
    let mut managers = core.leader_client.managers().into_iter();
    is_engine
        && managers.any(|manager| {
            let address = manager.addr.parse::<SocketAddr>();
            address.is_ok_and(|address| address.ip().to_canonical() == session.address)
        })
}

/// Waits for a turn; `None` if there are no more.
async fn next_turn(turns: Arc<Semaphore>) -> Option<Turn> {
    let place = turns.acquire_owned().await.ok()?;
    Some(Turn {
        _place: place,
        until: Instant::now() + ROOT_TURN_TIMEOUT,
    })
}

/// The session message for the current state; `None` once the node is gone.
///
/// The node's status and versions are left out: a worker uses only its spec, role and certificate,
/// and each of its own reports would wake it.
fn session_message(
    core: &Core,
    session: &Session,
    networks: &mut NetworkNews,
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
            root_ca: engine_move::roots(stored, cluster),
            issuers: bytes(rules.only.unwrap_or_default()),
            refused_issuers: bytes(rules.refused),
            issuer_rules: true,
        };
        networks.complete(state, stored, &mut message);
        Some(message)
    })
}

/// All managers with equal weight, so that nodes spread over them; a node detects unreachable ones
/// itself. Never empty, as the node could not reconnect otherwise.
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
    match managers.is_empty() {
        true => vec![weighted(core.node_id.clone(), core.advertise_addr.clone())],
        false => managers,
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
        // The rotation was aborted: the node knows this root.
        assert_eq!(last_message.decide(message("t", "A"), false), Verdict::Same);
        let second = message("t", "B");
        assert_eq!(last_message.decide(second.clone(), true), send(&second));
        assert_eq!(last_message.decide(second, false), Verdict::Same);
    }
}
