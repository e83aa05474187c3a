//! The swarm part of the API: version prefix, headers, and routes.

pub(crate) mod fallback;
pub(crate) mod node_start;

use std::sync::Arc;

use axum::{
    Router,
    body::Body,
    response::{IntoResponse, Response},
};
use futures::future::{Either, ready};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use tower::Service;

use self::node_start::NodeStart;
use crate::http::{
    commit,
    error::{ApiError, PageNotFound},
    extract::RequestInfo,
    respond,
    version::{ApiVersion, Prefix, ServedVersions, VersionRange, Versions, prefix, with_path},
};

/// The swarm routes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SwarmApi {
    router: Router,
    start: Option<Arc<NodeStart>>,
    /// The API versions that requests may use.
    pub(crate) versions: ServedVersions,
}

impl SwarmApi {
    pub(crate) fn new(router: Router, start: Option<NodeStart>) -> SwarmApi {
        SwarmApi {
            router,
            start: start.map(Arc::new),
            versions: ServedVersions::default(),
        }
    }

    /// Handles a request that has been authorized.
    pub(crate) fn respond(
        &self,
        mut request: Request<Body>,
    ) -> impl Future<Output = Response> + Send + use<> {
        let versions = self.versions.get();
        let (wait, routed) = match read_prefix(&mut request, versions) {
            None => {
                let start = self.start.as_ref();
                let wait = start.and_then(|start| start.wait(request.uri().path()));
                (wait, Either::Left(self.router.clone().call(request)))
            }
            Some(reply) => (None, Either::Right(ready(Ok::<_, !>(reply)))),
        };
        async move {
            if let Some(wait) = wait {
                wait.await;
            }
            let mut response = match commit::track(routed).await {
                Ok(response) => response,
                Err(never) => match never {},
            };
            if response.extensions().get::<PageNotFound>().is_none() {
                add_version_headers(response.headers_mut(), versions.announced.newest);
            }
            response
        }
    }
}

/// Strips the version prefix from the path and attaches the version to the request.
/// Returns a response if the request should not be routed.
fn read_prefix(request: &mut Request<Body>, versions: Versions) -> Option<Response> {
    if request.method() == Method::OPTIONS {
        return Some(respond::empty(StatusCode::OK));
    }
    let path = request.uri().path();
    let VersionRange { oldest, newest } = versions.announced;
    let (version, rest) = match prefix(path, versions.accepted) {
        Prefix::None => (newest, None),
        Prefix::Served(version, rest) => (version, Some(rest)),
        Prefix::TooNew(text) => return Some(too_new(text, newest)),
        Prefix::TooOld(text) => return Some(too_old(text, oldest)),
    };
    let names_version = rest.is_some();
    // This is the only list that Docker Engine also serves with a trailing slash.
    let rest = match rest.unwrap_or(path) {
        "/networks/" => Some("/networks"),
        _ => rest,
    };
    // Only these paths support HEAD. The router would otherwise allow it for every GET.
    let is_headless = request.method() == Method::HEAD && {
        let path = rest.unwrap_or(path);
        path != "/_ping" && !fallback::allows_head(path)
    };
    if is_headless {
        return Some(ApiError::page_not_found().into_response());
    }
    if let Some(rest) = rest {
        match with_path(request.uri(), rest) {
            Some(uri) => *request.uri_mut() = uri,
            None => return Some(ApiError::page_not_found().into_response()),
        }
    }
    request.extensions_mut().insert(RequestInfo {
        version,
        names_version,
    });
    None
}

fn too_new(text: &str, newest: ApiVersion) -> Response {
    ApiError::bad_request(format!(
        "client version {text} is too new. Maximum supported API version is {newest}"
    ))
    .into_response()
}

/// Clients older than [`ApiVersion::MIN`] read errors as plain text.
fn too_old(text: &str, oldest: ApiVersion) -> Response {
    let message = format!(
        "client version {text} is too old. Minimum supported API version is {oldest}, please \
         upgrade your client to a newer version"
    );
    if ApiVersion::parse(text) >= ApiVersion::MIN {
        return ApiError::bad_request(message).into_response();
    }
    let mut response = Response::new(Body::from(message + "\n"));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}

/// Adds the headers that clients use for version negotiation.
pub(crate) fn add_version_headers(headers: &mut HeaderMap, newest: ApiVersion) {
    const SERVER: HeaderValue =
        HeaderValue::from_static(concat!("Waxseal/", env!("CARGO_PKG_VERSION"), " (linux)"));
    if let Ok(newest) = HeaderValue::try_from(newest.to_string()) {
        headers.insert("api-version", newest);
    }
    headers.insert("ostype", HeaderValue::from_static("linux"));
    headers.insert("docker-experimental", HeaderValue::from_static("false"));
    headers.insert(header::SERVER, SERVER);
}
