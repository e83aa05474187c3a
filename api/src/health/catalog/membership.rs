//! The steps for a node that can't start, or can't work with the managers.

use waxseal_cluster::{
    problem::{Attempt, Cause, Obstacle, StartFailure, StateCopy},
    shell_word,
};

use super::host::CHECK_CLOCK;

pub(super) const UNLOCK: &str = "run waxseal unlock and enter your stored unlock key";
pub(super) const MAKE_WORKER: &str =
    "to make this node a worker instead, run waxseal node demote NODE on another manager";
pub(super) const UNDO_DOCKER_PROMOTION: &str = "to undo the promotion, run docker node rm --force \
    on a manager, run docker swarm leave on this node, and join again as a worker";
/// Leaving erases a manager's log, which may have changes that the rest of the cluster lacks.
const SAVE_FIRST: &str = "if the cluster was restored or recovered, this manager may have the only \
    copy of newer data, so first run waxseal node export-values FILE, and copy the data directory";
const CHECK_MANAGERS: &str = "make sure that a majority of the managers is running and unlocked, \
    and that this node can reach them";
const NAME_MANAGER: &str = "if all of the managers that this node knows were replaced or moved, \
    run waxseal manager peer HOST:PORT with the address of a current manager";

pub(super) fn node_state(cause: &Cause) -> Option<Vec<String>> {
    Some(match cause {
        Cause::Locked { managers } => steps![
            UNLOCK,
            format!(
                "the other managers may be locked too, such as after a power failure, so unlock a \
                 majority: {} of the {managers} managers",
                managers / 2 + 1
            ),
            "if the key was rotated or autolock was turned off while this manager was offline, use \
             the previous key",
        ],
        Cause::Takeover => steps!["waxseal takeover status"],
        Cause::LeftInTakeover => steps![
            "run waxseal takeover recover --lost NODE on this node, and don't leave the swarm yet"
        ],
        Cause::Loading => steps!["wait while the node starts from the state on its disk"],
        Cause::StateAppearedLate => {
            steps![
                "restart the daemon to load the swarm state in its data directory, or move that state \
                 elsewhere if you don't need it"
            ]
        }
        Cause::DiskNotMounted { path } => steps![
            format!(
                "mount {path} and restart the daemon before you create or join a cluster, because \
                 /etc/fstab puts the data directory on that disk"
            ),
            format!(
                "to wait for the disk at boot, run systemctl edit waxseal, and add \
                 RequiresMountsFor={} under [Unit]",
                shell_word(path)
            ),
            "if you no longer use that disk, remove its entry from /etc/fstab instead",
        ],
        Cause::InDockerSwarm => steps![
            "this host's engine is in a swarm that Docker manages; to move that swarm to Waxseal, \
             first run waxseal takeover check on a manager's host",
            "to keep using Docker Swarm instead, stop the Waxseal daemon",
        ],
        Cause::IdentityInUse => steps![
            "to keep the other host, run waxseal swarm leave --force on this one; the other host \
             is not affected",
            "to keep this host, run waxseal swarm leave --force on the other one; this host takes \
             over shortly afterward",
        ],
        Cause::LeftBehind => {
            steps![
                SAVE_FIRST,
                "run waxseal swarm leave --force on this node, then join it again"
            ]
        }
        Cause::MissedDemotion => steps![
            "run waxseal status on a remaining manager, because this node was demoted and its data \
             is outdated",
            "only if all remaining managers are permanently lost, run waxseal swarm init \
             --force-new-cluster on this node",
        ],
        Cause::JoiningVoter => steps![
            "keep this node running, because it may already count toward the quorum; the join \
             finishes once this node and the other managers can reach each other",
            MAKE_WORKER,
        ],
        Cause::OverdueManagers(managers) => Vec::from_iter(managers.iter().map(|(id, addr)| {
            format!(
                "a manager came back after the return window, and this manager can't find a leader \
                 to approve it; start the other managers, or if you trust node {id}, run waxseal \
                 manager peer {}",
                shell_word(addr)
            )
        })),
        _ => return None,
    })
}

