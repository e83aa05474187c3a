//! What `waxseal engine` has to know of this host: its init system, its units and its sockets.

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

/// The state of the host that the steps depend on, beside its files.
#[derive(Clone, Debug)]
pub(super) struct Host {
    /// Its root directory.
    pub(super) root: PathBuf,
    /// True while `waxseal.socket` is active.
    pub(super) is_listening: bool,
    /// The group that `docker.socket` admits.
    pub(super) group: String,
}

/// What tells a socket from another one that had the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SocketId(u64, u64);

impl SocketId {
    /// `None` if the file is no socket.
    pub(super) fn of(file: &Metadata) -> Option<SocketId> {
        let is_socket = file.file_type().is_socket();
        is_socket.then(|| SocketId(file.dev(), file.ino()))
    }

    /// `None` if there is no socket.
    pub(super) fn at(path: &Path) -> Option<SocketId> {
        SocketId::of(&fs::metadata(path).ok()?)
    }
}

impl Host {
    /// This host, with or without systemd.
    pub(super) fn read() -> Host {
        Host {
            root: PathBuf::from("/"),
            is_listening: property("waxseal.socket", "ActiveState").is_some_and(|s| s == "active"),
            group: property("docker.socket", "SocketGroup").unwrap_or_else(|| "root".to_owned()),
        }
    }

    /// The socket that programs use.
    pub(super) fn usual(&self) -> PathBuf {
        self.root.join(&ENGINE_SOCKET_USUAL[1..])
    }

    /// The engine's socket while it is attached.
    pub(super) fn behind(&self) -> PathBuf {
        self.root.join(&ENGINE_SOCKET_BEHIND[1..])
    }

    /// Where the engine listens now.
    pub(super) fn engine(&self) -> PathBuf {
        match self.is_behind() {
            true => self.behind(),
            false => self.usual(),
        }
    }

    /// Returns true if the engine listens under its other name. The file alone may be left over.
    pub(super) fn is_behind(&self) -> bool {
        // A listener refuses a datagram socket for its type, so this neither starts the engine nor waits.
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

    /// Returns true if the usual socket is not the engine's, which has its other name.
    pub(super) fn is_in_front(&self) -> bool {
        let ids = SocketId::at(&self.usual()).zip(SocketId::at(&self.behind()));
        (self.is_listening || self.is_behind())
            && ids.is_some_and(|(usual, behind)| usual != behind)
    }

    /// The first unit file with one of our names that `attach` has not made.
    pub(super) fn foreign_unit(&self) -> Option<PathBuf> {
        let mut paths = units::ALL.into_iter().map(|name| self.unit(name));
        paths.find(|path| {
            fs::read(path).is_ok_and(|text| !text.starts_with(units::HEADER.as_bytes()))
        })
    }

    /// Checks that this host's units can be changed.
    ///
    /// # Errors
    /// What is missing, with the way to do the same by hand.
    pub(super) fn check_units(&self) -> Result<(), Failure> {
        if !Path::new("/run/systemd/system").is_dir() {
            return Err(Failure::refused("this host does not run systemd").hint(by_hand()));
        }
        if !rustix::process::geteuid().is_root() {
            return Err(
                Failure::refused("only root can change who serves the socket")
                    .hint("run it with sudo"),
            );
        }
        match self.foreign_unit() {
            Some(path) => Err(Failure::refused(format!(
                "{} was not made by `waxseal engine attach`",
                path.display()
            ))
            .hint("go on by hand, or undo what that file does and remove it")),
            None => Ok(()),
        }
    }

    /// Checks that the engine runs, and will stay behind the daemon when it starts again.
    ///
    /// # Errors
    /// What is in the way, and what to do.
    pub(super) async fn check_engine(&self) -> Result<(), Failure> {
        for (name, package) in [("docker.socket", "Docker"), ("waxseal.service", "Waxseal")] {
            if property(name, "LoadState").is_none_or(|state| state != "loaded") {
                return Err(Failure::refused(format!("this host has no unit {name}"))
                    .hint(format!("install {package} from its package; {}", by_hand())));
            }
        }
        let socket = match self.is_listening {
            true => self.behind(),
            false => self.engine(),
        };
        let engine = Client::new(Socket::at(&socket));
        if engine.get::<serde_json::Value>("/version").await.is_err() {
            return Err(Failure::refused(format!(
                "the Docker Engine does not answer on {}",
                socket.display()
            ))
            .hint("start it with `systemctl start docker.socket docker.service`"));
        }
        // A client's peer is the process that began to listen.
        let listener = UnixStream::connect(&socket).await;
        let listener = listener.and_then(|stream| stream.peer_cred());
        match listener.is_ok_and(|listener| listener.pid() == Some(1)) {
            true => Ok(()),
            false => Err(Failure::refused(format!(
                "the Docker Engine makes {} by itself, and would take it back at its next start",
                socket.display()
            ))
            .hint(
                "write fd:// for that socket in its -H flags (`systemctl cat docker`) or under \"hosts\" in \
                 /etc/docker/daemon.json, and restart docker.socket, which restarts the engine",
            )),
        }
    }
}

fn by_hand() -> String {
    format!(
        "without systemd, let the engine listen on unix://{ENGINE_SOCKET_BEHIND} and start the daemon with -H \
         unix://{ENGINE_SOCKET_USUAL} --engine unix://{ENGINE_SOCKET_BEHIND}"
    )
}

/// `None` if it is empty, or systemd does not answer.
fn property(unit: &str, name: &str) -> Option<String> {
    let value = systemctl(&["show", "--property", name, "--value", unit]).ok();
    value.filter(|value| !value.is_empty())
}
