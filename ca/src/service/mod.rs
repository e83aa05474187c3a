//! Service identities: SPIFFE IDs, the root that signs tasks' certificates, tokens, and the forms
//! in which a task receives them.
//!
//! The root for services is unrelated to the cluster's root and to the access CA, so a task can
//! never pass as a node or a user. This module doesn't decide which task gets which names.

mod authority;
mod bundle;
mod certificate;
mod id;
mod jwk;
mod jwt;
mod pkcs12;
mod svid;

pub use authority::{ServiceCa, ServiceCaError, ServiceCertificate, ServiceProfile};
pub use bundle::Bundle;
pub use certificate::{CertificateInfo, is_service_certificate, share_a_key};
pub use id::{SpiffeId, SpiffeIdError, TrustDomain};
pub use jwk::JwtPublicKey;
pub use jwt::{Claims, JwtKey, JwtKeyError, TOKEN_BACKDATE, TokenValidationError, token_validity};
pub use pkcs12::PKCS12_PASSWORD;
pub use svid::{Svid, SvidError};

/// How far `not_before` is backdated in a task's certificate, which is also how far a peer's clock
/// may lag.
pub const BACKDATE: std::time::Duration = std::time::Duration::from_mins(5);
