//! Requests whose answers pass to the client without being parsed: images and files, for speed, and
//! `attach` and `exec` without an `Upgrade` header, where the engine leaves HTTP all the same.

use axum::{body::to_bytes, extract::Request, response::Response};
use bytes::{BufMut, BytesMut};
use http::{HeaderValue, Method, header, request::Parts};
use hyper::body::Body;

use super::{WholeApi, client::IfDown};
use crate::http::{
    error::ApiError,
    socket::raw_answer::{RawAnswer, Traffic},
    version::unversioned,
};

/// Largest body of such a request. Only `exec` has one, with a few options.
const MAX_BODY_BYTES: usize = 4 << 10;

/// What follows a request; `None` if it is not one of these.
pub(super) fn traffic(request: &Request) -> Option<Traffic> {
    let path = unversioned(request.uri().path());
    let (kind, action) = (path.split('/').nth(1)?, path.rsplit('/').next()?);
    let traffic = match (request.method(), kind, action) {
        (&Method::GET, "images", "get") | (&Method::GET, "containers", "archive" | "export") => {
            Traffic::Download
        }
        (&Method::POST, "containers", "attach") | (&Method::POST, "exec", "start") => {
            Traffic::Interactive
        }
        _ => return None,
    };
    let is_short = request.body().size_hint().exact()? <= MAX_BODY_BYTES as u64;
    let has = |name| request.headers().contains_key(name);
    (is_short && !has(header::UPGRADE) && !has(header::EXPECT)).then_some(traffic)
}

impl WholeApi {
    /// Lets the engine answer on the client's connection, which then ends.
    pub(super) async fn pass_raw(
        &self,
        mut request: Request,
        answer: RawAnswer,
        traffic: Traffic,
    ) -> Result<Response, ApiError> {
        self.facts
            .adapt(&self.engine, &mut request, IfDown::Wait)
            .await?;
        let (mut head, body) = request.into_parts();
        let body = to_bytes(body, MAX_BODY_BYTES).await;
        let body = body.map_err(|error| ApiError::bad_request(error.to_string()))?;
        // Else the engine would also answer the client's next request, which may be about the swarm.
        let close = HeaderValue::from_static("close");
        head.headers.insert(header::CONNECTION, close);
        let host = head.headers.entry(header::HOST);
        host.or_insert(HeaderValue::from_static("docker"));
        let source = self.engine.ask(&encode(&head, &body)).await?;
        match answer.leave_to(source, traffic).await {}
    }
}

/// A request as it is sent.
fn encode(head: &Parts, body: &[u8]) -> BytesMut {
    let mut request = BytesMut::new();
    let target = head.uri.path_and_query();
    let target = target.map_or("/", |target| target.as_str());
    request.put(format!("{} {target} {:?}\r\n", head.method, head.version).as_bytes());
    for (name, value) in &head.headers {
        request.put(name.as_str().as_bytes());
        request.put(&b": "[..]);
        request.put(value.as_bytes());
        request.put(&b"\r\n"[..]);
    }
    request.put(&b"\r\n"[..]);
    request.put(body);
    request
}
