//! The `Identities` gRPC service, through which nodes get certificates and tokens for their tasks.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{StreamExt, stream, stream::BoxStream};
use tonic::{Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_ca::SERIAL_BYTES;
use waxseal_cluster::{
    Refusal,
    identity::{MAX_SIGN_BATCH, MAX_TOKEN_FILES, Signer, Subject, uses_identity},
};
use waxseal_wire::{
    Peer, peer_text, refusal_status,
    waxseal::{
        IdentityReport, IdentityReportResponse, IdentityRequest, IdentityView,
        SignIdentitiesRequest, SignIdentitiesResponse, SignedIdentity, WatchIdentitiesRequest,
        identities_server,
    },
};

use super::{Identities, complete_view};
use crate::{
    authorize,
    dispatcher::{Sessions, invalid_session},
};

/// How long a call waits for the authority to be created.
const CREATE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct IdentitiesService {
    pub(crate) identities: Arc<Identities>,
    pub(crate) sessions: Arc<Sessions>,
}

#[async_impl]
impl identities_server::Identities for IdentitiesService {
    type WatchStream = BoxStream<'static, Result<IdentityView, Status>>;

    async fn watch(
        &self,
        request: Request<WatchIdentitiesRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let node_id = authorize::member(&self.identities.core, &request)?.node_id;
        self.identities.require_authority(&node_id).await?;
        let mut views = self.identities.view.subscribe();
        views.mark_changed();
        let views = stream::unfold(views, async |mut views| {
            views.changed().await.ok()?;
            let view = views.borrow_and_update().as_deref().cloned()?;
            Some((Ok(view), views))
        });
        let views = views.take_until(self.identities.stopped.clone().cancelled_owned());
        let end = stream::once(async { Err(not_leader()) });
        Ok(Response::new(views.chain(end).boxed()))
    }

    async fn sign(
        &self,
        request: Request<SignIdentitiesRequest>,
    ) -> Result<Response<SignIdentitiesResponse>, Status> {
        // 1. Authenticate the node, and wait for a turn.
        let identities = Arc::clone(&self.identities);
        let node_id = authorize::member(&identities.core, &request)?.node_id;
        if request.get_ref().requests.len() > MAX_SIGN_BATCH {
            return Err(Status::invalid_argument(format!(
                "a call can request identities for at most {MAX_SIGN_BATCH} tasks"
            )));
        }
        identities.require_authority(&node_id).await?;
        let turn = Arc::clone(&identities.signing).acquire_owned().await;
        // 2. Without a quorum, this manager can't know whether the node or its tasks were removed.
        if !identities.core.leader_client.is_current_leader().await {
            return Err(not_leader());
        }
        authorize::member(&identities.core, &request)?;
        let signing = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            identities.sign_batch(&node_id, &request.get_ref().requests)
        });
        let signed = signing.await.map_err(|_| not_leader())?;
        signed
            .map(Response::new)
            .map_err(|refusal| refusal_status(&refusal))
    }

    async fn report(
        &self,
        request: Request<IdentityReport>,
    ) -> Result<Response<IdentityReportResponse>, Status> {
        let node_id = authorize::member(&self.identities.core, &request)?.node_id;
        let caller = Peer::from_request(&request)?.address;
        self.identities.core.read(|state| {
            let mut reports = self.identities.reports.lock();
            if self.sessions.current(&node_id, caller).is_none() {
                return Err(invalid_session());
            }
            for task in state.tasks_of_node(&node_id) {
                reports.remove(&task.id);
            }
            for mut held in request.into_inner().tasks {
                let task = state.task(&held.task_id);
                if task.is_some_and(|task| task.node_id == node_id && uses_identity(task))
                    && held.serial.len() <= SERIAL_BYTES
                {
                    held.error = peer_text(&held.error);
                    reports.insert(held.task_id.clone(), held);
                }
            }
            Ok(Response::new(IdentityReportResponse {}))
        })
    }
}

