//! Forwards some responses as raw bytes. Image and file downloads are faster this way. For `attach`
//! and `exec`, the engine switches to a raw stream even if the request has no `Upgrade` header.

use axum::{body::to_bytes, extract::Request, response::Response};
use bytes::{BufMut, BytesMut};
use http::{HeaderValue, Method, header, request::Parts};
use hyper::body::Body;

use super::{CombinedApi, client::IfDown};
use crate::http::{
    error::ApiError,
    socket::raw_response::{RawHandoff, Traffic},
    version::unversioned,
};

/// Maximum body size for these requests. Only `exec` has a body, with a few options.
const MAX_BODY_BYTES: usize = 4 << 10;

/// Returns the kind of traffic that follows a request, or `None` if it isn't a raw request.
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

impl CombinedApi {
    /// Lets the engine respond directly on the client's connection, which is then closed.
    pub(super) async fn pass_raw(
        &self,
        mut request: Request,
        response: RawHandoff,
        traffic: Traffic,
    ) -> Result<Response, ApiError> {
        self.facts
            .adapt(&self.engine, &mut request, IfDown::Wait)
            .await?;
        let (mut head, body) = request.into_parts();
        let body = to_bytes(body, MAX_BODY_BYTES).await;
        let body = body.map_err(|error| ApiError::bad_request(error.to_string()))?;
        // Close the connection afterward, or the engine would also get the client's next request,
        // which may be a swarm request.
        let close = HeaderValue::from_static("close");
        head.headers.insert(header::CONNECTION, close);
        let host = head.headers.entry(header::HOST);
        host.or_insert(HeaderValue::from_static("docker"));
        let source = self.engine.ask(&encode(&head, &body)).await?;
        match response.hand_off(source, traffic).await {}
    }
}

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
