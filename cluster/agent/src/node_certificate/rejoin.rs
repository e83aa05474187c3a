//! Rejoins the cluster when this node's certificate is no longer accepted, or updates an outdated
//! trust bundle.
//!
//! 1. The node learns the current root and issuers from the [trust history](super::history). If it
//!    has no history in common with the managers, as after an upgrade or a restore, it follows
//!    cross-signed roots instead (see [`follow_root_path`]).
//! 2. If the node's certificate verifies against the current root, nothing else is needed.
//! 3. Otherwise, the node verifies a manager against that root, proves that it holds its old key
//!    (see [`waxseal_ca::node::reclaim`]), and gets a certificate for a new key.
//!
//! The node repeats the same request until it gets a response, and the manager recognizes retries.

use std::sync::Arc;

use futures::future::BoxFuture;
use tracing::{debug, info};
use waxseal_ca::{
    IssuerRules, KeyError, LiveTls, NodeCredentials, TrustBundle,
    node::{
        reclaim::ReclaimStatement,
        root_path::{RootPathError, follow_root_path},
    },
};
use waxseal_cluster::problem::Obstacle;
use waxseal_wire::{
    Credentials, DialError, ManagerChannel, Reason, Unreachable, obstacle_in, peer_text,
    problem_text,
    waxseal::{PathRequest, ReclaimRequest, ReclaimResponse, reclaim_response::Outcome},
};

use crate::{
    context::AgentContext,
    floor::dial_verified,
    node_certificate::certificate::{
        CertificateError, IssuedChain, PreparedRequest, call_with_timeout,
    },
    node_certificate::history::{Comparison, compare},
    node_certificate::join::JoinError,
    session::managers::ManagerAddress,
};

/// An error from rejoining the cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RejoinError {
    #[error("no manager addresses are known")]
    NoManager,
    #[error(transparent)]
    Unreachable(#[from] DialError),
    #[error(
        "the managers do not support rejoining with an invalid certificate, which is also true of \
         stock Docker Engines"
    )]
    Unsupported,
    #[error("the server at that address is not a manager in this cluster")]
    OtherServer,
    #[error("the manager belongs to a different cluster ({found})")]
    OtherCluster { found: String },
    #[error("the manager's root is not signed by the root that this node trusts: {0}")]
    Path(#[from] RootPathError),
    /// The manager has no cross-signed certificates that start at this node's root.
    #[error("{}", problem_text(.0))]
    NoPath(tonic::Status),
    #[error("the manager at {0} has older trust records than this node")]
    Behind(String),
    #[error("this node can't verify the CA of the manager at {0}")]
    Unproven(String),
    #[error("cannot save the cluster's trust records: {0}")]
    Store(#[source] std::io::Error),
    /// An operator must approve the node.
    #[error("{0}")]
    Waiting(String),
    #[error("{}", problem_text(.0))]
    Call(tonic::Status),
    #[error("{}", .0.text())]
    Certificate(#[from] CertificateError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("the connection does not support proving possession of the old key")]
    NoBinding,
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(
        "only a worker can rejoin with a token; run `waxseal swarm leave --force` on this manager \
         and join again"
    )]
    NotAWorker,
    #[error(
        "the cluster uses a CA that was marked as compromised after its state was saved; on a \
         manager, run `waxseal ca rotate --compromised --deadline 10s` (add --cert and --key to \
         replace an intermediate), and then run this command again with the current token"
    )]
    Compromised,
}

impl RejoinError {
    pub(crate) fn obstacle(&self) -> Obstacle {
        use RejoinError as Error;
        match self {
            Error::NoManager => Obstacle::NoManager,
            Error::Unreachable(error) => error.obstacle(),
            Error::Unsupported => Obstacle::CannotRejoin,
            Error::OtherServer | Error::OtherCluster { .. } => Obstacle::WrongServer,
            Error::Path(_) | Error::NoPath(_) | Error::Behind(_) | Error::Unproven(_) => {
                Obstacle::Untrusted
            }
            Error::Store(_) => Obstacle::Disk,
            Error::Waiting(_) => Obstacle::AwaitsApproval,
            Error::Call(status) => obstacle_in(status),
            Error::Certificate(error) => error.obstacle(),
            Error::Key(_) | Error::NoBinding => Obstacle::Other,
            // Only `waxseal node rejoin` gets these, and their messages say how to run it again.
            Error::Join(_) | Error::NotAWorker | Error::Compromised => Obstacle::Other,
        }
    }

    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self, RejoinError::Waiting(_))
    }

    /// Returns true if any other manager would give the same response.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            RejoinError::Waiting(_)
            | RejoinError::NoPath(_)
            | RejoinError::Certificate(_)
            | RejoinError::Key(_) => true,
            RejoinError::Call(status) if Reason::of(status) == Some(Reason::TryAgain) => false,
            RejoinError::Call(status) => !matches!(
                status.code(),
                tonic::Code::Unavailable
                    | tonic::Code::DeadlineExceeded
                    | tonic::Code::Unknown
                    | tonic::Code::Cancelled
            ),
            _ => false,
        }
    }
}

