//! The unit files and drop-ins that `attach` writes.
//!
//! Only [`ENGINE_SOCKET`] takes the standard socket away from the engine. It is written last and
//! removed first, so the host boots with a working socket no matter where a command is interrupted.

/// First line of each generated file.
pub(super) const HEADER: &str = "# Made by `waxseal engine attach`";

/// Waxseal's socket unit. systemd holds the socket, so containers that mount it keep working across
/// daemon restarts.
pub(super) const OWN_SOCKET: &str = "waxseal.socket";
/// Drop-in that configures the daemon to use the engine. Kept after `detach`.
pub(super) const OWN_SERVICE: &str = "waxseal.service.d/engine.conf";
/// Starts the daemon before the engine, which waits for its manager. Kept after `detach`.
pub(super) const ENGINE_SERVICE: &str = "docker.service.d/waxseal.conf";
/// Starting with the next boot, moves the engine's socket to its alternate path as soon as it is
/// created. Changing `ListenStream=` instead would make systemd close the current socket, and the
/// engine wouldn't start again. When `docker.socket` restarts, this drop-in also restores Waxseal's
/// socket at the standard path, so that the daemon stays reachable.
pub(super) const ENGINE_SOCKET: &str = "docker.socket.d/waxseal.conf";

/// All unit names, in the order they are written.
pub(super) const ALL: [&str; 4] = [OWN_SOCKET, OWN_SERVICE, ENGINE_SERVICE, ENGINE_SOCKET];

/// Returns the contents of the files in [`ALL`]. `group` gets access to the standard socket.
pub(super) fn contents(group: &str) -> [String; 4] {
    // A socket that reaches the start or trigger limit stays closed. The poll limit only slows down
    // the restarts that a waiting client causes. Before version 255, systemd ignores that setting.
    let own_socket = format!(
        "[Unit]
Description=Docker API socket, served by Waxseal
Wants=docker.socket
After=docker.socket
ConditionPathExists=/etc/systemd/system/{ENGINE_SOCKET}
ConditionPathExists=/run/docker-engine.sock
StartLimitIntervalSec=0

[Socket]
ListenStream=/run/docker.sock
SocketMode=0660
SocketUser=root
SocketGroup={group}
TriggerLimitIntervalSec=0
PollLimitBurst=2
"
    );
    let own_service = "[Unit]
Wants=waxseal.socket
After=waxseal.socket
PartOf=waxseal.socket

[Service]
Environment=WAXSEAL_ENGINE=unix:///run/docker.sock
";
    // The engine has the containers' secrets in its own memory. Containers have other cgroups.
    let engine_service = "[Unit]
Wants=waxseal.service
After=waxseal.service

[Service]
MemorySwapMax=0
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
