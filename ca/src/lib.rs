//! The cluster's PKI: roots, node certificates, join tokens, renewal, TLS configuration.
//!
//! The crate touches no disk and no socket, and the time is an argument or comes from the caller's
//! [`Clock`]. The one exception is key material, which is generated from the operating system's
//! random source, as `ring` accepts no other.
//!
//! | Module | Owns |
//! |---|---|
//! | [`clock`], [`skew`] | wall time, and messages about clocks that disagree |
//! | [`role`], [`identity`], [`serial`] | cluster, role, node id and serial in a certificate |
//! | [`root`], [`digest`] | trust bundles, and the digests that name them |
//! | [`authority`] | the signing CA, which issues node certificates |
//! | [`profile`] | what a node certificate must look like |
//! | [`csr`], [`key`] | certificate requests and node keys |
//! | [`authority::cfssl`] | signing by an external CA: requests, and checks of its responses |
//! | [`chain`] | verification of a chain outside TLS, a node's credentials |
//! | [`token`], [`limited`] | join tokens, and the digests stored of limited ones |
//! | [`node::issuance`] | the decision whether a caller gets a certificate, and its role |
//! | [`renewal`] | when a certificate is renewed |
//! | [`import`] | keys and certificates in operators' files |
//! | [`x509::foreign_certificate`] | certificates of CAs other than the cluster's |
//! | [`cross`], [`authority::rotation`] | cross-signed roots, and the rotation of the root |
//! | [`root_path`], [`node::reclaim`] | how a node reclaims its identity when its root or certificate is out of date |
//! | [`machine`] | how a locked manager proves its machine to the others |
//! | [`tls`] | rustls configurations whose certificate and trust can change |

pub mod authority;
pub mod clock;
mod compat;
pub mod import;
pub mod node;
pub mod skew;
#[cfg(test)]
mod test_roots;
pub mod test_util;
pub mod tls;
pub mod x509;

#[doc(hidden)]
pub use compat::*;

pub use authority::cfssl::{CfsslError, ExternalCertificateError, ExternalIssuer};
pub use authority::cross::CrossSignError;
pub use authority::signing_key::SigningKeyError;
pub use authority::{IssueError, IssuedCertificate, RootAuthority, RootAuthorityError};
pub use clock::{Clock, SystemClock};
pub use node::chain::{
    ChainError, ChainLimitError, CredentialsError, IssuerInfo, IssuerRules, NodeCredentials,
    Purpose, VerifiedChain, chain_from_pem, chain_to_pem, verify_chain,
};
pub use node::identity::{IdentityError, NodeIdentity, peer_identity};
pub use node::issuance::{
    IssuanceDecision, IssuanceRefusal, IssuanceView, IssuedNode, JOIN_RETRY_WINDOW, JoinRequest,
    NodeRecord, NodeTable, WaitReason, decide_issuance,
};
pub use node::key::{KeyError, NodeKey};
pub use node::limited::{SecretDigest, find_limited, generate_limited};
pub use node::profile::{CertificateExpiry, ExpiryError, NodeProfile, ProfileViolation};
pub use node::renewal::{renewal_backoff, renewal_time};
pub use node::role::Role;
pub use node::token::{JoinToken, JoinTokens, TOKEN_SECRET_BYTES, TokenError};
pub use skew::{describe_root_skew, describe_set_back, describe_skew, describe_validity_skew};
pub use tls::{
    ClientCertificates, LiveTls, TlsError, TlsOptions, client_tls, describe_handshake_failure,
    fetch_root_tls, join_tls, server_tls, signer_tls,
};
pub use x509::csr::{Csr, CsrError};
pub use x509::digest::{BundleDigest, PublicKeyDigest};
pub use x509::pem::PemError;
pub use x509::root::{TrustBundle, TrustError};
pub use x509::serial::{SERIAL_BYTES, Serial, SerialError};

/// How far a leaf's and a root's `not_before` lies before the time of signing, and so how far the
/// clock of a peer may lag. The same as swarmkit's `CertBackdate`.
pub const BACKDATE: std::time::Duration = std::time::Duration::from_secs(60 * 60);

/// Server name under which a manager is verified for sessions and renewals.
pub const MANAGER_SERVER_NAME: &str = "swarm-manager";

/// Server name under which a manager is verified when a node requests its first certificate.
pub const CA_SERVER_NAME: &str = "swarm-ca";

/// Common name of a generated root.
pub const ROOT_COMMON_NAME: &str = "swarm-ca";
