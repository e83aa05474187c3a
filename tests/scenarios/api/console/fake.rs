//! A daemon with prepared responses, for states that need an outside system or a large cluster.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Write},
    os::unix::net::{UnixListener, UnixStream},
    path::PathBuf,
    sync::{Arc, Mutex, Weak},
    thread,
};

use anyhow::Result;
use serde_json::{Value, json};
use waxseal_tests::Scene;

/// The status line with any extra headers, and the body, by path.
type Responses = Mutex<BTreeMap<String, (String, Value)>>;

pub(super) struct FakeDaemon {
    pub(super) socket: PathBuf,
    responses: Arc<Responses>,
}

impl FakeDaemon {
    /// Starts a healthy manager for an administrator. A path without a response lists nothing.
    pub(super) fn start(scene: &Scene) -> Result<FakeDaemon> {
        let socket = scene.dir().join("fake.sock");
        let (listener, responses) = (UnixListener::bind(&socket)?, Arc::default());
        let shared: Weak<Responses> = Arc::downgrade(&responses);
        thread::spawn(move || {
            while let (Ok((stream, _)), Some(responses)) = (listener.accept(), shared.upgrade()) {
                // The console drops its other requests when one of them fails.
                let _ = respond(&stream, &responses);
            }
        });
        let daemon = FakeDaemon { socket, responses };
        daemon.set("/waxseal/v1/whoami", json!({"role": "admin"}));
        daemon.set("/waxseal/v1/secrets/origins", json!({}));
        daemon.set("/waxseal/v1/identity", json!({}));
        daemon.reject("/events", "404 Not Found");
        daemon.set_findings(&[]);
        Ok(daemon)
    }

    pub(super) fn set(&self, path: &str, body: Value) {
        self.insert(path, "200 OK", body);
    }

    /// `head` is the status, and can continue with headers.
    pub(super) fn reject(&self, path: &str, head: &str) {
        self.insert(path, head, json!({"message": "the daemon's own words"}));
    }

    pub(super) fn set_findings(&self, findings: &[Value]) {
        let diagnosis = json!({"checked_by": "m1", "coverage": "cluster", "findings": findings});
        self.set("/waxseal/v1/findings", diagnosis);
    }

    fn insert(&self, path: &str, head: &str, body: Value) {
        let mut responses = self.responses.lock().expect("no thread panics");
        responses.insert(path.to_owned(), (head.to_owned(), body));
    }
}

impl Drop for FakeDaemon {
    fn drop(&mut self) {
        // The thread ends at the first connection after the responses are gone.
        self.responses = Arc::default();
        let _ = UnixStream::connect(&self.socket);
    }
}

fn respond(mut stream: &UnixStream, responses: &Responses) -> io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let request = Vec::from_iter(lines.take_while(|line| !line.is_empty())).concat();
    let path = request.split([' ', '?']).nth(1).unwrap_or_default();
    let found = (responses.lock().expect("no thread panics").get(path)).cloned();
    let (head, body) = found.unwrap_or_else(|| ("200 OK".to_owned(), json!([])));
    let body = body.to_string();
    let length = body.len();
    stream
        .write_all(format!("HTTP/1.1 {head}\r\nContent-Length: {length}\r\n\r\n{body}").as_bytes())
}
