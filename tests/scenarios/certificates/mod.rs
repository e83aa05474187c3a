//! Joining, certificates, join tokens, and the root CA.

mod any_ca;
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
mod verdicts;
