//! The sockets of the Engine API.

pub(crate) mod activated;
pub(crate) mod engine;
pub(crate) mod tls;

use std::{
    io,
    net::SocketAddr,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::Gid;
use tokio::net::{TcpListener, UnixListener, UnixStream, lookup_host};

/// Owner and group may call, and every caller is root on this cluster.
const MODE: u32 = 0o660;
/// The group of dockerd's own socket, so that its users and scripts keep their access.
const DEFAULT_GROUP: &str = "docker";

/// Reasons why a socket cannot be served.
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
    /// The daemon was not started by systemd with sockets.
    #[error(
        "-H fd:// serves the sockets that systemd passes, and it passed none; start waxseal.socket \
         with systemctl, or name a socket with -H unix:///PATH"
    )]
    NotActivated,
    /// A passed socket cannot be served.
    #[error(
        "a socket that systemd passed cannot be served; ListenStream= of its unit must be a path"
    )]
    Activated {
        /// The cause.
        source: io::Error,
    },
    /// Another process answers there.
    #[error("{} is served by another process; stop it or choose another path with -H", path.display())]
    InUse {
        /// The socket.
        path: PathBuf,
    },
    /// The socket that is named for the engine is the daemon's own.
    #[error(
        "the Docker Engine's socket {} is that of this daemon itself; name the engine's own with --engine",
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
    /// The address of metrics cannot be used.
    #[error("cannot serve metrics on {address}; choose another address with --metrics-addr")]
    Metrics {
        /// The address.
        address: crate::MetricsAddress,
        /// The cause.
        source: io::Error,
    },
    /// There is no such group.
    #[error("there is no group {group}; create it or choose another with --group")]
    Group {
        /// The requested group.
        group: String,
    },
}

/// Listens on a path and replaces the socket of a dead process. Without a `group` the socket gets
/// the group of dockerd's socket, or the daemon's own if there is no such group.
///
/// # Errors
/// [`SocketError`].
pub(crate) async fn listen(path: &Path, group: Option<&str>) -> Result<UnixListener, SocketError> {
    let io = |source| SocketError::Io {
        path: path.to_owned(),
        source,
    };
    if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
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
    // Nobody else may connect before owner and mode are set.
    let former = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o177));
    let listener = UnixListener::bind(path);
    rustix::process::umask(former);
    let listener = listener.map_err(io)?;
    match group {
        Some(group) => {
            let gid = group_id(group)?;
            give(path, gid).map_err(io)?;
        }
        None => give_by_default(path),
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(MODE)).map_err(io)?;
    Ok(listener)
}

fn give(path: &Path, gid: u32) -> io::Result<()> {
    Ok(rustix::fs::chown(path, None, Some(Gid::from_raw(gid)))?)
}

/// Without that group, or the right to set it, only the daemon's user can use the socket.
fn give_by_default(path: &Path) {
    let given = group_id(DEFAULT_GROUP)
        .map_err(|error| error.to_string())
        .and_then(|gid| give(path, gid).map_err(|error| error.to_string()));
    if let Err(reason) = given {
        tracing::info!(socket = %path.display(), reason, "the API socket has the daemon's own group");
    }
}

/// Listens on a TCP address, `host:port`.
///
/// # Errors
/// [`SocketError::Tcp`].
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

/// Listens for other managers. Of a name with several addresses it takes the first that this host
/// has, IPv4 before IPv6.
///
/// # Errors
/// The system's error, with the text of a Docker Engine.
pub(crate) async fn listen_on(host: &str, port: u16) -> io::Result<TcpListener> {
    let mut found: Vec<_> = lookup_host((host, port)).await?.collect();
    found.sort_by_key(SocketAddr::is_ipv6);
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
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

/// The id of a group, given as a number or a name of `/etc/group`.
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
    use std::os::unix::fs::MetadataExt;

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
        assert!(matches!(
            listen(&path, None).await,
            Err(SocketError::InUse { .. })
        ));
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
        assert!(matches!(
            listen(&file, None).await,
            Err(SocketError::Io { .. })
        ));
        let unknown = listen(&path.with_extension("2"), Some("no such group")).await;
        assert!(matches!(unknown, Err(SocketError::Group { .. })));
    }
}