impl Identities {
    /// Waits for the authority, which is created when a node first has a task that needs it.
    async fn require_authority(&self, node_id: &str) -> Result<(), Status> {
        if self.view.borrow().is_some() {
            return Ok(());
        }
        let is_needed = self.core.read(|state| {
            let mut tasks = state.tasks_of_node(node_id);
            state.identity_authority().is_some() || tasks.any(|task| uses_identity(task))
        });
        if !is_needed {
            return Err(Status::permission_denied(
                "none of this node's tasks has an identity",
            ));
        }
        if !self.is_needed.swap(true, Ordering::Relaxed) {
            self.needed.notify_one();
        }
        let mut views = self.view.subscribe();
        match tokio::time::timeout(CREATE_TIMEOUT, views.wait_for(Option::is_some)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Status::unavailable(
                "the root for services hasn't been created yet; see the leader's log",
            )),
        }
    }

    fn sign_batch(
        &self,
        node_id: &str,
        requests: &[IdentityRequest],
    ) -> Result<SignIdentitiesResponse, Refusal> {
        // 3. Take the keys and every name from one version of the state.
        let (loaded, view, subjects) = self.core.read(|state| {
            let authority = state.identity_authority().ok_or(Refusal::Stale)?;
            let loaded = self.load(authority)?;
            // Finding the signals reads every task, so reuse the published result.
            let signals = self
                .view
                .borrow()
                .as_ref()
                .map(|view| view.service_signals.clone());
            let view = complete_view(loaded.view.clone(), state, signals.unwrap_or_default());
            let subjects =
                (requests.iter()).map(|request| state.identity_subject(node_id, &request.task_id));
            Ok::<_, Refusal>((loaded, view, subjects.collect::<Vec<_>>()))
        })?;
        // 4. Sign. One task's failure doesn't affect the others.
        let identities = requests.iter().zip(subjects).map(|(request, subject)| {
            let signed = subject
                .and_then(|subject| self.sign_one(&loaded.signer, &subject, node_id, request));
            signed.unwrap_or_else(|refusal| SignedIdentity {
                refusal: refusal.to_string(),
                ..SignedIdentity::default()
            })
        });
        Ok(SignIdentitiesResponse {
            identities: identities.collect(),
            view: Some(view),
        })
    }

    fn sign_one(
        &self,
        signer: &Signer,
        subject: &Subject,
        node_id: &str,
        request: &IdentityRequest,
    ) -> Result<SignedIdentity, Refusal> {
        if request.tokens.len() > MAX_TOKEN_FILES
            || (request.tokens.is_empty() && request.csr.is_empty())
        {
            let reason = format!("request a certificate, up to {MAX_TOKEN_FILES} tokens, or both");
            return Err(Refusal::invalid(reason));
        }
        let now = self.core.clock.now();
        let audiences = || request.tokens.iter().map(|it| it.audiences.as_slice());
        let tokens = audiences().map(|it| signer.token(subject, it, now));
        let tokens = tokens.collect::<Result<_, _>>()?;
        let (mut chain, mut serial) = (Vec::new(), None);
        if !request.csr.is_empty() {
            let (leaf, cross_signed) = signer.certificate(subject, &request.csr, now)?;
            let task = &request.task_id;
            tracing::debug!(id = %subject.id, %task, node = node_id, serial = %leaf.serial, "issued a service certificate");
            serial = Some(leaf.serial);
            chain.push(leaf.der);
            chain.extend(cross_signed.map(<[u8]>::to_vec));
        }
        (self.issued.lock()).add(subject, node_id, serial, audiences());
        Ok(SignedIdentity {
            refusal: String::new(),
            spiffe_id: subject.id.to_string(),
            chain,
            tokens,
        })
    }
}

fn not_leader() -> Status {
    Status::unavailable("the manager can't find a leader; try again")
}
