//! Joins a cluster, turning a token and manager addresses into a node certificate.
//!
//! This works with both Waxseal and stock managers. The root is fetched first and is trusted only
//! because it matches the digest in the token. The token is then sent only to a manager that
//! verifies against this root.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::time as timer;
use tonic::Code;
use tracing::{debug, warn};
use waxseal_ca::{
    ChainError, Clock, CredentialsError, JoinToken, NodeCredentials, Role, TokenError, TrustBundle,
    TrustError, describe_root_skew, describe_skew, describe_validity_skew,
};
use waxseal_cluster::{date_time, objects::Availability};
use waxseal_wire::{
    Credentials, DialError, FEATURE_LEVEL, FEATURES, ManagerChannel, OldManager, Unreachable,
    engine_text, peer_text, swarmkit::GetRootCaCertificateRequest, waxseal::HelloRequest,
};
use zeroize::Zeroizing;

use crate::{
    node_certificate::certificate::{CertificateError, PreparedRequest, call_with_timeout},
    random::random,
    session::managers::ManagerAddress,
};

/// Maximum number of times that a join tries the list of manager addresses.
const MAX_ROUNDS: u32 = 5;
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a join stops retrying, so that the user gets a specific error before the API
/// call times out at 20 s. A connection attempt can take 5 s.
const LAST_ROUND_START: Duration = Duration::from_secs(12);

/// The parameters for a join.
pub struct JoinRequest {
    /// The token printed by `docker swarm join-token`.
    pub token: Zeroizing<String>,
    /// Manager addresses as `host:port`. Must not be empty.
    pub remotes: Vec<String>,
    /// The node's initial availability.
    pub availability: Availability,
    /// This binary's version, which is sent to Waxseal managers.
    pub version: String,
}

/// The result of a join. None of it has been stored yet.
pub struct Joined {
    /// The cluster's roots, exactly as fetched.
    pub trust: Arc<TrustBundle>,
    /// The certificate chain, key, and identity.
    pub credentials: Arc<NodeCredentials>,
    /// The managers to use until a manager sends its list. The manager that responded is first.
    pub managers: Vec<ManagerAddress>,
    /// The address of the manager that responded.
    pub manager_address: SocketAddr,
    /// Whether the manager is a stock Docker Engine.
    pub stock_manager: bool,
}

/// An error from joining. Each message starts with Docker Engine's wording.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The token is malformed or does not match the cluster's root.
    #[error("{}", token_text(.0))]
    Token(#[from] TokenError),
    /// No address was given.
    #[error("at least 1 RemoteAddr is required to join; specify a manager's address")]
    NoRemotes,
    /// No manager could be reached.
    #[error("{}", dial_text(.0))]
    Unreachable(#[from] DialError),
    /// A manager returned an error.
    #[error("{}; see the manager's log for details", engine_text(.0))]
    Call(tonic::Status),
    /// The clocks differ by more than certificates allow.
    #[error("{skew}")]
    Clock {
        /// The direction and size of the skew, plus a hint.
        skew: String,
    },
    /// The manager is too old.
    #[error("{0}; upgrade the cluster's managers first")]
    OldManager(OldManager),
    /// The fetched root cannot be used.
    #[error("the cluster's root certificate cannot be used: {0}")]
    Root(#[from] TrustError),
    /// No certificate was issued.
    #[error("{0}")]
    Certificate(#[from] CertificateError),
    /// The token is a manager token for a stock swarm.
    #[error(
        "this is a manager token, but this node can join a Docker Engine swarm only as a worker; \
         join with the token from `docker swarm join-token worker`, and on a manager, remove the \
         node that this attempt created with `docker node demote {node_id}` and `docker node rm \
         --force {node_id}`"
    )]
    ManagerToken {
        /// The node ID that the manager assigned.
        node_id: String,
    },
}

/// Formats a connection failure with Docker Engine's wording, which clients recognize.
fn dial_text(error: &DialError) -> String {
    let DialError { address, cause } = error;
    let (why, hint) = match cause {
        Unreachable::Refused => (
            "connect: connection refused",
            "check that a manager is running there and that the address and port match the output \
             of `docker swarm join-token worker`",
        ),
        Unreachable::Timeout => (
            "i/o timeout",
            "check the address and make sure that a firewall isn't blocking traffic between the \
             hosts",
        ),
        Unreachable::CaExpired(_) => {
            return format!(
                "{error}; run `waxseal status` on that manager to see how to replace the certificate"
            );
        }
        _ => {
            return format!("{error}; check that the address belongs to a manager in this cluster");
        }
    };
    format!(
        "rpc error: code = Unavailable desc = connection error: desc = \"transport: Error while \
         dialing dial tcp {address}: {why}\"; {hint}"
    )
}

/// Returns the error for a manager whose certificate isn't valid according to this host's clock.
fn invalid_now(skew: &str) -> JoinError {
    JoinError::Clock {
        skew: format!(
            "{skew}; correct this host's clock, then try again; if the clock is right, restart the \
             manager so that it renews its certificate"
        ),
    }
}

fn token_text(error: &TokenError) -> String {
    match error {
        TokenError::BundleMismatch { expected, found } => format!(
            "remote CA does not match fingerprint. Expected: {}; found {}: check the manager's \
             address, and run `docker swarm join-token worker` on that manager to get the current \
             token",
            expected.hex(),
            found.hex()
        ),
        other => other.to_string(),
    }
}

impl JoinError {
    /// Returns true if another address or a later attempt may succeed.
    fn is_temporary(&self) -> bool {
        match self {
            JoinError::Unreachable(error) => !matches!(
                error.cause,
                Unreachable::Clock { .. } | Unreachable::CaExpired(_)
            ),
            JoinError::Call(_) => true,
            JoinError::Certificate(error) => error.is_temporary(),
            _ => false,
        }
    }
}

/// Joins a cluster. A manager can delay this indefinitely, so the caller must set a timeout.
///
/// # Errors
/// Returns a [`JoinError`]. If the managers kept a record for this node, the error mentions it.
pub fn join(
    request: JoinRequest,
    clock: Arc<dyn Clock>,
) -> BoxFuture<'static, Result<Joined, JoinError>> {
    Box::pin(async move {
        let token = JoinToken::parse(&request.token)?;
        if request.remotes.is_empty() {
            return Err(JoinError::NoRemotes);
        }
        let joiner = Joiner {
            request,
            token,
            clock,
        };
        joiner.run().await
    })
}

