//! Inspects this host's init system, units, and sockets for `waxseal engine`.

use std::{
    fs::{self, Metadata},
    io::ErrorKind,
    os::unix::{
        fs::{FileTypeExt, MetadataExt},
        net::UnixDatagram,
    },
    path::{Path, PathBuf},
};

use tokio::net::UnixStream;
use waxseal_client::{Client, Socket};
use waxseal_daemon::{ENGINE_SOCKET_BEHIND, ENGINE_SOCKET_USUAL};

use super::{step::systemctl, units};
use crate::failure::Failure;

/// Host state, other than files, that determines what `attach` and `detach` must do.
#[derive(Clone, Debug)]
pub(super) struct Host {
    pub(super) root: PathBuf,
    /// True while `waxseal.socket` is active.
    pub(super) is_listening: bool,
    /// The `SocketGroup` of `docker.socket`.
    pub(super) group: String,
}

/// Device and inode, which distinguish a socket from an earlier one at the same path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SocketId(u64, u64);

impl SocketId {
    /// Returns `None` if the file is not a socket.
    pub(super) fn from_metadata(file: &Metadata) -> Option<SocketId> {
        let is_socket = file.file_type().is_socket();
        is_socket.then(|| SocketId(file.dev(), file.ino()))
    }

    /// Returns `None` if there is no socket at `path`.
    pub(super) fn at(path: &Path) -> Option<SocketId> {
        SocketId::from_metadata(&fs::metadata(path).ok()?)
    }
}

impl Host {
    /// Reads this host's state. Also works without systemd.
    pub(super) fn read() -> Host {
        Host {
            root: PathBuf::from("/"),
            is_listening: property("waxseal.socket", "ActiveState").is_some_and(|s| s == "active"),
            group: property("docker.socket", "SocketGroup").unwrap_or_else(|| "root".to_owned()),
        }
    }

    /// Returns the standard Docker socket, which clients connect to.
    pub(super) fn standard_socket(&self) -> PathBuf {
        self.root.join(&ENGINE_SOCKET_USUAL[1..])
    }

    /// Returns the socket that the engine uses while it is attached.
    pub(super) fn behind(&self) -> PathBuf {
        self.root.join(&ENGINE_SOCKET_BEHIND[1..])
    }

    /// Returns the socket that the engine currently listens on.
    pub(super) fn engine(&self) -> PathBuf {
        if self.uses_alternate_socket() {
            self.behind()
        } else {
            self.standard_socket()
        }
    }

