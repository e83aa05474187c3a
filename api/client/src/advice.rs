//! What a failed request means, and what to do about it. The CLI and the console both show this.

use std::io;

use rustls::{AlertDescription, CertificateError};
use waxseal_api_types::ErrorReason;
use waxseal_text::shell_word;

use crate::{Error, Socket};

/// The causes of a failed TLS handshake that have their own fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handshake {
    /// The daemon can't accept users, or doesn't know the CA for this user.
    Denied,
    /// The daemon's certificate wasn't signed by the CA that the client trusts.
    OtherCa,
}

impl Handshake {
    fn from_error(error: &io::Error) -> Option<Handshake> {
        match error.get_ref()?.downcast_ref()? {
            rustls::Error::AlertReceived(AlertDescription::AccessDenied) => Some(Handshake::Denied),
            rustls::Error::InvalidCertificate(CertificateError::BadSignature) => {
                Some(Handshake::OtherCa)
            }
            _ => None,
        }
    }
}

impl Error {
    /// Returns true if the same request may succeed later, such as after an election or a restart.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Rejected { status, reason, .. } => match reason {
                Some(ErrorReason::NoLeader) => true,
                Some(ErrorReason::ManagerLeftBehind) => false,
                // As in Docker Engine, some errors during an election have the status 500.
                _ => matches!(status.as_u16(), 408 | 429 | 500 | 502..=504),
            },
            Error::AfterChange(error) => error.is_transient(),
            Error::Connect(_, error) => error.kind() != io::ErrorKind::PermissionDenied,
            Error::ConnectTls(_, error) => Handshake::from_error(error) != Some(Handshake::OtherCa),
            Error::Timeout(..) | Error::Disconnected(..) | Error::StreamInterrupted(..) => true,
            Error::PlainEngine(_)
            | Error::MissingRoute(_)
            | Error::TlsDisabled
            | Error::TlsFiles(_)
            | Error::InvalidRequest(_)
            | Error::InvalidResponse(..) => false,
        }
    }

    /// Describes the error and its causes.
    pub fn explanation(&self) -> String {
        match self {
            Error::Connect(socket, error) if is_absent(error) => {
                format!("no daemon is running on {socket}")
            }
            Error::Connect(socket, error) if error.kind() == io::ErrorKind::PermissionDenied => {
                format!("permission denied while connecting to {socket}")
            }
            _ => {
                let errors = std::iter::successors(Some(self as &dyn std::error::Error), |error| {
                    (*error).source()
                });
                let mut texts: Vec<_> = errors.map(ToString::to_string).collect();
                // Some errors repeat their cause.
                texts.dedup_by(|cause, text| text.ends_with(cause.as_str()));
                texts.join(": ")
            }
        }
    }

    /// Returns the fix for a request that got no usable response. Returns `None` for a rejected or
    /// invalid request, whose message already has the cause.
    pub fn connection_hint(&self) -> Option<String> {
        let hint = match self {
            Error::Rejected { .. } | Error::InvalidRequest(_) => return None,
            Error::AfterChange(error) => return error.connection_hint(),
            Error::Connect(socket, error) => return Some(socket_hint(socket, error)),
            Error::ConnectTls(_, error) => match Handshake::from_error(error) {
                Some(Handshake::Denied) => {
                    "the manager may be locked, so unlock it or try another manager; if the \
                     cluster was restored from a backup, ask an administrator for a new context"
                }
                Some(Handshake::OtherCa) => {
                    "the daemon's certificate comes from another CA; check the address, and if the \
                     CA was replaced, ask an administrator for a new context or ca.pem"
                }
                None => {
                    "check the address; if the daemon rejected your certificate, its log shows the \
                     reason"
                }
            },
            Error::PlainEngine(_) => {
                "specify the daemon's socket with -H, or run `waxseal engine attach` to serve both \
                 on this socket"
            }
            Error::MissingRoute(_) => {
                "the daemon is probably older than this command; upgrade Waxseal on the daemon's \
                 host, and restart the daemon"
            }
            Error::InvalidResponse(..) => {
                "make sure that the socket belongs to a Waxseal daemon or a Docker Engine; run \
                 `waxseal version` to compare the client and server versions"
            }
            Error::TlsDisabled => {
                "set DOCKER_TLS_VERIFY=1, and set DOCKER_CERT_PATH to the directory that contains \
                 ca.pem, cert.pem, and key.pem"
            }
            Error::TlsFiles(_) => {
                "set DOCKER_CERT_PATH to the directory that contains ca.pem, cert.pem, and \
                 key.pem; if you use a Docker context, import it again"
            }
            Error::Timeout(..) => {
                "check the daemon's log, and restart the daemon if it is hung; tasks keep running"
            }
            Error::Disconnected(..) => {
                "check the daemon's log, and run `waxseal status` to see if it is still running"
            }
            Error::StreamInterrupted(..) => {
                "the daemon may have stopped; run `waxseal status` to check"
            }
        };
        Some(hint.to_owned())
    }
}

/// Returns true if nothing listens on a socket.
fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, NotFound};
    matches!(error.kind(), NotFound | ConnectionRefused)
}

fn socket_hint(socket: &Socket, error: &io::Error) -> String {
    let start = if socket.is_default() {
        "waxseal daemon".to_owned()
    } else {
        format!("waxseal daemon -H {}", shell_word(socket.to_string()))
    };
    if is_absent(error) {
        format!("start a daemon as root with `{start}`, or specify another socket with -H")
    } else if error.kind() == io::ErrorKind::PermissionDenied {
        "run as root, or add your user to the socket's group; anyone who can open the socket has \
         root access to the cluster"
            .to_owned()
    } else {
        format!("start a daemon with `{start}`, or specify another socket with -H")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TcpAddress;

    fn handshake(cause: io::Error) -> Error {
        let host = "manager.test".to_owned();
        Error::ConnectTls(TcpAddress { host, port: 2376 }, cause)
    }

    #[test]
    fn a_handshake_error_is_recognized_by_its_type_and_not_its_text() {
        let denied = rustls::Error::AlertReceived(AlertDescription::AccessDenied);
        let other_ca = rustls::Error::InvalidCertificate(CertificateError::BadSignature);
        for (cause, hint, is_transient) in [
            (denied, "may be locked", true),
            (other_ca, "another CA", false),
        ] {
            let text = handshake(io::Error::other(cause.to_string()));
            assert!(!text.connection_hint().unwrap().contains(hint) && text.is_transient());
            let typed = handshake(io::Error::other(cause));
            assert!(typed.connection_hint().unwrap().contains(hint));
            assert_eq!(typed.is_transient(), is_transient);
            assert_eq!(typed.explanation(), text.explanation());
        }
    }

    #[test]
    fn an_explanation_includes_an_unexpected_cause() {
        let explain = |cause| Error::Connect(Socket::at("/s"), cause).explanation();
        assert_eq!(
            explain(io::ErrorKind::NotFound.into()),
            "no daemon is running on unix:///s"
        );
        assert_eq!(
            explain(io::Error::other("too many files")),
            "cannot connect to unix:///s: too many files"
        );
    }
}
