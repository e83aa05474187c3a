//! The CA, which receives certificate requests, decides on them, signs them, and returns results.

pub(crate) mod approvals;
pub(crate) mod clones;
mod endpoint;
mod external;
pub mod fuzz;
mod health;
mod issuer;
pub(crate) mod lost_renewals;
mod records;
mod refusals;
mod rejoin;
mod rotation;
mod self_issue;
mod service;
mod withdraw;

pub use external::{ExternalConfigError, ExternalError, ExternalSigner};
pub use issuer::IssuerError;
pub(crate) use refusals::RejectionLimiter;
pub(crate) use rejoin::{RejoinService, RootPathService};
pub(crate) use rotation::{Rotation, extend_history};
pub use self_issue::OwnCertificate;
pub(crate) use self_issue::{OwnNode, certify_temporarily};
pub(crate) use service::{Ca, CaService, NodeCaService};
