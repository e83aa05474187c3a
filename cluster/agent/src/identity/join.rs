//! Joining a cluster: from a token and some addresses to a certified identity.
//!
//! Works with Waxseal's managers and stock ones. The root that is fetched first is trusted only
//! because of the digest in the token, and the token is sent only to a manager that this root
//! verifies.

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
    Credentials, DialError, FEATURE_LEVEL, FEATURES, ManagerChannel, Unreachable, engine_text,
    peer_text, swarmkit::GetRootCaCertificateRequest, waxseal::HelloRequest,
};
use zeroize::Zeroizing;

use crate::{
    identity::certificate::{CertificateError, PreparedRequest, call_with_timeout},
    random::random,
    session::managers::ManagerAddress,
};

/// Limit on the rounds over all addresses, for root and certificate together.
const MAX_ROUNDS: u32 = 5;
/// Interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which no further round starts, so that the user gets an error with its reason while
/// the daemon's caller still waits (20 s; a connection attempt may take 5 s).
const LAST_ROUND_START: Duration = Duration::from_secs(12);

/// The parameters of a join.
pub struct JoinRequest {
    /// The token printed by `docker swarm join-token`.
    pub token: Zeroizing<String>,
    /// `host:port` of managers, at least one.
    pub remotes: Vec<String>,
    /// The node's initial availability.
    pub availability: Availability,
    /// This binary's version, sent to Waxseal's managers.
    pub version: String,
}

/// The result of a join. Nothing of it is stored yet.
pub struct Joined {
    /// The cluster's roots, exactly as fetched.
    pub trust: Arc<TrustBundle>,
    /// Certificate chain, key and identity.
    pub credentials: Arc<NodeCredentials>,
    /// The managers to use until one sends its list; the one that answered is first.
    pub managers: Vec<ManagerAddress>,
    /// The address of the manager that answered.
    pub manager_address: SocketAddr,
    /// True if the manager is a stock one.
    pub stock_manager: bool,
}

