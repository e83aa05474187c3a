//! Tests the server in front of a fake engine on a Unix socket.

mod connections;
mod fake;
mod http2;
mod lookups;
mod versions;

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::Body,
    extract::{Extension, Path, Query, Request},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use futures::{StreamExt, stream};
use http::{HeaderValue, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use self::fake::{ConnectionNumber, FakeEngine};
use crate::{
    Server,
    testing::{
        FakeCluster,
        running::{Running, exchange},
    },
};

const SOON: Duration = Duration::from_secs(5);

/// Starts a manager's server in front of `engine`.
async fn before(engine: &FakeEngine) -> Running {
    serve(FakeCluster::manager().await, engine)
}

fn serve(cluster: Arc<FakeCluster>, engine: &FakeEngine) -> Running {
    let server = Server::new(cluster.into()).with_engine(engine.socket(), engine.version_file());
    Running::serve(&format!("before-{}", engine.name), server)
}

async fn asked(server: &Running, method: &str, path: &str, body: &str) -> (String, Value) {
    let mut stream = server.connect().await;
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: d\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    );
    let response = exchange(&mut stream, &request).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (
        head.to_lowercase(),
        serde_json::from_str(body).unwrap_or_default(),
    )
}

async fn got(server: &Running, path: &str) -> (String, Value) {
    asked(server, "GET", path, "").await
}

/// Reads from the stream into `seen` until it contains `text`.
async fn read_until(stream: &mut UnixStream, seen: &mut String, text: &str) {
    while !seen.contains(text) {
        let mut room = [0; 4096];
        let read = timeout(SOON, stream.read(&mut room)).await;
        let read = read.unwrap_or_else(|_| panic!("{text} is not in {seen}"));
        let read = read.unwrap();
        assert_ne!(read, 0, "{seen}");
        seen.push_str(str::from_utf8(&room[..read]).unwrap());
    }
}

#[tokio::test]
async fn a_ping_does_not_wait_for_the_engine() {
    let mut engine = FakeEngine::start("ping", Router::new());
    let server = before(&engine).await;
    let ping = async || got(&server, "/_ping").await.0;
    let head = ping().await;
    for header in [
        "api-version: 1.41",
        "builder-version: 1",
        "server: docker/20.10.24 (linux)",
        "swarm: active/manager",
    ] {
        assert!(head.contains(header), "{header}: {head}");
    }
    assert_eq!(head.matches("swarm:").count(), 1);
    engine.stop().await;
    assert!(ping().await.contains("builder-version: 1"));
    server.stop().await;
}

