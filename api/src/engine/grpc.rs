//! gRPC calls to the engine's BuildKit, which clients make over HTTP/2 on the API socket.

use axum::{body::Body, extract::Request, response::Response};
use http::{Uri, Version, header};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixStream;

use super::{CombinedApi, client::IfDown};
use crate::http::{
    error::ApiError,
    socket::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES},
};

/// Returns true if an engine would route this request to its gRPC server instead of its API.
pub(super) fn is_grpc(request: &Request) -> bool {
    let media_type = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && media_type.is_some_and(|text| text.as_bytes().starts_with(b"application/grpc"))
}

impl CombinedApi {
    /// Forwards one call over a new HTTP/2 connection, streaming in both directions.
    pub(super) async fn pass_grpc(&self, mut request: Request) -> Result<Response, ApiError> {
        let target = Uri::try_from(format!("http://docker{}", request.uri()));
        *request.uri_mut() = target.map_err(|_| ApiError::page_not_found())?;
        request.headers_mut().remove(header::HOST);
        let socket = UnixStream::from_std(self.engine.open(IfDown::Wait).await?);
        let socket = socket.map_err(|error| self.engine.unreachable_error(error))?;
        let failed = |error: hyper::Error| {
            let cause = format!("{error} (gRPC over HTTP/2 requires Docker Engine 29.2 or later)");
            self.engine.unreachable_error(cause)
        };
        let (mut sender, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(TokioIo::new(socket))
            .await
            .map_err(failed)?;
        // The task ends once `sender` is dropped and this call has finished.
        tokio::spawn(connection);
        let response = sender.send_request(request).await.map_err(failed)?;
        Ok(response.map(Body::new))
    }
}
