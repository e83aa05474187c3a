//! A raw Engine API client, for requests that the CLI doesn't send.

use std::{
    io::{Read, Write},
    net::Shutdown,
    os::unix::net::UnixStream as StdUnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::{net::UnixStream, runtime::Runtime, time::timeout};

use crate::checks::wait::stretched;

/// Timeout for one call. Some calls wait for a node to start.
const LIMIT: Duration = Duration::from_secs(30);

/// A client for an Engine API socket.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
    limit: Duration,
}

/// A response whose body has been fully read.
#[derive(Debug, Clone)]
pub struct ApiResponse {
    /// The status code.
    pub status: StatusCode,
    /// The response headers.
    pub headers: HeaderMap,
    /// The response body.
    pub body: Bytes,
}

impl ApiResponse {
    /// Parses the body as JSON.
    ///
    /// # Errors
    /// Fails if the body isn't valid JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.body)
            .with_context(|| format!("not JSON: {}", String::from_utf8_lossy(&self.body)))
    }

    /// Returns the `message` field of an error response.
    ///
    /// # Errors
    /// Fails if the body doesn't have one.
    pub fn message(&self) -> Result<String> {
        let body = self.json()?;
        let message = body["message"].as_str().context("no message")?;
        Ok(message.to_owned())
    }

    /// Returns the response if it has the expected status.
    ///
    /// # Errors
    /// Fails if the status is different.
    pub fn expect(self, status: u16) -> Result<ApiResponse> {
        if self.status.as_u16() != status {
            bail!(
                "answered {}, not {status}: {}",
                self.status,
                String::from_utf8_lossy(&self.body)
            );
        }
        Ok(self)
    }
}

impl Engine {
    /// Creates a client for this socket.
    #[must_use]
    pub fn new(socket: &Path) -> Engine {
        Engine {
            socket: socket.to_owned(),
            limit: LIMIT,
        }
    }

    /// Returns the same client with a different timeout per call.
    #[must_use]
    pub fn with_limit(self, limit: Duration) -> Engine {
        Engine { limit, ..self }
    }

    /// Returns the socket path.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Opens a connection that can be reused for sequential calls.
    ///
    /// # Errors
    /// Fails if the socket can't be reached.
    pub fn connect(&self) -> Result<Connection> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let sender = runtime.block_on(async {
            let stream = UnixStream::connect(&self.socket).await?;
            let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            anyhow::Ok(sender)
        });
        let sender = sender.with_context(|| format!("connect to {}", self.socket.display()))?;
        Ok(Connection {
            runtime,
            sender,
            limit: stretched(self.limit),
        })
    }

    /// Sends a POST request and disconnects half a second later.
    ///
    /// # Errors
    /// Fails if the request can't be sent.
    pub fn leave_early(&self, path: &str, body: &Value) -> Result<()> {
        let body = body.to_string();
        let mut stream = StdUnixStream::connect(&self.socket)?;
        write!(
            stream,
            "POST {path} HTTP/1.1\r\nHost: d\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        )?;
        std::thread::sleep(Duration::from_millis(500));
        Ok(())
    }

    /// Makes one call, with an optional JSON body.
    ///
    /// # Errors
    /// Fails if there is no response.
    pub fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Result<ApiResponse> {
        self.connect()?.call(method, path, body)
    }

    /// Sends a GET request that must succeed, and returns the JSON body.
    ///
    /// # Errors
    /// Fails unless the response has status 200 and a JSON body.
    pub fn get(&self, path: &str) -> Result<Value> {
        self.call("GET", path, None)?.expect(200)?.json()
    }

    /// Sends one request with raw bytes as its body.
    ///
    /// # Errors
    /// Fails if there is no response.
    pub fn send_bytes(&self, method: &str, path: &str, body: Vec<u8>) -> Result<ApiResponse> {
        self.connect()?.send(method, path, "application/json", body)
    }
}

/// An open connection.
#[derive(Debug)]
pub struct Connection {
    runtime: Runtime,
    sender: http1::SendRequest<Full<Bytes>>,
    limit: Duration,
}

impl Connection {
    /// Makes one call, with an optional JSON body.
    ///
    /// # Errors
    /// Fails if there is no response.
    pub fn call(&mut self, method: &str, path: &str, body: Option<&Value>) -> Result<ApiResponse> {
        let bytes = body.map(Value::to_string).unwrap_or_default().into_bytes();
        self.send(method, path, "application/json", bytes)
    }

    /// Makes one call with an arbitrary body.
    ///
    /// # Errors
    /// Fails if there is no response.
    pub fn send(
        &mut self,
        method: &str,
        path: &str,
        content_type: &str,
        body: Vec<u8>,
    ) -> Result<ApiResponse> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("Host", "docker");
        if !body.is_empty() {
            request = request.header("Content-Type", content_type);
        }
        let request = request.body(Full::new(Bytes::from(body)))?;
        let (sender, limit) = (&mut self.sender, self.limit);
        self.runtime.block_on(async {
            let exchange = async {
                sender.ready().await?;
                let (head, body) = sender.send_request(request).await?.into_parts();
                let body = body.collect().await?.to_bytes();
                Ok(ApiResponse {
                    status: head.status,
                    headers: head.headers,
                    body,
                })
            };
            timeout(limit, exchange)
                .await
                .context("the request timed out")?
        })
    }
}

/// Sends raw bytes to a socket, and reads the reply until EOF or until `limit` has passed.
///
/// # Errors
/// Fails if nothing is listening on the socket.
pub fn raw_exchange(socket: &Path, bytes: &[u8], limit: Duration) -> Result<Vec<u8>> {
    let mut stream = StdUnixStream::connect(socket)?;
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(limit))?;
    // A server may respond and close the connection before it has read everything.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    Ok(response)
}
