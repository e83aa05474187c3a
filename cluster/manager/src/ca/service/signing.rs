//! Signs recorded requests, with one task per node and a loop that picks up unsigned requests.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::StreamExt;
use parking_lot::Mutex;
use waxseal_ca::Csr;
use waxseal_cluster::objects::{IssuanceState, Node};

use super::{Ca, issuance_state};
use crate::ca::health::MAX_REQUESTS;

/// Interval between checks for requests left unsigned, for example by a crash.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Nodes whose requests are being signed. The value is true if another request may have arrived in
/// the meantime.
#[derive(Default)]
pub(super) struct SigningNodes(Mutex<HashMap<String, bool>>);

impl SigningNodes {
    /// Takes the signing lock for a node. If another task holds it, returns `None` and makes that
    /// task check for a new request.
    fn take<'a>(&'a self, node_id: &'a str) -> Option<SigningGuard<'a>> {
        let mut nodes = self.0.lock();
        if let Some(again) = nodes.get_mut(node_id) {
            *again = true;
            return None;
        }
        nodes.insert(node_id.to_owned(), false);
        Some(SigningGuard {
            nodes: self,
            node_id,
            has_ended: false,
        })
    }
}

/// The exclusive right to sign a node's requests.
struct SigningGuard<'a> {
    nodes: &'a SigningNodes,
    node_id: &'a str,
    has_ended: bool,
}

impl SigningGuard<'_> {
    /// Returns true if there may be a new request. Otherwise, releases the lock.
    fn continues(&mut self) -> bool {
        let mut nodes = self.nodes.0.lock();
        let again = nodes.get_mut(self.node_id).is_some_and(std::mem::take);
        if !again {
            nodes.remove(self.node_id);
            self.has_ended = true;
        }
        again
    }
}

impl Drop for SigningGuard<'_> {
    fn drop(&mut self) {
        // If `continues` already released the lock, another task may hold it now.
        if !self.has_ended {
            self.nodes.0.lock().remove(self.node_id);
        }
    }
}

impl Ca {
    /// Signs a recorded request in the background.
    pub(crate) fn spawn_signing(self: &Arc<Self>, node_id: String, csr: Csr) {
        let this = Arc::clone(self);
        self.tasks
            .spawn(async move { this.sign(&node_id, Some(csr)).await });
    }

    /// Signs a node's recorded request and stores the certificate, unless another task is already
    /// doing so. `checked` is the already parsed CSR, which is used only if it matches the record.
    async fn sign(&self, node_id: &str, mut checked: Option<Csr>) {
        let Some(mut turn) = self.signing_nodes.take(node_id) else {
            return;
        };
        loop {
            self.sign_recorded(node_id, checked.take()).await;
            if !turn.continues() {
                break;
            }
        }
    }

    /// Signs pending requests while this manager is the leader. These include requests left by a
    /// previous leader and, after a backoff, requests that the external CA failed to sign. An
    /// unresponsive CA doesn't delay anything else.
    pub(crate) async fn keep_signing(&self) {
        let signing = async {
            loop {
                self.sign_pending().await;
                tokio::select! {
                    () = self.health.due() => {}
                    () = tokio::time::sleep(CHECK_INTERVAL) => {}
                }
            }
        };
        self.stopped.run_until_cancelled(signing).await;
    }

    async fn sign_pending(&self) {
        let pending = self.core.read(|state| {
            let pending = state.nodes().filter(|node| is_pending(node));
            pending.map(|node| node.id.clone()).collect()
        });
        let in_turn = futures::stream::iter(self.health.round_robin(pending));
        let sign = |node_id: String| async move { self.sign(&node_id, None).await };
        in_turn.for_each_concurrent(MAX_REQUESTS, sign).await;
        let is_left = |node_id: &str| {
            let state = |node: &Arc<Node>| is_pending(node);
            self.core.read(|all| all.node(node_id).is_some_and(state))
        };
        self.health.forget_unless(&self.core, is_left).await;
    }
}

pub(super) fn is_pending(node: &Node) -> bool {
    matches!(
        issuance_state(node),
        IssuanceState::Pending | IssuanceState::Renew
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_task_signs_for_a_node_and_checks_again_for_new_requests() {
        let nodes = SigningNodes::default();
        let mut turn = nodes.take("a").unwrap();
        assert!(nodes.take("b").is_some());
        assert!(nodes.take("a").is_none());
        assert!(turn.continues(), "told of it meanwhile");
        assert!(!turn.continues());
        let next = nodes.take("a").expect("the turn has ended");
        drop(turn);
        assert!(nodes.take("a").is_none(), "the next one has it");
        drop(next);
        assert!(nodes.0.lock().is_empty(), "broken off");
    }
}
