//! Command failures, each with a message, an optional hint, and an exit code.

use std::io;

use waxseal_api_types::{ErrorReason, UnknownValue};
use waxseal_client::{AddressError, Error, without_rpc_prefix};
pub(crate) use waxseal_cluster::chain_text as chain;

/// Exit codes, as listed in `waxseal --help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The command stopped early without an error, such as when the next program in a pipeline
    /// closed standard output.
    Stopped = 0,
    /// The daemon rejected the request, or the action failed.
    Refused = 1,
    /// The command line, a file, or standard input is malformed.
    Usage = 2,
    /// The daemon can't be reached.
    Unreachable = 3,
    /// The manager is locked.
    Locked = 4,
    /// The operator pressed Ctrl-C. Shells use the same code for that signal.
    Interrupted = 130,
}

/// An error to report to the operator.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
    /// True if the same request may succeed later, such as after an election or a restart.
    pub(crate) is_transient: bool,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure {
            exit,
            message: message.into(),
            hint: None,
            is_transient: false,
        }
    }

    pub(crate) fn refused(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Refused, message)
    }

    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, message)
    }

    /// Creates a failure whose message has already been printed.
    pub(crate) fn already_reported(exit: Exit) -> Failure {
        Failure::new(exit, "")
    }

    /// Adds a suggested fix.
    pub(crate) fn hint(self, hint: impl Into<String>) -> Failure {
        Failure {
            hint: Some(hint.into()),
            ..self
        }
    }

    /// Marks the failure as worth retrying.
    pub(crate) fn transient(self) -> Failure {
        Failure {
            is_transient: true,
            ..self
        }
    }

    /// Creates the failure for an error writing to standard output.
    pub(crate) fn output(error: &io::Error) -> Failure {
        let exit = match error.kind() {
            io::ErrorKind::BrokenPipe => Exit::Stopped,
            _ => Exit::Refused,
        };
        Failure::new(exit, format!("failed to write to standard output: {error}"))
    }
}

impl From<AddressError> for Failure {
    fn from(error: AddressError) -> Failure {
        Failure::usage(error.problem).hint(error.hint)
    }
}

impl From<UnknownValue> for Failure {
    fn from(error: UnknownValue) -> Failure {
        Failure::usage(error.problem).hint(error.hint)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure {
            is_transient: error.is_transient(),
            ..Failure::from_request(error)
        }
    }
}

impl Failure {
    /// Chooses the exit code and the hint for a failed request.
    fn from_request(error: Error) -> Failure {
        let exit = match error {
            Error::Rejected {
                status,
                message,
                hint,
                reason,
            } => return with_reason(failure_from_response(status, &message, hint), reason),
            Error::AfterChange(error) => {
                let mut failure = Failure::from(*error);
                failure.message += " (the changes made before this error took effect)";
                return failure;
            }
            Error::PlainEngine(_) | Error::MissingRoute(_) | Error::InvalidResponse(..) => {
                Exit::Refused
            }
            Error::InvalidRequest(_) | Error::TlsDisabled | Error::TlsFiles(_) => Exit::Usage,
            Error::Connect(..)
            | Error::ConnectTls(..)
            | Error::Timeout(..)
            | Error::Disconnected(..)
            | Error::StreamInterrupted(..) => Exit::Unreachable,
        };
        Failure {
            hint: error.connection_hint(),
            ..Failure::new(exit, error.explanation())
        }
    }
}

/// Returns the error for a runtime that could not be created.
pub(crate) fn runtime_failure(error: &io::Error) -> Failure {
    Failure::refused(format!("failed to start the event loop: {error}"))
        .hint("check the limits on open files and processes with `ulimit -a`")
}

/// Rewords an error, or adds a missing hint, based on the reason that the daemon gave.
fn with_reason(failure: Failure, reason: Option<ErrorReason>) -> Failure {
    let Some(reason) = reason else {
        return failure;
    };
    match reason {
        ErrorReason::Locked => Failure::new(Exit::Locked, "this manager is locked and cannot read its Raft log").hint(
            "unless `waxseal status` shows that the manager is unlocking automatically, run \
             `waxseal unlock` and enter the unlock key; to print the key, run `waxseal swarm \
             unlock-key` on an unlocked manager",
        ),
        ErrorReason::NoLeader => Failure::refused("this manager can't find a leader; it may be cut off, or too many managers may be offline")
            .hint("try another manager, which may still work, or run `waxseal doctor` to find the cause"),
        ErrorReason::ManagerLeftBehind => Failure::refused(
            "this manager is no longer part of the swarm, which can happen after `waxseal swarm \
             init --force-new-cluster`",
        )
        .hint(waxseal_daemon::fix(&waxseal_cluster::problem::Cause::LeftBehind)),
        _ if failure.hint.is_some() => failure,
        ErrorReason::JoinTokenInvalid => failure.hint("run `waxseal swarm join-token worker` or `waxseal swarm join-token manager` on a manager to get the current token"),
        ErrorReason::JoinRootMismatch => failure.hint(
            "the token belongs to another cluster, or someone is intercepting the connection; get \
             the token again from a manager of the intended cluster",
        ),
        ErrorReason::JoinUnreachable => failure.hint(
            "check that the address is correct, the manager is running, and its port (2377) is open",
        ),
    }
}

