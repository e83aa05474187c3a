//! The entry point of every request, for both the cluster and the Docker Engine.

use std::future::Future;

use axum::{body::Body, response::Response};
use futures::future::{Either, ready};
use http::Request;

use super::path;
use crate::{
    engine::CombinedRouter,
    http::{extract::Peer, swarm_api::SwarmApi},
};

/// The API as a service; cheap to clone.
#[derive(Clone)]
pub struct EngineService {
    pub(super) answers: ApiBackend,
    peer: Option<Peer>,
}

#[derive(Clone)]
pub(super) enum ApiBackend {
    /// Only the swarm API is served.
    Swarm(SwarmApi),
    /// The host's engine handles everything outside the swarm API.
    Whole(CombinedRouter),
}

impl EngineService {
    pub(super) fn new(answers: ApiBackend) -> EngineService {
        EngineService {
            answers,
            peer: None,
        }
    }

    /// Returns a copy of the service for the given caller.
    pub(super) fn for_peer(&self, peer: Option<Peer>) -> EngineService {
        let answers = self.answers.clone();
        EngineService { answers, peer }
    }

    /// Handles one request.
    pub fn answer<B>(&self, request: Request<B>) -> impl Future<Output = Response> + Send + use<B>
    where
        B: hyper::body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let mut request = request.map(Body::new);
        if let Some(peer) = self.peer {
            request.extensions_mut().insert(peer);
        }
        if let Some(response) = path::normalize(&mut request) {
            return Either::Left(ready(response));
        }
        Either::Right(match &self.answers {
            ApiBackend::Swarm(swarm) => Either::Left(swarm.answer(request)),
            ApiBackend::Whole(whole) => Either::Right(whole.answer(request)),
        })
    }
}
