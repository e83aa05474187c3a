//! Additions to the generated gRPC code: encoding, metadata, and status codes.

pub(crate) mod codec;
pub(crate) mod dispatcher;
pub(crate) mod features;
mod redact;
pub(crate) mod status;
pub(crate) mod updates;
pub(crate) mod versions;
