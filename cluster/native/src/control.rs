//! The protocol between the daemon and a running shim. It uses JSON lines over the control socket,
//! with one reply per request, in order.
//!
//! A shim outlives daemon upgrades, so this protocol may be extended but never changed. Both sides
//! ignore unknown fields.

use serde::{Deserialize, Serialize};

use crate::records::ExitRecord;

/// Maximum line length that either side accepts, in bytes.
pub(crate) const MAX_LINE_BYTES: usize = 4096;

/// The socket's name in a task's state directory.
pub(crate) const SOCKET: &str = "control";

/// A request from the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub(crate) enum Request {
    /// Queries the task's state.
    Status,
    /// Sends a signal (by default, the task's stop signal), then SIGKILL after the grace period.
    Stop {
        signal: Option<i32>,
        grace_ms: Option<u64>,
    },
    /// Kills the task.
    Kill,
    /// Requests a reply once the task has exited.
    Wait,
}

/// A reply from the shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "lowercase")]
pub(crate) enum Reply {
    /// The task is running.
    Running,
    /// The shim has accepted the request to stop the task.
    Stopping,
    /// The task has exited, and its exit record is on disk.
    Ended(ExitRecord),
    /// The shim doesn't recognize the request.
    Refused,
}

/// Encodes a message as a line.
pub(crate) fn line(message: &impl Serialize) -> std::io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_messages_are_refused() {
        for text in ["", "{}", "{\"op\":\"fly\"}", "[]", "\u{1f980}"] {
            assert!(serde_json::from_str::<Request>(text).is_err(), "{text}");
        }
    }

    /// Shims started by earlier daemons use these messages, so none of them may change.
    #[test]
    fn messages_are_compatible_with_earlier_daemons() {
        let requests = [
            (r#"{"op":"status"}"#, Request::Status),
            (
                r#"{"op":"stop","signal":15,"grace_ms":10000}"#,
                Request::Stop {
                    signal: Some(15),
                    grace_ms: Some(10_000),
                },
            ),
            (r#"{"op":"kill"}"#, Request::Kill),
            (r#"{"op":"wait"}"#, Request::Wait),
        ];
        for (text, request) in requests {
            assert_eq!(serde_json::to_string(&request).unwrap(), text);
            assert_eq!(serde_json::from_str::<Request>(text).unwrap(), request);
        }
        let exit = ExitRecord::lost("why");
        let ended =
            r#"{"is":"ended","format":1,"code":137,"signal":9,"oom":false,"message":"why"}"#;
        let replies = [
            (r#"{"is":"running"}"#, Reply::Running),
            (r#"{"is":"stopping"}"#, Reply::Stopping),
            (ended, Reply::Ended(exit)),
            (r#"{"is":"refused"}"#, Reply::Refused),
        ];
        for (text, reply) in replies {
            assert_eq!(serde_json::to_string(&reply).unwrap(), text);
            assert_eq!(serde_json::from_str::<Reply>(text).unwrap(), reply);
        }
        // A later daemon or shim may add fields.
        let newer = r#"{"op":"status","later":1}"#;
        assert_eq!(
            serde_json::from_str::<Request>(newer).unwrap(),
            Request::Status
        );
    }

    #[test]
    fn requests_are_short_and_round_trip() {
        for request in [
            Request::Status,
            Request::Stop {
                signal: Some(15),
                grace_ms: Some(u64::MAX),
            },
            Request::Stop {
                signal: None,
                grace_ms: None,
            },
            Request::Kill,
            Request::Wait,
        ] {
            let line = line(&request).unwrap();
            assert!(line.len() < MAX_LINE_BYTES);
            assert_eq!(serde_json::from_slice::<Request>(&line).unwrap(), request);
        }
    }
}
