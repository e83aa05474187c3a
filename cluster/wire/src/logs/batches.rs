//! Merges the messages of a `PublishLogs` call. Docker Engine sends one message per line.

use std::{future::poll_fn, pin::Pin, task::Poll, time::Duration};

use prost::Message;
use tokio::time::{Instant, sleep_until};
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

use crate::swarmkit::PublishLogsMessage;

/// Size at which a batch of log lines is full. One more line must still fit within
/// `STREAM_MESSAGE_LIMIT`.
pub const BATCH_BYTES: usize = 64 * 1024;
/// How long to let lines accumulate after a batch that wasn't full. Without this delay, a receiver
/// that keeps up would forward every line separately.
const LINGER: Duration = Duration::from_millis(1);

type Received = Option<Result<PublishLogsMessage, Status>>;

/// Reads a `PublishLogs` call in batches.
pub struct LogBatches<S> {
    messages: S,
    /// An item that was read but didn't belong in the previous batch.
    peeked: Option<Received>,
    not_before: Option<Instant>,
}

impl<S: Stream<Item = Result<PublishLogsMessage, Status>> + Unpin> LogBatches<S> {
    /// Wraps the call's messages.
    pub fn new(messages: S) -> LogBatches<S> {
        LogBatches {
            messages,
            peeked: None,
            not_before: None,
        }
    }

    /// Waits for a message and merges it with any further messages that have already arrived.
    /// Returns `None` at the end of the call.
    ///
    /// # Errors
    /// Returns the error that ended the call, once all earlier lines have been returned.
    pub async fn next(&mut self) -> Result<Option<PublishLogsMessage>, Status> {
        if let Some(time) = self.not_before.take() {
            sleep_until(time).await;
        }
        let first = match self.peeked.take() {
            Some(peeked) => peeked,
            None => self.messages.next().await,
        };
        let Some(mut batch) = first.transpose()? else {
            return Ok(None);
        };
        let mut bytes = batch.encoded_len();
        while bytes < BATCH_BYTES && !batch.close {
            let polled = poll_fn(|cx| Poll::Ready(Pin::new(&mut self.messages).poll_next(cx)));
            match polled.await {
                Poll::Ready(Some(Ok(more))) if more.subscription_id == batch.subscription_id => {
                    bytes += more.encoded_len();
                    batch.messages.extend(more.messages);
                    batch.close = more.close;
                }
                Poll::Ready(other) => {
                    self.peeked = Some(other);
                    break;
                }
                Poll::Pending => {
                    self.not_before = Some(Instant::now() + LINGER);
                    break;
                }
            }
        }
        Ok(Some(batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarmkit::LogMessage;

    fn line(id: &str, bytes: usize) -> PublishLogsMessage {
        PublishLogsMessage {
            subscription_id: id.to_owned(),
            messages: vec![LogMessage {
                data: vec![b'x'; bytes],
                ..LogMessage::default()
            }],
            close: false,
        }
    }

    #[tokio::test]
    async fn lines_before_an_error_are_merged_by_subscription() {
        let lines = ["a", "a", "b"].map(|id| Ok(line(id, 1)));
        let items = lines.into_iter().chain([Err(Status::aborted("cut"))]);
        let mut batches = LogBatches::new(tokio_stream::iter(items));
        for expected in [("a", 2), ("b", 1)] {
            let batch = batches.next().await.unwrap().unwrap();
            assert_eq!((&*batch.subscription_id, batch.messages.len()), expected);
        }
        assert_eq!(batches.next().await.unwrap_err().message(), "cut");
    }

    #[tokio::test]
    async fn a_batch_ends_when_it_is_full_or_closed() {
        let close = PublishLogsMessage {
            close: true,
            ..line("a", 1)
        };
        let items = vec![line("a", BATCH_BYTES / 2); 3];
        let items = items.into_iter().chain([close, line("a", 1)]).map(Ok);
        let mut batches = LogBatches::new(tokio_stream::iter(items));
        for expected in [(2, false), (2, true), (1, false)] {
            let batch = batches.next().await.unwrap().unwrap();
            assert_eq!((batch.messages.len(), batch.close), expected);
        }
        assert!(batches.next().await.unwrap().is_none());
    }
}
