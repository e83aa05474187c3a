//! The CA, which receives certificate requests, decides on them, signs them, and returns results.

pub(crate) mod approvals;
pub(crate) mod clones;
mod endpoint;
mod external;
pub mod fuzz;
mod health;
mod issuer;
mod records;
mod rejoin;
mod self_issue;
mod service;
mod withdraw;

pub use external::{ExternalError, ExternalSigner};
pub(crate) use rejoin::{RejoinService, RootPathService};
pub use self_issue::OwnCertificate;
pub(crate) use self_issue::{OwnNode, certify_temporarily};
pub(crate) use service::{Ca, CaService, NodeCaService, issuance_state, newest_unused};
