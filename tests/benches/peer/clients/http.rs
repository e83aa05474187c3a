//! A minimal Engine API client, kept cheap because it shares CPUs with the server.
//!
//! It uses one thread, one connection per client, and one request at a time per connection. It
//! parses only the status and length of each response.

use std::{
    cell::Cell,
    path::Path,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::UnixStream,
    task::LocalSet,
};

/// Timeout for all requests of one run.
const PATIENCE: Duration = Duration::from_mins(5);

/// A series of requests that differ only in their number.
pub(crate) trait Requests: 'static {
    /// Writes the request with this number into `buffer`, which may still hold an earlier request.
    fn write(&self, number: usize, buffer: &mut Vec<u8>);
    /// Returns the status that every response must have.
    fn status(&self) -> &'static [u8; 3];
}

/// Sends `count` requests over this many connections, and returns the latency of each.
pub(crate) fn run<R: Requests>(
    socket: &Path,
    connections: usize,
    count: usize,
    requests: R,
) -> Result<Vec<Duration>> {
    let connect = || UnixStream::connect(socket.to_owned());
    run_over(connect, connections, count, requests)
}

/// Like [`run`], over connections of any kind.
pub(crate) fn run_over<S: AsyncRead + AsyncWrite + Unpin, F>(
    connect: impl Fn() -> F,
    connections: usize,
    count: usize,
    requests: impl Requests,
) -> Result<Vec<Duration>>
where
    F: Future<Output = std::io::Result<S>> + 'static,
{
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let local = LocalSet::new();
    let requests = Rc::new(requests);
    let next = Rc::new(Cell::new(0));
    let clients = (0..connections).map(|_| {
        let (requests, next, connecting) = (Rc::clone(&requests), Rc::clone(&next), connect());
        local.spawn_local(async move { client(connecting.await?, &*requests, &next, count).await })
    });
    let clients: Vec<_> = clients.collect();
    let all = local.run_until(async {
        let mut latencies = Vec::with_capacity(count);
        for client in clients {
            latencies.extend(client.await??);
        }
        anyhow::Ok(latencies)
    });
    runtime.block_on(async {
        tokio::time::timeout(PATIENCE, all)
            .await
            .context("no end in time")?
    })
}

async fn client(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    requests: &impl Requests,
    next: &Cell<usize>,
    count: usize,
) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    let mut request = Vec::new();
    let mut response = Vec::with_capacity(64 << 10);
    while next.get() < count {
        let number = next.replace(next.get() + 1);
        requests.write(number, &mut request);
        response.clear();
        let begin = Instant::now();
        stream.write_all(&request).await?;
        while !is_whole(&response)? {
            let read = stream.read_buf(&mut response).await?;
            ensure!(read > 0, "the server closed the connection");
        }
        latencies.push(begin.elapsed());
        // The status code follows "HTTP/1.1 ".
        if response.get(9..12) != Some(requests.status()) {
            bail!("answered {}", String::from_utf8_lossy(&response));
        }
    }
    Ok(latencies)
}

/// Returns true if the response is complete. Handles the headers of both servers: names in any
/// case, and either a content length or chunked encoding.
fn is_whole(response: &[u8]) -> Result<bool> {
    let Some(head) = find(response, b"\r\n\r\n") else {
        return Ok(false);
    };
    let (head, body) = response.split_at(head + 4);
    if head.starts_with(b"HTTP/1.1 204") {
        return Ok(true);
    }
    for line in head.split(|byte| *byte == b'\n') {
        let Some(colon) = line.iter().position(|byte| *byte == b':') else {
            continue;
        };
        let (name, value) = line.split_at(colon);
        if name.eq_ignore_ascii_case(b"content-length") {
            let length: usize = std::str::from_utf8(&value[1..])?.trim().parse()?;
            return Ok(body.len() >= length);
        }
        if name.eq_ignore_ascii_case(b"transfer-encoding") {
            return Ok(body.ends_with(b"0\r\n\r\n"));
        }
    }
    bail!(
        "an answer without a length: {}",
        String::from_utf8_lossy(head)
    )
}

fn find(bytes: &[u8], what: &[u8]) -> Option<usize> {
    bytes.windows(what.len()).position(|window| window == what)
}
