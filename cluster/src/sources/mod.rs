//! Where the data of secrets comes from: an outside store, the cluster's random bytes, or a sealed
//! file.
//!
//! A secret's *origin* names a *source* or asks for a generated value. Either way, the data becomes
//! an ordinary version. As with stack files, a supplier changes a secret only when its own value
//! has changed (see [`crate::versions`]), so a refresh doesn't undo a rollback.
//!
//! This module has the rules. The managers do the fetching.

mod acme;
mod generated;
mod health;
mod keys;
#[cfg(test)]
mod model;
mod only_copy;
mod origin;
mod overridden;
#[cfg(test)]
mod overridden_tests;
mod reuse;
mod revision;
mod source;
mod supply;
#[cfg(test)]
pub(crate) mod tests;

pub use acme::{
    CertificateRequest, Renewal,
    orders::{OrderDelay, OrderLimit, OrderPurpose},
};
pub use generated::{RETENTION_SECS, RetainedName};
pub use health::{Reports, SourceHealth};
pub use keys::login_issuer;
pub use origin::{GENERATE_DRIVER, take_origin};
pub use source::{DEFAULT_REFRESH_SECS, PLUGIN_SOURCE_PREFIX};
pub use supply::{Comparison, Fetch, Group, Member, RefreshOptions, StoredValue};
