//! The channel that carries log lines to a reader. It ends with an error unless the sender confirms
//! that the output is complete.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::Stream;
use tokio::sync::{mpsc, oneshot};
use waxseal_wire::{limits::LOG_SUBSCRIPTIONS_PER_NODE, swarmkit::LogMessage};

/// Maximum number of subscriptions. Each one is an API client that is reading logs.
pub(crate) const MAX_SUBSCRIPTIONS: usize = 256;
/// Number of batches that can be queued for a reader. When the queue is full, the nodes wait.
const BACKLOG: usize = 4;

/// There are too many log readers.
#[derive(Debug, thiserror::Error)]
#[error(
    "too many log readers: the limit is {MAX_SUBSCRIPTIONS} per cluster and \
     {LOG_SUBSCRIPTIONS_PER_NODE} per node; stop one of them and try again"
)]
pub struct TooManyReaders;

/// The reason why some output is missing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncompleteLogs {
    /// The nodes with these IDs didn't send all of their output. The message matches Docker's.
    #[error(
        "warning: incomplete log stream. some logs could not be retrieved for the following \
         reasons: {}",
        .0.iter().map(|node| format!("node {node} is not available")).collect::<Vec<_>>().join(", ")
    )]
    Nodes(Vec<String>),
    /// The manager that collected the output can't continue.
    #[error("incomplete log stream: a manager stopped or the leader changed; try again")]
    Interrupted,
}

/// A stream of batches of task output. An error is always the last item.
#[derive(Debug)]
pub struct LogLines {
    batches: mpsc::Receiver<Vec<LogMessage>>,
    /// `None` once the sender has finished or was dropped.
    outcome: Option<oneshot::Receiver<Result<(), IncompleteLogs>>>,
    /// The error to return once the remaining batches have been read.
    error: Option<IncompleteLogs>,
}

/// The sending side of [`LogLines`]. Dropping it reports [`IncompleteLogs::Interrupted`].
pub(crate) struct LinesSender {
    pub(crate) batches: mpsc::Sender<Vec<LogMessage>>,
    outcome: oneshot::Sender<Result<(), IncompleteLogs>>,
}

impl LinesSender {
    pub(crate) fn channel() -> (LinesSender, LogLines) {
        let (batches, receiver) = mpsc::channel(BACKLOG);
        let (outcome, ended) = oneshot::channel();
        let lines = LogLines {
            batches: receiver,
            outcome: Some(ended),
            error: None,
        };
        (LinesSender { batches, outcome }, lines)
    }

    /// Ends the output without waiting for the reader. The output is complete if no node is
    /// missing.
    pub(crate) fn finish(self, missing_nodes: Vec<String>) {
        let outcome = if missing_nodes.is_empty() {
            Ok(())
        } else {
            Err(IncompleteLogs::Nodes(missing_nodes))
        };
        // The reader may have disconnected.
        let _ = self.outcome.send(outcome);
    }
}

impl Stream for LogLines {
    type Item = Result<Vec<LogMessage>, IncompleteLogs>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(outcome) = &mut self.outcome
            && let Poll::Ready(outcome) = Pin::new(outcome).poll(cx)
        {
            self.error = outcome.unwrap_or(Err(IncompleteLogs::Interrupted)).err();
            self.outcome = None;
            // Calls from nodes may still hold senders.
            self.batches.close();
        }
        match ready!(self.batches.poll_recv(cx)) {
            Some(batch) => Poll::Ready(Some(Ok(batch))),
            None if self.outcome.is_some() => Poll::Pending,
            None => Poll::Ready(self.error.take().map(Err)),
        }
    }
}
