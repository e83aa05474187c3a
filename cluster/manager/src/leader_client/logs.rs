//! Reads task logs on a follower. Nodes only send logs to the leader.

use std::time::Duration;

use futures::StreamExt;
use prost_types::Timestamp;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Code, Streaming};
use waxseal_wire::{
    RemoteLeader,
    logs::LogPosition,
    swarmkit::{LogSelector, LogSubscriptionOptions},
    waxseal::{LogsRequest, LogsResponse},
};

use crate::log_lines::{LinesSender, LogLines, TooManyReaders};

/// An error reading task logs.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogsError {
    /// There are too many readers.
    #[error(transparent)]
    TooManyReaders(#[from] TooManyReaders),
    /// There is no leader to collect the logs from the nodes.
    #[error("the swarm does not have a leader")]
    NoLeader,
    /// The leader rejected the request.
    #[error("the swarm leader rejected the request for logs: {reason}")]
    Refused {
        /// The leader's error message.
        reason: String,
    },
}

/// Subscribes through the leader. The stream ends with an error if the leader loses its role.
pub(super) async fn from(
    leader: std::sync::Arc<RemoteLeader>,
    selector: LogSelector,
    options: LogSubscriptionOptions,
    tasks: &TaskTracker,
) -> Result<LogLines, LogsError> {
    let request = LogsRequest {
        selector: Some(selector),
        options: Some(options),
    };
    let mut control = leader.channel.control();
    let asking = control.logs(request);
    let response = leader.over.run_until_cancelled(asking).await;
    let responses = match response {
        Some(Ok(response)) => response.into_inner(),
        None => return Err(LogsError::NoLeader),
        Some(Err(status)) => {
            return Err(match status.code() {
                Code::Unavailable => LogsError::NoLeader,
                Code::ResourceExhausted => LogsError::TooManyReaders(TooManyReaders),
                _ => LogsError::Refused {
                    reason: waxseal_wire::peer_text(status.message()),
                },
            });
        }
    };
    let (lines, receiver) = LinesSender::channel();
    tasks.spawn(async move {
        let missing_nodes = tokio::select! {
            missing_nodes = pump(responses, &lines) => missing_nodes,
            () = leader.over.cancelled() => None,
            // Dropping the stream notifies the leader, which notifies the nodes.
            () = lines.batches.closed() => None,
        };
        if let Some(nodes) = missing_nodes {
            lines.finish(nodes);
        }
    });
    Ok(receiver)
}

/// Interval between attempts to find a new leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Keeps following logs across leader changes until the reader disconnects. Whenever the stream
/// ends, `subscribe` is called with options that resume it.
pub(crate) fn across_leaders<S, F>(
    first: LogLines,
    options: LogSubscriptionOptions,
    now: Timestamp,
    subscribe: S,
    tasks: &TaskTracker,
    stopped: CancellationToken,
) -> LogLines
where
    S: Fn(LogSubscriptionOptions) -> F + Send + 'static,
    F: Future<Output = Result<LogLines, LogsError>> + Send,
{
    let (sender, receiver) = LinesSender::channel();
    let batches = sender.batches.clone();
    let mut position = LogPosition::new(options, now);
    let following = async move {
        let mut lines = first;
        loop {
            while let Some(Ok(mut batch)) = lines.next().await {
                position.retain_new(&mut batch);
                if !batch.is_empty() && batches.send(batch).await.is_err() {
                    return;
                }
            }
            lines = loop {
                tokio::time::sleep(RETRY_INTERVAL).await;
                match subscribe(position.resume()).await {
                    Ok(lines) => break lines,
                    Err(error) => {
                        tracing::debug!(%error, "waiting for a leader to resume the log stream")
                    }
                }
            };
        }
    };
    tasks.spawn(async move {
        tokio::select! {
            () = following => {}
            () = sender.batches.closed() => {}
            () = stopped.cancelled() => {}
        }
        // Dropping the sender reports the interruption to the reader, so keep it alive until here.
        drop(sender);
    });
    receiver
}

/// Forwards the leader's lines. Returns the nodes whose output is missing, or `None` if the stream
/// was interrupted.
async fn pump(mut responses: Streaming<LogsResponse>, lines: &LinesSender) -> Option<Vec<String>> {
    while let Some(response) = responses.message().await.ok()? {
        if !response.messages.is_empty() {
            lines.batches.send(response.messages).await.ok()?;
        }
        if !response.incomplete_nodes.is_empty() {
            return Some(response.incomplete_nodes);
        }
    }
    Some(Vec::new())
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use waxseal_wire::swarmkit::{LogContext, LogMessage};

    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    fn line(task_id: &str, seconds: i64) -> LogMessage {
        LogMessage {
            context: Some(LogContext {
                task_id: task_id.to_owned(),
                ..LogContext::default()
            }),
            timestamp: Some(at(seconds)),
            ..LogMessage::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_task_continues_after_its_own_last_line_with_the_next_leader() {
        let (old_leader, first) = LinesSender::channel();
        let (new_leader, second) = LinesSender::channel();
        // At first there is no leader yet.
        let responses = Mutex::new(vec![Ok(second), Err(LogsError::NoLeader)]);
        let subscribe = move |options: LogSubscriptionOptions| {
            assert_eq!((options.since, options.tail), (None, 0));
            std::future::ready(responses.lock().pop().unwrap())
        };
        let options = LogSubscriptionOptions {
            follow: true,
            ..LogSubscriptionOptions::default()
        };
        let (tasks, stopped) = (TaskTracker::new(), CancellationToken::new());
        let mut lines = across_leaders(first, options, at(50), subscribe, &tasks, stopped);
        let log = [line("a", 70), line("b", 1), line("b", 2), line("a", 71)];
        old_leader.batches.send(log[..2].to_vec()).await.unwrap();
        drop(old_leader);
        new_leader.batches.send(log.to_vec()).await.unwrap();
        for expected in log.chunks(2) {
            assert_eq!(lines.next().await.unwrap().unwrap(), expected);
        }
        // Dropping the reader ends the subscription, even when the log is idle.
        drop(lines);
        new_leader.batches.closed().await;
    }
}
