//! Serves `Hello`, a call that stock managers don't implement. A node uses it to detect a Waxseal
//! manager and to get its supported features and current time.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_cluster::timestamp;
use waxseal_wire::{
    FEATURES,
    waxseal::{HelloRequest, HelloResponse, hello_server},
};

use crate::context::Core;

/// The `Hello` gRPC service, which doesn't require a certificate.
pub(crate) struct HelloService(pub(crate) Arc<Core>);

#[async_impl]
impl hello_server::Hello for HelloService {
    async fn greet(
        &self,
        _request: Request<HelloRequest>,
    ) -> Result<Response<HelloResponse>, Status> {
        Ok(Response::new(HelloResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: self.0.feature_level,
            features: FEATURES.iter().map(|name| (*name).to_owned()).collect(),
            server_time: Some(timestamp(self.0.clock.now())),
            incarnation: (self.0).read(|state| state.cluster().map_or(0, |c| c.incarnation)),
            joining: (self.0).read(|state| {
                let node = state.node(&self.0.node_id);
                node.is_none_or(|node| node.manager_status.is_none())
            }),
        }))
    }
}
