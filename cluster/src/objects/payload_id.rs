//! Identifies a secret or config.

use waxseal_secrets::Kind;

/// The kind and ID of a secret or config. Secrets sort before configs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PayloadId<'a> {
    /// Whether the object is a secret or a config.
    pub kind: Kind,
    /// The object's ID, not its name.
    pub id: &'a str,
}

impl<'a> PayloadId<'a> {
    /// Identifies an object of either kind.
    pub const fn new(kind: Kind, id: &'a str) -> PayloadId<'a> {
        PayloadId { kind, id }
    }

    /// Identifies a secret.
    pub const fn secret(id: &'a str) -> PayloadId<'a> {
        PayloadId::new(Kind::Secret, id)
    }

    /// Identifies a config.
    pub const fn config(id: &'a str) -> PayloadId<'a> {
        PayloadId::new(Kind::Config, id)
    }
}
