//! Failures of a verb: what happened, a hint, an exit code.

use std::io;

use waxseal_client::{AddressError, Error, Socket};
pub(crate) use waxseal_cluster::chain_text as chain;

/// Exit codes, as `waxseal --help` lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The reader closed our output, which is no failure.
    ClosedOutput = 0,
    /// The daemon refused, or the requested action failed.
    Refused = 1,
    /// The command line, a file or the standard input is malformed.
    Usage = 2,
    /// No daemon answers.
    Unreachable = 3,
    /// The manager is locked.
    Locked = 4,
}

/// A failure with the text for the operator.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure {
            exit,
            message: message.into(),
            hint: None,
        }
    }

    pub(crate) fn refused(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Refused, message)
    }

    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, message)
    }

    /// A failure that was already printed.
    pub(crate) fn shown(exit: Exit) -> Failure {
        Failure::new(exit, "")
    }

    /// Adds the next step for the operator.
    pub(crate) fn hint(self, hint: impl Into<String>) -> Failure {
        Failure {
            hint: Some(hint.into()),
            ..self
        }
    }

    /// The failure to write to standard output.
    pub(crate) fn output(error: &io::Error) -> Failure {
        let exit = match error.kind() {
            io::ErrorKind::BrokenPipe => Exit::ClosedOutput,
            _ => Exit::Refused,
        };
        Failure::new(
            exit,
            format!("standard output could not be written: {error}"),
        )
    }
}

impl From<AddressError> for Failure {
    fn from(error: AddressError) -> Failure {
        Failure::usage(error.problem).hint(error.hint)
    }
}

impl From<Error> for Failure {
    /// Chooses the exit code and the hint for a failed request.
    fn from(error: Error) -> Failure {
        let message = chain(&error);
        let (exit, hint) = match error {
            Error::Rejected { status, message } => return from_answer(status, &message),
            Error::Connect(socket, error) => return unreachable(&socket, &error),
            Error::InvalidRequest(message) => return Failure::usage(message),
            Error::AfterChange(error) => {
                let mut failure = Failure::from(*error);
                failure.message += " (the changes made before this error took effect)";
                return failure;
            }
            Error::PlainEngine(_) => (
                Exit::Refused,
                "use -H to name the daemon's socket, or run `waxseal engine attach` to serve both on this socket",
            ),
            Error::InvalidResponse(..) => (
                Exit::Refused,
                "is this the socket of a waxseal daemon or a Docker Engine? `waxseal version` shows both versions",
            ),
            Error::TlsDisabled => (
                Exit::Usage,
                "set DOCKER_TLS_VERIFY=1, and DOCKER_CERT_PATH to the directory with ca.pem, cert.pem and key.pem",
            ),
            Error::TlsFiles(_) => (
                Exit::Usage,
                "DOCKER_CERT_PATH names the directory with ca.pem, cert.pem and key.pem",
            ),
            Error::ConnectTls(..) => (
                Exit::Unreachable,
                "look at the address, and at the daemon's log there: it says why it refuses a certificate",
            ),
            Error::Timeout(..) => (
                Exit::Unreachable,
                "look at its log, and restart it if it hangs; tasks keep running",
            ),
            Error::Disconnected(..) => (
                Exit::Unreachable,
                "look at its log; `waxseal status` shows whether it still runs",
            ),
            Error::StreamInterrupted(..) => (
                Exit::Unreachable,
                "the daemon may have been stopped; `waxseal status` shows whether it runs",
            ),
        };
        Failure::new(exit, message).hint(hint)
    }
}

fn unreachable(socket: &Socket, error: &io::Error) -> Failure {
    let start = match socket.is_default() {
        true => "waxseal daemon".to_owned(),
        false => format!("waxseal daemon -H {socket}"),
    };
    let (message, hint) = match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => (
            format!("no daemon is running on {socket}"),
            format!("start one as root with `{start}`, or name the socket of another with -H"),
        ),
        io::ErrorKind::PermissionDenied => (
            format!("{socket} may not be opened by this user"),
            "run as root, or add the user to the group of the socket; everyone who can open it is root on the cluster".to_owned(),
        ),
        _ => (
            format!("{socket} cannot be opened: {error}"),
            format!("`{start}` starts a daemon; -H names another socket"),
        ),
    };
    Failure::new(Exit::Unreachable, message).hint(hint)
}

/// The error if the system gives us no event loop.
pub(crate) fn no_runtime(error: &io::Error) -> Failure {
    Failure::refused(format!("the event loop could not be started: {error}"))
        .hint("look at the limits of open files and processes (ulimit -a)")
}

/// Turns a daemon's status and text into a clearer text with a hint.
///
/// The known texts are those of the Docker Engine.
fn from_answer(status: http::StatusCode, text: &str) -> Failure {
    let text = match text.split_once(" desc = ") {
        Some((wrapper, text)) if wrapper.starts_with("rpc error: code = ") => text,
        _ => text.trim(),
    };
    for (start, exit, message, hint) in KNOWN {
        if text.starts_with(start) {
            let message = if message.is_empty() { text } else { message };
            return Failure::new(exit, message).hint(hint);
        }
    }
    // The daemon's own texts have two parts; more parts are several faults in one.
    match text.split_once("; ") {
        _ if text.is_empty() => Failure::refused(format!("the daemon answered {status}")),
        Some((what, hint)) if !hint.contains("; ") => Failure::refused(what).hint(hint),
        _ => match HINTS.iter().find(|(part, _)| text.contains(part)) {
            Some((_, hint)) => Failure::refused(text).hint(*hint),
            None => Failure::refused(text),
        },
    }
}

