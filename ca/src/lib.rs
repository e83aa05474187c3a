//! The cluster's PKI: roots, node certificates, join tokens, renewal, and TLS configuration.
//!
//! This example creates a root CA, issues a worker's certificate, and verifies it:
//!
//! ```
//! use waxseal_ca::{
//!     CertificateExpiry, Clock, Csr, NodeKey, NodeProfile, Purpose, Role, RootAuthority, Serial,
//!     SystemClock, verify_chain,
//! };
//!
//! let now = SystemClock.now();
//! let root = RootAuthority::generate(now)?;
//!
//! // The worker keeps its key, and sends only a request.
//! let key = NodeKey::generate()?;
//! let request = Csr::parse(key.csr_pem()?.as_bytes())?;
//!
//! // The CA chooses the names in the certificate.
//! let profile = NodeProfile {
//!     cluster_id: "cluster1".into(),
//!     node_id: "node1".into(),
//!     role: Role::Worker,
//!     expiry: CertificateExpiry::default(),
//! };
//! let random = ring::rand::generate(&ring::rand::SystemRandom::new());
//! let serial = Serial::from_random(random.expect("the system has a random source").expose())?;
//! let chain = [root.issue(&profile, &request, serial, now)?.der];
//!
//! let peer = verify_chain(&chain, root.trust(), now, Purpose::Client)?;
//! assert_eq!(peer.identity.role, Role::Worker);
//!
//! let other = RootAuthority::generate(now)?;
//! assert!(verify_chain(&chain, other.trust(), now, Purpose::Client).is_err());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! This crate performs no disk or network I/O, and it takes the time from an argument or from the
//! caller's [`Clock`]. The one exception to this purity is key generation, which uses the operating
//! system's random source because `ring` doesn't accept any other.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`authority`] | The signing CAs for nodes and users, external CAs, and root rotation |
//! | [`node`] | A node's key and certificate, join tokens, renewal, and rejoining |
//! | [`service`] | SPIFFE IDs, the root for services, and tasks' certificates and tokens |
//! | [`tls`] | rustls configurations with replaceable certificates and trust roots |
//! | [`x509`] | Certificate requests, serial numbers, trust bundles, and digests |
//! | [`import`] | Keys and certificates that an operator provides |
//! | [`clock`], [`skew`] | Wall-clock time, and messages about clock skew |

pub mod authority;
pub mod clock;
pub mod import;
pub mod node;
pub mod service;
pub mod skew;
#[cfg(test)]
mod test_roots;
pub mod test_util;
pub mod tls;
pub mod x509;

pub use authority::access::{AccessCa, canonical_host};
pub use authority::ca_chain::{CaChain, NodeCa, Signer};
pub use authority::cfssl::{CfsslError, ExternalCertificateError, ExternalIssuer};
pub use authority::cross::CrossSignError;
pub use authority::signing_key::SigningKeyError;
pub use authority::verdict::{Objection, Problem, Verdict, Verifier, judge};
pub use authority::{IssueError, IssuedCertificate, RootAuthority, RootAuthorityError};
pub use clock::{Clock, SystemClock};
pub use node::chain::{
    ChainError, ChainLimitError, CredentialsError, IssuerInfo, IssuerRules, NodeCredentials,
    Purpose, VerifiedChain, chain_from_pem, chain_to_pem, verify_chain,
};
pub use node::history::{Checkpoint, HistoryStatement, TrustFloor};
pub use node::identity::{IdentityError, NodeIdentity, peer_identity};
pub use node::issuance::{
    IssuanceDecision, IssuanceRefusal, IssuanceView, IssuedNode, JOIN_RETRY_WINDOW, JoinRequest,
    NodeRecord, NodeTable, WaitReason, decide_issuance,
};
pub use node::key::{KeyError, NodeKey};
pub use node::limited::{SecretDigest, find_limited, generate_limited};
pub use node::profile::{CertificateExpiry, ExpiryError, NodeProfile, ProfileViolation};
pub use node::renewal::{next_renewal, renewal_backoff, renewal_time};
pub use node::role::Role;
pub use node::token::{JoinToken, JoinTokens, TOKEN_SECRET_BYTES, TokenError};
pub use skew::{describe_root_skew, describe_set_back, describe_skew, describe_validity_skew};
pub use tls::{
    ClientCertificates, ListenerTls, LiveTls, ManagerKeys, TlsError, TlsOptions, client_tls,
    describe_handshake_failure, fetch_root_tls, join_tls, server_tls, signer_tls,
};
pub use x509::csr::{Csr, CsrError};
pub use x509::digest::{BundleDigest, PublicKeyDigest};
pub use x509::pem::PemError;
pub use x509::root::{TrustBundle, TrustError};
pub use x509::serial::{SERIAL_BYTES, Serial, SerialError};
pub use x509::validity::{CaKind, CaValidity};

/// How far `not_before` is backdated in leaves and roots, which is also how far a peer's clock may
/// lag. Matches swarmkit's `CertBackdate`.
pub const BACKDATE: std::time::Duration = std::time::Duration::from_hours(1);

/// Server name used to verify a manager for sessions and renewals.
pub const MANAGER_SERVER_NAME: &str = "swarm-manager";

/// Server name used to verify a manager when a node requests its first certificate.
pub const CA_SERVER_NAME: &str = "swarm-ca";

/// Common name of a generated root.
pub const ROOT_COMMON_NAME: &str = "swarm-ca";
