//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use bytes::Bytes;
use http::Request;
use waxseal_raft::codec;
use waxseal_wire::{
    Sealing,
    waxseal::{AppendRequest, RaftHeader, SnapshotBegin},
};

use super::endpoint::Endpoint;

/// Returns the head of a request to an external CA.
pub fn signer_request(url: &str) -> Option<Request<()>> {
    let request = Endpoint::parse(url).ok()?.request(Bytes::new());
    Some(request.ok()?.map(drop))
}

/// Converts a leader's request to openraft's type and back.
pub fn append(request: AppendRequest, sealing: &Sealing) -> Option<AppendRequest> {
    let converted = codec::append_in(request, sealing).ok()?;
    Some(codec::append_out(RaftHeader::default(), converted, sealing))
}

/// Converts a snapshot's description to openraft's types and back.
pub fn snapshot(begin: SnapshotBegin) -> Option<SnapshotBegin> {
    let (vote, meta) = codec::begin_in(begin).ok()?;
    Some(codec::begin_out(RaftHeader::default(), &vote, &meta))
}
