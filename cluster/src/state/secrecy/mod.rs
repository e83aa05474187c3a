//! Keeps secret data encrypted in memory, wipes it after use, and leaves it out of logs.

pub(crate) mod cipher;
pub(crate) mod redact;
pub(crate) mod wiped;
