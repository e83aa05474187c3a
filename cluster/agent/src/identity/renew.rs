//! Renews this node's certificate, or reclaims its identity if the certificate is no longer
//! accepted.

use std::{future::pending, io, sync::Arc, time::Duration};

use futures::FutureExt;
use time::OffsetDateTime;
use tokio::time as timer;
use tracing::{debug, info, warn};
use waxseal_ca::{
    ChainError, NodeCredentials, Role, TrustBundle, TrustError, renewal_backoff, renewal_time,
};
use waxseal_cluster::objects::{Availability, IssuanceState, Node, NodeRole};
use waxseal_wire::{DialError, ManagerChannel, peer_text, swarmkit::GetRootCaCertificateRequest};

use crate::{
    context::AgentContext,
    identity::{
        certificate::{CertificateError, IssuedChain, PreparedRequest, call_with_timeout},
        reclaim::{ReclaimError, Reclaimed, reclaim_from_any, rules_under},
    },
    random::random,
    status::AgentStatus,
    store::SelfIssuedChain,
};

/// Delay of a requested renewal, so that it includes further changes by the manager.
const REQUEST_DELAY: Duration = Duration::from_millis(500);
/// Interval at which the wall clock is checked, since it may jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Least delay after a failed renewal, and the time limit for a session to return.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Longest interval between attempts to reclaim the identity, so that an operator who has repaired
/// the connection does not wait long.
const MAX_RECLAIM_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which a node that waits for approval asks again.
const APPROVAL_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Age at which a short-lived certificate may be renewed again, unless half of its remaining life
/// is over earlier.
const MIN_RENEWAL_AGE: time::Duration = time::Duration::minutes(10);
/// Number of failures after which a manager assumes that it can reach no other.
const ISOLATED_AFTER_FAILURES: u32 = 3;
/// Time limit for one renewal, polling included.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(120);

