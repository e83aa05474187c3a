//! Request errors.

use std::{io, time::Duration};

use http::StatusCode;
use waxseal_api_types::ErrorReason;

use crate::socket::{Socket, TcpAddress};

/// An error from a request to the daemon.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The daemon responded with an error.
    #[error("the daemon responded with {status}: {message}")]
    Rejected {
        /// The HTTP status.
        status: StatusCode,
        /// The daemon's explanation. Empty if the response has none.
        message: String,
        /// See [`ProblemDetails::hint`](waxseal_api_types::ProblemDetails::hint).
        hint: Option<String>,
        /// The cause, for errors that clients act on.
        reason: Option<ErrorReason>,
    },
    /// A request for one of Waxseal's own routes went to a Docker Engine.
    #[error("{0} is a Docker Engine socket, not a Waxseal daemon socket")]
    PlainEngine(Socket),
    /// The daemon doesn't have the route for this path.
    #[error("the daemon doesn't support {0}")]
    MissingRoute(String),
    /// Connecting to a unix socket failed.
    #[error("cannot connect to {0}")]
    Connect(Socket, #[source] io::Error),
    /// Connecting over TCP, or the TLS handshake, failed.
    #[error("cannot connect to the daemon on tcp://{0}")]
    ConnectTls(TcpAddress, #[source] io::Error),
    /// The address is a TCP address, but TLS isn't enabled.
    #[error("connecting over TCP requires mutual TLS, but DOCKER_TLS_VERIFY is not set")]
    TlsDisabled,
    /// A certificate or key file is missing or invalid.
    #[error("{0}")]
    TlsFiles(String),
    /// The daemon didn't accept the connection or respond in time.
    #[error("the daemon on {0} did not respond within {seconds} s", seconds = .1.as_secs())]
    Timeout(Socket, Duration),
    /// The connection was lost during a request.
    #[error("lost the connection to the daemon on {0}")]
    Disconnected(Socket, #[source] Box<dyn std::error::Error + Send + Sync>),
    /// The connection was lost while the named stream was being read.
    #[error("lost the connection while streaming {0}: {1}")]
    StreamInterrupted(&'static str, hyper::Error),
    /// The request is invalid, and wasn't sent.
    #[error("{0}")]
    InvalidRequest(String),
    /// The response from this path doesn't have the expected shape.
    #[error("cannot parse the response from {0}")]
    InvalidResponse(String, #[source] serde_json::Error),
    /// A read failed after the daemon had accepted a change from the same client.
    #[error("a request failed, but the changes before it took effect")]
    AfterChange(#[source] Box<Error>),
}

impl Error {
    /// Returns true if a request for a route without an ID failed because the server lacks that
    /// route. A daemon denies an unknown route unless the client is an administrator.
    pub fn is_unsupported(&self) -> bool {
        matches!(
            self,
            Error::PlainEngine(_)
                | Error::MissingRoute(_)
                | Error::Rejected {
                    status: StatusCode::NOT_FOUND | StatusCode::FORBIDDEN,
                    ..
                }
        )
    }
}