#[tokio::test]
async fn the_engines_versions_hold_for_the_swarm_too() {
    let mut engine = FakeEngine::start("versions", Router::new());
    let server = before(&engine).await;
    got(&server, "/_ping").await;
    let (head, response) = got(&server, "/v1.42/nodes").await;
    assert!(head.starts_with("http/1.1 400"), "{head}");
    let text = "client version 1.42 is too new. Maximum supported API version is 1.41";
    assert_eq!(response["message"], text);
    let (head, _) = got(&server, "/v1.12/nodes").await;
    assert!(head.starts_with("http/1.1 200"), "{head}");
    // Upgrade the engine. Its next response reveals the new version.
    engine.upgrade("1.60");
    got(&server, "/v1.41/containers/json").await;
    let nodes = async || got(&server, "/v1.60/nodes").await.0;
    let upgraded = async { while !nodes().await.starts_with("http/1.1 200") {} };
    timeout(SOON, upgraded).await.unwrap();
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn the_first_ping_after_an_upgrade_has_the_new_version() {
    let mut engine = FakeEngine::start("upgrade", Router::new());
    let server = before(&engine).await;
    assert!(got(&server, "/_ping").await.0.contains("api-version: 1.41"));
    engine.stop().await;
    // A real engine never restarts faster than this.
    sleep(Duration::from_millis(100)).await;
    let mut engine = FakeEngine::start("upgrade", Router::new());
    engine.upgrade("1.52");
    assert!(got(&server, "/_ping").await.0.contains("api-version: 1.52"));
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn versions_and_facts_are_the_engines_with_the_state_of_the_swarm() {
    let mut engine = FakeEngine::start("info", Router::new());
    let server = before(&engine).await;
    let (_, version) = got(&server, "/v1.41/version").await;
    assert_eq!(version["Version"], "20.10.24");
    let components = version["Components"].as_array().unwrap();
    let names = components
        .iter()
        .map(|component| component["Name"].as_str().unwrap());
    assert_eq!(names.collect::<Vec<_>>(), ["Engine", "Waxseal"]);
    let (_, info) = got(&server, "/info").await;
    assert_eq!(info["Swarm"]["ControlAvailable"], true);
    assert_eq!(info["ID"], "the engine");
    assert_eq!(info["Warnings"][0], "WARNING: from the engine");
    let warning = info["Warnings"][1].as_str().unwrap();
    assert!(
        warning.contains("authorization plugins (policy)"),
        "{warning}"
    );
    assert!(info["Warnings"][2].as_str().unwrap().contains("API socket"));
    assert!(
        info.get("KernelMemory").is_none(),
        "absent fields stay absent"
    );
    // The swarm information is still shown while the engine is down.
    engine.stop().await;
    let (_, info) = got(&server, "/info").await;
    assert_eq!(info["Swarm"]["ControlAvailable"], true);
    let warnings = info["Warnings"].to_string();
    assert!(
        warnings.contains("is not responding on unix://"),
        "{warnings}"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_connection_is_used_again_only_after_a_whole_answer() {
    let number = async |Extension(ConnectionNumber(number))| Json(number);
    let endless = async || Body::from_stream(stream::pending::<std::io::Result<String>>());
    let routes = Router::new()
        .route("/number", post(number))
        .route("/endless", get(endless))
        .route("/closes", get(async || [("connection", "close")]));
    let mut engine = FakeEngine::start("reuse", routes.clone());
    let server = before(&engine).await;
    got(&server, "/_ping").await;
    let number = async || {
        asked(&server, "POST", "/number", "")
            .await
            .1
            .as_u64()
            .unwrap()
    };
    for path in ["/endless", "/closes"] {
        let kept = number().await;
        assert_eq!(number().await, kept);
        got(&server, path).await;
        assert_ne!(number().await, kept, "{path}");
    }
    // Stale connections to a stopped engine don't cause requests to fail.
    engine.stop().await;
    let mut engine = FakeEngine::start("reuse", routes);
    number().await;
    server.stop().await;
    engine.stop().await;
}

/// Echoes each chunk as soon as it arrives.
async fn echo(request: Request) -> Response {
    Response::new(Body::from_stream(request.into_body().into_data_stream()))
}

#[tokio::test]
async fn bodies_pass_both_ways_while_they_are_sent() {
    let routes = Router::new().route("/images/load", post(echo));
    let mut engine = FakeEngine::start("echo", routes);
    let server = before(&engine).await;
    let mut stream = server.connect().await;
    let head = "POST /v1.41/images/load HTTP/1.1\r\nHost: d\r\nTransfer-Encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut seen = String::new();
    for part in ["first", "other"] {
        stream
            .write_all(format!("5\r\n{part}\r\n").as_bytes())
            .await
            .unwrap();
        read_until(&mut stream, &mut seen, part).await;
    }
    drop(stream);
    server.stop().await;
    engine.stop().await;
}

/// Returns the request's trailers as the response's trailers.
async fn trailers(request: Request) -> Response {
    let auth = request.headers()["x-registry-auth"].clone();
    let body = request.into_body().collect().await.unwrap();
    let trailers = body.trailers().unwrap().clone();
    let frames = [Frame::data(body.to_bytes()), Frame::trailers(trailers)];
    let frames = stream::iter(frames.map(Ok::<_, std::io::Error>));
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    let headers = response.headers_mut();
    headers.insert("trailer", HeaderValue::from_static("x-sum"));
    headers.insert("x-seen", auth);
    response
}

#[tokio::test]
async fn headers_and_trailers_pass() {
    let routes = Router::new().route("/images/create", post(trailers));
    let mut engine = FakeEngine::start("trailers", routes);
    let server = before(&engine).await;
    let mut stream = server.connect().await;
    let request = "POST /images/create HTTP/1.1\r\nHost: d\r\nTransfer-Encoding: chunked\r\n\
                   TE: trailers\r\nTrailer: X-Sum\r\nX-Registry-Auth: e30=\r\n\r\n\
                   4\r\ndata\r\n0\r\nX-Sum: 4\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut seen = String::new();
    read_until(&mut stream, &mut seen, "x-sum: 4\r\n").await;
    assert!(seen.contains("x-seen: e30="), "{seen}");
    server.stop().await;
    engine.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_hung_engine_delays_the_swarm_only_once() {
    let routes = Router::new().route("/networks", get(std::future::pending::<()>));
    let mut engine = FakeEngine::start("hung", routes);
    let server = before(&engine).await;
    for limit in [Duration::from_secs(11), Duration::from_secs(1)] {
        let begun = Instant::now();
        let (head, networks) = got(&server, "/networks").await;
        assert!(head.starts_with("http/1.1 200"), "{head}");
        assert_eq!(networks[0]["Name"], "ingress");
        assert!(begun.elapsed() < limit, "{:?}", begun.elapsed());
    }
    server.stop().await;
    engine.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_busy_engine_is_not_left_out() {
    // The paused clock jumps to the next timer even while bytes are in flight.
    let _small_steps = AbortOnDropHandle::new(tokio::spawn(async {
        loop {
            sleep(Duration::from_millis(10)).await;
        }
    }));
    let delays = Arc::new(Mutex::new([60, 2, 2].into_iter()));
    let list = async move || {
        let delay = delays.lock().next().unwrap();
        sleep(Duration::from_secs(delay)).await;
        Json(json!([{"Id": "ab2", "Name": "own", "Scope": "local"}]))
    };
    let prune = async || {
        sleep(Duration::from_secs(30)).await;
        Json(json!({"NetworksDeleted": ["own"]}))
    };
    let routes = Router::new()
        .route("/networks", get(list))
        .route("/networks/prune", post(prune));
    let mut engine = FakeEngine::start("busy", routes);
    let server = before(&engine).await;
    // The engine hangs, then responds too late, and then the server waits for it again.
    for is_listed in [false, false, true] {
        let (_, networks) = got(&server, "/networks").await;
        assert_eq!(networks[1]["Name"] == "own", is_listed, "{networks}");
        sleep(SOON).await;
    }
    let (_, removed) = asked(&server, "POST", "/networks/prune", "").await;
    assert_eq!(removed["NetworksDeleted"], json!(["own"]));
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn a_refusal_is_read_by_a_client_that_still_sends() {
    let refuse = async || {
        (
            StatusCode::NOT_FOUND,
            Json(json!({"message": "no such thing"})),
        )
    };
    let mut engine = FakeEngine::start("refuse", Router::new().route("/build", post(refuse)));
    let server = before(&engine).await;
    let body = "x".repeat(20 << 20);
    let (head, response) = asked(&server, "POST", "/build", &body).await;
    assert!(head.starts_with("http/1.1 404"), "{head}");
    assert_eq!(response["message"], "no such thing");
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn a_build_sends_the_credentials_of_many_registries() {
    let length = async |request: Request| {
        let config = request.headers().get("x-registry-config");
        Json(json!({"length": config.map_or(0, HeaderValue::len)}))
    };
    let mut engine = FakeEngine::start("build", Router::new().route("/build", post(length)));
    let server = before(&engine).await;
    let config = "x".repeat(200 << 10);
    let request = format!(
        "POST /build HTTP/1.1\r\nHost: d\r\nX-Registry-Config: {config}\r\n\
         Content-Length: 0\r\n\r\n"
    );
    let response = exchange(&mut server.connect().await, &request).await;
    assert!(response.ends_with("{\"length\":204800}"), "{response}");
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn an_upgraded_connection_passes_the_end_of_input() {
    let routes = Router::new().route("/exec/1/start", post(fake::count));
    let mut engine = FakeEngine::start("exec", routes);
    let server = before(&engine).await;
    let mut stream = server.connect().await;
    let head = "POST /v1.41/exec/1/start HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\n\
                Upgrade: tcp\r\nContent-Length: 2\r\n\r\n{}";
    let response = exchange(&mut stream, head).await;
    assert!(response.starts_with("HTTP/1.1 101"), "{response}");
    stream.write_all(&vec![b'x'; 1 << 20]).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = String::new();
    timeout(SOON, stream.read_to_string(&mut rest))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(rest, "1048576 bytes");
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn a_refused_attach_does_not_leave_the_client_with_the_engine() {
    let mut engine = FakeEngine::start("attach", Router::new());
    let server = before(&engine).await;
    let mut stream = server.connect().await;
    let requests = "POST /containers/1/attach HTTP/1.1\r\nHost: d\r\n\r\n\
                    GET /info HTTP/1.1\r\nHost: d\r\n\r\n";
    stream.write_all(requests.as_bytes()).await.unwrap();
    let mut responses = String::new();
    let read = timeout(SOON, stream.read_to_string(&mut responses)).await;
    read.unwrap().unwrap();
    assert!(responses.starts_with("HTTP/1.1 404"), "{responses}");
    assert!(responses.contains("connection: close"), "{responses}");
    assert_eq!(responses.matches("HTTP/1.1").count(), 1, "{responses}");
    drop(stream);
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn a_client_that_leaves_ends_its_request_in_the_engine() {
    struct Ended(mpsc::Sender<()>);
    impl Drop for Ended {
        fn drop(&mut self) {
            self.0.try_send(()).unwrap();
        }
    }
    let (sender, mut ended) = mpsc::channel(1);
    let endless = async move || {
        let ended = Ended(sender);
        let first = stream::iter([Ok::<_, std::io::Error>("line\n")]);
        let rest = stream::pending().map(move |line| {
            let _lasts = &ended;
            line
        });
        Response::new(Body::from_stream(first.chain(rest)))
    };
    let routes = Router::new()
        .route("/containers/1/logs", get(endless.clone()))
        .route("/containers/1/export", get(endless));
    let mut engine = FakeEngine::start("left", routes);
    let server = before(&engine).await;
    for path in ["logs?follow=1", "export"] {
        let mut stream = server.connect().await;
        let request = format!("GET /containers/1/{path} HTTP/1.1\r\nHost: d\r\n\r\n");
        let response = exchange(&mut stream, &request).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(ended.try_recv().is_err());
        drop(stream);
        timeout(SOON, ended.recv()).await.unwrap().unwrap();
    }
    engine.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn images_and_files_pass_as_the_engine_sends_them() {
    let part = vec![b'x'; 1 << 20];
    let parts = async move |Path(name): Path<String>| {
        if !name.starts_with("library/large:1/") {
            let message = Json(json!({"message": "no such image"}));
            return (StatusCode::NOT_FOUND, message).into_response();
        }
        let parts = stream::iter(vec![part; 8]).map(Ok::<_, std::io::Error>);
        Response::new(Body::from_stream(parts))
    };
    let routes = Router::new().route("/images/{*name}", get(parts));
    let mut engine = FakeEngine::start("save", routes);
    let server = before(&engine).await;
    for (name, status, length) in [("other", 404, 27), ("library/large:1", 200, 8 << 20)] {
        let mut stream = server.connect().await;
        exchange(&mut stream, "GET /_ping HTTP/1.1\r\nHost: d\r\n\r\n").await;
        let request = format!("GET /v1.41/images/{name}/get HTTP/1.1\r\nHost: d\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        let read = timeout(SOON, stream.read_to_string(&mut response)).await;
        read.unwrap().unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let head = head.to_lowercase();
        assert!(head.starts_with(&format!("http/1.1 {status}")), "{head}");
        assert!(head.contains("connection: close"), "{head}");
        assert!(body.len() >= length, "{head}: {}", body.len());
        assert!(status == 404 || body.ends_with("x\r\n0\r\n\r\n"));
    }
    server.stop().await;
    engine.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_routes_of_the_engine_need_it() {
    let mut engine = FakeEngine::start("off", Router::new());
    let server = before(&engine).await;
    engine.stop().await;
    for path in ["/containers/json", "/images/1/get"] {
        let (head, response) = got(&server, path).await;
        assert!(head.starts_with("http/1.1 503"), "{head}");
        let text = response["message"].as_str().unwrap();
        assert!(
            text.starts_with("this host's Docker Engine is not responding"),
            "{text}"
        );
    }
    for path in [
        "/nodes",
        "/secrets",
        "/networks",
        "/networks/?a=b",
        "/_ping",
    ] {
        let (head, _) = got(&server, path).await;
        assert!(head.starts_with("http/1.1 200"), "{path}: {head}");
    }
    server.stop().await;
}

#[tokio::test]
async fn networks_of_both_are_under_one_path() {
    let networks = Arc::new(Mutex::new(vec![
        json!({"Id": "aa1", "Name": "bridge", "Scope": "local"}),
        json!({"Id": "ab2", "Name": "own", "Scope": "local"}),
    ]));
    let shown = Arc::clone(&networks);
    let list = async move || Json(shown.lock().clone());
    let create = async |body: String| {
        if body.contains("\"weave\"") {
            (
                StatusCode::FORBIDDEN,
                Json(json!({"message": "Cannot create a multi-host network from a worker node."})),
            )
        } else {
            (StatusCode::CREATED, Json(json!({"Id": "by the engine"})))
        }
    };
    let prune = async || Json(json!({"NetworksDeleted": ["own"]}));
    let described = async |Path(id): Path<String>| Json(json!({"Id": id, "Containers": {}}));
    let removed = async || StatusCode::NO_CONTENT;
    let routes = Router::new()
        .route("/networks", get(list))
        .route("/networks/create", post(create))
        .route("/networks/prune", post(prune))
        .route("/networks/{id}", get(described).delete(removed));
    let mut engine = FakeEngine::start("networks", routes);
    let server = before(&engine).await;
    let create = async |body: &str| asked(&server, "POST", "/networks/create", body).await;
    // 1. The cluster creates networks that span hosts.
    let (_, created) = create(r#"{"Name":"web","Driver":"overlay"}"#).await;
    let id = created["Id"].as_str().unwrap();
    assert_eq!(id.len(), 25, "{id}");
    let (_, by_engine) = create(r#"{"Name":"more","Driver":"bridge"}"#).await;
    assert_eq!(by_engine["Id"], "by the engine");
    for taken in [
        r#"{"Name":"web","Driver":"bridge"}"#,
        r#"{"Name":"own","Driver":"overlay"}"#,
    ] {
        let (head, _) = create(taken).await;
        assert!(head.starts_with("http/1.1 409"), "{taken}: {head}");
    }
    // Plugin drivers exist only in the engine, not in the cluster.
    let (_, refused) = create(r#"{"Name":"more","Driver":"weave"}"#).await;
    assert_eq!(refused["message"], "plugin \"weave\" not found");
    // 2. Once a cluster network is in use on this host, the engine describes it.
    let names = async || {
        let (_, all) = got(&server, "/networks").await;
        let all = all.as_array().unwrap().iter();
        all.map(|network| network["Name"].as_str().unwrap().to_owned())
            .filter(|name| name != "ingress")
            .collect::<Vec<_>>()
    };
    assert_eq!(names().await, ["web", "bridge", "own"]);
    let (_, network) = got(&server, "/v1.41/networks/web").await;
    assert_eq!(network["Driver"], "overlay");
    let in_use = json!({"Id": id, "Name": "web", "Scope": "swarm"});
    networks.lock().push(in_use);
    assert_eq!(names().await, ["web", "bridge", "own"]);
    let (_, network) = got(&server, "/networks/web?verbose=true").await;
    assert_eq!(network["Containers"], json!({}));
    let subnets = network["Status"]["IPAM"]["Subnets"].as_object();
    assert_eq!(subnets.map(serde_json::Map::len), Some(1), "{network}");
    let (_, network) = got(&server, "/v1.41/networks/web?verbose=true").await;
    assert_eq!(network, json!({"Id": id, "Containers": {}}));
    let (_, host) = got(&server, "/networks/host?scope=swarm").await;
    assert_eq!(host["Scope"], "swarm");
    let (head, _) = got(&server, "/networks/none?scope=local").await;
    assert!(head.starts_with("http/1.1 404"), "{head}");
    // 3. A network is removed by the side that owns it.
    let (head, _) = asked(&server, "DELETE", "/networks/own", "").await;
    assert!(head.starts_with("http/1.1 204"), "{head}");
    let (_, removed) = asked(&server, "POST", "/networks/prune", "").await;
    assert_eq!(removed["NetworksDeleted"], json!(["web", "own"]));
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn events_of_both_are_in_one_stream() {
    let past = "{\"Type\":\"container\",\"timeNano\":1}\n{\"Type\":\"image\",\"timeNano\":2}\n";
    let events = async move |Query(asked): Query<HashMap<String, String>>| {
        if asked
            .get("filters")
            .is_some_and(|filters| filters.contains("bogus"))
        {
            return (StatusCode::BAD_REQUEST, "{}").into_response();
        }
        let past = stream::iter([Ok::<_, std::io::Error>(past)]);
        Response::new(Body::from_stream(past.chain(stream::pending())))
    };
    let mut engine = FakeEngine::start("events", Router::new().route("/events", get(events)));
    let server = before(&engine).await;
    let create = async |name: &str| {
        let body = format!("{{\"Name\":\"{name}\",\"Data\":\"eA==\"}}");
        let (head, _) = asked(&server, "POST", "/secrets/create", &body).await;
        assert!(head.starts_with("http/1.1 201"), "{head}");
    };
    let (head, _) = got(&server, "/events?filters={\"bogus\":[\"x\"]}").await;
    assert!(head.starts_with("http/1.1 400"), "{head}");
    let mut stream = server.connect().await;
    let request = "GET /events?since=1 HTTP/1.1\r\nHost: d\r\n\r\n";
    let mut seen = exchange(&mut stream, request).await;
    create("new").await;
    read_until(&mut stream, &mut seen, "\"name\":\"new\"").await;
    let places = ["container", "image", "secret"].map(|kind| seen.find(kind).unwrap());
    assert!(places.is_sorted(), "{seen}");
    // The stream ends when the engine stops, so that the client refreshes what it is watching.
    engine.stop().await;
    read_until(&mut stream, &mut seen, "\r\n0\r\n\r\n").await;
    server.stop().await;
}

#[tokio::test]
async fn past_events_end_while_the_engine_is_off() {
    let mut engine = FakeEngine::start("events-off", Router::new());
    let server = before(&engine).await;
    engine.stop().await;
    let mut stream = server.connect().await;
    let request = "GET /events?since=1&until=2 HTTP/1.1\r\nHost: d\r\n\r\n";
    let mut seen = exchange(&mut stream, request).await;
    assert!(seen.starts_with("HTTP/1.1 200"), "{seen}");
    read_until(&mut stream, &mut seen, "\r\n0\r\n\r\n").await;
    server.stop().await;
}
