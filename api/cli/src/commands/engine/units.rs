//! The unit files and drop-ins that `attach` writes.
//!
//! All but [`ENGINE_SOCKET`] leave the usual socket to the engine. That one is written last and
//! removed first, so a host boots with a working socket at whichever step a command was interrupted.

/// The first line of each.
pub(super) const HEADER: &str = "# Made by `waxseal engine attach`";

/// Our socket unit. systemd holds the socket, so that containers which have mounted it stay connected
/// over restarts of the daemon.
pub(super) const OWN_SOCKET: &str = "waxseal.socket";
/// Gives the daemon its engine; it stays after `detach`.
pub(super) const OWN_SERVICE: &str = "waxseal.service.d/engine.conf";
/// Starts the daemon first, as an engine waits for its manager; it stays after `detach`.
pub(super) const ENGINE_SERVICE: &str = "docker.service.d/waxseal.conf";
/// From the next boot on, the engine's socket gets its other name as soon as it is there. systemd would
/// close the present one if `ListenStream=` changed, and the engine would not start again. If our socket
/// had the usual name it gets it back, so that the daemon outlives a restart of `docker.socket`.
pub(super) const ENGINE_SOCKET: &str = "docker.socket.d/waxseal.conf";

/// All names, in the order in which they are written.
pub(super) const ALL: [&str; 4] = [OWN_SOCKET, OWN_SERVICE, ENGINE_SERVICE, ENGINE_SOCKET];

/// The contents of [`ALL`]. `group` may use the usual socket.
pub(super) fn contents(group: &str) -> [String; 4] {
    let own_socket = format!(
        "[Unit]
Description=Docker API socket, served by Waxseal
Wants=docker.socket
After=docker.socket
ConditionPathExists=/etc/systemd/system/{ENGINE_SOCKET}
ConditionPathExists=/run/docker-engine.sock

[Socket]
ListenStream=/run/docker.sock
SocketMode=0660
SocketUser=root
SocketGroup={group}
"
    );
    let own_service = "[Unit]
Wants=waxseal.socket
After=waxseal.socket
PartOf=waxseal.socket

[Service]
Environment=WAXSEAL_ENGINE=unix:///run/docker.sock
";
    let engine_service = "[Unit]
Wants=waxseal.service
After=waxseal.service
";
    let engine_socket = "[Unit]
Wants=waxseal.socket

[Socket]
SocketMode=0600
ExecStartPre=/bin/sh -c '[ ! -S /run/docker.sock ] || ln -f /run/docker.sock /run/docker.waxseal'
ExecStartPost=/bin/mv /run/docker.sock /run/docker-engine.sock
ExecStartPost=/bin/sh -c '[ ! -S /run/docker.waxseal ] || mv /run/docker.waxseal /run/docker.sock'
";
    [&own_socket, own_service, engine_service, engine_socket]
        .map(|content| format!("{HEADER}.\n{content}"))
}