struct Joiner {
    request: JoinRequest,
    token: JoinToken,
    clock: Arc<dyn Clock>,
}

/// The roots fetched from a manager, and whether that manager is a stock Docker Engine.
pub(super) struct FetchedRoot {
    pub(super) trust: Arc<TrustBundle>,
    stock_manager: bool,
}

/// Results that later attempts reuse.
#[derive(Default)]
struct Progress {
    fetched: Option<FetchedRoot>,
    /// The request, reused across attempts. Waxseal managers recognize a repeated request, so a
    /// lost response doesn't create a second node record.
    prepared: Option<PreparedRequest>,
}

impl Joiner {
    async fn run(self) -> Result<Joined, JoinError> {
        let mut progress = Progress::default();
        let mut attempt = 0;
        let begin = timer::Instant::now();
        loop {
            attempt += 1;
            let error = match self.round(&mut progress).await {
                Ok(joined) => return Ok(joined),
                Err(error) => error,
            };
            let is_late = begin.elapsed() + ROUND_INTERVAL > LAST_ROUND_START;
            if attempt >= MAX_ROUNDS || is_late || !error.is_temporary() {
                return Err(error);
            }
            warn!(%error, attempt, "failed to join, retrying");
            timer::sleep(ROUND_INTERVAL).await;
        }
    }

    /// Tries each address once, starting from a random one, and returns the last error if all fail.
    async fn round(&self, progress: &mut Progress) -> Result<Joined, JoinError> {
        let remotes = &self.request.remotes;
        let count = u64::try_from(remotes.len()).unwrap_or(u64::MAX);
        let start = usize::try_from(random() % count).unwrap_or(0);
        let mut outcome = Err(JoinError::NoRemotes);
        for address in remotes.iter().cycle().skip(start).take(remotes.len()) {
            outcome = self.try_manager(address, progress).await;
            match &outcome {
                Err(error) if error.is_temporary() => {
                    debug!(%error, address, "this manager did not admit the node")
                }
                _ => break,
            }
        }
        outcome
    }

