//! Renews this node's certificate, or rejoins if the certificate is no longer accepted.

use std::{future::pending, sync::Arc, time::Duration};

use futures::FutureExt;
use time::OffsetDateTime;
use tokio::time as timer;
use tracing::{debug, info, warn};
use waxseal_ca::{
    ChainError, NodeCredentials, Role, TrustBundle, TrustError, next_renewal, renewal_backoff,
};
use waxseal_cluster::{
    objects::{Availability, IssuanceState, Node, NodeRole},
    problem::{Attempt, Obstacle, Problem},
};
use waxseal_wire::{DialError, ManagerChannel, peer_text, swarmkit::GetRootCaCertificateRequest};

use crate::{
    context::AgentContext,
    node_certificate::{
        certificate::{CertificateError, IssuedChain, PreparedRequest, call_with_timeout},
        rejoin::{RejoinError, Rejoined, issuer_rules_for, rejoin_through_any},
    },
    random::random,
    session::is_stock,
    status::AgentStatus,
    store::{IdentityError, SelfIssuedChain},
};

/// Delay before a requested renewal, in case the manager makes more changes to this node.
const REQUEST_DELAY: Duration = Duration::from_millis(500);
/// How often to check the wall clock, which may jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum delay after a failed renewal. Also how long to wait for a session to be restored.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum interval between attempts if this node is disconnected or the managers are waiting for
/// it, so that an operator who has fixed the cause doesn't have to wait long.
const MAX_URGENT_INTERVAL: Duration = Duration::from_secs(60);
/// How often a node retries while it is waiting for approval.
const APPROVAL_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Number of failures after which a manager assumes that it can't reach any other manager.
const ISOLATED_AFTER_FAILURES: u32 = 3;
/// Timeout for one renewal, including polling.
const ATTEMPT_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("no manager addresses are known")]
    NoManager,
    #[error(transparent)]
    Unreachable(#[from] DialError),
    #[error("{}", .0.text())]
    Certificate(#[from] CertificateError),
    #[error("no certificate was issued within 2 min")]
    Timeout,
    #[error(
        "the manager issued a certificate for node {node_id} in cluster {cluster_id} instead of \
         this node"
    )]
    OtherNode { node_id: String, cluster_id: String },
    #[error("Docker promoted this node, which can't be a Docker manager")]
    PromotedByDocker,
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("this node's current certificate does not chain to the manager's roots: {0}")]
    Trust(#[from] ChainError),
    #[error("the manager's roots cannot be used: {0}")]
    Root(#[from] TrustError),
    #[error("{}", waxseal_wire::problem_text(.0))]
    Call(tonic::Status),
    #[error(transparent)]
    Rejoin(#[from] RejoinError),
}

impl RenewError {
    fn obstacle(&self) -> Obstacle {
        match self {
            RenewError::NoManager => Obstacle::NoManager,
            RenewError::Unreachable(error) => error.obstacle(),
            RenewError::Certificate(error) => error.obstacle(),
            RenewError::Rejoin(error) => error.obstacle(),
            RenewError::Identity(error) => error.obstacle.clone(),
            RenewError::OtherNode { .. } => Obstacle::WrongServer,
            RenewError::PromotedByDocker => Obstacle::PromotedByDocker,
            RenewError::Timeout
            | RenewError::Call(_)
            | RenewError::Trust(_)
            | RenewError::Root(_) => Obstacle::NotSigned,
        }
    }

    fn problem(&self, context: &AgentContext, rejoin_reason: Option<&str>) -> Problem {
        let (attempt, text) = match rejoin_reason {
            None => (
                Attempt::Renewal,
                format!("failed to renew the node certificate: {self}"),
            ),
            Some(reason) => (
                Attempt::Rejoin,
                format!(
                    "this node is disconnected from its cluster ({reason}) and is trying to rejoin \
                     with its previous key: {self}"
                ),
            ),
        };
        context.problem(attempt, self.obstacle(), text)
    }

    /// Returns true if a certificate was rejected, in which case an ordinary renewal can't succeed.
    fn is_certificate_failure(&self) -> bool {
        matches!(self, RenewError::Unreachable(error) if error.is_certificate_failure())
    }

    fn is_rate_limit(&self) -> bool {
        use CertificateError::{Refused, Unavailable};
        matches!(self, RenewError::Certificate(Refused(status) | Unavailable(status))
            if status.code() == tonic::Code::ResourceExhausted)
    }

    /// Returns true if this manager should assume that no manager can renew its certificate. Either
    /// it is the leader and can't issue a regular certificate, or it repeatedly failed to reach
    /// another manager that has a leader. A rejection from such a manager doesn't count as
    /// isolation.
    fn is_isolated(&self, failures: u32) -> bool {
        match self {
            RenewError::Call(_) => true,
            RenewError::Rejoin(error) if error.is_final() => false,
            _ => failures >= ISOLATED_AFTER_FAILURES,
        }
    }
}

/// Renews the certificate on request or at a random point between 50% and 80% of its lifetime, and
/// rejoins if necessary. Never returns.
pub(crate) async fn run_renewals(context: Arc<AgentContext>) {
    let mut renewed_at = None;
    loop {
        let mut wanted = wait_until_due(&context, renewed_at).await;
        let mut failures = 0u32;
        // Repeat the same request until there is a response, so that a lost response is harmless.
        let mut prepared = None;
        let outcome = loop {
            let error = match renew_with_timeout(&context, wanted, &mut prepared).await {
                Ok(outcome) => break outcome,
                Err(error) => error,
            };
            failures = failures.saturating_add(1);
            warn!(%error, failures, "failed to renew this node's certificate");
            context.status.send_modify(|status| {
                // A rate limit results from the earlier failures, so it must not hide their cause.
                if status.renewal.error.is_none() || !error.is_rate_limit() {
                    status.renewal.error =
                        Some(error.problem(&context, status.renewal.rejoin_reason));
                }
            });
            // No leader can be elected if every manager's certificate is expired or not yet valid.
            if error.is_isolated(failures)
                && !context.tls.has_valid_certificate()
                && let Err(error) = issue_temporary_certificate(&context)
            {
                warn!(%error, "this manager could not issue a temporary certificate to itself");
            }
            if pause(&context, &error, failures).await {
                wanted = RenewalMethod::Rejoin;
            }
        };
        context.status.send_modify(|status| {
            status.renewal.error = None;
            status.renewal.rejoin_reason = None;
        });
        // Discard notifications from before the renewal.
        let _ = context.rejoin_needed.notified().now_or_never();
        if outcome == Outcome::Changed {
            renewed_at = Some(context.now());
            // If a manager still wants a renewal, it asks again in the new session. This node's own
            // renewal requests are tracked separately and aren't discarded.
            let _ = context.renew.notified().now_or_never();
        }
    }
}

/// How to get a new certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RenewalMethod {
    /// Renew with the current certificate.
    Renewal,
    /// Rejoin, because no manager accepts this node's certificate or the node trusts none of
    /// theirs.
    Rejoin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// This node has a new certificate or trust bundle, so its session is restarted.
    Changed,
    /// The managers accept the current certificate again, so the session continues.
    StillAccepted,
}

/// Backs off after a failure, stopping early if a manager accepts this node again. Returns true if
/// the managers rejected this node's certificate in the meantime.
async fn pause(context: &AgentContext, error: &RenewError, failures: u32) -> bool {
    let backoff = renewal_backoff(failures, random());
    // A renewal starts before its scheduled time only on request.
    let due = context.status.borrow().renewal.due;
    let is_urgent = matches!(error, RenewError::Rejoin(_))
        || due.is_some_and(|due| context.now() < due)
        || context.is_out_of_validity()
        || is_confirmed(context);
    let wait = match error {
        RenewError::Rejoin(error) if error.is_waiting() => {
            APPROVAL_POLL_INTERVAL + Duration::from_millis(random() % 1_000)
        }
        // Nodes can't connect to a leader with an invalid certificate, so pick up a new CA quickly.
        RenewError::Call(_) if context.is_out_of_validity() => MIN_RETRY_DELAY,
        _ if is_urgent => backoff.min(MAX_URGENT_INTERVAL),
        _ => backoff,
    };
    let asked_again = async {
        let mut status = context.status.subscribe();
        // These can't fail because `context` holds the sender.
        let _ = status.wait_for(|status| !is_marked(status)).await;
        let _ = status.wait_for(is_marked).await;
        timer::sleep(MIN_RETRY_DELAY).await;
    };
    let refused_again = async {
        timer::sleep(wait.min(MIN_RETRY_DELAY)).await;
        context.rejoin_needed.notified().await;
    };
    let accepted_again = async {
        if context.has_session() {
            pending().await
        } else {
            session(context).await
        }
    };
    tokio::select! {
        () = timer::sleep(wait) => false,
        () = refused_again => true,
        () = accepted_again => false,
        () = asked_again => false,
    }
}

/// Returns true if the managers have marked this node's certificate for renewal.
fn is_marked(status: &AgentStatus) -> bool {
    let node = status.node.as_ref();
    node.is_some_and(|node| node.certificate().status().state() == IssuanceState::Rotate)
}

async fn wait_until_due(
    context: &AgentContext,
    renewed_at: Option<OffsetDateTime>,
) -> RenewalMethod {
    let Some(credentials) = context.tls.credentials() else {
        // Unreachable: the agent starts only with an identity.
        return pending().await;
    };
    if context.has_missed_root() {
        return RenewalMethod::Rejoin;
    }
    let random = random();
    loop {
        // A new root can change the chain's expiration.
        let due = next_renewal(&credentials, &context.tls.trust(), renewed_at, random);
        context
            .status
            .send_if_modified(|status| status.renewal.due.replace(due) != Some(due));
        let left = Duration::try_from(due - context.now()).unwrap_or(Duration::ZERO);
        if left.is_zero() || context.is_out_of_validity() {
            return RenewalMethod::Renewal;
        }
        tokio::select! {
            () = timer::sleep(left.min(CLOCK_CHECK_INTERVAL)) => {}
            () = context.renew.notified() => {
                timer::sleep(REQUEST_DELAY).await;
                if is_confirmed(context) {
                    return RenewalMethod::Renewal;
                }
                debug!("ignoring a renewal request that the session does not confirm");
            }
            () = context.rejoin_needed.notified() => return RenewalMethod::Rejoin,
            () = context.renewal_requests.wait() => {
                timer::sleep(REQUEST_DELAY).await;
                return RenewalMethod::Renewal;
            }
        }
    }
}

/// Returns true if the current session confirms that the managers want a renewal.
fn is_confirmed(context: &AgentContext) -> bool {
    let Some(identity) = context.tls.identity() else {
        return true;
    };
    let newest_csr = context.newest_csr();
    is_confirmed_by(
        &context.status.borrow(),
        identity.role,
        newest_csr.as_deref(),
    )
}

/// Returns true if this node's record shows that it needs a renewal, or if there is no session. A
/// role error alone isn't enough, because a demoted manager that relays this node's calls also
/// forwards errors about its own role.
fn is_confirmed_by(status: &AgentStatus, role: Role, newest_csr: Option<&str>) -> bool {
    match &status.node {
        Some(node) if status.session.is_registered() => {
            recorded_role(node) != role || wants_renewal(node, newest_csr)
        }
        _ => true,
    }
}

pub(crate) fn recorded_role(node: &Node) -> Role {
    match node.role() {
        NodeRole::Worker => Role::Worker,
        NodeRole::Manager => Role::Manager,
    }
}

async fn renew_with_timeout(
    context: &AgentContext,
    wanted: RenewalMethod,
    prepared: &mut Option<PreparedRequest>,
) -> Result<Outcome, RenewError> {
    let renewing = async {
        // The upcoming renewal satisfies all renewal requests made so far.
        context.renewal_requests.clear();
        // 1. The leader renews its own certificate, even if it has expired. Keep a valid
        //    certificate if the session is restored soon, since managers briefly reject callers
        //    during a role change.
        let may_resolve_itself = wanted == RenewalMethod::Rejoin
            && !context.is_out_of_validity()
            && !context.has_missed_root();
        if may_resolve_itself && context.local_ca.is_some() && session_returns_soon(context).await {
            return Ok(Outcome::StillAccepted);
        }
        if renew_by_local_ca(context).await? {
            return Ok(Outcome::Changed);
        }
        // 2. Renew using the current certificate or its temporary replacement.
        if context.tls.has_valid_certificate() && wanted == RenewalMethod::Renewal {
            match renew(context).await {
                Ok(()) => return Ok(Outcome::Changed),
                // An active session shows that its manager accepts the certificate, even if another
                // manager doesn't.
                Err(error) if error.is_certificate_failure() && !context.has_session() => {}
                Err(error) => return Err(error),
            }
        }
        // 3. Rejoin by proving possession of the old certificate's key.
        rejoin(context, prepared).await
    };
    match timer::timeout(ATTEMPT_TIMEOUT, renewing).await {
        Ok(outcome) => outcome,
        Err(_) => Err(RenewError::Timeout),
    }
}

/// Issues a short-lived certificate to this manager using the root key from its Raft log. The new
/// certificate is kept only in memory. The old one stays on disk in case the clock was wrong.
fn issue_temporary_certificate(context: &AgentContext) -> Result<(), RenewError> {
    let Some(authority) = &context.local_ca else {
        return Ok(());
    };
    let prepared = PreparedRequest::new()?;
    let Some(certified) = authority.issue_temporary(prepared.csr_pem()) else {
        return Ok(());
    };
    let chain = IssuedChain::new(certified.map_err(RenewError::Call)?.chain_pem);
    let credentials = chain.check(prepared, &context.tls.trust(), context.now())?;
    info!(
        not_after = %credentials.identity().not_after,
        "this manager is using a temporary certificate until it can renew its own"
    );
    context.tls.set_fallback(credentials);
    context.renewals.send_modify(|count| *count += 1);
    Ok(())
}

/// Returns true if a session is established within a short time.
async fn session_returns_soon(context: &AgentContext) -> bool {
    timer::timeout(MIN_RETRY_DELAY, session(context))
        .await
        .is_ok()
}

/// Waits until there is a session.
async fn session(context: &AgentContext) {
    let mut status = context.status.subscribe();
    let registered = status.wait_for(|status| status.session.is_registered());
    // This can't fail because `context` holds the sender.
    let _ = registered.await;
}

/// Renews the certificate using this node's own CA. Returns false if this node isn't the leader.
async fn renew_by_local_ca(context: &AgentContext) -> Result<bool, RenewError> {
    let Some(authority) = &context.local_ca else {
        return Ok(false);
    };
    let prepared = PreparedRequest::new()?;
    let Some(certified) = authority.issue(prepared.csr_pem()).await else {
        return Ok(false);
    };
    context.record_csr(prepared.csr_pem());
    let SelfIssuedChain {
        chain_pem,
        root_pem,
    } = certified.map_err(RenewError::Call)?;
    let chain = IssuedChain::new(chain_pem);
    let now = context.now();
    let mut trust = context.tls.trust();
    if !chain.chains_to(&trust, now) {
        // This root comes from this node's own Raft log, so it can be trusted.
        trust = Arc::new(TrustBundle::from_pem(&root_pem, now)?);
    }
    let credentials = chain.check(prepared, &trust, now)?;
    install_identity(context, credentials, trust).await?;
    Ok(true)
}

/// Rejoins or updates the trust bundle through any manager.
async fn rejoin(
    context: &AgentContext,
    prepared: &mut Option<PreparedRequest>,
) -> Result<Outcome, RenewError> {
    let (trust, now) = (context.tls.trust(), context.now());
    let has_expired_ca = |own: Arc<NodeCredentials>| own.cas(&trust).any(|ca| ca.has_expired(now));
    let reason = if context.tls.credentials().is_some_and(has_expired_ca) {
        "a CA certificate in its chain has expired"
    } else if context.is_out_of_validity() {
        "its certificate is not valid according to this host's clock"
    } else if context.has_missed_root() {
        "the cluster's root was replaced"
    } else if context.has_session() {
        // The session has recovered, so there is no need to rejoin.
        return Ok(Outcome::StillAccepted);
    } else {
        "the managers do not accept its certificate, or it does not trust theirs"
    };
    context
        .status
        .send_modify(|status| status.renewal.rejoin_reason = Some(reason));
    let rejoined = rejoin_through_any(context, prepared).await?;
    let (Rejoined::Trust(trust) | Rejoined::Identity { trust, .. }) = &rejoined;
    let rules = issuer_rules_for(&context.tls, trust);
    let has_new_rules = rules != *context.tls.issuer_rules();

    match rejoined {
        Rejoined::Identity { credentials, trust } => {
            info!(reason, "the managers accepted this node again");
            install_identity(context, credentials, trust).await?;
        }
        Rejoined::Trust(trust) => {
            let saved = context.store.save_trust(&trust).await;
            saved.map_err(IdentityError::from)?;
            info!(digest = %trust.digest(), "the cluster's root certificate changed");
            context.tls.swap_trust(trust);
            context.renewals.send_modify(|count| *count += 1);
        }
    }
    context.tls.set_issuer_rules(rules.clone());
    if has_new_rules
        && let Err(error) = context
            .store
            .save_issuers(&rules, &context.tls.trust())
            .await
    {
        warn!(%error, "failed to save the certificate issuer rules");
        context.unsaved.notify_one();
    }
    Ok(Outcome::Changed)
}

async fn renew(context: &AgentContext) -> Result<(), RenewError> {
    // 1. Request a certificate for a new key, authenticating with the old certificate.
    let prepared = PreparedRequest::new()?;
    context.record_csr(prepared.csr_pem());
    let (channel, chain) = request_from_any(context, &prepared).await?;
    // 2. Verify the certificate. The roots may have changed.
    let (credentials, trust) = check(context, &channel, chain, prepared).await?;
    let is_worker = context
        .tls
        .identity()
        .is_some_and(|identity| identity.role == Role::Worker);
    if is_worker && credentials.identity().role == Role::Manager && is_stock(&channel).await {
        return Err(RenewError::PromotedByDocker);
    }
    install_identity(context, credentials, trust).await
}

/// Checks that a new identity belongs to this node, stores it, and starts using it.
async fn install_identity(
    context: &AgentContext,
    credentials: Arc<NodeCredentials>,
    trust: Arc<TrustBundle>,
) -> Result<(), RenewError> {
    let (new, old) = (credentials.identity(), context.tls.identity());
    if old.is_some_and(|old| old.node_id != new.node_id || old.cluster_id != new.cluster_id) {
        return Err(RenewError::OtherNode {
            node_id: peer_text(&new.node_id),
            cluster_id: peer_text(&new.cluster_id),
        });
    }
    // Store the identity before using it.
    context.store.save_identity(&credentials, &trust).await?;
    info!(serial = %new.serial, not_after = %new.not_after, "certificate renewed");
    context.tls.swap_trust(trust);
    context.tls.swap_identity(credentials);
    context.renewals.send_modify(|count| *count += 1);
    Ok(())
}

/// Tries each manager once until the certificate is issued. The same request is sent each time, so
/// a lost response is harmless.
async fn request_from_any(
    context: &AgentContext,
    prepared: &PreparedRequest,
) -> Result<(ManagerChannel, IssuedChain), RenewError> {
    let mut tried = Vec::new();
    loop {
        let (manager, is_another) = context
            .choose_manager(&tried)
            .ok_or(RenewError::NoManager)?;
        tried.push(manager.address.clone());
        let error = match context.dial(&manager, is_another).await {
            Ok(channel) => match prepared.issue(&channel, "", Availability::Active).await {
                Ok(chain) => return Ok((channel, chain)),
                Err(error) if !error.is_temporary() => return Err(error.into()),
                Err(error) => {
                    context.recent_failures().failed(&manager.address);
                    RenewError::from(error)
                }
            },
            Err(error) => error.into(),
        };
        if !is_another {
            return Err(error);
        }
        debug!(%error, manager = %manager.address, "trying another manager for the renewal");
    }
}

/// Verifies a chain against the current trust bundle, falling back to the manager's current roots.
/// Those roots are trusted only if they also verify this node's current certificate, since the
/// connection was verified with the current trust bundle.
async fn check(
    context: &AgentContext,
    channel: &ManagerChannel,
    chain: IssuedChain,
    prepared: PreparedRequest,
) -> Result<(Arc<NodeCredentials>, Arc<TrustBundle>), RenewError> {
    let now = context.now();
    let trust = context.tls.trust();
    if chain.chains_to(&trust, now) {
        return Ok((chain.check(prepared, &trust, now)?, trust));
    }
    let mut ca = channel.ca();
    let request = GetRootCaCertificateRequest {};
    let response = call_with_timeout(request, |request| ca.get_root_ca_certificate(request));
    let pem = response.await.map_err(RenewError::Call)?.certificate;
    let newer = Arc::new(TrustBundle::from_pem(&pem, now)?);
    context.check_own_certificate(&newer)?;
    Ok((chain.check(prepared, &newer, now)?, newer))
}

/// Returns true if the node object from a manager requests a renewal.
///
/// The RENEW state indicates a pending request. If this node doesn't recognize that request, such
/// as after a crash, it must make a new one.
pub(crate) fn wants_renewal(node: &Node, newest_csr: Option<&str>) -> bool {
    let certificate = node.certificate();
    match certificate.status().state() {
        IssuanceState::Rotate => true,
        IssuanceState::Renew => newest_csr.is_none_or(|csr| csr.as_bytes() != certificate.csr),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{Certificate, IssuanceStatus};

    use super::*;
    use crate::status::SessionStatus;

    fn node(state: IssuanceState, csr: &str) -> Node {
        let certificate = Certificate {
            csr: csr.as_bytes().to_vec(),
            status: Some(IssuanceStatus {
                state: state.into(),
                err: String::new(),
            }),
            ..Default::default()
        };
        Node {
            certificate: Some(certificate),
            ..Default::default()
        }
    }

    #[test]
    fn a_request_counts_unless_the_session_contradicts_it() {
        let shows = |node: Option<Node>, is_registered: bool| {
            let session = if is_registered {
                SessionStatus::Registered {
                    manager: "127.0.0.1:2377".to_owned(),
                    since: OffsetDateTime::UNIX_EPOCH,
                }
            } else {
                SessionStatus::default()
            };
            let status = AgentStatus {
                session,
                node: node.map(Arc::new),
                ..AgentStatus::default()
            };
            is_confirmed_by(&status, Role::Worker, Some("a"))
        };
        assert!(!shows(Some(node(IssuanceState::Issued, "a")), true));
        assert!(shows(Some(node(IssuanceState::Rotate, "a")), true));
        let promoted = Node {
            role: NodeRole::Manager.into(),
            ..node(IssuanceState::Issued, "a")
        };
        assert!(shows(Some(promoted), true));
        // A node object from an earlier session is ignored.
        assert!(shows(Some(node(IssuanceState::Issued, "a")), false));
        assert!(shows(None, true));
    }

    #[test]
    fn final_and_absent_states_request_nothing() {
        assert!(!wants_renewal(&Node::default(), None));
        for state in [
            IssuanceState::Unknown,
            IssuanceState::Issued,
            IssuanceState::Failed,
        ] {
            assert!(!wants_renewal(&node(state, "a"), None));
        }
    }

    #[test]
    fn rotate_requests_a_renewal_and_renew_only_for_unknown_requests() {
        assert!(wants_renewal(&node(IssuanceState::Rotate, "a"), Some("a")));
        assert!(!wants_renewal(&node(IssuanceState::Renew, "a"), Some("a")));
        assert!(wants_renewal(&node(IssuanceState::Renew, "a"), Some("b")));
        assert!(wants_renewal(&node(IssuanceState::Renew, "a"), None));
    }
}
