//! Tests the expiration, revocation, and rotation of certificates and tokens.

mod expiry;
mod interrupted;
mod rejoins;
mod revocation;
mod rotation;
mod tokens;
