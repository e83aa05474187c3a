//! The reasons that a CA change is rejected. Where Docker Engine rejects the same change, the
//! message starts with its text.

use crate::import::ImportError;
use crate::skew::time_text;
use crate::{CaValidity, Objection, RootAuthorityError, TrustError};

/// The reason that a change was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeRefusal {
    /// A key was given without a certificate.
    #[error("if a signing CA key is provided, the signing CA cert must also be provided")]
    KeyAlone,
    /// Waxseal nodes can't use the CA.
    #[error(transparent)]
    Rejected(#[from] Objection),
    /// A generated root was requested, but the cluster signs with the operator's intermediate.
    #[error(
        "the cluster signs with your intermediate CA, which this command would discard; to provide \
         another CA, add --cert and --key to `waxseal ca rotate`, or to switch to a generated \
         root, add --generate"
    )]
    RootIsOffline,
    /// An intermediate was given without its key.
    #[error(
        "the desired CA certificate cannot contain multiple certificates; an external CA must \
         sign with a root, so provide the intermediate's key instead"
    )]
    ExternalIntermediate,
    /// The certificate can't be parsed, and a key was given.
    #[error(
        "invalid root certificates: {{\"code\":1003,\"message\":\"Failed to parse \
         certificate\"}}; {0}"
    )]
    InvalidRoot(ImportError),
    /// The certificate can't be parsed, and no key was given.
    #[error("could not parse the desired CA certificate; {0}")]
    Unreadable(ImportError),
    /// There are several certificates.
    #[error("the desired CA certificate cannot contain multiple certificates")]
    Several,
    /// The certificate isn't a root that nodes would accept.
    #[error("error while validating Root CA Certificate: {0}")]
    NotARoot(TrustError),
    /// The root expires within a year.
    #[error("CA certificate expires too soon")]
    ExpiresTooSoon,
    /// An intermediate expires within 30 days, or its new root within a year.
    #[error(
        "{0} expires too soon, at {at}; provide intermediates that are valid for another 30 days, \
         and a root that is valid for another year",
        at = time_text(.0.not_after)
    )]
    ChainExpiresTooSoon(Box<CaValidity>),
    /// The key is encrypted.
    #[error(
        "malformed private key: {{\"code\":2100,\"message\":\"Private key is encrypted.\"}}; {0}"
    )]
    EncryptedKey(ImportError),
    /// The key can't be used for signing.
    #[error("malformed private key: {0}")]
    Key(ImportError),
    /// The key belongs to a different certificate.
    #[error("certificate key mismatch")]
    KeyMismatch,
    /// The new signing certificate has the old key, but another subject.
    #[error("Cannot update to a cert with an identical key")]
    SameKey,
    /// The cluster's stored certificates can't be parsed, so a new CA can't be compared with them.
    #[error(
        "the cluster's current CA certificates are unreadable; restore the cluster from a backup"
    )]
    UnreadableCurrent(#[source] ImportError),
    /// The CA can't sign node certificates.
    #[error("{0}")]
    Unsuitable(RootAuthorityError),
}

impl ChangeRefusal {
    pub(super) fn from_key_error(error: &ImportError) -> ChangeRefusal {
        match error {
            ImportError::Encrypted => ChangeRefusal::EncryptedKey(ImportError::Encrypted),
            ImportError::KeyMismatch => ChangeRefusal::KeyMismatch,
            other => ChangeRefusal::Key(other.clone()),
        }
    }
}
