//! Forwards requests that only the engine handles.

use std::{os::unix::net::UnixStream, sync::Arc};

use axum::{body::Body, response::Response};
use http::{Request, StatusCode, Version, header};
use hyper::{body::Body as _, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use tracing::debug;

use super::{
    CombinedApi,
    client::{Connection, IfDown, upgraded},
};
use crate::http::{
    error::ApiError,
    respond::Streamed,
    socket::{tunnel::tunnel, upgrade::AfterUpgrade},
};

impl CombinedApi {
    /// Forwards a request and its response, streaming both.
    pub(super) async fn pass(&self, mut request: Request<Body>) -> Result<Response, ApiError> {
        let after_upgrade = request.extensions_mut().remove::<AfterUpgrade>();
        let client = if request.headers().contains_key(header::UPGRADE) {
            Some(hyper::upgrade::on(&mut request))
        } else {
            // `Connection` is a hop-by-hop header.
            request.headers_mut().remove(header::CONNECTION);
            None
        };
        let (mut response, connection) =
            self.facts.send(&self.engine, request, IfDown::Wait).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            if let (Some(client), Some(after_upgrade)) = (client, after_upgrade) {
                let engine = hyper::upgrade::on(&mut response);
                let socket = after_upgrade.socket.clone();
                after_upgrade.set(copy_both(client, socket, engine, connection));
            }
            return Ok(response);
        }
        response.headers_mut().remove(header::CONNECTION);
        if !response.headers().contains_key(header::CONTENT_LENGTH)
            && !response.body().is_end_stream()
        {
            response.extensions_mut().insert(Streamed);
            if !response.headers().contains_key(header::TRANSFER_ENCODING) {
                // This is raw container output for a client that doesn't support upgrades. It ends
                // when the connection closes, as in HTTP/1.0.
                *response.version_mut() = Version::HTTP_10;
            }
        }
        Ok(response)
    }
}

/// Connects the client to the engine once both connections are upgraded.
async fn copy_both(
    client: OnUpgrade,
    socket: Option<Arc<UnixStream>>,
    engine: OnUpgrade,
    _connection: Connection,
) {
    let copied = async {
        let client = client.await.map_err(std::io::Error::other)?;
        tunnel(TokioIo::new(client), socket, upgraded(engine).await?).await
    };
    if let Err(error) = copied.await {
        debug!(%error, "a connection to the Docker Engine closed unexpectedly");
    }
}
