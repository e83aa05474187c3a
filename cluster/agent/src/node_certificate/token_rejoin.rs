//! Moves this worker to a cluster that was recovered from a state older than the worker's floor.
//!
//! The worker can't verify that cluster through the trust history, so an operator vouches for the
//! cluster with a join token. As in a join, the token pins the root. The node then makes an
//! ordinary [rejoin](super::rejoin) request that includes the token, and changes nothing until the
//! leader has accepted it.

use std::{future::pending, sync::Arc, time::Duration};

use futures::FutureExt;
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tracing::{info, warn};
use waxseal_ca::{IssuerRules, JoinToken, LiveTls, NodeCredentials, Role, TrustBundle, TrustFloor};
use waxseal_cluster::{
    problem::Attempt,
    trust::{
        floor::raise,
        history::{self, VerifiedTrust},
    },
};
use waxseal_wire::{Credentials, ManagerChannel, Unreachable};

use super::{
    certificate::PreparedRequest,
    join::{JoinError, fetch_root},
    rejoin::{RejoinError, check_cluster, issued_chain, prove},
    renew::run_renewals,
};
use crate::{
    IdentityError, ManagerAddress, RejoinStatus, RenewalStatus, SessionStatus,
    context::AgentContext, floor, session::is_stock,
};

/// How often to ask while waiting for approval. An approved node has about 30 seconds to connect
/// before its tasks are rescheduled.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A handle for rejoining with a join token. It can outlive the agent.
#[derive(Clone)]
pub struct Rejoins(mpsc::Sender<Request>);

struct Request {
    address: String,
    token: JoinToken,
    /// Receives the result of the first attempt, so it is `None` while the request is repeated.
    first: Option<oneshot::Sender<RejoinStatus>>,
}

/// What this node has learned from a manager that accepted its request.
struct Accepted {
    trust: Arc<TrustBundle>,
    /// `None` if this node keeps its certificate.
    credentials: Option<Arc<NodeCredentials>>,
    /// `None` for Docker's managers, which have no trust history.
    verified: Option<VerifiedTrust>,
}

impl Rejoins {
    /// Asks the manager at `address` (`host:port`) to accept this node, replacing any earlier
    /// request. Returns the result of the first attempt, or `None` if the agent has stopped.
    pub async fn request(&self, address: String, token: JoinToken) -> Option<RejoinStatus> {
        let (first, result) = oneshot::channel();
        let request = Request {
            address,
            token,
            first: Some(first),
        };
        self.0.send(request).await.ok()?;
        result.await.ok()
    }

    /// Returns the handle, and the loop that serves it. That loop also runs the renewals, which
    /// must not change the node's identity while it moves.
    pub(crate) fn with_renewals(context: Arc<AgentContext>) -> (Rejoins, impl Future<Output = ()>) {
        let (sender, mut requests) = mpsc::channel(1);
        let run = async move {
            loop {
                let (mut request, accepted) = tokio::select! {
                    biased;
                    () = run_renewals(Arc::clone(&context)) => return,
                    next = until_accepted(&context, &mut requests) => next,
                };
                let status = match accepted.adopt(&context, &request.address).await {
                    Ok(()) => RejoinStatus::Accepted,
                    Err(IdentityError { obstacle, text }) => {
                        RejoinStatus::Failed(context.problem(Attempt::Rejoin, obstacle, text))
                    }
                };
                request.report(&context, status);
            }
        };
        (Rejoins(sender), run)
    }
}

async fn until_accepted(
    context: &AgentContext,
    requests: &mut mpsc::Receiver<Request>,
) -> (Request, Accepted) {
    // Keep the new key between attempts, so that a lost response doesn't use up an approval.
    let (mut waiting, mut prepared) = (None, None);
    loop {
        let next = match waiting.take() {
            Some(same) => (timeout(POLL_INTERVAL, requests.recv()).await).unwrap_or(Some(same)),
            None => requests.recv().await,
        };
        let Some(mut request) = next else {
            return pending().await;
        };
        let error = match request.attempt(context, &mut prepared).await {
            Ok(accepted) => return (request, accepted),
            Err(error) => error,
        };
        let is_outage = match &error {
            RejoinError::Join(JoinError::Unreachable(_) | JoinError::Call(_))
            | RejoinError::Unreachable(_) => true,
            RejoinError::Call(_) => !error.is_final(),
            _ => false,
        };
        let problem = context.problem(Attempt::Rejoin, error.obstacle(), error.to_string());
        if error.is_waiting() || (is_outage && request.first.is_none()) {
            request.report(context, RejoinStatus::Waiting(problem));
            waiting = Some(request);
        } else {
            warn!(%error, manager = %request.address, "failed to rejoin with a token");
            request.report(context, RejoinStatus::Failed(problem));
        }
    }
}

impl Request {
    fn report(&mut self, context: &AgentContext, status: RejoinStatus) {
        (context.status).send_modify(|agent_status| agent_status.rejoin = Some(status.clone()));
        if let Some(first) = self.first.take() {
            // The request continues if the client has disconnected.
            let _ = first.send(status);
        }
    }

