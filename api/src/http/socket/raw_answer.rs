//! Answers that another socket sends.

use std::{convert::Infallible, future::pending};

use tokio::{net::UnixStream, sync::mpsc};

/// Lets a handler leave the rest of the connection to another socket; an extension of every request
/// that came over a connection.
#[derive(Clone, Debug)]
pub(crate) struct RawAnswer(mpsc::Sender<(Traffic, UnixStream)>);

/// Where the server learns of it.
pub(crate) type RawAnswers = mpsc::Receiver<(Traffic, UnixStream)>;

/// What is left to pass between the client and the other socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// An answer that may be large.
    Download,
    /// An answer, and the client's input.
    Interactive,
}

pub(crate) fn channel() -> (RawAnswer, RawAnswers) {
    let (sender, receiver) = mpsc::channel(1);
    (RawAnswer(sender), receiver)
}

impl RawAnswer {
    /// The client gets all that `source` sends, an answer with its head, and nothing after it. The handler is
    /// not continued.
    pub(crate) async fn leave_to(self, source: UnixStream, traffic: Traffic) -> Infallible {
        // The server outlives its handlers.
        let _ = self.0.send((traffic, source)).await;
        pending().await
    }
}