/// The result of a rejoin.
pub(crate) enum Rejoined {
    /// The current certificate is valid under the current root.
    Trust(Arc<TrustBundle>),
    /// The node received a new certificate.
    Identity {
        credentials: Arc<NodeCredentials>,
        trust: Arc<TrustBundle>,
    },
}

/// Tries each manager once. `prepared` is consumed when a certificate is issued for it.
pub(crate) async fn rejoin_through_any(
    context: &AgentContext,
    prepared: &mut Option<PreparedRequest>,
) -> Result<Rejoined, RejoinError> {
    let mut tried = Vec::new();
    let mut best_error = None;
    loop {
        let chosen = context.choose_manager(&tried);
        let (manager, is_another) = chosen.ok_or(RejoinError::NoManager)?;
        tried.push(manager.address.clone());
        let error = match rejoin_through(context, &manager, prepared).await {
            Ok(returned) => return Ok(returned),
            Err(error) => error,
        };
        debug!(%error, manager = %manager.address, "this manager did not accept the rejoin request");
        if error.is_final() {
            return Err(error);
        }
        // Prefer an error from a manager over an error about an unreachable manager.
        let tells_more = |known: &RejoinError| {
            matches!(known, RejoinError::Unreachable(_))
                || (matches!(known, RejoinError::Behind(_))
                    && !matches!(error, RejoinError::Unreachable(_)))
        };
        if best_error.as_ref().is_none_or(tells_more) {
            best_error = Some(error);
        }
        if !is_another {
            return Err(best_error.unwrap_or(RejoinError::NoManager));
        }
    }
}

/// An error from connecting to one of the cluster's managers.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ConnectError(RejoinError);

/// Connects to a manager in this cluster without a certificate, for a node whose key is sealed.
///
/// # Errors
/// Returns a [`ConnectError`] that describes what responded instead, or why nothing did.
pub fn connect_without_certificate<'a>(
    tls: &'a LiveTls,
    cluster_id: &'a str,
    manager: &'a str,
) -> BoxFuture<'a, Result<ManagerChannel, ConnectError>> {
    Box::pin(async move {
        let compared = compare(tls, cluster_id, manager).await;
        let unreachable = |error: DialError| ConnectError(error.into());
        let channel = if let Comparison::Current(update) = compared.map_err(unreachable)? {
            let dialed = Arc::new(*update).dial(tls, manager, None).await;
            dialed.map_err(unreachable)?
        } else {
            let manager = ManagerAddress::from_address(manager);
            let connected = connect_verified(tls, &manager).await;
            connected.map_err(ConnectError)?.0
        };
        check_cluster(Some(cluster_id), &channel).map_err(ConnectError)?;
        Ok(channel)
    })
}

/// Connects to a manager, using a client certificate that this node hasn't adopted yet. That
/// certificate chains to `trust`. A node has no session while its role changes, so this uses the
/// manager's trust history in case the CA has changed in the meantime.
///
/// # Errors
/// Returns a [`DialError`] if the manager is unreachable or isn't trusted.
pub async fn connect_with_certificate(
    tls: &LiveTls,
    trust: &Arc<TrustBundle>,
    credentials: &Arc<NodeCredentials>,
    manager: &str,
) -> Result<ManagerChannel, DialError> {
    let own = Some(Arc::clone(credentials));
    match compare(tls, &credentials.identity().cluster_id, manager).await? {
        Comparison::Current(update) => Arc::new(*update).dial(tls, manager, own).await,
        _ => dial(tls, manager, trust, own).await,
    }
}

