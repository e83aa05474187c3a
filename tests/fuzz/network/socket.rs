//! Fuzzes both sides of a socket that is shared with Docker Engine: the bytes that clients send,
//! and the engine's responses. The engine is a mock, and all sockets are in a temporary directory.

use std::{
    future::pending,
    io::{ErrorKind, Read, Write},
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    time::Duration,
};

use tempfile::TempDir;
use tokio::{runtime::Runtime, task::yield_now, time::sleep};
use waxseal_api::{Listener, Server};
use waxseal_cluster::objects::{Role, SocketCredential};

use super::engine;
use crate::{
    Target,
    part::{Part, part, target, text},
};

/// How many times the server may run without any traffic before a response that has started
/// counts as endless. The server runs on this thread, so the machine's load doesn't matter.
const MAX_IDLE_TURNS: u32 = 24;
/// A value that passes as a response to most of the requests that the server makes.
const ENGINE_JSON: &str = r#"{"ApiVersion":"1.44","MinAPIVersion":"1.24","Components":[{"Name":
    "Engine"}],"Swarm":{"NodeID":"a"},"Warnings":["a"],"Labels":["a=b"],"Plugins":{"Network":[]},
    "Id":"a","Name":"app","Scope":"swarm","Containers":{"a":{}},"NetworksDeleted":["a"]}"#;
const SWARM_PATHS: [&str; 7] = [
    "configs", "nodes", "secrets", "services", "swarm", "tasks", "waxseal",
];

pub(crate) fn targets() -> Vec<Target> {
    const WORDS: &[&str] = &[
        "\r\n",
        " HTTP/1.0",
        "Transfer-Encoding: chunked\r\n",
        "Connection: Upgrade\r\nUpgrade: tcp\r\n",
        "Expect: 100-continue\r\n",
        "application/grpc",
        "http://docker",
        "/v1.44",
        "/secrets",
        "%73",
        "%2f",
        "/../",
        "null",
    ];
    // Allow for the buffers of both connections, and for JSON that is merged as values.
    vec![
        target!("socket-request", (4 << 20, 512), WORDS, REQUESTS),
        target!("engine-response", (4 << 20, 512), WORDS, RESPONSES),
    ]
}

const REQUESTS: &[Part] = &[
    part!(
        |input| request("admin", input),
        [
            "GET /v1.44/containers/json?filters={\"a\":[]} HTTP/1.1\r\nHost: d\r\n\r\n",
            "HEAD /_ping HTTP/1.1\r\n\r\nGET /v1.41/%73ecrets HTTP/1.1\r\n\r\n",
            "POST /secrets/create HTTP/1.1\r\nContent-Type: application/json\r\n\
             Transfer-Encoding: chunked\r\n\r\n\
             c\r\n{\"Name\":\"a\",\r\ne\r\n\"Data\":\"YQ==\"}\r\n0\r\n\r\n",
            "POST /containers/a/attach HTTP/1.1\r\n\
             Connection: Upgrade\r\nUpgrade: tcp\r\n\r\ninput",
            "GET /images/a/get HTTP/1.1\r\n\r\n",
            "POST /build HTTP/1.1\r\nContent-Length: 2\r\nX-Registry-Auth: e30=\r\n\r\nab",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\
              \0\0\x0d\x01\x05\0\0\0\x01\x82\x86\x04\x06/nodes\x01\x01d",
        ]
    ),
    part!(
        |input| request("deployer", input),
        [
            "GET /v1.44/networks HTTP/1.1\r\n\r\nGET /info HTTP/1.1\r\n\r\n\
             GET /services HTTP/1.1\r\n\r\n",
            deployment(),
        ]
    ),
];

const RESPONSES: &[Part] = &[
    part!(|body| response("GET /version", body), [ENGINE_JSON]),
    part!(|body| response("GET /info", body), [ENGINE_JSON]),
    part!(
        |body| response("GET /networks", body),
        [format!("[{ENGINE_JSON}]")]
    ),
    part!(|body| response("GET /networks/app", body), [ENGINE_JSON]),
    part!(|body| response("POST /networks/prune", body), [ENGINE_JSON]),
    part!(
        |body| response("GET /events?since=1&until=2", body),
        ["{\"Type\":\"container\",\"timeNano\":2}\n{\"scope\":\"swarm\",\"timeNano\":1}\n"]
    ),
];

/// Returns a request without a length, so that its body can change freely. [`request`] adds one.
fn deployment() -> String {
    let body = r#"{"Name":"shop_web","Labels":{"com.docker.stack.namespace":"shop"},"TaskTemplate":
        {"ContainerSpec":{"Image":"nginx:1","Mounts":[{"Type":"tmpfs","Target":"/a"}]}}}"#;
    format!(
        "POST /services/create HTTP/1.1\r\nContent-Type: application/json\r\n\
         Content-Length: ?\r\n\r\n{body}"
    )
}

struct World {
    runtime: Runtime,
    engine: UnixListener,
    directory: TempDir,
}

thread_local! {
    static WORLD: World = World::new();
}