/// A renewal failed.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("no manager is known; name one with `waxseal manager peer HOST:2377`")]
    NoManager,
    #[error(transparent)]
    Unreachable(#[from] DialError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("no certificate came within 2 min; see the manager's log")]
    Timeout,
    #[error(
        "the manager issued a certificate for node {node_id} of cluster {cluster_id}, which this \
         node is not; check the manager's address"
    )]
    OtherNode { node_id: String, cluster_id: String },
    #[error("cannot keep the new certificate: {0}; make room or repair the disk")]
    Store(#[source] io::Error),
    #[error("the manager's roots do not vouch for this node's present certificate: {0}")]
    Trust(#[from] ChainError),
    #[error("the manager's roots cannot be used: {0}")]
    Root(#[from] TrustError),
    #[error("{}", waxseal_wire::engine_text(.0))]
    Call(tonic::Status),
    #[error(transparent)]
    Reclaim(#[from] ReclaimError),
}

impl RenewError {
    /// Returns true if a certificate was refused, so that a renewal with it cannot succeed.
    fn is_certificate_failure(&self) -> bool {
        matches!(self, RenewError::Unreachable(error) if error.is_certificate_failure())
    }

    /// Returns true if no manager could have renewed the certificate, after this number of
    /// failures: this manager itself leads and cannot issue a regular certificate, or no other
    /// manager with a leader was reached. If one was, it decides about this node.
    fn is_isolated(&self, failures: u32) -> bool {
        match self {
            RenewError::Call(_) => true,
            RenewError::Reclaim(error) if error.is_final() => false,
            _ => failures >= ISOLATED_AFTER_FAILURES,
        }
    }
}

/// Renews the certificate at a random time within 50–80 % of its life, or on request, and reclaims
/// the identity if necessary. Never returns.
pub(crate) async fn run_renewals(context: Arc<AgentContext>) {
    let mut renewed_at = None;
    loop {
        let mut wanted = wait_until_due(&context, renewed_at).await;
        let mut failures = 0u32;
        // The same request is repeated until it is answered, so that a lost answer has no effect.
        let mut prepared = None;
        let outcome = loop {
            let error = match renew_in_time(&context, wanted, &mut prepared).await {
                Ok(outcome) => break outcome,
                Err(error) => error,
            };
            failures = failures.saturating_add(1);
            warn!(%error, failures, "renewing the certificate failed");
            context
                .status
                .send_modify(|status| status.renewal.error = Some(error.to_string()));
            // If the certificates of all managers are outside their validity, no leader can be
            // elected.
            if error.is_isolated(failures)
                && !context.tls.has_valid_certificate()
                && let Err(error) = issue_temporary_certificate(&context)
            {
                warn!(%error, "this manager could not issue a temporary certificate to itself");
            }
            if pause(&context, &error, failures).await {
                wanted = Wanted::Reclaim;
            }
        };
        context.status.send_modify(|status| {
            status.renewal.error = None;
            status.renewal.reclaim_reason = None;
        });
        // Discards notifications from before the renewal.
        let _ = context.reclaim_needed.notified().now_or_never();
        if outcome == Outcome::Changed {
            renewed_at = Some(context.now());
            // A manager repeats its request in the new session if it still applies. Requests of
            // this node itself are counted separately and kept.
            let _ = context.renew.notified().now_or_never();
        }
    }
}

/// How to get a new certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wanted {
    /// Renew with the current certificate.
    Renewal,
    /// Reclaim the identity: no manager accepts the current certificate, or this node trusts none
    /// of theirs.
    Reclaim,
}

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// This node has a new certificate or trust bundle, so its session is restarted.
    Changed,
    /// The managers accept the current certificate again; its session continues.
    StillAccepted,
}

/// Waits after a failure, or until a manager accepts this node again. Returns true if managers have
/// refused this node's certificate in the meantime.
async fn pause(context: &AgentContext, error: &RenewError, failures: u32) -> bool {
    let wait = match error {
        RenewError::Reclaim(error) if error.is_waiting() => {
            APPROVAL_POLL_INTERVAL + Duration::from_millis(random() % 1_000)
        }
        RenewError::Reclaim(_) => renewal_backoff(failures, random()).min(MAX_RECLAIM_INTERVAL),
        _ => renewal_backoff(failures, random()),
    };
    let refused_again = async {
        timer::sleep(wait.min(MIN_RETRY_DELAY)).await;
        context.reclaim_needed.notified().await;
    };
    let accepted_again = async {
        match context.has_session() {
            true => pending().await,
            false => session(context).await,
        }
    };
    tokio::select! {
        () = timer::sleep(wait) => false,
        () = refused_again => true,
        () = accepted_again => false,
    }
}

async fn wait_until_due(context: &AgentContext, renewed_at: Option<OffsetDateTime>) -> Wanted {
    let Some(identity) = context.tls.identity() else {
        // Unreachable: the agent starts only with an identity.
        return pending().await;
    };
    let mut due = renewal_time(identity.not_before, identity.not_after, random());
    // A certificate is backdated, so half of a life of minutes is over when it is issued. It must
    // not be renewed again at once.
    if let Some(renewed_at) = renewed_at {
        let left: time::Duration = identity.not_after - renewed_at;
        let rest: time::Duration = left / 2;
        due = due.max(renewed_at + rest.clamp(time::Duration::ZERO, MIN_RENEWAL_AGE));
    }
    context
        .status
        .send_modify(|status| status.renewal.due = Some(due));
    loop {
        let left = Duration::try_from(due - context.now()).unwrap_or(Duration::ZERO);
        if left.is_zero() || context.is_out_of_validity() {
            return Wanted::Renewal;
        }
        tokio::select! {
            () = timer::sleep(left.min(CLOCK_CHECK_INTERVAL)) => {}
            () = context.renew.notified() => {
                timer::sleep(REQUEST_DELAY).await;
                if is_confirmed(context) {
                    return Wanted::Renewal;
                }
                debug!("ignoring a renewal request that the session does not confirm");
            }
            () = context.reclaim_needed.notified() => return Wanted::Reclaim,
            () = context.renewal_requests.wait() => {
                timer::sleep(REQUEST_DELAY).await;
                return Wanted::Renewal;
            }
        }
    }
}

/// Returns true if the current session confirms that managers request a renewal.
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

/// Returns true if the session confirms a requested renewal, or if there is no session. A relaying
/// manager that has become a worker passes refusals on to its callers that concern only itself.
fn is_confirmed_by(status: &AgentStatus, role: Role, newest_csr: Option<&str>) -> bool {
    match &status.node {
        Some(node) if status.session.is_registered() => {
            role_of(node) != role || wants_renewal(node, newest_csr)
        }
        _ => true,
    }
}

/// Returns the role in a node's record.
pub(crate) fn role_of(node: &Node) -> Role {
    match node.role() {
        NodeRole::Worker => Role::Worker,
        NodeRole::Manager => Role::Manager,
    }
}

async fn renew_in_time(
    context: &AgentContext,
    wanted: Wanted,
    prepared: &mut Option<PreparedRequest>,
) -> Result<Outcome, RenewError> {
    let renewing = async {
        // This certificate fulfils all requests made until now.
        context.renewal_requests.clear();
        // 1. The leader renews its own certificate, even an expired one. A valid certificate is
        //    kept if a session returns soon, since managers refuse callers briefly while their role
        //    changes.
        let may_resolve_itself = wanted == Wanted::Reclaim && !context.is_out_of_validity();
        if may_resolve_itself && context.local_ca.is_some() && session_returns_soon(context).await {
            return Ok(Outcome::StillAccepted);
        }
        if renew_by_local_ca(context).await? {
            return Ok(Outcome::Changed);
        }
        // 2. Renew with the current certificate, or with the short-lived one that replaces it.
        if context.tls.has_valid_certificate() && wanted == Wanted::Renewal {
            match renew(context).await {
                Ok(()) => return Ok(Outcome::Changed),
                // The session shows that its manager accepts the certificate, even if another one
                // does not.
                Err(error) if error.is_certificate_failure() && !context.has_session() => {}
                Err(error) => return Err(error),
            }
        }
        // 3. Reclaim the identity with the key alone.
        reclaim(context, prepared).await
    };
    match timer::timeout(ATTEMPT_TIMEOUT, renewing).await {
        Ok(outcome) => outcome,
        Err(_) => Err(RenewError::Timeout),
    }
}

/// Issues a short-lived certificate to this manager with the root key in its own log. It is kept in
/// memory only: the previous one stays on disk, and is valid again if only the clock was wrong.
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
        "this manager uses a temporary certificate until it can renew its own"
    );
    context.tls.set_fallback(credentials);
    context.renewals.send_modify(|count| *count += 1);
    Ok(())
}

