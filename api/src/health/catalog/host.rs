//! The steps for the problems with a node's host: its clock, addresses, engine, and unlock methods.

use waxseal_cluster::{
    problem::{Cause, EngineFailure, KeyStore, UnlockFailure},
    shell_word,
};

pub(super) const CHECK_CLOCK: &str =
    "check this host's clock and correct it if it is wrong; the node then resumes automatically";

pub(super) fn setting(cause: &Cause) -> Option<Vec<String>> {
    Some(match cause {
        Cause::WrongClock => steps![CHECK_CLOCK],
        Cause::ClockBehindLog => steps![CHECK_CLOCK, "if the clock is right, wait two minutes"],
        Cause::AddressMissing {
            advertise,
            listen,
            data_path,
        } => {
            let flags = [
                (advertise, " --advertise-addr ADDRESS"),
                (listen, " --listen-addr ADDRESS"),
                (data_path, " --data-path-addr ADDRESS"),
            ];
            let flags = flags.into_iter().filter(|(is_missing, _)| **is_missing);
            let flags: String = flags.map(|(_, flag)| flag).collect();
            steps![
                "bring up this host's interface or VPN; the node then continues automatically",
                format!("if this host has moved, run waxseal node address{flags}"),
            ]
        }
        Cause::AddressNotRequested { advertise, listen } => {
            let flags = [("--advertise-addr", advertise), ("--listen-addr", listen)];
            let flag = |(name, value): (_, &Option<String>)| {
                Some(format!(" {name} {}", shell_word(value.as_ref()?)))
            };
            let flags: String = flags.into_iter().filter_map(flag).collect();
            steps![format!(
                "to move the node back, run waxseal node address{flags}"
            )]
        }
        Cause::OverlaySource { source } => {
            steps![format!(
                "run waxseal node address --data-path-addr {source}"
            )]
        }
        Cause::TemporaryOverlaySource { interface, stable } => steps![format!(
            "turn off temporary addresses with sysctl {}=0, and advertise {stable}",
            shell_word(format!("net/ipv6/conf/{interface}/use_tempaddr"))
        )],
        Cause::EngineUnreachable { node } => steps![format!(
            "connect to the node at {node}, and run waxseal node address --advertise-addr {node} there"
        )],
        _ => return None,
    })
}

pub(super) fn engine(failure: &EngineFailure) -> Vec<String> {
    let leave = |socket: &str| {
        let host = shell_word(format!("unix://{socket}"));
        format!("run docker -H {host} swarm leave --force, which stops its service tasks")
    };
    match failure {
        EngineFailure::Unavailable | EngineFailure::LiveRestore => Vec::new(),
        EngineFailure::Degraded => steps!["drain the node, and restart its Docker Engine"],
        EngineFailure::NoIpv6 { needed } => steps![format!(
            "upgrade to Docker Engine {needed} or later, or join this host with an IPv4 address"
        )],
        EngineFailure::NoAddress => {
            steps!["run waxseal node address to see which address is missing"]
        }
        EngineFailure::PreviousAddress { socket } => {
            steps![format!(
                "restart the engine; alternatively, to make it join again immediately, {}",
                leave(socket)
            )]
        }
        EngineFailure::OtherSwarm { socket, worker_id } => {
            let adopt = worker_id.iter().map(|id| {
                format!(
                    "if the engine is in this cluster, run waxseal engine adopt {} on a manager to \
                     move it and its containers to this node",
                    shell_word(id)
                )
            });
            adopt
                .chain([format!(
                    "to remove the engine from its swarm, {}",
                    leave(socket)
                )])
                .collect()
        }
    }
}

pub(super) fn unlock_method(failure: &UnlockFailure) -> Vec<String> {
    match failure {
        UnlockFailure::MissingFile { path } => steps![format!(
            "create the file with the key from an unlocked manager: {}",
            write_key(path)
        )],
        UnlockFailure::MissingCredential { name } => steps![format!(
            "add LoadCredentialEncrypted={name}:FILE to the daemon's unit, and restart the daemon"
        )],
        UnlockFailure::NotAFile => {
            steps!["set unlock-key-file to the file that contains the unlock key"]
        }
        UnlockFailure::OpenFile { path } => steps![format!(
            "run chmod 600 {}, and rotate the key if someone may have read it",
            shell_word(path)
        )],
        UnlockFailure::ForeignFile { path } => {
            steps![format!("run chown root {}", shell_word(path))]
        }
        UnlockFailure::WrongKey {
            store,
            is_locked: false,
        } => steps![store_key(store)],
        UnlockFailure::WrongKey {
            store,
            is_locked: true,
        } => steps![
            "run waxseal unlock with the key that was current when this manager stopped",
            store_key(store),
        ],
        UnlockFailure::Behind => steps!["keep this manager running until it reaches the leader"],
        UnlockFailure::Slow => {
            steps!["run waxseal status in 30 seconds to see whether the test failed"]
        }
        UnlockFailure::Other => Vec::new(),
    }
}

fn write_key(path: &str) -> String {
    format!(
        "(umask 077; waxseal swarm unlock-key -q >{})",
        shell_word(path)
    )
}

fn store_key(store: &KeyStore) -> String {
    match store {
        KeyStore::Saved => {
            "wait for the daemon to store the current key with its save command".to_owned()
        }
        KeyStore::File { path } => format!(
            "if the file contains only keys, wait for the daemon to update it; otherwise, run {}",
            write_key(path)
        ),
        KeyStore::Credential { name } => format!(
            "run waxseal swarm unlock-key -q | systemd-creds encrypt --name={} - FILE, where FILE \
             is the path in the daemon's unit, and restart the daemon",
            shell_word(name)
        ),
        KeyStore::Other => "store the output of waxseal swarm unlock-key -q where the command can \
                            find it, or set --unlock-key-save-command to do that automatically"
            .to_owned(),
    }
}