/// Leaving deletes the node's files, so it's suggested only if they aren't the only copy.
pub(super) fn failed_node(failure: StartFailure, copy: &StateCopy) -> Vec<String> {
    let repair = repair(failure).unwrap_or("fix the cause, and restart the daemon");
    match copy {
        // The node's files are intact.
        _ if matches!(
            failure,
            StartFailure::Clock
                | StartFailure::PortInUse
                | StartFailure::MemoryLock
                | StartFailure::OldManager
        ) =>
        {
            steps![repair]
        }
        StateCopy::None => steps![
            repair,
            "or run waxseal swarm leave --force to leave the cluster; the node must then join again",
        ],
        StateCopy::OneOfSeveral { node_id } => steps![
            repair,
            format!(
                "or replace this manager: run waxseal node demote {node_id} and waxseal node rm \
                 --force {node_id} on another manager, then run waxseal swarm leave --force on \
                 this node and join again"
            ),
        ],
        StateCopy::Only => steps![
            "copy the data directory before you try anything else, because it contains the only \
             known copy of the swarm state",
            repair,
            "if the files can't be repaired, keep them, and restore a backup with a different \
             --data-root",
        ],
    }
}

pub(super) fn stopped_manager(failure: StartFailure) -> Vec<String> {
    let repair = repair(failure).unwrap_or("fix the cause, and the manager starts automatically");
    steps![repair, MAKE_WORKER]
}

/// Returns the step that repairs a failed start, if the cause is known.
pub fn repair(failure: StartFailure) -> Option<&'static str> {
    Some(match failure {
        StartFailure::Disk => "check the disk and its free space, then restart the daemon",
        StartFailure::Clock => CHECK_CLOCK,
        StartFailure::MissingDirectory => {
            "mount the disk if it isn't mounted, or restore the directory, then restart the daemon"
        }
        StartFailure::LostKeyFile => {
            "restore the file from a backup, then restart the daemon; on a manager, the backup can be \
             older than the log if the unlock key hasn't changed since the backup was created"
        }
        StartFailure::LostRoot => {
            "restore the file by copying it from another node in the swarm, then restart the daemon"
        }
        StartFailure::DamagedNodeFile => {
            "restore the file from a backup, then restart the daemon; on a manager, you can instead \
             move the file away, and the daemon rebuilds it from the Raft log"
        }
        StartFailure::LostFile => "restore the lost files from a backup, then restart the daemon",
        StartFailure::CorruptLog => {
            "restore the directory from a backup, or start the daemon once with --recover-log, \
             which opens the intact part of the log and reports its last entry"
        }
        StartFailure::ForeignLog => {
            "restore the directory that matches this node's key file, then restart the daemon"
        }
        StartFailure::UnknownSegmentKey => {
            "restore the key file and the log from the same backup; alternatively, if the daemon \
             stopped during a key rotation, start it once with --recover-log"
        }
        StartFailure::UnknownKey => {
            "restore the key file and the log from the same backup, then restart the daemon"
        }
        StartFailure::NewerFormat => "install the newer version of Waxseal that wrote this data",
        StartFailure::OldManager => {
            "install Waxseal 0.5.0 on every manager first, including this one; alternatively, stop \
             the older managers and upgrade them too, then unlock this manager if it asks for the key"
        }
        StartFailure::UnreadableState => {
            "install the version of Waxseal that wrote this data, or restore the directory from a \
             backup"
        }
        StartFailure::MemoryLock => {
            "raise the locked-memory limit (ulimit -l) to at least 64 KiB, then restart the daemon"
        }
        StartFailure::NoAddress => {
            "bring up this host's interface or VPN, or choose another address with waxseal node \
             address"
        }
        StartFailure::PortInUse => {
            "stop the program that uses that port, or choose another port with waxseal node address; \
             restart the daemon if the node doesn't start"
        }
        StartFailure::NotReachable => {
            "make sure that no firewall blocks this node's address and port, or advertise an \
             address that the other managers can reach: pass --advertise-addr when you join, or if \
             the node has already joined, pass that flag to waxseal node address"
        }
        StartFailure::Other => return None,
    })
}

