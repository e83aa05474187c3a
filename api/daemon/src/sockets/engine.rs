//! Locates the Docker Engine's socket. It must not be one of the daemon's own sockets, or the
//! daemon would forward each request to itself in an endless loop.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use super::SocketError;

/// The socket that Docker Engine listens on by default.
pub const ENGINE_SOCKET_USUAL: &str = "/run/docker.sock";
/// The socket that the engine listens on after `waxseal engine attach`.
pub const ENGINE_SOCKET_BEHIND: &str = "/run/docker-engine.sock";

/// Resolves the `--engine` setting. If it names `/run/docker.sock` and systemd passed that socket
/// to this daemon, returns `/run/docker-engine.sock` instead. The same setting therefore works
/// before and after `waxseal engine attach`.
pub(crate) fn resolve_engine_socket(setting: PathBuf, activated: &[PathBuf]) -> PathBuf {
    let is_usual = is_same(&setting, Path::new(ENGINE_SOCKET_USUAL));
    if is_usual && activated.iter().any(|own| is_same(own, &setting)) {
        PathBuf::from(ENGINE_SOCKET_BEHIND)
    } else {
        setting
    }
}

/// Checks that the engine's socket is not among the daemon's `own` sockets, which must exist.
///
/// # Errors
/// Returns [`SocketError::OwnEngine`] if it is.
pub(crate) fn ensure_not_own_socket(engine: &Path, own: &[PathBuf]) -> Result<(), SocketError> {
    if own.iter().any(|own| is_same(own, engine)) {
        Err(SocketError::OwnEngine {
            path: engine.to_owned(),
        })
    } else {
        Ok(())
    }
}

/// Returns true if both paths refer to the same existing file.
fn is_same(one: &Path, other: &Path) -> bool {
    let id = |path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    id(one).is_some_and(|one| Some(one) == id(other))
}

#[cfg(test)]
mod tests {
    use std::os::unix::{fs::symlink, net::UnixListener};

    use super::*;

    #[test]
    fn no_other_name_of_an_own_socket_is_an_engines() {
        let dir = tempfile::tempdir().unwrap();
        let [own, link, engine, later] =
            ["own", "link", "engine", "later"].map(|name| dir.path().join(name));
        let _listeners = [&own, &engine].map(|path| UnixListener::bind(path).unwrap());
        symlink(&own, &link).unwrap();
        let own = [own];
        assert!(ensure_not_own_socket(&link, &own).is_err());
        ensure_not_own_socket(&engine, &own).unwrap();
        ensure_not_own_socket(&later, &own).unwrap();
        assert_eq!(resolve_engine_socket(link.clone(), &own), link);
    }
}
