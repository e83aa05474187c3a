//! The encodings of commands and snapshots.

pub(crate) mod codec;
pub(crate) mod snapshot;
