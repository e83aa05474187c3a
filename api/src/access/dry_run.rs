//! `/waxseal/v1/dry-run`: sends requests through the guard and their own handlers, in a
//! [dry run](crate::cluster::dry_run).

use axum::{body::Body, extract::Request, response::Response};
use http::{Method, StatusCode, header};
use serde_json::Value;
use waxseal_api_types::dry_run::{DryRunRequest, DryRunStep};

use super::{Guard, peer::Peer};
use crate::{
    cluster::dry_run,
    http::{
        APPLICATION_JSON,
        error::ApiError,
        extract::Json,
        respond,
        routes::{Permission, Routes, doc},
        server::{path, service::ApiBackend},
        version::unversioned,
    },
};

pub(crate) fn routes() -> Routes {
    Routes::new().post(
        DryRunRequest::ROUTE,
        // Each request in the body needs its own permission.
        Permission::Connect,
        doc("Try a request without changing anything, and return its response").returns::<Value>(),
        decode,
    )
}

/// Hands the body to [`Guard::respond_to_dry_run`], because a handler doesn't know the client.
async fn decode(Json(body): Json<DryRunRequest>) -> Response {
    let mut response = respond::empty(StatusCode::OK);
    response.extensions_mut().insert(body);
    response
}

impl Guard {
    /// Responds to a request for [`DryRunRequest::ROUTE`].
    pub(crate) async fn respond_to_dry_run(
        &self,
        peer: &Peer,
        backend: &ApiBackend,
        request: Request,
    ) -> Response {
        let mut response = self.respond(peer, backend, request).await;
        if let Some(body) = response.extensions_mut().remove() {
            let tried = self.try_steps(peer, backend, body).await;
            response = tried.unwrap_or_else(ApiError::into_problem);
        }
        (response.headers_mut()).insert(DryRunRequest::HEADER, 1.into());
        response
    }

    /// Returns the response to the last request, unless an earlier request fails.
    async fn try_steps(
        &self,
        peer: &Peer,
        backend: &ApiBackend,
        DryRunRequest { earlier, request }: DryRunRequest,
    ) -> Result<Response, ApiError> {
        if earlier.len() > DryRunRequest::MAX_EARLIER {
            return Err(ApiError::bad_request(format!(
                "a dry run can have at most {} earlier requests",
                DryRunRequest::MAX_EARLIER
            )));
        }
        let mut last = parse(&request)?;
        if let Some(response) = path::normalize(&mut last) {
            return Ok(response);
        }
        let (method, path) = (last.method(), unversioned(last.uri().path()));
        // An audited read has an effect, such as handing out a key.
        let is_plain = |permission| !matches!(permission, Permission::Audited(_));
        let is_read =
            method == Method::GET && self.policy.permission(method, path).is_some_and(is_plain);
        if is_read && !self.policy.has_dry_run(method, path) {
            return Ok(self.respond(peer, backend, last).await);
        }
        let trying = async {
            for step in &earlier {
                let response = self.try_step(peer, backend, parse(step)?).await?;
                if !response.status().is_success() {
                    return Ok(response);
                }
            }
            self.try_step(peer, backend, last).await
        };
        dry_run::run(trying).await
    }

    async fn try_step(
        &self,
        peer: &Peer,
        backend: &ApiBackend,
        mut request: Request,
    ) -> Result<Response, ApiError> {
        if let Some(response) = path::normalize(&mut request) {
            return Ok(response);
        }
        let (method, path) = (request.method(), unversioned(request.uri().path()));
        if !self.policy.has_dry_run(method, path) {
            let text = format!("{method} {path} doesn't support dry runs");
            return Err(ApiError::bad_request(text));
        }
        Ok(self.respond(peer, backend, request).await)
    }
}

fn parse(step: &DryRunStep) -> Result<Request, ApiError> {
    let request = http::Request::builder()
        .method(&*step.method)
        .uri(&step.path)
        .header(header::CONTENT_TYPE, APPLICATION_JSON)
        .header(header::CONTENT_LENGTH, step.body.0.len())
        .body(Body::from(String::clone(&step.body.0)));
    request.map_err(|error| {
        ApiError::bad_request(format!("a request in the dry run is malformed: {error}"))
    })
}
