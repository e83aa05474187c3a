//! Signs recorded requests, with one task per node and a loop that picks up unsigned requests.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::StreamExt;
use parking_lot::Mutex;
use waxseal_ca::{Csr, NodeProfile, Role, Serial};
use waxseal_cluster::{
    Refusal,
    objects::{Certificate, IssuanceState, IssuanceStatus, Node, StoreCertificate, command::Op},
    timestamp,
    trust::admission::role_of,
};

use super::{Ca, issuance_state, status};
use crate::{
    ca::{
        health::{MAX_REQUESTS, NotSigned},
        issuer::{IssuedChain, Issuer, Signer},
    },
    error::ProposeError,
};

/// Interval between checks for requests left unsigned, for example by a crash.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of signing attempts if the root keeps changing before the certificate is stored.
const SIGN_ATTEMPTS: usize = 4;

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

    /// Signs a node's recorded request if it is still pending.
    async fn sign_recorded(&self, node_id: &str, checked: Option<Csr>) {
        // The request stays pending until the clock is corrected.
        if self.core.leader_client.time().signing_blocked().is_some() {
            return;
        }
        for _ in 0..SIGN_ATTEMPTS {
            let issuer = self.current_issuer();
            let request = self.core.read(|state| {
                let node = state.node(node_id).filter(|node| is_pending(node))?;
                Some((role_of(node.role()), node.certificate.clone()?))
            });
            let Some((role, request)) = request else {
                return;
            };
            let stored = self
                .sign_once(&issuer, node_id, role, request, checked.as_ref())
                .await;
            // If the root changed while signing, the certificate is discarded and signed again.
            let overtaken = matches!(stored, Err(ProposeError::Refused(Refusal::Stale)))
                && self.current_issuer().key != issuer.key;
            if let Err(error) = stored {
                // The command is rejected if the node was removed or sent a new request in the
                // meantime. After other errors, the signing loop retries.
                tracing::debug!(node = %node_id, %error, "failed to store certificate");
            }
            if !overtaken {
                break;
            }
        }
        self.wake(node_id);
    }

    async fn sign_once(
        &self,
        issuer: &Issuer,
        node_id: &str,
        role: Role,
        request: Certificate,
        checked: Option<&Csr>,
    ) -> Result<(), ProposeError> {
        let digest = request.public_key_digest.as_slice();
        let checked = checked.filter(|csr| csr.public_key_digest().as_bytes() == digest);
        let signed = self.signed(issuer, node_id, role, &request, checked).await;
        let certificate = match signed {
            Ok(issued) => Certificate {
                issuer: issuer.key.as_bytes().to_vec(),
                not_before: Some(timestamp(issued.identity.not_before)),
                not_after: Some(timestamp(issued.identity.not_after)),
                certificate: issued.pem.into_bytes(),
                status: status(IssuanceState::Issued),
                foreign_serial: issued.foreign_serial,
                ..request
            },
            Err(NotSigned::Later) => return Ok(()),
            Err(NotSigned::Failed(reason)) => {
                tracing::error!(node = %node_id, %reason, "failed to sign certificate");
                let err = reason;
                let failed = IssuanceStatus {
                    state: IssuanceState::Failed.into(),
                    err,
                };
                Certificate {
                    status: Some(failed),
                    ..request
                }
            }
        };
        let store = StoreCertificate {
            node_id: node_id.to_owned(),
            certificate: Some(certificate),
        };
        let stored = self
            .core
            .propose_as("ca", Op::StoreCertificate(store))
            .await;
        stored.map(drop)
    }

    async fn signed(
        &self,
        issuer: &Issuer,
        node_id: &str,
        role: Role,
        request: &Certificate,
        checked: Option<&Csr>,
    ) -> Result<IssuedChain, NotSigned> {
        let failed = |error: &dyn std::error::Error| NotSigned::Failed(error.to_string());
        let parsed;
        let csr = match checked {
            Some(csr) => csr,
            None => {
                parsed = Csr::parse(&request.csr).map_err(|error| failed(&error))?;
                &parsed
            }
        };
        let serial = Serial::from_bytes(&request.serial).map_err(|error| failed(&error))?;
        let profile = NodeProfile {
            cluster_id: issuer.cluster_id.clone(),
            node_id: node_id.to_owned(),
            role,
            expiry: issuer.expiry,
        };
        let now = self.core.clock.now();
        let issued = match &issuer.signer {
            Signer::Unusable(_) => return Err(NotSigned::Later),
            Signer::Local(authority) => {
                let issued = authority.issue(&profile, csr, serial, now);
                (issued.map_err(|error| failed(&error))?, Vec::new())
            }
            Signer::External(signer) => {
                let issued = self
                    .health
                    .sign(&self.core, signer, &profile, &request.csr, csr)
                    .await?;
                let serial = issued.identity.serial.as_bytes().to_vec();
                (issued, serial)
            }
        };
        Ok(issuer.chain(issued.0, issued.1, now))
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

fn is_pending(node: &Node) -> bool {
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
