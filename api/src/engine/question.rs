//! Requests as the client sent them, and those that are derived from them.

use std::convert::Infallible;

use axum::{
    body::Body,
    extract::{FromRequestParts, Request},
};
use http::{
    Extensions, HeaderMap, Method, Uri,
    header::{CONTENT_LENGTH, CONTENT_TYPE, EXPECT, TRANSFER_ENCODING},
    request::Parts,
    uri::PathAndQuery,
};

use crate::http::version;

/// A request's target and extensions before it was routed here. Routes match the path without its
/// version, and what they add would confuse those of the swarm.
#[derive(Clone)]
pub(super) struct Sent {
    uri: Uri,
    extensions: Extensions,
}

impl Sent {
    /// Removes the version from the path for the routes, and keeps what was sent.
    pub(super) fn keep(request: &mut Request) {
        let sent = Sent {
            uri: request.uri().clone(),
            extensions: request.extensions().clone(),
        };
        if let Some((_, rest)) = version::split(sent.uri.path())
            && let Some(uri) = version::with_path(&sent.uri, rest)
        {
            *request.uri_mut() = uri;
        }
        request.extensions_mut().insert(sent);
    }

    /// The request as it was sent.
    pub(super) fn restore(mut request: Request) -> Request {
        if let Some(sent) = request.extensions_mut().remove::<Sent>() {
            *request.uri_mut() = sent.uri;
            *request.extensions_mut() = sent.extensions;
        }
        request
    }
}

/// A request without its body, which both sides can be asked.
#[derive(Clone)]
pub(super) struct Question {
    parts: Parts,
    /// `/v1.41`, or nothing.
    prefix: String,
}

impl<S: Send + Sync> FromRequestParts<S> for Question {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Question, Infallible> {
        let mut parts = parts.clone();
        let mut prefix = String::new();
        if let Some(sent) = parts.extensions.remove::<Sent>() {
            let path = sent.uri.path();
            let end = path.len().saturating_sub(parts.uri.path().len());
            prefix = path[..end].to_owned();
            parts.uri = sent.uri;
            parts.extensions = sent.extensions;
        }
        Ok(Question { parts, prefix })
    }
}

impl Question {
    /// The request with `body`, which is empty or as it was sent.
    pub(super) fn with_body(&self, body: impl Into<Body>) -> Request {
        Request::from_parts(self.parts.clone(), body.into())
    }

    /// The request, which had no body.
    pub(super) fn request(&self) -> Request {
        self.with_body(Body::empty())
    }

    /// The path without its version.
    pub(super) fn path(&self) -> &str {
        version::unversioned(self.parts.uri.path())
    }

    /// `GET` of `target`, a path with its query, in the same version.
    pub(super) fn get(&self, target: &str) -> Question {
        let mut question = self.clone();
        question.parts.method = Method::GET;
        for of_body in [CONTENT_LENGTH, CONTENT_TYPE, EXPECT, TRANSFER_ENCODING] {
            question.parts.headers.remove(of_body);
        }
        question.set_target(target);
        question
    }

    /// The same method and query for another path.
    pub(super) fn with_path(&self, path: &str) -> Question {
        let mut question = self.clone();
        match self.parts.uri.query() {
            Some(query) => question.set_target(&format!("{path}?{query}")),
            None => question.set_target(path),
        }
        question
    }

    fn set_target(&mut self, target: &str) {
        let target = PathAndQuery::try_from(format!("{}{target}", self.prefix));
        // What cannot be in a path is no id, and nothing is found.
        self.parts.uri = target.map_or_else(|_| Uri::default(), Uri::from);
    }

    pub(super) fn headers_mut(&mut self) -> &mut HeaderMap {
        &mut self.parts.headers
    }
}