/// Converts the daemon's error response to a clearer message with a hint.
///
/// The recognized messages are the ones that Docker Engine uses.
fn failure_from_response(status: http::StatusCode, text: &str, hint: Option<String>) -> Failure {
    let text = without_rpc_prefix(text);
    for (start, exit, message, hint) in KNOWN_ERRORS {
        if text.starts_with(start) {
            let message = if message.is_empty() { text } else { message };
            return Failure::new(exit, message).hint(hint);
        }
    }
    let parts = match hint.as_deref() {
        Some("") => None,
        Some(hint) => text.strip_suffix(&format!("; {hint}")).zip(Some(hint)),
        // Docker's routes and errors from libraries have only the text "problem; fix". More
        // semicolons mean a list of errors.
        None => text.split_once("; ").filter(|(_, it)| !it.contains("; ")),
    };
    match parts {
        _ if text.is_empty() => Failure::refused(format!("the daemon responded with {status}")),
        Some((what, hint)) => Failure::refused(what).hint(hint),
        _ => match HINTS.iter().find(|(part, _)| text.contains(part)) {
            Some((_, hint)) => Failure::refused(text).hint(*hint),
            None => Failure::refused(text),
        },
    }
}

/// Hints for Docker Engine messages that lack one, as pairs of substring and hint.
const HINTS: [(&str, &str); 10] = [
    (
        "CA certificate expires too soon",
        "provide a root that is valid for another year",
    ),
    (
        "valid, reachable external CA",
        "check that the CA is running and configured for that root; the manager's log has the cause",
    ),
    (
        " is in use by the following service",
        "remove it from those services first, with `waxseal service update --secret-rm` or \
         `--config-rm`",
    ),
    (
        " already exists",
        "choose another name, or remove the existing object",
    ),
    (
        " is not down and can't be removed",
        "run `waxseal swarm leave` on that node first, or add --force to remove it anyway",
    ),
    (
        "It must be demoted to worker before removal",
        "run `waxseal node demote` first",
    ),
    (
        "attempting to demote the last manager",
        "promote another node first with `waxseal node promote`",
    ),
    (" is ambiguous (", "use the full ID or a longer prefix"),
    (
        "secret not found: ",
        "run `waxseal secret ls` to list the secrets",
    ),
    (
        " not found",
        "use a full name or an ID prefix; the `ls` command lists the existing objects",
    ),
];