/// A join failed. The first part of each text is the Docker Engine's.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The token is malformed or does not match the cluster's root.
    #[error("{}", token_text(.0))]
    Token(#[from] TokenError),
    /// No address was given.
    #[error("at least 1 RemoteAddr is required to join; give the address of a manager")]
    NoRemotes,
    /// No manager could be reached.
    #[error("{}", dial_text(.0))]
    Unreachable(#[from] DialError),
    /// A manager answered a call with an error.
    #[error("{}; the manager's log says more", engine_text(.0))]
    Call(tonic::Status),
    /// The clocks differ by more than certificates allow.
    #[error("{skew}")]
    Clock {
        /// The direction and size of the difference, and a hint.
        skew: String,
    },
    /// The fetched root cannot be used.
    #[error("the cluster's root certificate cannot be used: {0}")]
    Root(#[from] TrustError),
    /// No certificate was issued.
    #[error("{}", certificate_text(.0))]
    Certificate(#[from] CertificateError),
    /// The token is a manager token of a stock cluster.
    #[error(
        "the token is for managers, and of a Docker Engine's cluster this node can only be a \
         worker; join with what `docker swarm join-token worker` prints on a manager, and remove \
         the record that this try left there with `docker node demote {node_id}` and `docker node \
         rm --force {node_id}`"
    )]
    ManagerToken {
        /// The id assigned by the manager.
        node_id: String,
    },
}

/// A failed connection with the engine's text, which clients know.
fn dial_text(error: &DialError) -> String {
    let DialError { address, cause } = error;
    let why = match cause {
        Unreachable::Refused => format!("dial tcp {address}: connect: connection refused"),
        Unreachable::Timeout => format!("dial tcp {address}: i/o timeout"),
        _ => return error.to_string(),
    };
    format!(
        "rpc error: code = Unavailable desc = connection error: desc = \"transport: Error while \
         dialing {why}\"; {}",
        cause.hint()
    )
}

fn token_text(error: &TokenError) -> String {
    match error {
        TokenError::BundleMismatch { expected, found } => format!(
            "remote CA does not match fingerprint. Expected: {}; found {}: check the manager's \
             address, and get the present token with `docker swarm join-token worker` there",
            expected.hex(),
            found.hex()
        ),
        other => other.to_string(),
    }
}

fn certificate_text(error: &CertificateError) -> String {
    match error {
        CertificateError::Refused(status) if status.code() == Code::InvalidArgument => format!(
            "{}; get the present token with `docker swarm join-token worker` on a manager",
            engine_text(status)
        ),
        other => other.to_string(),
    }
}

impl JoinError {
    /// Returns true if another address or a later attempt may succeed.
    fn is_temporary(&self) -> bool {
        match self {
            JoinError::Unreachable(error) => !matches!(error.cause, Unreachable::Clock { .. }),
            JoinError::Call(_) => true,
            JoinError::Certificate(error) => error.is_temporary(),
            _ => false,
        }
    }
}

/// Joins a cluster. May take as long as a manager makes it wait; the caller sets a time limit.
///
/// # Errors
/// [`JoinError`]. Nothing remains on this node, and on the manager only what the error names.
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

/// The result of the first connection.
struct Fetched {
    trust: Arc<TrustBundle>,
    stock_manager: bool,
}

/// Results that later attempts reuse.
#[derive(Default)]
struct Progress {
    fetched: Option<Fetched>,
    /// The same request in all attempts. Waxseal's managers recognize a repeated request, so that a
    /// lost answer does not leave a second node record.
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
            warn!(%error, attempt, "joining failed, trying again");
            timer::sleep(ROUND_INTERVAL).await;
        }
    }

    /// Tries each address once, in random order, and returns the last error.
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
            None => self.fetch_root(address).await?,
        };
        let Fetched {
            trust,
            stock_manager,
        } = &*progress.fetched.insert(fetched);
        // 2. Send the token only to a manager that these roots verify.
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
        // 3. Check the certificate like any external input.
        let checked = chain.check(prepared, trust, self.clock.now());
        let credentials = checked.map_err(issued)?;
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

    async fn fetch_root(&self, address: &str) -> Result<Fetched, JoinError> {
        let channel = ManagerChannel::dial(address, Credentials::FetchRoot).await?;
        let mut ca = channel.ca();
        let request = GetRootCaCertificateRequest {};
        let answer = call_with_timeout(request, |request| ca.get_root_ca_certificate(request));
        let pem = answer.await.map_err(JoinError::Call)?.certificate;
        self.token.check_bundle(&pem)?;
        let stock_manager = self.compare_clocks(&channel).await?;
        let trust = TrustBundle::from_pem(&pem, self.clock.now()).map_err(root)?;
        let trust = Arc::new(trust);
        Ok(Fetched {
            trust,
            stock_manager,
        })
    }

    /// Exchanges `Hello` with the manager and compares the clocks. Returns true if it is a stock
    /// manager, which does not support this.
    ///
    /// The answer comes over an unverified connection, so it can only make this join fail, with a
    /// better error than that of a refused certificate.
    async fn compare_clocks(&self, channel: &ManagerChannel) -> Result<bool, JoinError> {
        let request = HelloRequest {
            version: self.request.version.clone(),
            feature_level: FEATURE_LEVEL,
            features: FEATURES.iter().map(ToString::to_string).collect(),
        };
        let mut hello = channel.hello();
        let answer = match call_with_timeout(request, |request| hello.greet(request)).await {
            Ok(answer) => answer,
            Err(status) if status.code() == Code::Unimplemented => return Ok(true),
            Err(status) => return Err(JoinError::Call(status)),
        };
        let remote = answer.server_time.and_then(|time| date_time(&time));
        match remote.and_then(|remote| describe_skew(self.clock.now(), remote)) {
            Some(skew) => Err(JoinError::Clock { skew }),
            None => Ok(false),
        }
    }

    fn managers_from(&self, answered: &str) -> Vec<ManagerAddress> {
        let others = self
            .request
            .remotes
            .iter()
            .filter(|address| *address != answered);
        std::iter::once(answered)
            .chain(others.map(String::as_str))
            .map(ManagerAddress::from_address)
            .collect()
    }
}

/// The cluster already uses the root, so if it is not yet valid this host's clock is behind.
fn root(error: TrustError) -> JoinError {
    let skew = match &error {
        TrustError::NotValidYet {
            not_before, now, ..
        } => describe_root_skew(*now, *not_before),
        _ => None,
    };
    skew.map_or(JoinError::Root(error), |skew| JoinError::Clock { skew })
}

/// The certificate was just issued, so if it is not yet valid this host's clock is behind.
fn issued(error: CertificateError) -> JoinError {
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
            return JoinError::Clock { skew };
        }
    }
    JoinError::Certificate(error)
}

/// Reports a connection error caused by the clock as [`JoinError::Clock`].
fn unreachable(error: DialError) -> JoinError {
    match error.cause {
        Unreachable::Clock { skew } => JoinError::Clock { skew },
        _ => JoinError::Unreachable(error),
    }
}
