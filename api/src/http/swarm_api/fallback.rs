//! Answers for routes that only container engines have, and for unknown paths.

use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode, Uri};

use crate::http::error::ApiError;

/// First path segments of the Engine API that are not about the swarm.
const ENGINE_ONLY: &[&str] = &[
    "build",
    "commit",
    "containers",
    "exec",
    "grpc",
    "images",
    "plugins",
    "session",
    "volumes",
];

/// Path endings of requests that attach containers to networks.
const NETWORK_CONTAINER_ACTIONS: [&str; 2] = ["/connect", "/disconnect"];

/// Advice for requests that only a container engine can answer.
const USE_AN_ENGINE: &str = "containers are run by Docker Engine workers; this daemon has no engine, so run \"waxseal engine attach\" on its host, point DOCKER_HOST at such a worker, or run tasks from here with \"docker service create\"";

/// Returns true if engines answer `HEAD` for the path: `docker cp` uses it for a file in a
/// container.
pub(crate) fn allows_head(path: &str) -> bool {
    path.starts_with("/containers/") && path.ends_with("/archive")
}

fn is_engine_only(path: &str) -> bool {
    let first = path.split('/').nth(1).unwrap_or("");
    let of_network = first == "networks"
        && NETWORK_CONTAINER_ACTIONS
            .iter()
            .any(|end| path.ends_with(end));
    (ENGINE_ONLY.contains(&first) && !path.ends_with('/')) || of_network
}

/// 404 for a single container, image, volume or plugin, of which there are none; 501 for other
/// requests to a container engine; else 404 `page not found`.
pub(crate) async fn fallback(method: Method, uri: Uri) -> Response {
    let path = uri.path();
    if is_engine_only(path) {
        let missing = missing_object(path).filter(|_| method == Method::GET);
        return match missing {
            Some(text) => ApiError::new(StatusCode::NOT_FOUND, format!("{text}; {USE_AN_ENGINE}")),
            None => ApiError::not_implemented(USE_AN_ENGINE),
        }
        .into_response();
    }
    match path.split('/').nth(1) {
        Some("waxseal") => ApiError::page_not_found().into_problem(),
        _ => ApiError::page_not_found().into_response(),
    }
}

/// The engine's text for a missing object, if the path is that of one. `docker inspect NAME` looks
/// for a container first, and for a service only if there is none.
fn missing_object(path: &str) -> Option<String> {
    let (kind, name) = path.strip_prefix('/')?.split_once('/')?;
    if kind == "volumes" {
        return Some(format!("get {name}: no such volume"));
    }
    let name = name.strip_suffix("/json")?;
    match kind {
        "containers" => Some(format!("No such container: {name}")),
        "images" => Some(format!("No such image: {name}")),
        "plugins" => Some(format!("plugin {name:?} not found")),
        _ => None,
    }
}
