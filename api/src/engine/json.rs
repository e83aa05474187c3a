//! JSON responses that are buffered so that they can be merged.

use axum::{
    body::{Body, to_bytes},
    response::{IntoResponse, Response},
};
use http::{StatusCode, header, response::Parts};
use serde_json::Value;

use crate::http::error::ApiError;

/// Maximum size of a response to merge. A list of 10,000 networks is about 10 MB.
const MAX_MERGED_BYTES: usize = 64 << 20;

pub(super) struct BufferedJson {
    head: Parts,
    pub(super) value: Value,
}

impl BufferedJson {
    /// Reads a JSON response. Returns `Err` if the response is an error or is not JSON.
    pub(super) async fn read(response: Response) -> Result<BufferedJson, Response> {
        if !response.status().is_success() {
            return Err(response);
        }
        let (head, body) = response.into_parts();
        let broken = |error: &dyn std::fmt::Display| {
            let text = format!("failed to read a response: {error}");
            ApiError::new(StatusCode::BAD_GATEWAY, text).into_response()
        };
        let bytes = to_bytes(body, MAX_MERGED_BYTES).await;
        let bytes = bytes.map_err(|error| broken(&error))?;
        let value = serde_json::from_slice(&bytes).map_err(|error| broken(&error))?;
        Ok(BufferedJson { head, value })
    }
}

/// Returns the items of a JSON array, or no items for any other value.
pub(super) fn list_of(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        _ => Vec::new(),
    }
}

pub(super) fn take_list(object: &mut Value, field: &str) -> Vec<Value> {
    list_of(object.get_mut(field).map(Value::take).unwrap_or_default())
}

/// Docker Engine writes an empty list as `null`.
pub(super) fn list_or_null(items: Vec<Value>) -> Value {
    (!items.is_empty()).then_some(items).into()
}

impl IntoResponse for BufferedJson {
    fn into_response(self) -> Response {
        let mut head = self.head;
        // These headers described the original body.
        head.headers.remove(header::CONTENT_LENGTH);
        head.headers.remove(header::TRANSFER_ENCODING);
        Response::from_parts(head, Body::from(format!("{}\n", self.value)))
    }
}
