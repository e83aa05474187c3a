//! The entry point of every request, for both the cluster and the Docker Engine.

use std::{future::Future, sync::Arc};

use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use futures::future::Either;
use http::Request;
use hyper::body::Incoming;
use waxseal_api_types::dry_run::DryRunRequest;

use super::{
    connection_limit::{Slot, TrackedBody},
    path,
    request_body::RequestBody,
};
use crate::{
    access::{Guard, peer::Peer},
    engine::CombinedRouter,
    http::{
        error::ApiError,
        swarm_api::{SwarmApi, add_version_headers},
        version::unversioned,
    },
};

/// The API as a service for one client; cheap to clone.
#[derive(Clone)]
pub struct EngineService {
    guard: Arc<Guard>,
    backend: Arc<ApiBackend>,
    peer: Arc<Peer>,
}

/// The handler for a request once it has been authorized.
pub(crate) struct ApiBackend {
    pub(crate) swarm: SwarmApi,
    /// Set if the host's engine handles everything outside the swarm API.
    pub(crate) combined: Option<CombinedRouter>,
}

impl ApiBackend {
    pub(crate) fn respond(
        &self,
        request: Request<Body>,
    ) -> impl Future<Output = Response> + Send + use<> {
        match &self.combined {
            None => Either::Left(self.swarm.respond(request)),
            Some(combined) => Either::Right(combined.respond(request)),
        }
    }
}

impl EngineService {
    pub(super) fn new(
        guard: Arc<Guard>,
        backend: Arc<ApiBackend>,
        peer: Arc<Peer>,
    ) -> EngineService {
        EngineService {
            guard,
            backend,
            peer,
        }
    }

    /// Handles one request.
    pub fn respond<B>(&self, request: Request<B>) -> impl Future<Output = Response> + Send + use<B>
    where
        B: hyper::body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.clone().respond_with_body(request.map(Body::new))
    }

    /// Handles a request that arrived on the connection with this slot.
    pub(super) fn respond_on(
        &self,
        slot: &Slot,
        request: Request<Incoming>,
    ) -> impl Future<Output = Response<TrackedBody<Body>>> + Send + use<> {
        let request = RequestBody::wrap(request);
        slot.track(match slot.rejection().map(ApiError::unavailable) {
            None => Either::Left(self.respond(request)),
            Some(error) => {
                let mut response = if request.uri().path().starts_with("/waxseal/") {
                    error.into_problem()
                } else {
                    error.into_response()
                };
                // Without these headers, some clients fall back to the oldest API version and keep
                // using it.
                let newest = self.backend.swarm.versions.get().announced.newest;
                add_version_headers(response.headers_mut(), newest);
                Either::Right(std::future::ready(response))
            }
        })
    }

    async fn respond_with_body(self, mut request: Request<Body>) -> Response {
        match path::normalize(&mut request) {
            Some(response) => response,
            // Boxed, so that the futures of other requests stay small.
            None if unversioned(request.uri().path()) == DryRunRequest::ROUTE => {
                let guard = &self.guard;
                Box::pin(guard.respond_to_dry_run(&self.peer, &self.backend, request)).await
            }
            None => self.guard.respond(&self.peer, &self.backend, request).await,
        }
    }
}
