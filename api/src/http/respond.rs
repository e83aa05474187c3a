//! Builders for JSON, empty, and streaming responses.

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderValue, StatusCode, header::CONTENT_TYPE};
use serde::{Serialize, Serializer as _};

use crate::http::{APPLICATION_JSON, error::ApiError};

/// Initial buffer size. Most objects fit after it grows once or twice.
const INITIAL_BUFFER_BYTES: usize = 512;

/// Responds with `value` as JSON followed by a newline, as Docker Engine does.
pub(crate) fn json<T: Serialize>(status: StatusCode, value: &T) -> Result<Response, ApiError> {
    rendered(status, |serializer| value.serialize(serializer))
}

/// Responds with 200 and a JSON list. Each value is created, written, and dropped in turn, so a
/// list of 10,000 services needs memory only for the serialized text.
pub(crate) fn list<T: Serialize>(
    values: impl IntoIterator<Item = T>,
) -> Result<Response, ApiError> {
    rendered(StatusCode::OK, |serializer| serializer.collect_seq(values))
}

fn rendered(
    status: StatusCode,
    write: impl FnOnce(&mut serde_json::Serializer<&mut Vec<u8>>) -> serde_json::Result<()>,
) -> Result<Response, ApiError> {
    let mut body = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    write(&mut serde_json::Serializer::new(&mut body)).map_err(|error| {
        ApiError::internal(format!("failed to serialize the response: {error}"))
    })?;
    body.push(b'\n');
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, APPLICATION_JSON);
    Ok(response)
}

pub(crate) fn ok<T: Serialize>(value: &T) -> Result<Response, ApiError> {
    json(StatusCode::OK, value)
}

pub(crate) fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Marks a response that may stream indefinitely.
#[derive(Clone, Copy)]
pub(crate) struct Streamed;

/// Returns a 200 response with a chunked body, flushing after each item. The caller must end
/// `chunks` when the server stops.
pub(crate) fn stream(
    content_type: Option<HeaderValue>,
    chunks: impl Stream<Item = Result<Bytes, std::io::Error>> + Send + 'static,
) -> Response {
    let mut response = Response::new(Body::from_stream(chunks.boxed()));
    response.extensions_mut().insert(Streamed);
    if let Some(content_type) = content_type {
        response.headers_mut().insert(CONTENT_TYPE, content_type);
    }
    response
}
