//! Commands for certificates, join tokens, and unlocking managers.

pub(crate) mod certificate;
mod history;
mod identity;
pub(crate) mod join_token;
pub(crate) mod records;
pub(crate) mod rejoins;
pub(crate) mod renewal;
pub(crate) mod signer;
pub(crate) mod unlock;
