//! Traits that the agent uses to store its state and to access the node's own CA.

use std::{io, net::IpAddr, sync::Arc};

use futures::future::BoxFuture;
use tokio::sync::watch;
use waxseal_ca::{Checkpoint, IssuerRules, NodeCredentials, TrustBundle, TrustFloor};
use waxseal_cluster::problem::Obstacle;

use crate::session::managers::ManagerAddress;

/// This node's own manager and its CA.
pub trait LocalCa: Send + Sync {
    /// Returns the local address of this node's own manager, if that manager is running.
    fn own_manager(&self) -> Option<ManagerAddress>;

    /// Subscribes to the moments when this node's manager starts a new cluster, without the other
    /// managers.
    fn new_clusters(&self) -> watch::Receiver<()>;

    /// Returns the managers that this node's own manager knows, including itself.
    fn managers(&self) -> Vec<ManagerAddress>;

    /// Issues and records a certificate for this node. Returns `None` if it isn't the leader.
    ///
    /// # Errors
    /// Returns the same status that a remote manager would return.
    fn issue<'a>(
        &'a self,
        csr_pem: &'a str,
    ) -> BoxFuture<'a, Option<Result<SelfIssuedChain, tonic::Status>>>;

    /// Issues a short-lived certificate without recording it. Returns `None` if this node doesn't
    /// need one or can't sign one.
    ///
    /// # Errors
    /// Returns the reason that this node can't get a certificate.
    fn issue_temporary(&self, csr_pem: &str) -> Option<Result<SelfIssuedChain, tonic::Status>>;
}

/// A certificate that a node issued to itself.
pub struct SelfIssuedChain {
    /// The certificate and its intermediates in PEM format.
    pub chain_pem: Vec<u8>,
    /// The root from the node's own state in PEM format.
    pub root_pem: Vec<u8>,
}

/// The reason that a node can't start using a new certificate, such as one for another role.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct IdentityError {
    /// What the fix depends on.
    pub obstacle: Obstacle,
    /// What failed.
    pub text: String,
}

impl From<io::Error> for IdentityError {
    fn from(error: io::Error) -> IdentityError {
        IdentityError {
            obstacle: Obstacle::Disk,
            text: format!("cannot save this node's certificates: {error}"),
        }
    }
}

/// Stores a node's identity and its known managers.
///
/// The agent uses a new identity or trust bundle only after storing it, so a restart never reverts
/// the node to an older one than the managers have seen.
pub trait IdentityStore: Send + Sync {
    /// Atomically stores the certificate chain, key, and trust bundle. Called once per certificate,
    /// in order. From then on, the node has the role in that certificate.
    fn save_identity<'a>(
        &'a self,
        credentials: &'a Arc<NodeCredentials>,
        trust: &'a Arc<TrustBundle>,
    ) -> BoxFuture<'a, Result<(), IdentityError>>;

    /// Stores only the trust bundle.
    fn save_trust<'a>(&'a self, trust: &'a TrustBundle) -> BoxFuture<'a, io::Result<()>>;

    /// Stores the issuer rules for this trust bundle. Skips the write if they haven't changed.
    fn save_issuers<'a>(
        &'a self,
        rules: &'a IssuerRules,
        trust: &'a TrustBundle,
    ) -> BoxFuture<'a, io::Result<()>>;

    /// Stores this node's position in the trust history. Skips the write if it hasn't changed.
    fn save_checkpoint<'a>(&'a self, checkpoint: &'a Checkpoint) -> BoxFuture<'a, io::Result<()>>;

    /// Stores what this node knows about the trust that the cluster has withdrawn.
    fn save_floor<'a>(&'a self, floor: &'a TrustFloor) -> BoxFuture<'a, io::Result<()>>;

    /// Keeps the advertised and data path addresses of the Docker Engine that this node is
    /// adopting.
    fn save_engine_addresses(
        &self,
        advertise: IpAddr,
        data_path: Option<IpAddr>,
    ) -> BoxFuture<'_, io::Result<()>>;

    /// Stores the list of managers.
    fn save_managers<'a>(&'a self, managers: &'a [ManagerAddress])
    -> BoxFuture<'a, io::Result<()>>;
}
