//! Module paths and names from earlier releases.

use std::sync::Arc;

use time::OffsetDateTime;

pub use crate::authority::cross;
pub use crate::node::{
    chain, identity, key, limited, machine, profile, renewal, role, root_path, token,
};
pub use crate::x509::{csr, digest, root, serial};
use crate::{
    CredentialsError, IssuerRules, LiveTls, NodeCredentials, NodeKey, RootAuthority, TrustBundle,
};
#[expect(deprecated, reason = "re-exports the names from 0.1")]
pub use {cfssl::ForeignCertificateError, issuance::IDEMPOTENT_JOIN};

/// [`crate::authority::cfssl`], with its deprecated names.
pub mod cfssl {
    pub use crate::authority::cfssl::*;

    /// The name of [`ExternalCertificateError`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `ExternalCertificateError`")]
    pub type ForeignCertificateError = ExternalCertificateError;
}

/// [`crate::authority::rotation`], with its deprecated names.
pub mod rotation {
    pub use crate::authority::rotation::*;

    /// The name of [`CurrentCa`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `CurrentCa`")]
    pub type Present<'a> = CurrentCa<'a>;
    /// The name of [`RequestedCa`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `RequestedCa`")]
    pub type Wanted = RequestedCa;
    /// The name of [`CertificateState`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `CertificateState`")]
    pub type OnRecord = CertificateState;
    /// The name of [`MAX_WINDOW`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `MAX_WINDOW`")]
    pub const MOST_AT_ONCE: usize = MAX_WINDOW;
    /// How long a rotation waits for a member to react before it moves on to others.
    #[deprecated(since = "0.2.0", note = "this timeout is internal and may change")]
    pub const STALLED: time::Duration = STALL_TIMEOUT;
    /// How long a member has to renew its certificate.
    #[deprecated(since = "0.2.0", note = "this timeout is internal and may change")]
    pub const ANSWER: time::Duration = RENEWAL_TIMEOUT;
}

/// [`crate::node::issuance`], with its deprecated names.
pub mod issuance {
    pub use crate::node::issuance::*;

    /// The name of [`JOIN_RETRY_WINDOW`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `JOIN_RETRY_WINDOW`")]
    pub const IDEMPOTENT_JOIN: std::time::Duration = JOIN_RETRY_WINDOW;
}

/// [`crate::node::reclaim`], with its deprecated names.
pub mod reclaim {
    pub use crate::node::reclaim::*;

    /// The name of [`LastReclaim`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `LastReclaim`")]
    pub type FormerReturn = LastReclaim;
    /// The name of [`ReclaimRecord`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `ReclaimRecord`")]
    pub type ReturnRecord = ReclaimRecord;
    /// The name of [`ReclaimWait`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `ReclaimWait`")]
    pub type ReturnWait = ReclaimWait;
    /// The name of [`ReclaimTable`] in 0.1.
    pub use crate::node::reclaim::ReclaimTable as ReturnTable;
}

/// [`crate::x509::foreign_certificate`], with its deprecated names.
pub mod foreign_certificate {
    pub use crate::x509::foreign_certificate::*;

    /// The name of [`ForeignCertificate`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `ForeignCertificate`")]
    pub type OutsideCertificate = ForeignCertificate;
}

/// The name of [`foreign_certificate`] in 0.1.
#[deprecated(since = "0.2.0", note = "renamed to `foreign_certificate`")]
pub mod outside {
    pub use super::foreign_certificate::*;
}

impl RootAuthority {
    /// The name of [`RootAuthority::issuer_chain_pem`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `issuer_chain_pem`")]
    pub fn way_pem(&self) -> &str {
        self.issuer_chain_pem()
    }
}

impl NodeCredentials {
    /// The name of [`NodeCredentials::new_or_expired`] in 0.1.
    ///
    /// # Errors
    /// See [`CredentialsError`].
    #[deprecated(since = "0.2.0", note = "renamed to `new_or_expired`")]
    pub fn lapsed(
        chain_pem: &[u8],
        key: NodeKey,
        trust: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<Arc<Self>, CredentialsError> {
        Self::new_or_expired(chain_pem, key, trust, now)
    }
}

impl LiveTls {
    /// The name of [`LiveTls::set_issuer_rules`] in 0.1.
    #[deprecated(since = "0.2.0", note = "renamed to `set_issuer_rules`")]
    pub fn rule_issuers(&self, rules: IssuerRules) {
        self.set_issuer_rules(rules);
    }
}
