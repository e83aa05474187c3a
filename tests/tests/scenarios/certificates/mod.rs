//! Joining, certificates, join tokens, and the root CA.

mod chains;
mod external_ca;
mod hsm;
pub(crate) mod join;
mod key_exchange;
mod lint;
mod own_roots;
mod profile;
mod rejoins;
mod revocation;
mod rotation;
mod tokens;