/// Connects to a manager without using this node's certificate. The manager must verify against the
/// trust bundle, or against a newer root that is linked to it by cross-signed certificates.
async fn connect_verified(
    tls: &LiveTls,
    manager: &ManagerAddress,
) -> Result<(ManagerChannel, Arc<TrustBundle>), RejoinError> {
    let held = tls.trust();
    match dial(tls, &manager.address, &held, None).await {
        Ok(channel) => Ok((channel, held)),
        Err(error) if matches!(error.cause, Unreachable::UnknownIssuer) => {
            let trust = fetch_trust(tls, manager).await?;
            Ok((dial(tls, &manager.address, &trust, None).await?, trust))
        }
        Err(error) => Err(error.into()),
    }
}

/// Checks that a manager in this node's cluster responds at an address.
///
/// # Errors
/// Returns a [`RejoinError`] that describes what responded instead, or why nothing did.
pub(crate) async fn check_manager(
    context: &AgentContext,
    manager: &ManagerAddress,
) -> Result<(), RejoinError> {
    let cluster_id = context.cluster_id().unwrap_or_default();
    let compared = compare(&context.tls, &cluster_id, &manager.address).await?;
    if let Comparison::Current(_) = compared {
        return Ok(());
    }
    let (channel, _) =
        connect_verified(&context.tls, manager)
            .await
            .map_err(|error| match error {
                RejoinError::Unsupported => RejoinError::OtherServer,
                error => explain(error, &compared, manager),
            })?;
    check_cluster(context.cluster_id().as_deref(), &channel)
}

/// Replaces a failure to verify a manager with its likely cause.
fn explain(error: RejoinError, compared: &Comparison, manager: &ManagerAddress) -> RejoinError {
    let address = peer_text(&manager.address);
    match (compared, &error) {
        (Comparison::Behind, _) => RejoinError::Behind(address),
        (Comparison::Unproven, RejoinError::Unreachable(it))
            if matches!(it.cause, Unreachable::UnknownIssuer) =>
        {
            RejoinError::Unproven(address)
        }
        _ => error,
    }
}

/// Checks the manager's cluster ID, since clusters can share an operator-provided root.
pub(super) fn check_cluster(
    own: Option<&str>,
    channel: &ManagerChannel,
) -> Result<(), RejoinError> {
    match (channel.server(), own) {
        (Some(server), Some(own)) if server.cluster_id != own => {
            let found = peer_text(&server.cluster_id);
            Err(RejoinError::OtherCluster { found })
        }
        _ => Ok(()),
    }
}

async fn rejoin_through(
    context: &AgentContext,
    manager: &ManagerAddress,
    prepared: &mut Option<PreparedRequest>,
) -> Result<Rejoined, RejoinError> {
    // 1. Catch up with the cluster's history, and connect to the manager.
    let cluster_id = context.cluster_id().unwrap_or_default();
    let compared = compare(&context.tls, &cluster_id, &manager.address).await?;
    let tls = &context.tls;
    let (channel, trust) = match compared {
        Comparison::Current(update) => {
            let has_changed = update.adopt(context).await.map_err(RejoinError::Store)?;
            let trust = context.tls.trust();
            if has_changed && context.is_valid_under(&trust) {
                return Ok(Rejoined::Trust(trust));
            }
            (dial(tls, &manager.address, &trust, None).await?, trust)
        }
        other => connect_verified(tls, manager)
            .await
            .map_err(|error| explain(error, &other, manager))?,
    };
    // 2. A newer trust bundle may be enough on its own.
    let is_newer = trust.digest() != context.tls.trust().digest();
    if is_newer && context.is_valid_under(&trust) {
        return Ok(Rejoined::Trust(trust));
    }
    // 3. Prove possession of the old key.
    let request = match prepared {
        Some(request) => request,
        None => prepared.insert(PreparedRequest::new()?),
    };
    let chain = issued_chain(prove(context, &channel, request, "").await?.outcome)?;
    // 4. The new certificate may come from a newer root than the manager's own certificate.
    let now = context.now();
    let trust = if chain.chains_to(&trust, now) {
        trust
    } else {
        fetch_root_path(&context.tls, &channel).await?
    };
    let request = prepared.take().ok_or(RejoinError::NoBinding)?;
    let credentials = chain.check(request, &trust, now)?;
    Ok(Rejoined::Identity { credentials, trust })
}

