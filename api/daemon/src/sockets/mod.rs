//! The sockets for the Engine API and for metrics.

pub(crate) mod activated;
pub(crate) mod engine;
pub(crate) mod metrics_address;
pub(crate) mod optional;
pub(crate) mod tls;

use std::{
    io,
    net::SocketAddr,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::Gid;
use tokio::net::{TcpListener, UnixListener, UnixStream, lookup_host};

/// Only the owner and group can connect, because every client has root access to the cluster.
const MODE: u32 = 0o660;
/// The same group as dockerd's socket, so that existing users and scripts keep their access.
const DEFAULT_GROUP: &str = "docker";

/// Errors from setting up a socket.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SocketError {
    /// The path cannot be used.
    #[error("cannot listen on {}; choose another path with -H or check its directory", path.display())]
    Io {
        /// The socket.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// systemd didn't pass any sockets to the daemon.
    #[error(
        "-H fd:// requires sockets from systemd, but none were passed; start waxseal.socket with \
         systemctl, or specify a socket with -H unix:///PATH"
    )]
    NotActivated,
    /// A socket from systemd cannot be served.
    #[error("cannot serve a socket that systemd passed; ListenStream= in its unit must be a path")]
    Activated {
        /// The cause.
        source: io::Error,
    },
    /// Another process is listening on the path.
    #[error("{} is in use by another process; stop it or choose another path with -H", path.display())]
    InUse {
        /// The socket.
        path: PathBuf,
    },
    /// The configured engine socket is the daemon's own socket.
    #[error(
        "the Docker Engine socket {} is this daemon's own socket; specify the engine's socket \
         with --engine",
        path.display()
    )]
    OwnEngine {
        /// The socket.
        path: PathBuf,
    },
    /// A TCP address cannot be used.
    #[error("cannot listen on tcp://{address}; choose another address with -H")]
    Tcp {
        /// The address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// A restricted socket cannot be served.
    #[error("cannot serve the restricted socket {}; check its --socket setting", path.display())]
    Restricted {
        /// The socket.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The address for users cannot be used.
    #[error("cannot accept connections from users; choose another address with --user-api")]
    UserApi {
        /// The cause, which includes the address.
        source: io::Error,
    },
    /// The metrics address cannot be used.
    #[error("cannot serve metrics on {address}; choose another address with --metrics-addr")]
    Metrics {
        /// The address.
        address: metrics_address::MetricsAddress,
        /// The cause.
        source: io::Error,
    },
    /// The group doesn't exist.
    #[error("group {group} does not exist; create it or choose another with --group")]
    Group {
        /// The requested group.
        group: String,
    },
}

/// Listens on a path, replacing a stale socket. Without `group`, the socket belongs to the `docker`
/// group, or to the daemon's group if that doesn't exist.
///
/// # Errors
/// Returns a [`SocketError`].
pub(crate) async fn listen(path: &Path, group: Option<&str>) -> Result<UnixListener, SocketError> {
    let io = |source| SocketError::Io {
        path: path.to_owned(),
        source,
    };
    if let Some(dir) = path.parent().filter(|dir| !dir.is_empty()) {
        std::fs::create_dir_all(dir).map_err(io)?;
    }
    match std::fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => {
            if UnixStream::connect(path).await.is_ok() {
                return Err(SocketError::InUse {
                    path: path.to_owned(),
                });
            }
            std::fs::remove_file(path).map_err(io)?;
        }
        Ok(_) => return Err(io(io::ErrorKind::AlreadyExists.into())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(io(error)),
    }
    let listener = bind_private(path).map_err(io)?;
    match group {
        Some(group) => {
            let gid = group_id(group)?;
            set_socket_group(path, gid).map_err(io)?;
        }
        None => set_default_socket_group(path),
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(MODE)).map_err(io)?;
    Ok(listener)
}

/// Binds a socket that only its owner can connect to.
fn bind_private(path: &Path) -> io::Result<UnixListener> {
    let socket = tokio::net::UnixSocket::new_stream()?;
    // Linux gives the file the socket's mode. Setting the umask instead would affect other threads.
    rustix::fs::fchmod(&socket, rustix::fs::Mode::from_raw_mode(0o600))?;
    socket.bind(path)?;
    // The kernel limits the backlog to `net.core.somaxconn`.
    socket.listen(u16::MAX.into())
}

fn set_socket_group(path: &Path, gid: u32) -> io::Result<()> {
    Ok(rustix::fs::chown(path, None, Some(Gid::from_raw(gid)))?)
}

/// Assigns the socket to the `docker` group. If that fails, it keeps the daemon's group.
fn set_default_socket_group(path: &Path) {
    let given = group_id(DEFAULT_GROUP)
        .map_err(|error| error.to_string())
        .and_then(|gid| set_socket_group(path, gid).map_err(|error| error.to_string()));
    if let Err(reason) = given {
        tracing::info!(socket = %path.display(), reason, "could not assign the API socket to the docker group; keeping the daemon's group");
    }
}

/// Listens on a TCP address, `host:port`.
///
/// # Errors
/// Returns [`SocketError::Tcp`].
pub(crate) async fn listen_tcp(address: &str) -> Result<TcpListener, SocketError> {
    let failed = |source| SocketError::Tcp {
        address: address.to_owned(),
        source,
    };
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let port = port
        .parse()
        .map_err(|error| failed(io::Error::other(error)))?;
    // An IPv6 address may have a zone, which only the system's resolver understands.
    let host = host.trim_matches(['[', ']']);
    listen_on(host, port).await.map_err(failed)
}

/// Listens on a host and port. If the host resolves to several addresses, uses the first address
/// that can be bound, preferring IPv4.
///
/// # Errors
/// Returns the system error, formatted like Docker Engine's.
pub(crate) async fn listen_on(host: &str, port: u16) -> io::Result<TcpListener> {
    let mut found: Vec<_> = lookup_host((host, port)).await?.collect();
    found.sort_by_key(SocketAddr::is_ipv6);
    let mut failure = io::Error::new(
        io::ErrorKind::NotFound,
        "the hostname did not resolve to any address",
    );
    for address in found {
        match waxseal_wire::listen(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => {
                let text = error.to_string().to_lowercase();
                let why = text.split(" (os error ").next().unwrap_or_default();
                let text = format!("listen tcp {address}: bind: {why}");
                failure = io::Error::new(error.kind(), text);
            }
        }
    }
    Err(failure)
}

/// Resolves a group, given as a GID or as a name in `/etc/group`.
fn group_id(group: &str) -> Result<u32, SocketError> {
    if let Ok(gid) = group.parse() {
        return Ok(gid);
    }
    std::fs::read_to_string("/etc/group")
        .unwrap_or_default()
        .lines()
        .find_map(|line| {
            let mut fields = line.split(':');
            (fields.next() == Some(group))
                .then(|| fields.nth(1)?.parse().ok())
                .flatten()
        })
        .ok_or_else(|| SocketError::Group {
            group: group.to_owned(),
        })
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, os::unix::fs::MetadataExt};

    use super::*;

    fn group_of(path: &Path) -> u32 {
        std::fs::metadata(path).unwrap().gid()
    }

    #[tokio::test]
    async fn a_port_that_is_taken_is_named() {
        let taken = listen_on("127.0.0.1", 0).await.unwrap();
        let address = taken.local_addr().unwrap();
        let refused = listen_tcp(&address.to_string()).await.unwrap_err();
        let SocketError::Tcp { source, .. } = refused else {
            panic!("{refused}");
        };
        let text = format!("listen tcp {address}: bind: address already in use");
        assert_eq!(source.to_string(), text);
    }

    #[tokio::test]
    async fn a_served_path_and_a_file_are_refused_and_a_stale_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sub/waxseal.sock");
        let served = listen(&path, None).await.unwrap();
        assert_matches!(listen(&path, None).await, Err(SocketError::InUse { .. }));
        drop(served);
        listen(&path, None).await.unwrap();
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, MODE);
        let own = rustix::process::getegid().as_raw();
        let is_root = rustix::process::geteuid().is_root();
        let expected = group_id(DEFAULT_GROUP).ok().filter(|_| is_root);
        assert_eq!(group_of(&path), expected.unwrap_or(own));
        let chosen = path.with_extension("3");
        listen(&chosen, Some(&own.to_string())).await.unwrap();
        assert_eq!(group_of(&chosen), own);
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert_matches!(listen(&file, None).await, Err(SocketError::Io { .. }));
        let unknown = listen(&path.with_extension("2"), Some("no such group")).await;
        assert_matches!(unknown, Err(SocketError::Group { .. }));
    }

    #[tokio::test]
    async fn a_new_socket_is_private_before_its_group_is_set() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        let _listener = bind_private(&path).unwrap();
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        UnixStream::connect(&path).await.unwrap();
    }
}
