//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use crate::{grpc, proto::JwtSvidRequest};

/// Reads the body of a request for a token, and encodes it again.
pub fn token_request(body: &[u8]) -> Option<Vec<u8>> {
    let request: JwtSvidRequest = grpc::decode(body).ok()?;
    Some(grpc::encode(&request).to_vec())
}
