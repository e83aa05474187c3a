//! Tests which connections are closed at the connection limit.

use std::time::Duration;

use axum::{Router, body::Body, extract::Request, response::Response, routing::post};
use http::StatusCode;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::{sleep, timeout},
};

use super::{SOON, fake::FakeEngine, http2};
use crate::{
    Server,
    testing::{
        FakeCluster,
        running::{Running, exchange},
    },
};

const PING: &str = "GET /_ping HTTP/1.1\r\nHost: d\r\n\r\n";
const NODES: &str = "GET /nodes HTTP/1.1\r\nHost: d\r\n\r\n";
const EVENTS: &str = "GET /events HTTP/1.1\r\nHost: d\r\n\r\n";
/// Longer than a new client may take to send its first request.
const SILENCE: Duration = Duration::from_millis(150);

async fn limited(connections: usize) -> Server {
    let mut server = Server::new(FakeCluster::manager().await.into());
    server.max_connections = connections;
    server
}

async fn open(server: &Running, request: &str, status: u16) -> UnixStream {
    let mut stream = server.connect().await;
    let response = timeout(SOON, exchange(&mut stream, request)).await.unwrap();
    let expected = format!("HTTP/1.1 {status}");
    assert!(response.starts_with(&expected), "{response}");
    if status == 503 {
        assert!(response.contains("connections, and all"), "{response}");
        assert!(response.contains("api-version: 1."), "{response}");
        assert_closed(&mut stream).await;
    }
    stream
}

async fn assert_closed(stream: &mut UnixStream) {
    let read = timeout(SOON, stream.read(&mut [0; 16])).await.unwrap();
    assert_eq!(read.unwrap(), 0);
}

#[tokio::test]
async fn the_connection_that_was_idle_the_longest_is_closed() {
    let server = Running::serve("limit-idle", limited(4).await);
    let mut used = open(&server, PING, 200).await;
    let mut idle = open(&server, PING, 200).await;
    let (mut silent, mut begun) = (server.connect().await, server.connect().await);
    begun.write_all(b"GET /_ping HTTP/1.1\r\nHo").await.unwrap();
    exchange(&mut used, PING).await;
    sleep(SILENCE).await;
    exchange(&mut used, PING).await;
    let mut newer = Vec::new();
    for oldest in [&mut idle, &mut silent, &mut begun] {
        newer.push(open(&server, PING, 200).await);
        assert_closed(oldest).await;
    }
    exchange(&mut used, PING).await;
    server.stop().await;
}

#[tokio::test]
async fn streams_and_unread_responses_stay_open() {
    let server = Running::serve("limit-busy", limited(2).await);
    let data = "eHh4".repeat(300_000);
    let body = format!(r#"{{"Name":"large","Data":"{data}"}}"#);
    let create = format!(
        "POST /configs/create HTTP/1.1\r\nHost: d\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut slow = open(&server, &create, 201).await;
    let inspect = b"GET /configs/large HTTP/1.1\r\nHost: d\r\n\r\n";
    slow.write_all(inspect).await.unwrap();
    slow.read_exact(&mut [0; 1]).await.unwrap();
    let mut events = open(&server, EVENTS, 200).await;
    open(&server, PING, 503).await;
    assert!(exchange(&mut slow, "").await.contains(&data));
    open(&server, PING, 200).await;
    assert_closed(&mut slow).await;
    assert!(timeout(SILENCE, events.read(&mut [0; 16])).await.is_err());
    server.stop().await;
}

#[tokio::test]
async fn an_http2_connection_is_idle_only_without_streams() {
    let server = Running::serve("limit-h2", limited(1).await);
    let get = |path| http2::request("GET", path, "text/plain", Body::empty());
    let mut client = http2::connect(&server).await;
    let events = client.send_request(get("/events")).await.unwrap();
    open(&server, PING, 503).await;
    let mut other = http2::connect(&server).await;
    let rejected = other.send_request(get("/_ping")).await.unwrap();
    assert_eq!(rejected.status(), 503);
    drop(events);
    // The server has seen the end of the stream once it responds to a later request.
    let ping = client.send_request(get("/_ping")).await.unwrap();
    ping.into_body().collect().await.unwrap();
    let _new = open(&server, PING, 200).await;
    assert!(client.send_request(get("/_ping")).await.is_err());
    server.stop().await;
}

async fn echo(mut request: Request) -> Response {
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    });
    let response = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS);
    let response = response.header("connection", "Upgrade");
    let response = response.header("upgrade", "tcp");
    response.body(Body::empty()).unwrap()
}

#[tokio::test]
async fn connections_that_the_engine_has_taken_over_stay_open() {
    let endless = async || Body::from_stream(futures::stream::pending::<Result<String, !>>());
    let routes = Router::new()
        .route("/exec/upgraded/start", post(echo))
        .route("/exec/raw/start", post(endless));
    let mut engine = FakeEngine::start("limit-exec", routes);
    let server = (limited(2).await).with_engine(engine.socket(), engine.version_file());
    let server = Running::serve("before-limit-exec", server);
    let upgrade = "POST /exec/upgraded/start HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\n\
                   Upgrade: tcp\r\n\r\n";
    let mut upgraded = open(&server, upgrade, 101).await;
    let start = "POST /exec/raw/start HTTP/1.1\r\nHost: d\r\n\r\n";
    let mut raw = open(&server, start, 200).await;
    sleep(SILENCE).await;
    open(&server, NODES, 503).await;
    upgraded.write_u8(7).await.unwrap();
    assert_eq!(upgraded.read_u8().await.unwrap(), 7);
    assert!(timeout(SILENCE, raw.read(&mut [0; 16])).await.is_err());
    server.stop().await;
    engine.stop().await;
}
