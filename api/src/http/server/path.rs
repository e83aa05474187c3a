//! Normalizes request paths.
//!
//! Docker Engine decodes a path before routing it. Waxseal must do the same, or an escaped cluster
//! path would be mistaken for an unknown path and forwarded to the engine.

use std::fmt::Write as _;

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, Request, StatusCode, header};

use crate::http::{error::ApiError, version};

/// Paths that are an action for POST, but an object name for other methods.
const ACTIONS: [&str; 5] = [
    "/configs/create",
    "/networks/create",
    "/networks/prune",
    "/secrets/create",
    "/services/create",
];

/// Rewrites the request's path so that equivalent paths are routed the same way. Returns a response
/// if the path is malformed (400) or has empty or dot segments (301, as in Docker Engine).
pub(crate) fn normalize<B>(request: &mut Request<B>) -> Option<Response> {
    let sent = request.uri().path();
    let is_plain = !sent.contains('%') && !sent.contains("//") && !sent.contains("/.");
    if is_plain && !names_object_like_action(request.method(), sent) {
        return None;
    }
    let malformed = || {
        let text = "the request path has an invalid URL escape; encode a percent sign as %25";
        Some(ApiError::bad_request(text).into_response())
    };
    let Some(mut path) = canonical(sent) else {
        return malformed();
    };
    let cleaned = clean(&path);
    if cleaned != path {
        return Some(redirect(&cleaned, request.uri().query()));
    }
    if names_object_like_action(request.method(), &path)
        && let Some(last) = path.pop()
    {
        // With an escape, the segment matches the route's `{id}` instead of the action.
        push_escaped(&mut path, u32::from(last));
    }
    let Some(uri) = version::with_path(request.uri(), &path) else {
        return malformed();
    };
    *request.uri_mut() = uri;
    None
}

fn names_object_like_action(method: &Method, path: &str) -> bool {
    method != Method::POST && ACTIONS.contains(&version::unversioned(path))
}

/// Decodes every escape, and escapes only the bytes that a path can't contain (RFC 3986, 3.3).
fn canonical(path: &str) -> Option<String> {
    let mut canonical = String::with_capacity(path.len());
    let mut bytes = path.bytes();
    while let Some(mut byte) = bytes.next() {
        if byte == b'%' {
            let mut digit = || char::from(bytes.next()?).to_digit(16);
            byte = u8::try_from(digit()? * 16 + digit()?).ok()?;
        }
        if byte.is_ascii_alphanumeric() || b"/-._~!$&'()*+,;=:@".contains(&byte) {
            canonical.push(char::from(byte));
        } else {
            push_escaped(&mut canonical, u32::from(byte));
        }
    }
    Some(canonical)
}

fn push_escaped(path: &mut String, byte: u32) {
    // Writing to a string can't fail.
    let _ = write!(path, "%{byte:02X}");
}

/// Resolves empty and dot segments. A trailing slash is kept.
fn clean(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => segments.truncate(segments.len().saturating_sub(1)),
            name => segments.push(name),
        }
    }
    if path.ends_with('/') {
        segments.push("");
    }
    format!("/{}", segments.join("/"))
}

fn redirect(path: &str, query: Option<&str>) -> Response {
    let text = "the request path has an empty or dot segment; check the names in the path";
    let mut response = ApiError::new(StatusCode::MOVED_PERMANENTLY, text).into_response();
    let target = query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    if let Ok(target) = HeaderValue::try_from(target.into_bytes()) {
        response.headers_mut().insert(header::LOCATION, target);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the target that gets routed, or the status and location of the response.
    fn routed(method: &str, target: &str) -> String {
        let request = Request::builder().method(method).uri(target);
        let mut request = request.body(()).unwrap();
        let Some(response) = normalize(&mut request) else {
            return request.uri().to_string();
        };
        let location = response.headers().get(header::LOCATION);
        let location = location.map_or("", |location| location.to_str().unwrap());
        format!("{} {location}", response.status().as_u16())
    }

    #[test]
    fn paths_are_decoded_once_and_cleaned() {
        for (sent, expected) in [
            ("/v1.41/%73ecrets?a=%2F", "/v1.41/secrets?a=%2F"),
            ("/%76%31.41%2fswarm%2Fleave", "/v1.41/swarm/leave"),
            ("/%2573ecrets", "/%2573ecrets"),
            ("/images/a%3a1%3f%23%20%ff", "/images/a:1%3F%23%20%FF"),
            ("/volumes/.hidden/", "/volumes/.hidden/"),
            ("//swarm/./leave?force=1", "301 /swarm/leave?force=1"),
            ("/containers/%2e%2E/swarm//", "301 /swarm/"),
            ("/../..", "301 /"),
            ("//", "301 /"),
            ("/a%", "400 "),
            ("/a%4", "400 "),
            ("/a%+1", "400 "),
        ] {
            assert_eq!(routed("POST", sent), expected, "{sent}");
        }
    }
}