pub(super) fn link(attempt: Attempt, obstacle: &Obstacle, is_manager: bool) -> Vec<String> {
    match obstacle {
        Obstacle::NoManager => {
            steps!["run waxseal manager peer HOST:PORT with the address of a current manager"]
        }
        Obstacle::Unreachable => steps![CHECK_MANAGERS, NAME_MANAGER],
        Obstacle::WrongServer => steps![
            "make sure that the address still belongs to one of this cluster's managers",
            NAME_MANAGER,
        ],
        Obstacle::Clock => steps![
            "check this host's clock and the manager's, and correct whichever is wrong",
            "if both clocks are right, restart that manager so that it renews its certificate",
        ],
        Obstacle::CaExpired => {
            steps!["on that manager, run waxseal status to see how to replace the CA certificate"]
        }
        Obstacle::NeedsCertificate => steps!["wait while this node gets a new certificate"],
        Obstacle::Rejected | Obstacle::UntrustedIssuer if is_manager => steps![
            SAVE_FIRST,
            "run waxseal swarm leave --force on this node, because the managers reject this node; \
             then run waxseal swarm join-token ROLE on a manager, and run the printed command on \
             this node"
        ],
        Obstacle::Rejected => steps![
            "if the cluster was restored or recovered, don't leave it, because this node's tasks \
             may have the only copy of a secret; save the output of waxseal swarm join-token -q \
             worker from a manager, and run waxseal node rejoin --token-file FILE HOST:PORT here",
            "otherwise, run waxseal swarm leave --force on this node; then run waxseal swarm \
             join-token ROLE on a manager, and run the printed command on this node",
        ],
        Obstacle::Untrusted if is_manager => steps![
            "start the other managers, because the only manager that this node can reach may be \
             outdated",
            // This manager may have the only current data, so the steps must not suggest leaving.
            "if another manager has a leader but this one still can't rejoin, run waxseal doctor \
             there to see how to replace this manager",
        ],
        Obstacle::Untrusted | Obstacle::UntrustedIssuer => steps![
            "save the output of waxseal swarm join-token -q worker from a manager that you trust, \
             and run waxseal node rejoin --token-file FILE HOST:PORT here; this node keeps its ID",
            "if the cluster wasn't recovered and its CA wasn't compromised, this node may only be \
             able to reach an outdated manager, so start the other managers instead",
        ],
        Obstacle::AwaitsApproval => steps![
            "on a manager, run waxseal node returns to see how to approve this node; until then, \
             don't restart its tasks, because they may have the only copy of a secret"
        ],
        Obstacle::IdentityInUse => steps![
            "if this host is a copy of another node, run waxseal swarm leave --force here, and \
             join this host again; otherwise, shut down the copy"
        ],
        Obstacle::CannotRejoin => steps![
            CHECK_CLOCK,
            "if the clock is right, run waxseal swarm leave --force on this node, and join it again",
        ],
        Obstacle::NotSigned => steps![
            "on a manager, run waxseal ca status, and repair the CA if it reports a problem",
            "if an external CA rejected the request, allow it in that CA's signing profile",
        ],
        Obstacle::Disk => steps!["free up space on the data directory's disk, or repair the disk"],
        Obstacle::NotListening { address } => steps![format!(
            "listen on the advertised address with --listen-addr {address}, or advertise another \
             one; on a node that has already joined, run waxseal node address --listen-addr \
             {address}"
        )],
        Obstacle::NoAddress => steps![
            "choose this node's address with waxseal node address --advertise-addr ADDRESS",
            MAKE_WORKER,
        ],
        Obstacle::NoUnlockKey => steps![CHECK_MANAGERS],
        Obstacle::MalformedUnlockKey => {
            steps!["on a manager, run waxseal swarm unlock-key --rotate"]
        }
        Obstacle::PromotedByDocker => steps![UNDO_DOCKER_PROMOTION],
        Obstacle::Other if attempt == Attempt::Session => steps![
            "read the manager's log for the cause, because this node doesn't recognize the error",
            NAME_MANAGER,
        ],
        Obstacle::Other => {
            steps![
                "read the manager's log for the cause, because this node doesn't recognize the error"
            ]
        }
    }
}
