//! Containers that have mounted the usual socket. They hold the socket that had this name when they
//! started, even after it was replaced.

use std::{fs::File, io, path::Path};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use serde::Deserialize;
use waxseal_client::{Client, Socket};

use super::host::SocketId;
use crate::failure::Failure;

/// The usual socket, in both forms.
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

/// The names of the running containers that hold another socket than `usual`, or any if that is
/// `None`. `engine` is the engine's socket.
///
/// # Errors
/// When the engine does not answer, or this user cannot look into containers.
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
        // It may have been removed meanwhile.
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
                return Err(Failure::refused("only root can look into containers"));
            }
            // It has ended meanwhile, or holds no other socket.
            Ok(_) | Err(_) => {}
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// The socket at `path` for a process with this root directory. Most images link `/var/run` to `/run`,
/// which must not lead to the host's.
fn socket_in(root: &Path, path: &str) -> io::Result<Option<SocketId>> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = rustix::fs::open(root, flags, Mode::empty())?;
    let file = openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT)?;
    Ok(SocketId::of(&File::from(file).metadata()?))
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
