//! Tests clients that use HTTP/2 with prior knowledge.

use axum::{body::Body, extract::Request, response::Response, routing::post};
use bytes::Bytes;
use futures::{StreamExt, channel::mpsc, stream};
use http::{HeaderMap, HeaderValue, Version};
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    body::Frame,
    client::conn::http2::{self, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::{
    before,
    fake::{FakeEngine, echo_targets},
};
use crate::{
    http::socket::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES},
    testing::running::Running,
};

const GRPC: &str = "application/grpc";

pub(super) async fn connect(server: &Running) -> SendRequest<Body> {
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES / 4)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .handshake(TokioIo::new(server.connect().await))
        .await
        .unwrap();
    tokio::spawn(connection);
    sender
}

pub(super) fn request(method: &str, path: &str, media_type: &str, body: Body) -> Request {
    let request = Request::builder()
        .method(method)
        .uri(format!("http://d{path}"));
    request
        .header("content-type", media_type)
        .body(body)
        .unwrap()
}

/// A gRPC method that echoes each message as it arrives and then sends a status.
async fn echo(request: Request) -> Response {
    assert_eq!(request.version(), Version::HTTP_2);
    let mut status = HeaderMap::new();
    status.insert("grpc-status", HeaderValue::from_static("0"));
    let messages = request.into_body().into_data_stream();
    let frames = messages.map(|message| message.map(Frame::data));
    let frames = frames.chain(stream::iter([Ok(Frame::trailers(status))]));
    Response::new(Body::new(StreamBody::new(frames)))
}

#[tokio::test]
async fn requests_are_routed_as_in_http1() {
    let mut engine = FakeEngine::start("h2-routes", echo_targets());
    let server = before(&engine).await;
    let mut client = connect(&server).await;
    for (method, path, media_type, expected) in [
        ("GET", "/v1.41/nodes", "text/plain", r#""Hostname":"vm""#),
        ("GET", "/info", "text/plain", r#""ControlAvailable":true"#),
        (
            "GET",
            "/v1.41/volumes?a=b",
            "text/plain",
            r#""/v1.41/volumes?a=b""#,
        ),
        ("GET", "/images/a/get", "text/plain", r#""/images/a/get""#),
        ("POST", "/swarm/leave", GRPC, "attempting to leave"),
        ("POST", "/swarm%2Fleave", GRPC, "attempting to leave"),
    ] {
        let response = client.send_request(request(method, path, media_type, Body::empty()));
        let body = response.await.unwrap().into_body().collect().await.unwrap();
        let text = String::from_utf8(body.to_bytes().into()).unwrap();
        assert!(text.contains(expected), "{path}: {text}");
    }
    drop(client);
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn grpc_calls_stream_both_ways_and_end_with_their_status() {
    const PATH: &str = "/moby.buildkit.v1.Control/Session";
    let mut engine = FakeEngine::start("h2-grpc", echo_targets().route(PATH, post(echo)));
    let server = before(&engine).await;
    let mut client = connect(&server).await;
    let (sender, messages) = mpsc::unbounded::<Result<Bytes, !>>();
    let call = client.send_request(request("POST", PATH, GRPC, Body::from_stream(messages)));
    let mut replies = call.await.unwrap().into_body();
    for message in ["first", "second"] {
        sender.unbounded_send(Ok(message.into())).unwrap();
        let reply = replies.frame().await.unwrap().unwrap();
        assert_eq!(reply.into_data().unwrap(), message);
    }
    drop(sender);
    let rest = replies.collect().await.unwrap();
    assert_eq!(rest.trailers().unwrap()["grpc-status"], "0");
    drop(client);
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn many_small_messages_reach_a_slow_reader() {
    const PATH: &str = "/moby.buildkit.v1.Control/Status";
    const COUNT: usize = 25_000;
    const MESSAGE: &[u8] = &[0; 8];
    let (sent, mut all_sent) = mpsc::unbounded();
    let progress = async move || {
        let messages = stream::iter(1..=COUNT).map(move |number| {
            if number == COUNT {
                sent.unbounded_send(()).unwrap();
            }
            Ok::<_, !>(MESSAGE)
        });
        Body::from_stream(messages)
    };
    let mut engine = FakeEngine::start("h2-slow", echo_targets().route(PATH, post(progress)));
    let server = before(&engine).await;
    let mut client = connect(&server).await;
    let call = client.send_request(request("POST", PATH, GRPC, Body::empty()));
    let replies = call.await.unwrap().into_body();
    all_sent.next().await.unwrap();
    let received = replies.collect().await.unwrap().to_bytes();
    assert_eq!(received.len(), COUNT * MESSAGE.len());
    drop(client);
    server.stop().await;
    engine.stop().await;
}
