//! Traits by which the agent stores its state and uses the node's own CA.

use std::{io, sync::Arc};

use futures::future::BoxFuture;
use waxseal_ca::{IssuerRules, NodeCredentials, TrustBundle};

use crate::session::managers::ManagerAddress;

/// The CA of this node, if it is a manager.
pub trait LocalCa: Send + Sync {
    /// Issues a recorded certificate for a key of this node; `None` if it is not the leader.
    ///
    /// # Errors
    /// The status that another manager would answer.
    fn issue<'a>(
        &'a self,
        csr_pem: &'a str,
    ) -> BoxFuture<'a, Option<Result<SelfIssuedChain, tonic::Status>>>;

    /// Issues a short-lived certificate that is not recorded, since managers need valid
    /// certificates before they can elect a leader; `None` without the root's key.
    ///
    /// # Errors
    /// The reason why this node gets no certificate.
    fn issue_temporary(&self, csr_pem: &str) -> Option<Result<SelfIssuedChain, tonic::Status>>;
}

/// A certificate that a node issued to itself.
pub struct SelfIssuedChain {
    /// The certificate and its intermediates, in PEM.
    pub chain_pem: Vec<u8>,
    /// The root in its own state, in PEM.
    pub root_pem: Vec<u8>,
}

/// Stores a node's identity and the managers that it knows.
///
/// The agent uses a new identity or trust bundle only after it is stored, so that after a restart
/// the node is never behind what managers have seen.
pub trait IdentityStore: Send + Sync {
    /// Stores certificate chain, key and trust bundle atomically. Called once for each certificate,
    /// in order; the certificate's role is the node's from then on.
    fn save_identity<'a>(
        &'a self,
        credentials: &'a Arc<NodeCredentials>,
        trust: &'a Arc<TrustBundle>,
    ) -> BoxFuture<'a, io::Result<()>>;

    /// Stores the trust bundle only.
    fn save_trust<'a>(&'a self, trust: &'a TrustBundle) -> BoxFuture<'a, io::Result<()>>;

    /// Stores the rules about accepted issuers under this trust bundle. Unchanged ones are not
    /// written again.
    fn save_issuers<'a>(
        &'a self,
        rules: &'a IssuerRules,
        trust: &'a TrustBundle,
    ) -> BoxFuture<'a, io::Result<()>>;

    /// Stores the list of managers.
    fn save_managers<'a>(&'a self, managers: &'a [ManagerAddress])
    -> BoxFuture<'a, io::Result<()>>;
}