/// Part of an answer with the engine's text, which has no hint, and the hint for it.
const HINTS: [(&str, &str); 8] = [
    (
        " is in use by the following service",
        "remove it from those services first, with `waxseal service update --secret-rm` or `--config-rm`",
    ),
    (
        " already exists",
        "choose another name, or remove the object that has it",
    ),
    (
        " is not down and can't be removed",
        "run `waxseal swarm leave` on that node first, or remove it anyway with `waxseal node rm --force`",
    ),
    (
        "It must be demoted to worker before removal",
        "run `waxseal node demote` first",
    ),
    (
        "attempting to demote the last manager",
        "make another node a manager first, with `waxseal node promote`",
    ),
    (" is ambiguous (", "write the whole id, or more of it"),
    ("secret not found: ", "`waxseal secret ls` lists them"),
    (
        " not found",
        "the verb `ls` lists all; write a whole name, or the start of an id",
    ),
];

/// Start of an answer, exit code, our text (or none to keep the answer), hint.
const KNOWN: [(&str, Exit, &str, &str); 14] = [
    (
        "Swarm is encrypted and needs to be unlocked",
        Exit::Locked,
        "this manager is locked and cannot read its Raft log",
        "run `waxseal unlock` with the unlock key; an unlocked manager prints it with `waxseal swarm unlock-key`",
    ),
    (
        "Swarm is encrypted and locked",
        Exit::Locked,
        "this manager is locked; leaving now would lose what it holds",
        "run `waxseal unlock` first, or leave anyway with `waxseal swarm leave --force`",
    ),
    (
        "This node is not a swarm manager. Use ",
        Exit::Refused,
        "this node is in no cluster, or failed to start in the one it is in",
        "`waxseal status` shows which; create one with `waxseal swarm init --autolock`, or join one with the command that `waxseal swarm join-token worker` prints on a manager",
    ),
    (
        "This node is not a swarm manager. Worker",
        Exit::Refused,
        "this node is a worker, and only managers can show or change the cluster",
        "run the command on a manager; `waxseal status` lists their addresses",
    ),
    (
        "This node is not a swarm manager. Manager",
        Exit::Refused,
        "the manager on this node is still starting, or does not reach the cluster",
        "look with `waxseal status` and try again in a moment",
    ),
    (
        "Swarm certificates have expired",
        Exit::Refused,
        "the certificate of this node has expired",
        "check this host's clock first; `waxseal status` shows what to do next",
    ),
    (
        "This node is already part of a swarm",
        Exit::Refused,
        "this node is in a cluster already",
        "`waxseal status` shows which; `waxseal swarm leave` leaves it",
    ),
    (
        "This node is not part of a swarm",
        Exit::Refused,
        "this node is in no cluster",
        "there is nothing to do",
    ),
    (
        "Timeout was reached before node joined",
        Exit::Refused,
        "the node has not joined within 20 s; it keeps trying",
        "watch it with `waxseal status`, or give up with `waxseal swarm leave --force`",
    ),
    (
        "The swarm does not have a leader",
        Exit::Refused,
        "the cluster has no leader: too few managers are up",
        "start the managers that are down; `waxseal manager ls` shows which",
    ),
    (
        "swarm could not be unlocked: invalid key provided",
        Exit::Refused,
        "this is not the unlock key of this manager",
        "use the newest key, which an unlocked manager prints with `waxseal swarm unlock-key`; if the key \
         changed while this manager was offline, use the key that it had when it stopped",
    ),
    (
        "invalid key string",
        Exit::Refused,
        "this is no unlock key: one is `SWMKEY-1-` and 43 characters",
        "copy it whole, without quotes; an unlocked manager prints it with `waxseal swarm unlock-key`",
    ),
    (
        "You are attempting to leave the swarm on a node that is participating as a manager. Removing the last",
        Exit::Refused,
        "this node is the last manager; leaving erases the cluster and every secret in it",
        "leave anyway with `waxseal swarm leave --force`",
    ),
    (
        "update out of sequence",
        Exit::Refused,
        "somebody else changed the object in the meantime",
        "check the object and repeat the command",
    ),
];

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;

    #[test]
    fn a_locked_manager_has_its_own_exit_code() {
        let text = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it.";
        let failure = from_answer(StatusCode::SERVICE_UNAVAILABLE, text);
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
            "the daemon on unix:///s did not answer within 5 s"
        );
        let after = Failure::from(Error::AfterChange(Box::new(timeout())));
        assert!(after.message.starts_with(&plain.message) && after.message.contains("took effect"));
        assert_eq!((after.exit, after.hint), (Exit::Unreachable, plain.hint));
    }

    #[test]
    fn the_rpc_prefix_is_removed() {
        let text = "rpc error: code = AlreadyExists desc = secret db already exists";
        let failure = from_answer(StatusCode::CONFLICT, text);
        assert_eq!(
            (failure.exit, &*failure.message),
            (Exit::Refused, "secret db already exists")
        );
        let wrapped = from_answer(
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
            let failure = from_answer(StatusCode::BAD_REQUEST, text);
            assert!(failure.hint.is_some(), "{text}");
        }
    }

    #[test]
    fn a_text_of_two_parts_becomes_message_and_hint() {
        let two = from_answer(StatusCode::BAD_REQUEST, "no space; free some");
        assert_eq!(
            (&*two.message, two.hint.as_deref()),
            ("no space", Some("free some"))
        );
        let three = from_answer(StatusCode::BAD_REQUEST, "a; b; c");
        assert_eq!((&*three.message, three.hint), ("a; b; c", None));
    }

    #[test]
    fn an_answer_without_a_text_names_its_status() {
        let failure = from_answer(StatusCode::BAD_GATEWAY, "");
        assert_eq!(failure.message, "the daemon answered 502 Bad Gateway");
    }
}
