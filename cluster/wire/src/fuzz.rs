//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use std::net::SocketAddr;

use http::HeaderValue;

use crate::accept::{body::Messages, envelope};

/// Returns the caller's address from a relayed call's envelope.
pub fn relayed_address(header: &HeaderValue) -> Option<SocketAddr> {
    Some(envelope::open(header).ok()?.address)
}

/// Returns true if no gRPC message in the stream is larger than `limit`.
pub fn is_within_limit<'a>(mut chunks: impl Iterator<Item = &'a [u8]>, limit: usize) -> bool {
    let mut messages = Messages::with_limit(limit);
    chunks.all(|chunk| messages.follow(chunk).is_ok())
}
