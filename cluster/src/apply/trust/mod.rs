//! Commands for certificates, join tokens, and the trust history.

pub(crate) mod certificate;
mod history;
pub(crate) mod join_token;
pub(crate) mod records;
pub(crate) mod rejoins;
pub(crate) mod renewal;
pub(crate) mod signer;
