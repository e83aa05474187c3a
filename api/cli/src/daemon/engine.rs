//! The setting `--engine`: where the Docker Engine of this host listens.

use std::{
    env,
    path::{Path, PathBuf},
};

use waxseal_client::Socket;
use waxseal_daemon::{ENGINE_SOCKET_BEHIND as BEHIND, ENGINE_SOCKET_USUAL as USUAL};

use crate::failure::Failure;

/// The setting's default, which `waxseal engine attach` sets. Unlike a flag it does not conflict with the
/// configuration file.
const VARIABLE: &str = "WAXSEAL_ENGINE";
/// The usual socket on hosts where `/var/run` is a directory of its own.
const USUAL_IN_VAR: &str = "/var/run/docker.sock";

/// The default of the setting.
pub(super) fn from_environment() -> Option<String> {
    env::var(VARIABLE).ok().filter(|text| !text.is_empty())
}

/// The engine's socket; `None` if the daemon leaves the engine alone. `hosts` are the daemon's own
/// sockets.
pub(super) fn socket(
    setting: Option<String>,
    hosts: &[PathBuf],
) -> Result<Option<PathBuf>, Failure> {
    let path = match setting.as_deref() {
        None | Some("none") => return Ok(None),
        Some("auto") => return Ok(usual(hosts, Path::exists, is_installed())),
        Some(text) => match Socket::parse(text, "--engine")? {
            Socket::Unix(path) => path,
            Socket::Tcp(_) => {
                return Err(Failure::usage(format!(
                    "--engine: {text} is no unix socket, and only the engine of this host can run \
                     this node's containers"
                ))
                .hint(format!("write it as unix://{USUAL}")));
            }
        },
    };
    match hosts.iter().any(|own| is_same(own, &path)) {
        false => Ok(Some(path)),
        true => Err(Failure::usage(format!(
            "--engine: {} is the socket of this daemon itself",
            path.display()
        ))
        .hint(format!(
            "let the engine listen elsewhere, as on unix://{BEHIND}: `waxseal engine attach` does \
             that"
        ))),
    }
}

/// The first usual socket that exists and is not the daemon's own. An engine that `is_installed` may
/// start after the daemon, and is expected in the usual place that is free.
fn usual(hosts: &[PathBuf], exists: impl Fn(&Path) -> bool, is_installed: bool) -> Option<PathBuf> {
    let is_free = |path: &PathBuf| !hosts.iter().any(|own| is_same(own, path));
    let free = |paths: [&'static str; 3]| paths.into_iter().map(PathBuf::from).filter(is_free);
    let found = free([BEHIND, USUAL, USUAL_IN_VAR]).find(|path| exists(path));
    let expected = free([USUAL, USUAL_IN_VAR, BEHIND]).next();
    found.or(expected.filter(|_| is_installed))
}

fn is_installed() -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|dir| dir.join("dockerd").is_file())
}

/// Returns true for two names of one socket: `/var/run` is `/run`.
fn is_same(one: &Path, other: &Path) -> bool {
    let plain = |path: &Path| match path.strip_prefix("/var/run") {
        Ok(rest) => Path::new("/run").join(rest),
        Err(_) => path.to_owned(),
    };
    plain(one) == plain(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(setting: &str, own: &str) -> Result<Option<PathBuf>, Failure> {
        socket(Some(setting.to_owned()), &[PathBuf::from(own)])
    }

    #[test]
    fn only_another_unix_socket_of_this_host_is_an_engines() {
        for setting in [
            "tcp://10.0.0.1:2375",
            "relative.sock",
            "unix:///run/docker.sock",
            "unix:///var/run/docker.sock",
        ] {
            assert!(parsed(setting, "/run/docker.sock").is_err(), "{setting}");
        }
        let path = parsed("unix:///run/docker.sock", "/run/waxseal/waxseal.sock");
        assert_eq!(path.unwrap(), Some(PathBuf::from("/run/docker.sock")));
        assert_eq!(parsed("none", "/x").unwrap(), None);
        assert_eq!(socket(None, &[]).unwrap(), None);
    }

    #[test]
    fn auto_passes_over_the_daemons_own_socket() {
        let all = |_: &Path| true;
        let own = [PathBuf::from("/var/run/docker.sock")];
        assert_eq!(usual(&own, all, false), Some(PathBuf::from(BEHIND)));
        let only_usual = |path: &Path| path != Path::new(BEHIND);
        assert_eq!(usual(&own, only_usual, false), None);
        assert_eq!(usual(&[], only_usual, false), Some(PathBuf::from(USUAL)));
    }

    #[test]
    fn auto_expects_an_installed_engine_that_starts_later() {
        let none = |_: &Path| false;
        assert_eq!(usual(&[], none, false), None);
        assert_eq!(usual(&[], none, true), Some(PathBuf::from(USUAL)));
        let own = [PathBuf::from(USUAL)];
        assert_eq!(usual(&own, none, true), Some(PathBuf::from(BEHIND)));
    }
}
