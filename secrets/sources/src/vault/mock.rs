//! A scripted HTTP server on the loopback interface.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpListener,
    task::{JoinHandle, JoinSet},
};
use tokio_rustls::TlsAcceptor;

/// A value that must never appear in an error.
pub(super) const MARKER: &str = "marker-7f3a";

#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    pub(super) path: String,
    pub(super) token: String,
    pub(super) namespace: String,
    pub(super) body: String,
}

/// Returns the raw response, or `None` to respond like a working Vault with a KV 2 mount. If the
/// response is incomplete, the server hangs.
type Script = Box<dyn Fn(&Seen) -> Option<String> + Send>;

struct Shared {
    script: Script,
    seen: Vec<Seen>,
}

pub(super) struct Mock {
    pub(super) address: String,
    shared: Arc<Mutex<Shared>>,
    task: JoinHandle<()>,
}

impl Seen {
    pub(super) fn is_login(&self) -> bool {
        self.path.starts_with("/v1/auth/")
    }

    pub(super) fn is_lookup(&self) -> bool {
        self.path.starts_with("/v1/sys/internal/ui/mounts/")
    }

    pub(super) fn is_read(&self) -> bool {
        !self.is_login() && !self.is_lookup()
    }
}

impl Mock {
    pub(super) async fn start(tls: Option<TlsAcceptor>) -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let address = format!("{scheme}://{}", listener.local_addr().unwrap());
        let shared = Arc::new(Mutex::new(Shared {
            script: Box::new(|_| None),
            seen: Vec::new(),
        }));
        let served = Arc::clone(&shared);
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (tls, shared) = (tls.clone(), Arc::clone(&served));
                connections.spawn(async move {
                    match tls {
                        Some(tls) => serve(tls.accept(stream).await.ok()?, &shared).await,
                        None => serve(stream, &shared).await,
                    }
                });
            }
        });
        Mock {
            address,
            shared,
            task,
        }
    }

    pub(super) fn script(&self, script: impl Fn(&Seen) -> Option<String> + Send + 'static) {
        self.shared.lock().script = Box::new(script);
    }

    pub(super) fn seen(&self) -> Vec<Seen> {
        self.shared.lock().seen.clone()
    }

    pub(super) fn logins(&self) -> usize {
        self.seen().iter().filter(|seen| seen.is_login()).count()
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) fn reply(status: u16, body: impl ToString) -> String {
    let body = body.to_string();
    let length = body.len();
    format!("HTTP/1.1 {status} X\r\ncontent-length: {length}\r\n\r\n{body}")
}

pub(super) fn rejection(status: u16, text: &str) -> String {
    reply(status, json!({ "errors": [format!("{text} {MARKER}")] }))
}

pub(super) fn redirect(location: &str) -> String {
    format!("HTTP/1.1 307 X\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n")
}

pub(super) fn mount(kind: &str, version: Value) -> String {
    let data = json!({"type": kind, "path": "secret/", "options": {"version": version}});
    reply(200, json!({ "data": data }))
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, shared: &Mutex<Shared>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let (mut seen, mut length) = (Seen::default(), 0);
        loop {
            let mut line = String::new();
            stream.read_line(&mut line).await.ok().filter(|n| *n > 0)?;
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => break,
                ["GET" | "POST", path, _] => seen.path = path.to_owned(),
                ["x-vault-token:", token] => seen.token = token.to_owned(),
                ["x-vault-namespace:", namespace] => seen.namespace = namespace.to_owned(),
                ["content-length:", text] => length = text.parse().ok()?,
                _ => {}
            }
        }
        let mut body = (&mut stream).take(length);
        body.read_to_string(&mut seen.body).await.ok()?;
        let response = respond(&mut shared.lock(), seen);
        stream.write_all(response.as_bytes()).await.ok()?;
        stream.flush().await.ok()?;
    }
}

fn respond(shared: &mut Shared, seen: Seen) -> String {
    shared.seen.push(seen.clone());
    if let Some(response) = (shared.script)(&seen) {
        response
    } else if seen.is_login() {
        let logins = shared.seen.iter().filter(|seen| seen.is_login()).count();
        let auth = json!({"client_token": format!("token-{logins}"), "lease_duration": 3600});
        reply(200, json!({ "auth": auth }))
    } else if seen.is_lookup() {
        mount("kv", json!("2"))
    } else {
        reply(200, json!({"data": {"data": {"password": MARKER}}}))
    }
}