/// Returns true if there is a session again soon.
async fn session_returns_soon(context: &AgentContext) -> bool {
    timer::timeout(MIN_RETRY_DELAY, session(context))
        .await
        .is_ok()
}

/// Completes while there is a session.
async fn session(context: &AgentContext) {
    let mut status = context.status.subscribe();
    let registered = status.wait_for(|status| status.session.is_registered());
    // Cannot fail, since `context` has the sender.
    let _ = registered.await;
}

/// Renews the certificate by this node's own CA. Returns false if it is not the leader.
async fn renew_by_local_ca(context: &AgentContext) -> Result<bool, RenewError> {
    let Some(authority) = &context.local_ca else {
        return Ok(false);
    };
    let prepared = PreparedRequest::new()?;
    let Some(certified) = authority.issue(prepared.csr_pem()).await else {
        return Ok(false);
    };
    context.note_csr(prepared.csr_pem());
    let SelfIssuedChain {
        chain_pem,
        root_pem,
    } = certified.map_err(RenewError::Call)?;
    let chain = IssuedChain::new(chain_pem);
    let now = context.now();
    let mut trust = context.tls.trust();
    if !chain.leads_to(&trust, now) {
        // The root in this node's own log is trusted.
        trust = Arc::new(TrustBundle::from_pem(&root_pem, now)?);
    }
    let credentials = chain.check(prepared, &trust, now)?;
    install_identity(context, credentials, trust).await?;
    Ok(true)
}