impl World {
    fn new() -> World {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let (runtime, directory) = (
            runtime.expect("a runtime"),
            TempDir::new().expect("a directory"),
        );
        let path = |name: &str| directory.path().join(name);
        let engine = UnixListener::bind(path("engine")).expect("a new socket");
        engine.set_nonblocking(true).expect("a socket");
        let cluster = engine::populated_cluster();
        // The version file can't be written, which keeps the disk out of the way.
        let server = Server::new(cluster.into());
        let server = server.with_engine(path("engine"), path("missing/version"));
        let (admin, deployer) = (path("admin"), path("deployer"));
        let credential = SocketCredential {
            path: "deployer".to_owned(),
            role: Role::Deployer.into(),
            stacks: vec!["shop".to_owned()],
        };
        let listeners = runtime.block_on(async {
            let bind = |path| tokio::net::UnixListener::bind(path).expect("a new socket");
            vec![
                Listener::Unix(bind(admin)),
                Listener::restricted(bind(deployer), credential),
            ]
        });
        runtime.spawn(async move { server.serve(listeners, pending()).await });
        World {
            runtime,
            engine,
            directory,
        }
    }

    /// Sends `request` to a socket, and lets the engine respond to everything with `body`. Returns
    /// the response and the request lines that the engine saw.
    fn exchange(&self, socket: &str, request: &[u8], body: &[u8]) -> (Vec<u8>, Vec<String>) {
        engine::populated_cluster();
        let mut client = UnixStream::connect(self.directory.path().join(socket)).expect("a server");
        client.set_nonblocking(true).expect("a socket");
        client
            .write_all(request)
            .expect("a request that fits in the buffer");
        client.shutdown(Shutdown::Write).expect("a socket");
        let head = format!(
            "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        let (mut response, mut seen, mut accepted) = (Vec::new(), Vec::new(), Vec::new());
        self.runtime.block_on(async {
            let (mut idle_turns, mut is_open) = (0, true);
            while is_open && (idle_turns < MAX_IDLE_TURNS || response.is_empty()) {
                if idle_turns > MAX_IDLE_TURNS {
                    // The server is waiting for a timer or for another thread.
                    sleep(Duration::from_millis(1)).await;
                }
                yield_now().await;
                let before = (response.len(), seen.len());
                accepted.extend(self.engine.incoming().map_while(Result::ok));
                accepted.retain_mut(|stream: &mut UnixStream| {
                    let mut received = Vec::new();
                    let is_open = read_available(stream, &mut received);
                    if let Some(line) = text(&received).lines().next() {
                        seen.push(line.to_owned());
                        // The server may have given up already.
                        let _ = stream.write_all(&[head.as_bytes(), body].concat());
                    }
                    is_open && received.is_empty()
                });
                is_open = read_available(&mut client, &mut response);
                let is_idle = before == (response.len(), seen.len());
                idle_turns = if is_idle { idle_turns + 1 } else { 0 };
            }
        });
        (response, seen)
    }
}

/// Returns false if the other side has closed the connection.
fn read_available(stream: &mut UnixStream, to: &mut Vec<u8>) -> bool {
    stream.set_nonblocking(true).expect("a socket");
    let result = stream.read_to_end(to);
    result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

/// Returns the first segment of a request's path, as Docker Engine would route it.
fn resource(line: &str) -> String {
    let target = line.split(' ').nth(1).unwrap_or_default();
    let path = target.parse::<http::Uri>().map(|uri| uri.path().to_owned());
    let path = path.unwrap_or_default();
    let mut parts = path.split('%');
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (hex, rest) = part.split_at_checked(2).unwrap_or_default();
        decoded.extend(u8::from_str_radix(hex, 16).map(char::from));
        decoded.push_str(rest);
    }
    let is_version = |segment: &&str| {
        let number = segment
            .strip_prefix('v')
            .filter(|number| !number.is_empty());
        number.is_some_and(|number| {
            number
                .bytes()
                .all(|byte| byte == b'.' || byte.is_ascii_digit())
        })
    };
    let mut segments = decoded.split('/').skip(1).peekable();
    segments.next_if(is_version);
    segments.next().unwrap_or_default().to_owned()
}

/// Checks that requests about the cluster never reach the engine, and that a restricted client
/// can't make the engine do anything.
fn request(socket: &str, input: &[u8]) -> bool {
    const UNKNOWN_LENGTH: &[u8] = b" ?\r\n\r\n";
    let mut input = input.to_vec();
    if let Some(at) = input
        .windows(UNKNOWN_LENGTH.len())
        .position(|window| window == UNKNOWN_LENGTH)
    {
        let length = input.len() - at - UNKNOWN_LENGTH.len();
        input.splice(at + 1..at + 2, length.to_string().into_bytes());
    }
    let (response, seen) =
        WORLD.with(|world| world.exchange(socket, &input, ENGINE_JSON.as_bytes()));
    for line in &seen {
        assert!(
            !SWARM_PATHS.contains(&&*resource(line)),
            "the engine got {line:?}"
        );
        let is_harmless = ["_ping", "version"].contains(&&*resource(line));
        assert!(socket == "admin" || is_harmless, "the engine got {line:?}");
    }
    engine::assert_no_secrets(&input, &response);
    !response.is_empty() && !response.starts_with(b"HTTP/1.1 4")
}

/// Checks that the client gets a response, whatever the engine sends.
fn response(request: &str, body: &[u8]) -> bool {
    let request = format!("{request} HTTP/1.1\r\n\r\n");
    let (response, _) = WORLD.with(|world| world.exchange("admin", request.as_bytes(), body));
    assert!(response.starts_with(b"HTTP/1.1 "), "there is no response");
    response.starts_with(b"HTTP/1.1 200")
}
