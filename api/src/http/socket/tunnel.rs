//! Copies bytes in both directions between a client and the engine.

use std::{io, os::unix::net::UnixStream, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink, split},
    time::timeout,
};

use crate::http::socket::{
    splice,
    unix::{self, UnixReader, UnixWriter},
};

/// Initial buffer size per direction. It is small because wiping it on free takes time.
const SMALL_BUFFER_BYTES: usize = 2 << 10;
/// The size that a buffer grows to after it first fills up.
const LARGE_BUFFER_BYTES: usize = 64 << 10;
/// Output beyond this amount is spliced. Splicing needs a thread, which isn't worth starting for
/// less.
const SPLICE_AFTER_BYTES: u64 = 1 << 20;
/// Time allowed for a client to close its side after the output ends.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);

/// The engine's end of a tunnel.
pub(crate) struct EngineEnd {
    /// Output that was already read from the socket.
    pub(crate) received: Bytes,
    pub(crate) reader: UnixReader,
    pub(crate) writer: UnixWriter,
}

impl EngineEnd {
    pub(crate) fn new(socket: UnixStream) -> io::Result<EngineEnd> {
        let (reader, writer) = unix::split(socket)?;
        Ok(EngineEnd {
            received: Bytes::new(),
            reader,
            writer,
        })
    }
}

/// Copies until the engine finishes sending or the client disconnects. The end of the client's
/// input is forwarded as a half-close. `socket` is the client's socket if it is a Unix socket.
pub(crate) async fn tunnel(
    client: impl AsyncRead + AsyncWrite,
    socket: Option<Arc<UnixStream>>,
    engine: EngineEnd,
) -> io::Result<()> {
    let (from_client, mut to_client) = split(client);
    let (received, mut from_engine) = (engine.received, engine.reader);
    let source = engine.writer.socket();
    let output = async move {
        let Some(socket) = socket else {
            return forward(received.chain(from_engine), to_client).await;
        };
        let mut beginning = (&mut from_engine).take(SPLICE_AFTER_BYTES);
        copy_all(received.chain(&mut beginning), &mut to_client).await?;
        if beginning.limit() == 0
            && let Ok(splicing) = splice::start(source, socket)
        {
            // Drop the reader, or the runtime would wake up for every chunk.
            drop(from_engine);
            splicing.await?;
            return to_client.shutdown().await;
        }
        forward(from_engine, to_client).await
    };
    forward_input(from_client, engine.writer, output).await
}

/// Forwards the client's input while `output` runs. Also decides when to close the tunnel.
async fn forward_input(
    mut from_client: impl AsyncRead + Unpin,
    mut to_engine: impl AsyncWrite + Unpin,
    output: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let mut output = pin!(output);
    let input = {
        let mut input = pin!(forward(&mut from_client, &mut to_engine));
        tokio::select! {
            input = &mut input => input,
            output = &mut output => {
                output?;
                // Closing with unread input would reset the connection before the client read all
                // output.
                return timeout(LINGER_TIMEOUT, input).await.unwrap_or(Ok(()));
            }
        }
    };
    match input {
        Ok(()) => output.await,
        // The engine has closed, but its last output is still in flight. The client might not read
        // that output until its input has been consumed.
        Err(error) if is_closed(&error) => {
            // If it was the client that closed, this notifies the engine.
            let _ = to_engine.shutdown().await;
            let mut nowhere = sink();
            tokio::select! {
                output = output => output,
                Err(error) = copy(&mut from_client, &mut nowhere) => Err(error),
            }
        }
        Err(error) => Err(error),
    }
}

/// Returns true if a write failed because the other end has closed.
pub(crate) fn is_closed(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
    )
}

async fn forward(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    copy_all(from, &mut to).await?;
    to.shutdown().await
}

async fn copy_all(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(SMALL_BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        to.write_all(&buffer).await?;
        to.flush().await?;
        let was_full = buffer.len() == buffer.capacity();
        buffer.clear();
        if was_full {
            buffer.reserve_exact(LARGE_BUFFER_BYTES);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex, join};

    use super::*;

    async fn tunnel_in_memory(client: DuplexStream, engine: DuplexStream) -> io::Result<()> {
        let ((from_client, to_client), (from_engine, to_engine)) = (split(client), split(engine));
        forward_input(from_client, to_engine, forward(from_engine, to_client)).await
    }

    #[tokio::test]
    async fn input_and_output_are_complete_whether_or_not_the_output_is_spliced() {
        let limit = SPLICE_AFTER_BYTES as usize;
        for length in [0, limit - 1, limit, limit + 1, 8 * limit] {
            let (near, mut client) = tokio::net::UnixStream::pair().unwrap();
            let (far, mut engine) = tokio::net::UnixStream::pair().unwrap();
            let (reader, writer) = unix::split(near.into_std().unwrap()).unwrap();
            let socket = Some(writer.socket());
            let far = EngineEnd {
                received: Bytes::from_static(b"first"),
                ..EngineEnd::new(far.into_std().unwrap()).unwrap()
            };
            let sent: Vec<u8> = (0..length).map(|index| (index / 251) as u8).collect();
            let (mut input, mut output) = (String::new(), Vec::new());
            let serve = async {
                engine.write_all(&sent).await.unwrap();
                engine.shutdown().await.unwrap();
                engine.read_to_string(&mut input).await.unwrap();
            };
            let talk = async {
                client.write_all(b"before, ").await.unwrap();
                client.read_to_end(&mut output).await.unwrap();
                client.write_all(b"after").await.unwrap();
                client.shutdown().await.unwrap();
            };
            let copying = tunnel(join(reader, writer), socket, far);
            tokio::join!(copying, serve, talk).0.unwrap();
            assert!(output == [b"first", &sent[..]].concat(), "{length}");
            assert_eq!(input, "before, after");
        }
    }

    #[tokio::test]
    async fn no_byte_is_lost_when_the_buffer_grows() {
        for length in [1, SMALL_BUFFER_BYTES, 3 * LARGE_BUFFER_BYTES + 1] {
            let sent: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
            let mut received = Vec::new();
            forward(&sent[..], &mut received).await.unwrap();
            assert!(received == sent, "{length}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn output_is_not_lost_when_the_engine_takes_no_more_input() {
        let ((near, mut client), (far, mut engine)) = (duplex(4), duplex(64));
        engine.write_all(b"the last output").await.unwrap();
        drop(engine);
        let mut output = String::new();
        let talk = async {
            client.write_all(b"input that nobody reads").await.unwrap();
            client.read_to_string(&mut output).await.unwrap();
        };
        let both = async { tokio::join!(tunnel_in_memory(near, far), talk) };
        timeout(LINGER_TIMEOUT / 2, both).await.unwrap().0.unwrap();
        assert_eq!(output, "the last output");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_closes_does_not_keep_its_connection() {
        let ((near, _client), (far, engine)) = (duplex(64), duplex(64));
        let mut copying = pin!(tunnel_in_memory(near, far));
        assert!(timeout(2 * LINGER_TIMEOUT, &mut copying).await.is_err());
        drop(engine);
        timeout(2 * LINGER_TIMEOUT, copying).await.unwrap().unwrap();
    }
}
