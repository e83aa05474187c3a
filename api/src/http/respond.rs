//! Builders for JSON, empty, and streaming responses.

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderValue, StatusCode, header::CONTENT_TYPE};
use serde::{Serialize, Serializer as _};

use crate::http::{APPLICATION_JSON, error::ApiError};

/// Initial buffer size. Most objects fit after it grows once or twice.
const INITIAL_BUFFER_BYTES: usize = 512;
/// Chunk size for sending a large list. Smaller chunks would need more writes.
const LIST_CHUNK_BYTES: usize = 256 << 10;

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

/// Like [`list`], but serializes each value only when the client is ready for it, so the full text
/// of a long list is never held in memory. `write` appends one value to the buffer.
pub(crate) fn large_list<T: Send + 'static>(
    values: Vec<T>,
    write: impl Fn(&T, &mut Vec<u8>) -> serde_json::Result<()> + Send + 'static,
) -> Result<Response, ApiError> {
    let (mut values, mut is_done) = (values.into_iter().enumerate(), false);
    let mut next_chunk = move |mut chunk: Vec<u8>| {
        if is_done {
            return Ok(None);
        }
        while chunk.len() < LIST_CHUNK_BYTES {
            let Some((index, value)) = values.next() else {
                chunk.extend(b"]\n");
                is_done = true;
                break;
            };
            chunk.extend((index > 0).then_some(b','));
            write(&value, &mut chunk)?;
        }
        Ok::<_, serde_json::Error>(Some(chunk))
    };
    let first = next_chunk(b"[".to_vec()).map_err(serialization_error)?;
    let first = first.unwrap_or_default();
    // A short list gets a `Content-Length`.
    let body = match next_chunk(Vec::new()).map_err(serialization_error)? {
        None => Body::from(first),
        Some(second) => {
            let rest = std::iter::from_fn(move || next_chunk(Vec::new()).transpose());
            let chunks = [Ok(first), Ok(second)].into_iter().chain(rest);
            Body::from_stream(futures::stream::iter(chunks))
        }
    };
    Ok(json_response(StatusCode::OK, body))
}

fn rendered(
    status: StatusCode,
    write: impl FnOnce(&mut serde_json::Serializer<&mut Vec<u8>>) -> serde_json::Result<()>,
) -> Result<Response, ApiError> {
    let mut body = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    write(&mut serde_json::Serializer::new(&mut body)).map_err(serialization_error)?;
    body.push(b'\n');
    Ok(json_response(status, Body::from(body)))
}

fn serialization_error(error: serde_json::Error) -> ApiError {
    ApiError::internal(format!("failed to serialize the response: {error}"))
}

fn json_response(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, APPLICATION_JSON);
    response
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
