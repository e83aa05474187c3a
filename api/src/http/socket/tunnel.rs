//! Copies bytes in both directions between a client and the engine.

use std::{io, pin::pin, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink, split},
    time::timeout,
};

/// Initial buffer size per direction. It is small because wiping it on free takes time.
const SMALL_BUFFER_BYTES: usize = 2 << 10;
/// The size that a buffer grows to after it first fills up.
const LARGE_BUFFER_BYTES: usize = 64 << 10;
/// Time allowed for a client to close its side after the output ends.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);

/// Copies until the engine finishes sending or the client disconnects. The end of the client's
/// input is forwarded as a half-close.
pub(crate) async fn tunnel(
    client: impl AsyncRead + AsyncWrite,
    engine: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let (mut from_client, to_client) = split(client);
    let (from_engine, mut to_engine) = split(engine);
    let mut output = pin!(forward(from_engine, to_client));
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

async fn forward(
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
    to.shutdown().await
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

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
        let both = async { tokio::join!(tunnel(near, far), talk) };
        timeout(LINGER_TIMEOUT / 2, both).await.unwrap().0.unwrap();
        assert_eq!(output, "the last output");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_closes_does_not_keep_its_connection() {
        let ((near, _client), (far, engine)) = (duplex(64), duplex(64));
        let mut copying = pin!(tunnel(near, far));
        assert!(timeout(2 * LINGER_TIMEOUT, &mut copying).await.is_err());
        drop(engine);
        timeout(2 * LINGER_TIMEOUT, copying).await.unwrap().unwrap();
    }
}
