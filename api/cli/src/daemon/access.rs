//! The `user-api` and `sockets` settings.

use std::{
    fmt, fs,
    net::IpAddr,
    path::{Component, Path, PathBuf},
    str::FromStr,
};

use serde::Deserialize;
use waxseal_client::{Socket, TcpAddress};
use waxseal_cluster::{
    access::{check_role, parse_role},
    objects::Role,
};
use waxseal_daemon::{DaemonConfig, ENGINE_SOCKET_USUAL, RestrictedSocket};

use super::engine::without_var_run;
use crate::failure::Failure;

/// The directories with keys and state, any of which can be a link to another disk.
const DATA_PARTS: [&str; 3] = ["swarm", "swarm/certificates", "swarm/raft"];
/// Linux follows this many links in a path.
const MAX_LINKS: usize = 40;

/// A restricted socket, as written in the file or given to `--socket`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SocketSetting {
    path: String,
    role: String,
    #[serde(default)]
    stacks: Vec<String>,
    group: Option<String>,
}

impl FromStr for SocketSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<SocketSetting, String> {
        let mut socket = SocketSetting::default();
        for field in text.split(',') {
            match field.split_once('=') {
                Some(("path", path)) if socket.path.is_empty() => socket.path = path.to_owned(),
                Some(("role", role)) if socket.role.is_empty() => socket.role = role.to_owned(),
                Some(("group", name)) if socket.group.is_none() => socket.group = Some(name.into()),
                Some(("stack", stack)) => socket.stacks.push(stack.to_owned()),
                _ => {
                    return Err(format!(
                        "{field:?} is unknown or repeated; use \
                         path=PATH,role=ROLE[,stack=STACK][,group=GROUP]"
                    ));
                }
            }
        }
        Ok(socket)
    }
}

impl fmt::Display for SocketSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)
    }
}

/// Validates the restricted sockets against each other and against the daemon's other paths.
pub(super) fn sockets(
    settings: &[SocketSetting],
    daemon: &DaemonConfig,
) -> Result<Vec<RestrictedSocket>, Failure> {
    let mut sockets: Vec<RestrictedSocket> = Vec::new();
    for setting in settings {
        let socket = socket(setting, daemon).map_err(|mut failure| {
            failure.message = format!("restricted socket {:?}: {}", setting.path, failure.message);
            failure
        })?;
        let path = resolved(&socket.path);
        if sockets.iter().any(|socket| resolved(&socket.path) == path) {
            return Err(Failure::usage(format!(
                "restricted socket {:?} is specified more than once",
                setting.path
            ))
            .hint("a socket has one role, so give each socket its own path"));
        }
        sockets.push(socket);
    }
    Ok(sockets)
}

fn socket(setting: &SocketSetting, daemon: &DaemonConfig) -> Result<RestrictedSocket, Failure> {
    const EXAMPLE: &str =
        "use a path in its own directory, such as /run/waxseal-traefik/docker.sock";
    let path = PathBuf::from(&setting.path);
    if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return Err(Failure::usage("the path must be absolute and can't contain ..").hint(EXAMPLE));
    }
    Socket::parse(&format!("unix://{}", setting.path), "path")?;
    if let Some(exposed) = exposed_path(&path, daemon) {
        return Err(Failure::usage(format!(
            "its directory also contains {}, so a container that mounts the directory would get \
             root access",
            exposed.display()
        ))
        .hint(EXAMPLE));
    }
    let invalid = |refusal: waxseal_cluster::Refusal| Failure::usage(refusal.to_string());
    let role = parse_role(&setting.role).map_err(invalid)?;
    if role == Role::Admin {
        return Err(Failure::usage("the admin role is not restricted")
            .hint("add another socket for administrators with -H"));
    }
    let stacks = setting.stacks.iter().map(|it| it.to_ascii_lowercase());
    let stacks: Vec<_> = stacks.collect();
    check_role(role, &stacks).map_err(invalid)?;
    Ok(RestrictedSocket {
        path,
        role,
        stacks,
        group: super::settings::group(setting.group.as_ref()),
    })
}