    async fn attempt(
        &self,
        context: &AgentContext,
        prepared: &mut Option<PreparedRequest>,
    ) -> Result<Accepted, RejoinError> {
        let own = context.tls.identity().filter(|it| it.role == Role::Worker);
        let own = own.ok_or(RejoinError::NotAWorker)?;
        // 1. Verify the manager against the root in the token.
        let (trust, channel) = self.connect(context).await?;
        check_cluster(Some(&own.cluster_id), &channel)?;
        let mut accepted = Accepted {
            trust,
            credentials: None,
            verified: None,
        };
        // 2. Docker's managers can check a token only by creating a new node.
        if is_stock(&channel).await {
            let is_valid = context.is_valid_under(&accepted.trust);
            return is_valid.then_some(accepted).ok_or(RejoinError::Unsupported);
        }
        // 3. Send the token, and prove possession of the old key.
        let csr = match prepared {
            Some(csr) => csr,
            None => prepared.insert(PreparedRequest::new()?),
        };
        let response = prove(context, &channel, csr, self.token.expose_text()).await?;
        // 4. Trust the history's last link, because it arrived over the verified connection.
        let verified = (response.trust)
            .and_then(|signed| history::verify(&signed.links.first()?.into(), &signed));
        accepted.verified =
            Some(verified.ok_or_else(|| RejoinError::Unproven(self.address.clone()))?);
        if response.outcome.is_some() {
            let chain = issued_chain(response.outcome)?;
            let csr = prepared.take().ok_or(RejoinError::NoBinding)?;
            let credentials = chain.check(csr, &accepted.trust, context.now())?;
            let new = credentials.identity();
            if (&new.cluster_id, &new.node_id, new.role)
                != (&own.cluster_id, &own.node_id, own.role)
            {
                return Err(RejoinError::OtherServer);
            }
            accepted.credentials = Some(credentials);
        }
        Ok(accepted)
    }

    /// Connects without a certificate, unless the manager depends on a compromised CA.
    async fn connect(
        &self,
        context: &AgentContext,
    ) -> Result<(Arc<TrustBundle>, ManagerChannel), RejoinError> {
        let (address, clock, version) = (&self.address, &context.clock, env!("CARGO_PKG_VERSION"));
        let fetched = fetch_root(address, &self.token, version, &**clock).await?;
        let (trust, refused) = (fetched.trust, context.tls.floor().compromised.clone());
        if trust.validities().any(|root| refused.contains(&root.key)) {
            return Err(RejoinError::Compromised);
        }
        let tls = LiveTls::new(Arc::clone(&trust), None, Arc::clone(clock));
        tls.set_issuer_rules(IssuerRules {
            only: None,
            refused,
        });
        let dial = || ManagerChannel::dial(address, Credentials::Member(&tls));
        match dial().await {
            Err(error) if matches!(error.cause, Unreachable::UnknownIssuer) => {
                // If the manager verifies without the rule, its intermediate is compromised.
                tls.set_issuer_rules(IssuerRules::default());
                dial().await?;
                Err(RejoinError::Compromised)
            }
            dialed => Ok((trust, dialed?)),
        }
    }
}

impl Accepted {
    /// Replaces what this node knows about its cluster. The addresses are replaced first and the
    /// floor last, so after a crash in between, the operator only has to run the same command
    /// again.
    async fn adopt(self, context: &AgentContext, address: &str) -> Result<(), IdentityError> {
        let (AgentContext { store, tls, .. }, verified) = (context, self.verified.as_ref());
        // 1. Replace the managers.
        let managers = vec![ManagerAddress::from_address(address)];
        store.save_managers(&managers).await?;
        context
            .status
            .send_modify(|status| status.managers = managers);
        // 2. Replace the root. A crash must not leave a shared root without its allowlist.
        let rules = verified
            .map(|trust| trust.rules.clone())
            .unwrap_or_default();
        store.save_issuers(&rules, &self.trust).await?;
        match self.credentials {
            Some(credentials) => {
                store.save_identity(&credentials, &self.trust).await?;
                tls.swap_identity(credentials);
            }
            None => store.save_trust(&self.trust).await?,
        }
        tls.swap_trust(self.trust);
        tls.set_issuer_rules(rules);
        // 3. Replace the position in the history, but remember which CAs were compromised.
        if let Some(verified) = verified {
            store.save_checkpoint(&verified.checkpoint).await?;
            tls.set_checkpoint(verified.checkpoint.clone());
        }
        floor::change(context, |held| {
            let cleared = TrustFloor {
                link: None,
                ..held.clone()
            };
            verified.map_or(cleared.clone(), |trust| raise(&cleared, trust))
        })
        .await;
        // 4. Start a new session, and discard the earlier failures.
        info!(manager = %address, "this node rejoined its cluster with a token");
        let _ = context.rejoin_needed.notified().now_or_never();
        context.status.send_modify(|status| {
            (status.session, status.renewal) =
                (SessionStatus::Connecting, RenewalStatus::default());
        });
        context.renewals.send_modify(|count| *count += 1);
        Ok(())
    }
}