/// Verifies the manager as a member would, including issuer rules, but against `trust`.
async fn dial(
    tls: &LiveTls,
    address: &str,
    trust: &Arc<TrustBundle>,
    credentials: Option<Arc<NodeCredentials>>,
) -> Result<ManagerChannel, DialError> {
    let handshake = LiveTls::new(Arc::clone(trust), credentials, Arc::clone(tls.clock()));
    handshake.set_issuer_rules(issuer_rules_for(tls, trust));
    Ok(dial_verified(tls, address, &handshake).await?.0)
}

/// Returns the issuer rules to use with `trust`. If `trust` is a new root, drops the list of
/// accepted issuers, which applied only to the previous root.
pub(super) fn issuer_rules_for(tls: &LiveTls, trust: &TrustBundle) -> IssuerRules {
    let rules = tls.issuer_rules();
    let is_held = trust.digest() == tls.trust().digest();
    IssuerRules {
        only: rules.only.clone().filter(|_| is_held),
        refused: rules.refused.clone(),
    }
}

/// Fetches the current root and verifies it using cross-signed certificates.
async fn fetch_trust(
    tls: &LiveTls,
    manager: &ManagerAddress,
) -> Result<Arc<TrustBundle>, RejoinError> {
    let channel = ManagerChannel::dial(&manager.address, Credentials::FetchRoot).await?;
    let trust = fetch_root_path(tls, &channel).await?;
    info!(digest = %trust.digest(), "the cluster has a new root, signed by the root that this node trusts");
    Ok(trust)
}

/// Requests and verifies the cross-signed certificates that lead to the current root.
async fn fetch_root_path(
    tls: &LiveTls,
    channel: &ManagerChannel,
) -> Result<Arc<TrustBundle>, RejoinError> {
    let held = tls.trust();
    let request = PathRequest {
        held: held.digest().as_bytes().to_vec(),
    };
    let mut root_path = channel.root_path();
    let response = call_with_timeout(request, |request| root_path.path(request)).await;
    let response = response.map_err(|status| match (status.code(), Reason::of(&status)) {
        (tonic::Code::FailedPrecondition, None) => RejoinError::NoPath(status),
        _ => from_status(status),
    })?;
    let (rules, now) = (tls.issuer_rules(), tls.clock().now());
    let trust = follow_root_path(&held, &response.steps, &response.root, &rules, now)?;
    Ok(Arc::new(trust))
}

/// Proves over this connection that this node holds the key of its current certificate. `token`
/// is empty unless an operator has supplied one.
pub(super) async fn prove(
    context: &AgentContext,
    channel: &ManagerChannel,
    prepared: &PreparedRequest,
    token: &str,
) -> Result<ReclaimResponse, RejoinError> {
    let own = context.tls.credentials().ok_or(RejoinError::NoManager)?;
    let identity = own.identity();
    check_cluster(Some(&identity.cluster_id), channel)?;
    let unix_seconds = context.now().unix_timestamp();
    let statement = ReclaimStatement {
        binding: channel.binding().ok_or(RejoinError::NoBinding)?,
        csr_pem: prepared.csr_pem().as_bytes(),
        cluster_id: &identity.cluster_id,
        node_id: &identity.node_id,
        unix_seconds,
    };
    let signature = statement.sign(own.key())?;
    let leaf = own.chain().first().map(|leaf| leaf.to_vec());
    let request = ReclaimRequest {
        certificate: leaf.unwrap_or_default(),
        csr: prepared.csr_pem().as_bytes().to_vec(),
        unix_seconds,
        signature,
        token: token.to_owned(),
        hostname: context.facts.hostname(),
    };
    let mut reclaim = channel.reclaim();
    let response = call_with_timeout(request, |request| reclaim.reclaim(request)).await;
    response.map_err(from_status)
}

pub(super) fn issued_chain(outcome: Option<Outcome>) -> Result<IssuedChain, RejoinError> {
    match outcome {
        Some(Outcome::Chain(chain_pem)) => Ok(IssuedChain::new(chain_pem)),
        Some(Outcome::Waiting(waiting)) => Err(RejoinError::Waiting(peer_text(&waiting.text))),
        None => Err(CertificateError::Incomplete {
            missing: "certificate",
        }
        .into()),
    }
}

fn from_status(status: tonic::Status) -> RejoinError {
    match status.code() {
        tonic::Code::Unimplemented => RejoinError::Unsupported,
        _ => RejoinError::Call(status),
    }
}