    /// Returns true if the engine is listening on its alternate path, not just if the file exists.
    pub(super) fn uses_alternate_socket(&self) -> bool {
        // Connecting a datagram socket to a stream listener fails with a type error, which detects
        // the listener without blocking or starting the engine.
        let probe = UnixDatagram::unbound().and_then(|probe| probe.connect(self.behind()));
        probe.is_err_and(|error| {
            !matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::ConnectionRefused
            )
        })
    }

    pub(super) fn unit(&self, name: &str) -> PathBuf {
        self.root.join("etc/systemd/system").join(name)
    }

    /// Returns true if the engine uses its alternate path and no longer owns the standard socket.
    pub(super) fn is_engine_attached(&self) -> bool {
        let ids = SocketId::at(&self.standard_socket()).zip(SocketId::at(&self.behind()));
        (self.is_listening || self.uses_alternate_socket())
            && ids.is_some_and(|(usual, behind)| usual != behind)
    }

    /// Returns the first unit file that has one of our names but wasn't created by `attach`.
    pub(super) fn foreign_unit(&self) -> Option<PathBuf> {
        let mut paths = units::ALL.into_iter().map(|name| self.unit(name));
        paths.find(|path| {
            fs::read(path).is_ok_and(|text| !text.starts_with(units::HEADER.as_bytes()))
        })
    }

    /// Checks that this host's units can be changed.
    ///
    /// # Errors
    /// Describes the missing requirement and how to proceed.
    pub(super) fn check_units(&self) -> Result<(), Failure> {
        if !Path::new("/run/systemd/system").is_dir() {
            let hint = format!(
                "{}; to detach the engine, stop the daemon and restart the engine on its usual \
                 socket",
                manual_attach_hint()
            );
            return Err(Failure::refused("this host does not run systemd").hint(hint));
        }
        if !rustix::process::geteuid().is_root() {
            return Err(
                Failure::refused("attaching or detaching the engine requires root")
                    .hint("run the command with sudo"),
            );
        }
        match self.foreign_unit() {
            Some(path) => Err(Failure::refused(format!(
                "{} was not created by `waxseal engine attach`",
                path.display()
            ))
            .hint("continue manually, or undo that file's changes and remove it")),
            None => Ok(()),
        }
    }

    /// Checks that the engine is running and won't take back the standard socket when it restarts.
    ///
    /// # Errors
    /// Describes the problem and how to fix it.
    pub(super) async fn check_engine(&self) -> Result<(), Failure> {
        check_packages(|unit| property(unit, "LoadState").is_some_and(|it| it == "loaded"))?;
        let socket = if self.is_listening {
            self.behind()
        } else {
            self.engine()
        };
        let engine = Client::new(Socket::at(&socket));
        if engine.get::<serde_json::Value>("/version").await.is_err() {
            return Err(Failure::refused(format!(
                "the Docker Engine is not responding on {}",
                socket.display()
            ))
            .hint("start it with `systemctl start docker.socket docker.service`"));
        }
        // The peer credentials identify the process that called `listen`.
        let listener = UnixStream::connect(&socket).await;
        let listener = listener.and_then(|stream| stream.peer_cred());
        if listener.is_ok_and(|listener| listener.pid() == Some(1)) {
            Ok(())
        } else {
            Err(Failure::refused(format!(
                "the Docker Engine creates {} itself and would take it back at its next start",
                socket.display()
            ))
            .hint(
                "replace that socket with fd:// in the engine's -H flags (see `systemctl cat \
                 docker`) or under \"hosts\" in /etc/docker/daemon.json, then restart \
                 docker.socket, which also restarts the engine",
            ))
        }
    }
}

/// Checks that Docker and Waxseal are installed with the units that `attach` extends.
fn check_packages(has_unit: impl Fn(&str) -> bool) -> Result<(), Failure> {
    if !has_unit("docker.socket") && has_unit("snap.docker.dockerd.service") {
        return Err(Failure::refused(
            "Docker is installed as a snap, which has no docker.socket unit and can't be attached",
        )
        .hint(
            "replace the snap with Docker's or your distribution's package; first save the images \
             and volumes that you need, because the new engine won't see the snap's data",
        ));
    }
    for (name, package) in [("docker.socket", "Docker"), ("waxseal.service", "Waxseal")] {
        if !has_unit(name) {
            return Err(Failure::refused(format!(
                "the systemd unit {name} was not found on this host"
            ))
            .hint(format!(
                "install the {package} package; {}",
                manual_attach_hint()
            )));
        }
    }
    Ok(())
}

fn manual_attach_hint() -> String {
    format!(
        "without systemd, configure the engine to listen on unix://{ENGINE_SOCKET_BEHIND} and \
         start the daemon with -H unix://{ENGINE_SOCKET_USUAL} --engine \
         unix://{ENGINE_SOCKET_BEHIND}"
    )
}

/// Returns a unit property, or `None` if it is empty or systemd doesn't respond.
fn property(unit: &str, name: &str) -> Option<String> {
    let value = systemctl(&["show", "--property", name, "--value", unit]).ok();
    value.filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snap_is_not_mistaken_for_a_missing_engine() {
        let check = |units: &[&str]| check_packages(|unit| units.contains(&unit));
        let (snap, own) = ("snap.docker.dockerd.service", "waxseal.service");
        assert!(check(&[snap, own]).unwrap_err().message.contains("snap"));
        assert!(check(&[own]).unwrap_err().message.contains("not found"));
        assert!(check(&[snap, own, "docker.socket"]).is_ok());
    }
}