/// Known responses: prefix, exit code, replacement message (empty keeps the original), and hint.
const KNOWN_ERRORS: [(&str, Exit, &str, &str); 12] = [
    (
        "Swarm is encrypted and locked",
        Exit::Locked,
        "this manager is locked, and leaving now would discard its data",
        "run `waxseal unlock` first, or add --force to leave anyway",
    ),
    (
        "This node is not a swarm manager. Use ",
        Exit::Refused,
        "this node is not part of a cluster, or it failed to start",
        "run `waxseal status` for details; create a cluster with `waxseal swarm init --autolock`, \
         or get a join command by running `waxseal swarm join-token worker` on a manager",
    ),
    (
        "This node is not a swarm manager. Worker",
        Exit::Refused,
        "this node is a worker, and only managers can view or change the cluster",
        "run the command on a manager; `waxseal status` lists their addresses",
    ),
    (
        "This node is not a swarm manager. Manager",
        Exit::Refused,
        "the manager on this node is still starting or can't reach the cluster",
        "check `waxseal status` and try again in a moment",
    ),
    (
        "Swarm certificates have expired",
        Exit::Refused,
        "this node's certificate has expired",
        "check this host's clock first, then run `waxseal status` for the next steps",
    ),
    (
        "This node is already part of a swarm",
        Exit::Refused,
        "this node is already part of a cluster",
        "run `waxseal status` for details, or `waxseal swarm leave` to leave the cluster",
    ),
    (
        "This node is not part of a swarm",
        Exit::Refused,
        "this node is not part of a cluster",
        "there is nothing to do",
    ),
    (
        "Timeout was reached before node joined",
        Exit::Refused,
        "the node did not join within 20 s; it keeps trying in the background",
        "check its progress with `waxseal status`, or cancel the join with `waxseal swarm leave \
         --force`",
    ),
    (
        "swarm could not be unlocked: invalid key provided",
        Exit::Refused,
        "this is not the unlock key for this manager",
        "use the latest key, which `waxseal swarm unlock-key` prints on an unlocked manager; if \
         the key changed while this manager was offline, use the key from when it stopped",
    ),
    (
        "invalid key string",
        Exit::Refused,
        "malformed unlock key: expected `SWMKEY-1-` followed by 43 characters",
        "copy the entire key, without quotes; to print it, run `waxseal swarm unlock-key` on an \
         unlocked manager",
    ),
    (
        "You are attempting to leave the swarm on a node that is participating as a manager. \
         Removing the last",
        Exit::Refused,
        "this node is the last manager; leaving erases the cluster and every secret in it",
        "add --force to leave anyway",
    ),
    (
        "update out of sequence",
        Exit::Refused,
        "the object was changed by someone else in the meantime",
        "check the object and run the command again",
    ),
];

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use waxseal_client::Socket;

    use super::*;

    /// Converts a response that has no `hint` field.
    fn failure_from_response(status: StatusCode, text: &str) -> Failure {
        super::failure_from_response(status, text, None)
    }

    #[test]
    fn the_hint_field_overrides_the_semicolons_in_the_message() {
        for (text, hint) in [("a; b; c; d", Some("c; d")), ("a; b", None)] {
            let sent = Some(hint.unwrap_or_default().to_owned());
            let failure = super::failure_from_response(StatusCode::BAD_REQUEST, text, sent);
            assert_eq!((&*failure.message, failure.hint.as_deref()), ("a; b", hint));
        }
    }

    #[test]
    fn a_locked_manager_has_its_own_exit_code() {
        let failure = with_reason(Failure::refused("any text"), Some(ErrorReason::Locked));
        assert_eq!(failure.exit, Exit::Locked);
        assert!(
            failure
                .hint
                .is_some_and(|hint| hint.contains("waxseal unlock"))
        );
    }

    #[test]
    fn a_failed_read_says_that_an_earlier_change_took_effect() {
        let timeout = || Error::Timeout(Socket::at("/s"), std::time::Duration::from_secs(5));
        let plain = Failure::from(timeout());
        assert_eq!(
            plain.message,
            "the daemon on unix:///s did not respond within 5 s"
        );
        let after = Failure::from(Error::AfterChange(Box::new(timeout())));
        assert!(after.message.starts_with(&plain.message) && after.message.contains("took effect"));
        assert_eq!((after.exit, after.hint), (Exit::Unreachable, plain.hint));
    }

    #[test]
    fn the_rpc_prefix_is_removed() {
        let text = "rpc error: code = AlreadyExists desc = secret db already exists";
        let failure = failure_from_response(StatusCode::CONFLICT, text);
        assert_eq!(
            (failure.exit, &*failure.message),
            (Exit::Refused, "secret db already exists")
        );
        let wrapped = failure_from_response(
            StatusCode::INTERNAL_SERVER_ERROR,
            "rpc error: code = Unknown desc = update out of sequence",
        );
        assert!(wrapped.hint.is_some());
    }

    #[test]
    fn texts_of_the_engine_get_a_hint() {
        for text in [
            "rpc error: code = InvalidArgument desc = secret 'db' is in use by the following service: web",
            "rpc error: code = AlreadyExists desc = secret db already exists",
            "rpc error: code = FailedPrecondition desc = node n is not down and can't be removed",
            "node walk1 is ambiguous (3 matches found)",
            "service web not found",
        ] {
            let failure = failure_from_response(StatusCode::BAD_REQUEST, text);
            assert!(failure.hint.is_some(), "{text}");
        }
    }

    #[test]
    fn a_text_of_two_parts_becomes_message_and_hint() {
        let two = failure_from_response(StatusCode::BAD_REQUEST, "no space; free some");
        assert_eq!(
            (&*two.message, two.hint.as_deref()),
            ("no space", Some("free some"))
        );
        let three = failure_from_response(StatusCode::BAD_REQUEST, "a; b; c");
        assert_eq!((&*three.message, three.hint), ("a; b; c", None));
    }

    #[test]
    fn an_answer_without_a_text_names_its_status() {
        let failure = failure_from_response(StatusCode::BAD_GATEWAY, "");
        assert_eq!(failure.message, "the daemon responded with 502 Bad Gateway");
    }
}
