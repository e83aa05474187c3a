//! Serves rejoining nodes, which prove possession of their old key to get a new certificate.
//!
//! Every manager serves the cross-signed certificates that lead to the current root, which the node
//! verifies itself. Only the leader evaluates a proof. Other managers relay the proof along with
//! the TLS exporter value from the node's connection. The leader accepts that value only from
//! current managers, which hold the root key and could sign anything anyway. A proof relayed by
//! anyone else, such as a removed manager, fails because it is bound to a different connection.

use std::{sync::Arc, time::Instant};

use tonic::{Code, Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_ca::{
    PublicKeyDigest,
    node::{
        reclaim::{
            ReclaimDecision, ReclaimRefusal, ReclaimRequest as Asked, decide_reclaim,
            decide_reclaim_with_token,
        },
        root_path::{FormerRoot, root_path},
    },
};
use waxseal_cluster::{
    Refusal,
    objects::{GrantReturn, IssuanceState, RequestSource, SignedTrust, command::Op},
    trust::{admission::Call, history, rejoin_view::with_view},
};
use waxseal_wire::{
    Peer, rejoin_status,
    waxseal::{
        HistoryRequest, HistoryResponse, PathRequest, PathResponse, ReclaimRequest,
        ReclaimResponse, Waiting, WithdrawRequest, WithdrawResponse, reclaim_response,
        reclaim_server, root_path_server,
    },
};

use super::{
    approvals::await_approval_as,
    service::{Ca, STATUS_TIMEOUT, unsigned_certificate},
    withdraw,
};
use crate::{
    authorize,
    ca::clones::{self, Sighting},
    context::Core,
    error::{ProposeError, propose_status},
    replica::Replica,
};

/// Maximum attempts to decide on a rejoin if the node's record keeps changing.
const TRIES: u32 = 3;

/// Serves `RootPath` on every manager.
pub(crate) struct RootPathService(pub(crate) Arc<Core>, pub(crate) Replica);

#[async_impl]
impl root_path_server::RootPath for RootPathService {
    async fn history(
        &self,
        request: Request<HistoryRequest>,
    ) -> Result<Response<HistoryResponse>, Status> {
        self.1.serve_history(request.get_ref()).map(Response::new)
    }

    async fn path(&self, request: Request<PathRequest>) -> Result<Response<PathResponse>, Status> {
        let held = request.into_inner().held;

        self.0.read(|state| {
            let cluster = state.cluster();
            let root = cluster.and_then(|cluster| cluster.root_ca.as_ref());
            let (Some(cluster), Some(root)) = (cluster, root) else {
                return Err(Status::unavailable(
                    "the manager has not caught up; try again",
                ));
            };
            let former: Vec<_> = cluster
                .past_roots
                .iter()
                .map(|past| FormerRoot {
                    root_pem: &past.ca_cert,
                    next_cross_signed_pem: &past.cross_signed,
                })
                .collect();
            let steps = root_path(&held, &former, &root.ca_cert)
                .map_err(|error| Status::failed_precondition(error.to_string()))?;
            Ok(Response::new(PathResponse {
                steps,
                root: root.ca_cert.clone(),
            }))
        })
    }
}

/// Serves `Reclaim`.
pub(crate) struct RejoinService(pub(crate) Arc<Ca>);

#[async_impl]
impl reclaim_server::Reclaim for RejoinService {
    async fn reclaim(
        &self,
        request: Request<ReclaimRequest>,
    ) -> Result<Response<ReclaimResponse>, Status> {
        let peer = Peer::from_request(&request)?.clone();
        let response = self.0.rejoin(&peer, request.into_inner()).await;
        response.map(Response::new)
    }

    async fn withdraw(
        &self,
        request: Request<WithdrawRequest>,
    ) -> Result<Response<WithdrawResponse>, Status> {
        let peer = Peer::from_request(&request)?;
        let identity = authorize::caller(&self.0.core, peer, Call::Certificate)?;
        let core = Arc::clone(&self.0.core);
        // Use a separate task because demoting the caller closes its connection, which cancels this
        // call.
        let withdrawing = self.0.tasks.spawn(withdraw::withdraw(core, identity));
        withdrawing
            .await
            .map_err(|_| Status::unavailable("the manager is stopping; try again"))??;
        Ok(Response::new(WithdrawResponse {}))
    }
}

impl Ca {
    async fn rejoin(
        self: &Arc<Self>,
        peer: &Peer,
        request: ReclaimRequest,
    ) -> Result<ReclaimResponse, Status> {
        // 1. Apply the limits for callers without a certificate.
        let address = peer.address.ip();
        if let Some(wait) = self.refusals.wait(address, Instant::now()) {
            let millis = wait.as_millis();
            return Err(Status::resource_exhausted(format!(
                "too many rejected rejoin requests from {address}; try again in {millis} ms"
            )));
        }
        let _place = self.issuing_permit().await?;
        let issuer = self.usable_issuer()?;
        // 2. Check the token, if there is one. Either role's token admits only a worker.
        let mut trust = None;
        if !request.token.is_empty() {
            if let Err(error) = issuer.tokens.role_of(&request.token) {
                self.refusals.record(address, Instant::now());
                return Err(Status::invalid_argument(error.to_string()));
            }
            trust = Some(self.sign_latest_trust()?);
        }
        // 3. Decide and record the result, retrying if the record changed in between.
        let addr = address.to_canonical().to_string();
        for _ in 0..TRIES {
            let Some(decided) = self.decide(peer, &request, &addr) else {
                let outcome = None;
                return Ok(ReclaimResponse { outcome, trust });
            };
            match self.carry_out(decided, &request, &addr).await {
                Err(Halt::Changed) => {}
                Err(Halt::Status(status)) => {
                    if !matches!(status.code(), Code::Unavailable | Code::Aborted) {
                        self.refusals.record(address, Instant::now());
                    }
                    return Err(status);
                }
                Ok(outcome) => {
                    let outcome = Some(outcome);
                    return Ok(ReclaimResponse { outcome, trust });
                }
            }
        }
        Err(Status::aborted(
            "the node's record keeps changing; try again",
        ))
    }

    /// Returns the history's last link and a summary, for a node that starts over in this history.
    fn sign_latest_trust(&self) -> Result<SignedTrust, Status> {
        let signed = self.core.read(|state| {
            let last = state.cluster()?.trust_history.as_ref()?.links.last()?;
            let after = last.number.saturating_sub(1);
            history::sign(state, &[], None, after, self.core.clock.now())
        });
        signed.ok_or_else(|| {
            Status::unavailable(
                "the cluster isn't ready for nodes that rejoin with a token; try again",
            )
        })
    }

    /// Returns `None` if the node sent a token and can keep its certificate.
    fn decide(&self, peer: &Peer, request: &ReclaimRequest, addr: &str) -> Option<ReclaimDecision> {
        let now = self.core.clock.now();
        let asked = Asked {
            certificate: &request.certificate,
            csr_pem: &request.csr,
            unix_seconds: request.unix_seconds,
            signature: &request.signature,
            addr,
        };
        let decided = self.core.read(|state| {
            with_view(state, peer.binding.as_ref(), now, |view| {
                if request.token.is_empty() {
                    Some(decide_reclaim(&asked, view, now))
                } else {
                    decide_reclaim_with_token(&asked, view, now)
                }
            })
        });
        decided.unwrap_or(Some(ReclaimDecision::Refuse(ReclaimRefusal::UnknownIssuer)))
    }

    async fn carry_out(
        self: &Arc<Self>,
        decided: ReclaimDecision,
        request: &ReclaimRequest,
        addr: &str,
    ) -> Result<reclaim_response::Outcome, Halt> {
        match decided {
            ReclaimDecision::Grant {
                node_id,
                presented,
                expected,
                csr,
            } => {
                let source = RequestSource {
                    address: addr.to_owned(),
                    token: String::new(),
                };
                let op = Op::GrantReturn(GrantReturn {
                    node_id: node_id.clone(),
                    presented_serial: presented.as_bytes().to_vec(),
                    certificate: Some(unsigned_certificate(request.csr.clone(), &csr, source)?),
                    addr: addr.to_owned(),
                    expected_serial: expected.as_bytes().to_vec(),
                });
                match self.core.propose_as("reclaim", op).await {
                    Ok(_) => {}
                    Err(ProposeError::Refused(Refusal::Stale)) => return Err(Halt::Changed),
                    Err(error) => return Err(Halt::Status(propose_status(&error))),
                }
                let key = csr.public_key_digest();
                tracing::info!(
                    node = %node_id, %addr,
                    "a node is rejoining with its old key"
                );
                self.spawn_signing(node_id.clone(), csr);
                let chain = self.issued_chain(&node_id, key).await?;
                Ok(reclaim_response::Outcome::Chain(chain))
            }
            ReclaimDecision::Again { node_id, key } => {
                let chain = self.issued_chain(&node_id, key).await?;
                Ok(reclaim_response::Outcome::Chain(chain))
            }
            ReclaimDecision::Wait {
                node_id,
                presented,
                reason,
            } => {
                let (core, hostname) = (&self.core, &request.hostname);
                let text =
                    await_approval_as(core, &node_id, presented, &reason, addr, hostname).await?;
                Ok(reclaim_response::Outcome::Waiting(Waiting { text }))
            }
            ReclaimDecision::Refuse(ReclaimRefusal::Removed { node_id })
                if self.may_be_newer_than_backup(&node_id) =>
            {
                self.core.unknown_nodes.log(&node_id, addr);
                Err(Halt::Status(waxseal_wire::unknown_node_status(&node_id)))
            }
            // A worker that is waiting with a token keeps trying without one, too.
            ReclaimDecision::Refuse(ReclaimRefusal::PossibleClone { node_id, .. })
                if self.core.read(|state| {
                    (state.node(&node_id)).is_some_and(|node| node.certificate.is_none())
                }) =>
            {
                Err(Halt::Status(waxseal_wire::unknown_node_status(&node_id)))
            }
            ReclaimDecision::Refuse(refusal) => {
                tracing::info!(%addr, %refusal, "rejected a node's rejoin request");
                if let ReclaimRefusal::PossibleClone { node_id, serial } = &refusal {
                    let sighting = Sighting {
                        node_id: node_id.clone(),
                        serial: serial.as_bytes().to_vec(),
                        addr: addr.to_owned(),
                        what: "it has the key for a certificate that was replaced",
                    };
                    clones::note(&self.core, sighting).await;
                }
                Err(Halt::Status(rejoin_status(&refusal)))
            }
        }
    }

    /// Returns true if this cluster was restored from a backup and the node hasn't been removed.
    fn may_be_newer_than_backup(&self, node_id: &str) -> bool {
        self.core.read(|state| {
            let cluster = state.cluster();
            cluster.is_some_and(|cluster| cluster.restoration.is_some())
                && !state.is_banned(node_id)
        })
    }

    /// Waits for the certificate for this key to be signed, and returns it.
    pub(super) async fn issued_chain(
        &self,
        node_id: &str,
        key: PublicKeyDigest,
    ) -> Result<Vec<u8>, Status> {
        let certificate = self.wait_final(node_id, STATUS_TIMEOUT).await?.certificate;
        let certificate = certificate.unwrap_or_default();
        match certificate.status().state() {
            _ if certificate.public_key_digest != key.as_bytes() => Err(Status::aborted(
                "another request from this node was recorded first; try again",
            )),
            IssuanceState::Issued | IssuanceState::Rotate => Ok(certificate.certificate),
            IssuanceState::Failed => {
                let reason = &certificate.status().err;
                Err(Status::unavailable(format!(
                    "the certificate could not be signed: {reason}"
                )))
            }
            _ => Err(Status::unavailable(
                "the certificate has not been signed yet; try again",
            )),
        }
    }
}

/// The reason that a rejoin decision couldn't be applied.
enum Halt {
    /// The record changed after the decision.
    Changed,
    /// The error to return to the caller.
    Status(Status),
}

impl From<Status> for Halt {
    fn from(status: Status) -> Halt {
        Halt::Status(status)
    }
}
