//! Finds containers that mount an old Docker socket. A container keeps the socket that existed when
//! it started, even after that socket is replaced.

use std::{fs::File, io, path::Path};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use serde::Deserialize;
use waxseal_client::{Client, Socket};

use super::host::SocketId;
use crate::failure::Failure;

/// Both paths of the standard socket.
const SOURCES: [&str; 2] = ["/run/docker.sock", "/var/run/docker.sock"];

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Listed {
    id: String,
    mounts: Option<Vec<Mount>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Mount {
    source: String,
    destination: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Inspected {
    name: String,
    state: State,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct State {
    pid: u32,
}

/// Returns the names of running containers that mount a Docker socket other than `usual`, or any
/// Docker socket if `usual` is `None`. `engine` is the engine's socket.
///
/// # Errors
/// Fails if the engine doesn't respond or this user can't inspect container mounts.
pub(super) async fn with_other_socket(
    engine: &Path,
    usual: Option<SocketId>,
) -> Result<Vec<String>, Failure> {
    let engine = Client::new(Socket::at(engine));
    let mut names = Vec::new();
    for listed in engine.get::<Vec<Listed>>("/containers/json").await? {
        let mut mounts = listed.mounts.iter().flatten();
        let Some(mount) = mounts.find(|mount| SOURCES.contains(&mount.source.as_str())) else {
            continue;
        };
        // The container may have been removed in the meantime.
        let path = format!("/containers/{}/json", listed.id);
        let Ok(container) = engine.get::<Inspected>(&path).await else {
            continue;
        };
        let root = format!("/proc/{}/root", container.state.pid);
        match socket_in(Path::new(&root), &mount.destination) {
            Ok(Some(held)) if Some(held) != usual => {
                names.push(container.name.trim_start_matches('/').to_owned());
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(Failure::refused("only root can inspect container mounts"));
            }
            // The container has exited, or it doesn't mount an old socket.
            Ok(_) | Err(_) => {}
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Identifies the socket at `path` inside `root`. Most images link `/var/run` to `/run`, and that
/// link must not resolve to the host's `/run`.
fn socket_in(root: &Path, path: &str) -> io::Result<Option<SocketId>> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = rustix::fs::open(root, flags, Mode::empty())?;
    let file = openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT)?;
    Ok(SocketId::from_metadata(&File::from(file).metadata()?))
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::{fs::symlink, net::UnixListener},
    };

    use super::*;

    #[test]
    fn links_are_followed_within_the_container() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        for dir in ["run", "var"] {
            fs::create_dir(root.join(dir)).unwrap();
        }
        symlink("/run", root.join("var/run")).unwrap();
        assert!(socket_in(root, "/var/run/docker.sock").is_err());
        let socket = root.join("run/docker.sock");
        let _listener = UnixListener::bind(&socket).unwrap();
        let held = socket_in(root, "/var/run/docker.sock").unwrap();
        assert!(held.is_some() && held == SocketId::at(&socket));
        assert_eq!(socket_in(root, "/var/run").unwrap(), None);
    }
}