/// Returns a socket or directory that gives root access and is below the directory of `path`.
fn exposed_path(path: &Path, daemon: &DaemonConfig) -> Option<PathBuf> {
    let own = daemon.hosts.iter().chain(&daemon.engine);
    let own = own.chain([&daemon.data_root, &daemon.exec_root]).cloned();
    let parts = DATA_PARTS.map(|part| daemon.data_root.join(part));
    let mut guarded = own.chain(parts).chain([ENGINE_SOCKET_USUAL.into()]);
    guarded.find(|other| is_below(other, path.parent().unwrap_or(path)))
}

/// Returns true if `path` leads below `directory`, or is a link there that could be replaced.
fn is_below(path: &Path, directory: &Path) -> bool {
    let directory = resolved(directory);
    let mut places = path.parent().into_iter().chain([path]);
    places.any(|place| resolved(place).starts_with(&directory))
}

/// Resolves the links in an absolute path. Its end, and a link's target, may not exist yet.
fn resolved(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let (mut done, mut parts) = (PathBuf::new(), path.components());
        let target = parts.by_ref().find_map(|part| {
            if part == Component::ParentDir {
                done.pop();
                return None;
            }
            done.push(part);
            fs::read_link(&done).ok()
        });
        let Some(target) = target else {
            return without_var_run(&done);
        };
        done.pop();
        path = done.join(target).join(parts.as_path());
    }
    path
}

/// Parses `user-api` into a host and port.
pub(super) fn user_api(
    given: Option<String>,
    daemon: &DaemonConfig,
) -> Result<Option<(String, u16)>, Failure> {
    let Some(given) = given else {
        return Ok(None);
    };
    let address = tcp_address(&given).ok_or_else(|| {
        Failure::usage(format!("--user-api: {given} is not a valid host and port"))
            .hint("use HOST:PORT, such as 0.0.0.0:2376")
    })?;
    let is_wildcard = |it: &TcpAddress| it.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    let overlaps = |other: &TcpAddress| {
        other.port == address.port
            && (other.host == address.host || is_wildcard(other) || is_wildcard(&address))
    };
    let others = daemon.tcp.iter().flat_map(|(addresses, _)| addresses);
    if let Some(other) = others.filter_map(|addr| tcp_address(addr)).find(overlaps) {
        return Err(Failure::usage(format!(
            "--user-api {given} conflicts with -H tcp://{other}"
        ))
        .hint("users and --tlscacert clients need different ports"));
    }
    Ok(Some((address.host, address.port)))
}

fn tcp_address(text: &str) -> Option<TcpAddress> {
    match Socket::parse(text, "") {
        Ok(Socket::Tcp(address)) if address.port != 0 => Some(address),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_do_not_hide_what_a_directory_contains() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for directory in ["disk/data", "srv", "own"] {
            fs::create_dir_all(at(directory)).unwrap();
        }
        for (link, target) in [
            ("srv/data", at("disk/data")),
            ("srv/relative", "../disk".into()),
            ("srv/later", at("run/main")),
            ("srv/chain", "relative/data/..".into()),
            ("srv/loop", "loop".into()),
        ] {
            symlink(target, at(link)).unwrap();
        }
        for (path, directory, expected) in [
            ("srv/data", "disk", true),
            ("srv/data", "srv", true),
            ("disk/data", "srv/relative", true),
            ("disk/data", "srv/chain", true),
            ("run/main/api.sock", "srv/later", true),
            ("srv/later/api.sock", "run", true),
            ("srv/data", "own", false),
            ("srv/data", "srv/loop", false),
        ] {
            assert_eq!(
                is_below(&at(path), &at(directory)),
                expected,
                "{path} {directory}"
            );
        }
    }
}
