//! A queue with a byte limit, for clients that stream events or logs.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::Stream;
use tokio::sync::{Semaphore, TryAcquireError, mpsc};

/// Maximum number of bytes queued for one reader.
pub(crate) const READER_BYTES: usize = 1 << 20;

/// Creates a queue that holds up to [`READER_BYTES`].
pub(crate) fn queue() -> (ChunkSender, ChunkReceiver) {
    let (tx, chunks) = mpsc::unbounded_channel();
    let room = Arc::new(Semaphore::new(READER_BYTES));
    let sender = ChunkSender {
        chunks: tx,
        room: Arc::clone(&room),
    };
    (sender, ChunkReceiver { chunks, room })
}

pub(crate) struct ChunkSender {
    chunks: mpsc::UnboundedSender<Bytes>,
    /// One permit for each byte of free space.
    room: Arc<Semaphore>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TrySendError {
    Full,
    /// The receiver was dropped.
    Gone,
}

impl ChunkSender {
    pub(crate) fn try_send(&self, chunk: Bytes) -> Result<(), TrySendError> {
        let permit = self.room.try_acquire_many(cost(&chunk));
        permit
            .map_err(|error| match error {
                TryAcquireError::NoPermits => TrySendError::Full,
                TryAcquireError::Closed => TrySendError::Gone,
            })?
            .forget();
        self.chunks.send(chunk).map_err(|_| TrySendError::Gone)
    }

    /// Waits for space and adds a chunk. Returns false if the receiver was dropped.
    pub(crate) async fn send(&self, chunk: Bytes) -> bool {
        match self.room.acquire_many(cost(&chunk)).await {
            Ok(permit) => {
                permit.forget();
                self.chunks.send(chunk).is_ok()
            }
            Err(_) => false,
        }
    }

    /// Adds the final chunk, even if the queue is full.
    pub(crate) fn send_last(&self, chunk: Bytes) {
        // The receiver may have been dropped already.
        let _ = self.chunks.send(chunk);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.chunks.is_closed()
    }
}

/// The receiving half of the queue. The stream ends when its [`ChunkSender`] is dropped.
pub(crate) struct ChunkReceiver {
    chunks: mpsc::UnboundedReceiver<Bytes>,
    room: Arc<Semaphore>,
}

impl Stream for ChunkReceiver {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let chunk = self.chunks.poll_recv(cx);
        if let Poll::Ready(Some(chunk)) = &chunk {
            self.room.add_permits(chunk.len().min(READER_BYTES));
        }
        chunk
    }
}

impl Drop for ChunkReceiver {
    fn drop(&mut self) {
        self.room.close();
    }
}

/// Caps the cost so that an oversized chunk can be sent once the queue is empty.
fn cost(chunk: &Bytes) -> u32 {
    u32::try_from(chunk.len().min(READER_BYTES)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt};

    use super::*;

    const QUARTER: Bytes = Bytes::from_static(&[b'x'; READER_BYTES / 4]);

    #[tokio::test]
    async fn chunks_beyond_the_limit_wait_or_are_refused() {
        let (sender, mut waiting) = queue();
        for _ in 0..4 {
            assert_eq!(sender.try_send(QUARTER), Ok(()));
        }
        assert_eq!(
            sender.try_send(Bytes::from_static(b"x")),
            Err(TrySendError::Full)
        );
        assert!(sender.send(QUARTER).now_or_never().is_none());
        assert_eq!(waiting.next().await, Some(QUARTER));
        assert!(sender.send(QUARTER).await);
        sender.send_last(Bytes::from_static(b"end"));
        drop(sender);
        let sizes: Vec<usize> = waiting.map(|chunk| chunk.len()).collect().await;
        assert_eq!(
            sizes,
            [
                QUARTER.len(),
                QUARTER.len(),
                QUARTER.len(),
                QUARTER.len(),
                3
            ]
        );
    }

    #[tokio::test]
    async fn a_chunk_larger_than_the_queue_is_sent_alone() {
        let large = Bytes::from(vec![0; READER_BYTES + 1]);
        let (sender, mut waiting) = queue();
        for _ in 0..2 {
            assert_eq!(sender.try_send(large.clone()), Ok(()));
            assert_eq!(sender.try_send(QUARTER), Err(TrySendError::Full));
            assert_eq!(waiting.next().await.unwrap().len(), large.len());
        }
    }

    #[tokio::test]
    async fn sending_to_a_closed_reader_fails_at_once() {
        let (sender, waiting) = queue();
        for _ in 0..4 {
            assert!(sender.send(QUARTER).await);
        }
        let putting = sender.send(QUARTER);
        drop(waiting);
        assert!(!putting.await);
        assert_eq!(sender.try_send(QUARTER), Err(TrySendError::Gone));
        assert!(sender.is_closed());
    }
}