/// Reclaims the identity, or the trust bundle, from any manager.
async fn reclaim(
    context: &AgentContext,
    prepared: &mut Option<PreparedRequest>,
) -> Result<Outcome, RenewError> {
    let reason = match context.is_out_of_validity() {
        true => "its certificate is not valid by this host's clock",
        // The cause is resolved.
        false if context.has_session() => return Ok(Outcome::StillAccepted),
        false => "the managers do not accept its certificate, or it does not trust theirs",
    };
    context
        .status
        .send_modify(|status| status.renewal.reclaim_reason = Some(reason));
    let returned = reclaim_from_any(context, prepared).await?;
    let (Reclaimed::Trust(trust) | Reclaimed::Identity { trust, .. }) = &returned;
    let rules = rules_under(&context.tls, trust);
    match returned {
        Reclaimed::Identity { credentials, trust } => {
            info!(reason, "the managers accepted this node again");
            install_identity(context, credentials, trust).await?;
        }
        Reclaimed::Trust(trust) => {
            let saved = context.store.save_trust(&trust).await;
            saved.map_err(RenewError::Store)?;
            info!(digest = %trust.digest(), "the cluster's root certificate changed");
            context.tls.swap_trust(trust);
            context.renewals.send_modify(|count| *count += 1);
        }
    }
    context.tls.set_issuer_rules(rules);
    Ok(Outcome::Changed)
}

async fn renew(context: &AgentContext) -> Result<(), RenewError> {
    // 1. Request a certificate for a new key, authenticated by the old certificate.
    let prepared = PreparedRequest::new()?;
    context.note_csr(prepared.csr_pem());
    let (channel, chain) = request_from_any(context, &prepared).await?;
    // 2. Verify it; the roots may have changed.
    let (credentials, trust) = check(context, &channel, chain, prepared).await?;
    install_identity(context, credentials, trust).await
}

/// Checks that a new identity is this node's, stores it and uses it.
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
    // Stored before it is used.
    context
        .store
        .save_identity(&credentials, &trust)
        .await
        .map_err(RenewError::Store)?;
    info!(serial = %new.serial, not_after = %new.not_after, "certificate renewed");
    context.tls.swap_trust(trust);
    context.tls.swap_identity(credentials);
    context.renewals.send_modify(|count| *count += 1);
    Ok(())
}

/// Sends the request to each manager once, until one has the certificate issued. It is always the
/// same request, so that a lost answer has no effect.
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

/// Verifies a chain with the current trust bundle, or else with the manager's current roots. These
/// are trusted only if they also verify this node's current certificate, since the connection was
/// verified with the current trust bundle.
async fn check(
    context: &AgentContext,
    channel: &ManagerChannel,
    chain: IssuedChain,
    prepared: PreparedRequest,
) -> Result<(Arc<NodeCredentials>, Arc<TrustBundle>), RenewError> {
    let now = context.now();
    let trust = context.tls.trust();
    if chain.leads_to(&trust, now) {
        return Ok((chain.check(prepared, &trust, now)?, trust));
    }
    let mut ca = channel.ca();
    let request = GetRootCaCertificateRequest {};
    let answer = call_with_timeout(request, |request| ca.get_root_ca_certificate(request));
    let pem = answer.await.map_err(RenewError::Call)?.certificate;
    let newer = Arc::new(TrustBundle::from_pem(&pem, now)?);
    context.check_own_certificate(&newer)?;
    Ok((chain.check(prepared, &newer, now)?, newer))
}

/// Returns true if the node object from a manager requests a renewal.
///
/// A record in state RENEW belongs to a pending request. This is this node's own, unless the
/// request is unknown here, for example after a crash; then a new one is made.
pub(crate) fn wants_renewal(node: &Node, newest_csr: Option<&str>) -> bool {
    let Some(certificate) = &node.certificate else {
        return false;
    };
    match certificate.status.as_ref().map(|status| status.state()) {
        Some(IssuanceState::Rotate) => true,
        Some(IssuanceState::Renew) => {
            newest_csr.is_none_or(|csr| csr.as_bytes() != certificate.csr)
        }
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
            let session = match is_registered {
                true => SessionStatus::Registered {
                    manager: "127.0.0.1:2377".to_owned(),
                    since: OffsetDateTime::UNIX_EPOCH,
                },
                false => SessionStatus::default(),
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
        // The node object of an earlier session is ignored.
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
