//! Tests the server on a real socket.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use waxseal_cluster::objects::actor::Who;

use super::{
    FakeCluster,
    running::{Running, exchange},
};

#[tokio::test]
async fn a_connection_serves_many_requests_of_a_known_user() {
    let cluster = FakeCluster::manager().await;
    let server = Running::start("many", &cluster);
    let mut stream = server.connect().await;
    for number in 0..3 {
        let body = format!("{{\"Name\":\"s{number}\",\"Data\":\"eA==\"}}");
        let request = format!(
            "POST /v1.44/secrets/create HTTP/1.1\r\nHost: api.moby.localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let response = exchange(&mut stream, &request).await;
        assert!(
            response.starts_with("HTTP/1.1 201 Created\r\n"),
            "{response}"
        );
        assert!(response.contains("api-version: 1.55\r\n"), "{response}");
    }
    let uid = stream.peer_cred().unwrap().uid();
    let who = cluster.actors().pop().unwrap().who;
    assert_eq!(who, Some(Who::SocketUid(uid)));

    let ping = exchange(&mut stream, "HEAD /_ping HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(ping.contains("content-length: 0\r\n"), "{ping}");
    server.stop().await;
}

#[tokio::test]
async fn a_stop_ends_streams_and_idle_connections() {
    let cluster = FakeCluster::manager().await;
    let server = Running::start("stop", &cluster);
    let mut events = server.connect().await;
    let request = "GET /events HTTP/1.1\r\nHost: x\r\n\r\n";
    let head = exchange(&mut events, request).await;
    assert!(head.contains("transfer-encoding: chunked"), "{head}");
    let mut idle = server.connect().await;
    exchange(&mut idle, "GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n").await;
    tokio::time::timeout(Duration::from_secs(2), server.stop())
        .await
        .unwrap();
    let mut rest = Vec::new();
    events.read_to_end(&mut rest).await.unwrap();
    assert!(rest.ends_with(b"0\r\n\r\n"), "the last chunk is sent");
    assert_eq!(idle.read(&mut [0; 16]).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_body_times_out() {
    let cluster = FakeCluster::manager().await;
    let server = Running::start("late", &cluster);
    let head = |length: usize| {
        format!(
            "POST /v1.44/secrets/create HTTP/1.1\r\nHost: x\r\n\
             Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
        )
    };
    // These clients exhaust the budget for large bodies, and one of them trickles single bytes.
    let mut idle = Vec::new();
    for _ in 0..16 {
        let mut stream = server.connect().await;
        stream.write_all(head(4 << 20).as_bytes()).await.unwrap();
        idle.push(stream);
    }
    let mut dripping = idle.pop().unwrap();
    let drip = tokio::spawn(async move {
        // Keep writing until the server closes the connection.
        while dripping.write_all(b" ").await.is_ok() {
            tokio::time::sleep(Duration::from_secs(8)).await;
        }
    });
    for stream in &mut idle {
        let response = exchange(stream, "").await;
        assert!(response.starts_with("HTTP/1.1 408"), "{response}");
        assert!(
            response.contains("timed out waiting for the request body"),
            "{response}"
        );
    }
    let mut late = server.connect().await;
    let body = format!("{{\"Name\":\"s\",\"Data\":\"{}\"}}", "eA==".repeat(25_000));
    let response = exchange(&mut late, &(head(body.len()) + &body)).await;
    assert!(!response.starts_with("HTTP/1.1 408"), "{response}");
    drip.await.unwrap();
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stalled_request_head_times_out() {
    let cluster = FakeCluster::manager().await;
    let server = Running::start("silent", &cluster);
    let mut silent = server.connect().await;
    let mut begun = server.connect().await;
    begun
        .write_all(b"GET /_ping HTTP/1.1\r\nHos")
        .await
        .unwrap();
    let mut idle = server.connect().await;
    exchange(&mut idle, "GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n").await;
    // The timeout doesn't apply to a long-lived stream.
    let mut events = server.connect().await;
    exchange(&mut events, "GET /events HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let an_hour = Duration::from_hours(1);
    for stream in [&mut silent, &mut begun, &mut idle] {
        let mut rest = Vec::new();
        let closed = tokio::time::timeout(an_hour, stream.read_to_end(&mut rest));
        closed.await.expect("closed by the server").unwrap();
    }
    let mut next = [0; 16];
    let open = tokio::time::timeout(an_hour, events.read(&mut next));
    assert!(
        open.await.is_err(),
        "events come for as long as they are read"
    );
    server.stop().await;
}

#[tokio::test]
async fn input_that_is_not_http_is_refused() {
    let cluster = FakeCluster::manager().await;
    let server = Running::start("garbage", &cluster);
    let mut stream = server.connect().await;
    let response = exchange(&mut stream, "\u{16}\u{3}\u{1} garbage\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    let mut stream = server.connect().await;
    let long = format!("GET /{} HTTP/1.1\r\n", "a".repeat(300_000));
    // The server may close the connection before everything is written.
    let _ = stream.write_all(long.as_bytes()).await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    assert!(response.starts_with(b"HTTP/1.1 4"));
    server.stop().await;
}

/// Clients that don't escape their queries never reuse a connection, so each of their requests is
/// the first on its connection.
#[tokio::test]
async fn an_unescaped_query_is_answered_and_then_the_connection_is_closed() {
    let server = Running::start("raw", &FakeCluster::manager().await);
    let request = "GET /networks?filters={\"name\":[\"<x>\"]} HTTP/1.1\r\nHost: x\r\n\r\n";
    for _ in 0..2 {
        let mut stream = server.connect().await;
        let response = exchange(&mut stream, request).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.contains("connection: close\r\n"), "{response}");
        assert_eq!(stream.read(&mut [0; 16]).await.unwrap(), 0);
    }
    server.stop().await;
}

/// An upload to a route that needs a container engine, as sent by `docker import`.
const REFUSED: &str = "POST /v1.44/images/create?fromSrc=- HTTP/1.1\r\nHost: x\r\n";

#[tokio::test]
async fn a_refused_upload_does_not_break_the_connection() {
    let server = Running::start("upload", &FakeCluster::manager().await);
    let mut stream = server.connect().await;
    for length in [10, 100_000, 20 << 20] {
        let head = format!("{REFUSED}Content-Length: {length}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        // The client doesn't read anything until it has written the entire body.
        stream.write_all(&vec![b'x'; length]).await.unwrap();
        let response = exchange(&mut stream, "").await;
        assert!(response.starts_with("HTTP/1.1 501"), "{response}");
    }
    let ping = exchange(&mut stream, "GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(ping.ends_with("\r\nOK"), "{ping}");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_endless_upload_is_answered_at_once_and_then_closed() {
    let server = Running::start("endless", &FakeCluster::manager().await);
    let begun = tokio::time::Instant::now();
    let mut stream = server.connect().await;
    let chunked = format!("{REFUSED}Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n");
    let response = exchange(&mut stream, &chunked).await;
    assert!(response.starts_with("HTTP/1.1 501"), "{response}");
    assert!(begun.elapsed() < Duration::from_secs(1));
    assert_eq!(stream.read(&mut [0; 16]).await.unwrap(), 0);
    assert!(begun.elapsed() < Duration::from_secs(10));
    // A client that waits for `100 Continue` isn't prompted for a body that won't be read.
    let mut stream = server.connect().await;
    let awaited = format!("{REFUSED}Expect: 100-continue\r\nContent-Length: 9\r\n\r\n");
    let response = exchange(&mut stream, &awaited).await;
    assert!(response.starts_with("HTTP/1.1 501"), "{response}");
    server.stop().await;
}

#[tokio::test]
async fn a_half_closed_client_is_answered() {
    let cluster = FakeCluster::manager().await;
    let server = Running::start("half", &cluster);
    let body = "{\"Name\":\"s\",\"Data\":\"eA==\"}";
    let create = format!(
        "POST /v1.44/secrets/create HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let filtered = "GET /secrets?filters={\"name\":[\"s\"]} HTTP/1.1\r\nHost: x\r\n\r\n";
    let requests = [
        (create.as_str(), "HTTP/1.1 201", "}\n"),
        (filtered, "HTTP/1.1 200", "}]\n"),
        ("GET /info HTTP/1.0\r\n\r\n", "HTTP/1.0 200", "}\n"),
    ];
    for (request, status, end) in requests {
        let mut stream = server.connect().await;
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with(status), "{response}");
        assert!(response.ends_with(end), "{response}");
    }
    server.stop().await;
}

#[tokio::test]
async fn closed_readers_are_removed_and_half_closed_ones_are_not() {
    let server = Running::start("gone", &FakeCluster::manager().await);
    let mut asking = server.connect().await;
    let mut listeners = async |expected: usize| {
        let expected = format!("\"NEventsListener\":{expected},");
        for _ in 0..100 {
            let info = exchange(&mut asking, "GET /info HTTP/1.1\r\nHost: x\r\n\r\n").await;
            if info.contains(&expected) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("there are not {expected}");
    };
    let mut half = server.connect().await;
    exchange(&mut half, "GET /events HTTP/1.1\r\nHost: x\r\n\r\n").await;
    half.shutdown().await.unwrap();
    let mut gone = server.connect().await;
    exchange(&mut gone, "GET /events HTTP/1.1\r\nHost: x\r\n\r\n").await;
    listeners(2).await;
    drop(gone);
    listeners(1).await;
    let mut writing = server.connect().await;
    let body = "{\"Name\":\"s\",\"Data\":\"eA==\"}";
    let create = format!(
        "POST /v1.41/secrets/create HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    exchange(&mut writing, &create).await;
    let mut event = [0; 256];
    let read = half.read(&mut event).await.unwrap();
    let event = String::from_utf8_lossy(&event[..read]);
    assert!(event.contains("\"Type\":\"secret\""), "{event}");
    drop(half);
    listeners(0).await;
    server.stop().await;
}