    async fn try_manager(
        &self,
        address: &str,
        progress: &mut Progress,
    ) -> Result<Joined, JoinError> {
        // 1. Fetch the roots over an unverified connection.
        let fetched = match progress.fetched.take() {
            Some(fetched) => fetched,
            None => fetch_root(address, &self.token, &self.request.version, &*self.clock).await?,
        };
        let FetchedRoot {
            trust,
            stock_manager,
        } = &*progress.fetched.insert(fetched);
        // 2. Send the token only to a manager that verifies against these roots.
        let credentials = Credentials::Join {
            trust,
            clock: &self.clock,
        };
        let channel = ManagerChannel::dial(address, credentials)
            .await
            .map_err(unreachable)?;
        let prepared = match progress.prepared.take() {
            Some(prepared) => prepared,
            None => PreparedRequest::new()?,
        };
        let token = self.token.expose_text();
        let issuing = prepared.issue(&channel, token, self.request.availability);
        let chain = match issuing.await {
            Ok(chain) => chain,
            Err(error) => {
                progress.prepared = Some(prepared);
                return Err(error.into());
            }
        };
        // 3. Validate the certificate like any other external input.
        let checked = chain.check(prepared, trust, self.clock.now());
        let credentials = checked.map_err(from_certificate_error)?;
        let identity = credentials.identity();
        if identity.role != Role::Worker && *stock_manager {
            return Err(JoinError::ManagerToken {
                node_id: peer_text(&identity.node_id),
            });
        }
        Ok(Joined {
            trust: Arc::clone(trust),
            managers: self.managers_from(address),
            manager_address: channel.peer_address(),
            stock_manager: *stock_manager,
            credentials,
        })
    }

    fn managers_from(&self, responded: &str) -> Vec<ManagerAddress> {
        let others = self
            .request
            .remotes
            .iter()
            .filter(|address| *address != responded);
        std::iter::once(responded)
            .chain(others.map(String::as_str))
            .map(ManagerAddress::from_address)
            .collect()
    }
}

/// Fetches the roots over an unverified connection, and checks them against the token.
pub(super) async fn fetch_root(
    address: &str,
    token: &JoinToken,
    version: &str,
    clock: &dyn Clock,
) -> Result<FetchedRoot, JoinError> {
    let channel = ManagerChannel::dial(address, Credentials::FetchRoot).await?;
    let mut ca = channel.ca();
    let request = GetRootCaCertificateRequest {};
    let response = call_with_timeout(request, |request| ca.get_root_ca_certificate(request));
    let pem = response.await.map_err(JoinError::Call)?.certificate;
    token.check_bundle(&pem)?;
    let stock_manager = greet(&channel, version, clock).await?;
    let trust = TrustBundle::from_pem(&pem, clock.now()).map_err(from_root_error)?;
    let trust = Arc::new(trust);
    Ok(FetchedRoot {
        trust,
        stock_manager,
    })
}

/// Exchanges `Hello` messages with the manager, and checks its version and clock. Returns true for
/// a stock manager, which doesn't support `Hello`.
///
/// The response arrives over an unverified connection, so it is used only to fail the join with
/// a clearer error than a rejected certificate would produce.
async fn greet(
    channel: &ManagerChannel,
    version: &str,
    clock: &dyn Clock,
) -> Result<bool, JoinError> {
    let request = HelloRequest {
        version: version.to_owned(),
        feature_level: FEATURE_LEVEL,
        features: FEATURES.iter().map(ToString::to_string).collect(),
    };
    let mut hello = channel.hello();
    let response = match call_with_timeout(request, |request| hello.greet(request)).await {
        Ok(response) => response,
        Err(status) if status.code() == Code::Unimplemented => return Ok(true),
        Err(status) => return Err(JoinError::Call(status)),
    };
    (channel.check_hello(&response, FEATURE_LEVEL)).map_err(JoinError::OldManager)?;
    let remote = response.server_time.and_then(|time| date_time(&time));
    match remote.and_then(|remote| describe_skew(clock.now(), remote)) {
        Some(skew) => Err(JoinError::Clock { skew }),
        None => Ok(false),
    }
}

/// The cluster already uses this root, so "not yet valid" means that this host's clock is behind.
fn from_root_error(error: TrustError) -> JoinError {
    let skew = match &error {
        TrustError::NotValidYet {
            not_before, now, ..
        } => describe_root_skew(*now, *not_before),
        _ => None,
    };
    skew.map_or(JoinError::Root(error), |skew| JoinError::Clock { skew })
}

/// The certificate was just issued, so a validity error means that the clocks are skewed.
fn from_certificate_error(error: CertificateError) -> JoinError {
    if let CertificateError::Unusable(CredentialsError::Chain(chain)) = &error {
        let skew = match chain {
            ChainError::NotValidYet { not_before, now } => {
                describe_validity_skew(*now, *not_before, *not_before)
            }
            ChainError::Expired { not_after, now } => {
                describe_validity_skew(*now, *not_after, *not_after)
            }
            _ => None,
        };
        if let Some(skew) = skew {
            return invalid_now(&skew);
        }
    }
    JoinError::Certificate(error)
}

fn unreachable(error: DialError) -> JoinError {
    match error.cause {
        Unreachable::Clock { skew } => invalid_now(&skew),
        _ => JoinError::Unreachable(error),
    }
}
