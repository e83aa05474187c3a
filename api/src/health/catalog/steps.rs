//! The next steps for a node that isn't working normally.

use waxseal_api_types::WarningCode as Code;
use waxseal_cluster::shell_word;

use crate::cluster::{LocalNode, LocalNodeState, ManagerGroup};

const FIX_AND_RESTART: &str = "fix the cause, and restart the daemon";
const UNLOCK: &str = "run waxseal unlock and enter your stored unlock key";
const AWAIT_UNLOCK: &str = "wait about 30 seconds if this manager has just restarted, because it \
    is trying to unlock automatically";
const MAKE_WORKER: &str =
    "to make this node a worker instead, run waxseal node demote NODE on another manager";
const CHECK_BLOCKED: &str = "if the managers are holding this node back, then on a manager, run \
    waxseal node returns to see what the node needs";

/// What the daemon knows about this node in addition to its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Situation {
    /// This host's clock keeps the node from working.
    WrongClock,
    /// The manager failed to start, and other managers have the cluster state too.
    FailedManager {
        /// This node's ID.
        node_id: String,
    },
    /// The manager failed to start, and no other managers are known.
    FailedOnlyManager,
    /// The manager is locked, and isn't the only one.
    LockedManager {
        /// The number of managers when it last ran, including itself.
        managers: usize,
    },
    /// A takeover, or the way back, keeps the node from running.
    Takeover,
    /// The node is starting from the state on its disk.
    Loading,
    /// A cluster's files appeared after the daemon had started.
    StateAppearedLate,
    /// The disk that holds the data directory isn't mounted at this path yet.
    DiskNotMounted(String),
    /// The engine is in a swarm that Docker manages.
    InDockerSwarm,
    /// The host doesn't have an address that this node uses.
    AddressMissing,
    /// Another host is running as this manager.
    IdentityInUse,
    /// The cluster was re-created without this manager.
    LeftBehind,
    /// The managers permanently reject this node.
    Rejected {
        /// True if the node is a worker, which can rejoin a recovered cluster without leaving.
        is_worker: bool,
    },
    /// The managers block this worker until an operator lets it rejoin.
    BlockedWorker,
    /// This worker rejects its managers, or they no longer trust the issuer of its certificate.
    NeedsRejoin,
    /// This manager was demoted while it was offline.
    MissedDemotion,
    /// The join is unfinished, but the quorum may already depend on this node.
    JoiningVoter,
    /// The IDs and addresses of managers that came back after the return window.
    OverdueManagers(Vec<(String, String)>),
}

/// Returns what an operator can do about this node's state, starting with the harmless steps.
pub(crate) fn next_steps(local: &LocalNode, group: Option<&ManagerGroup>) -> Vec<String> {
    let mut steps = match &local.situation {
        Some(situation) => for_situation(situation),
        None => owned(for_state(local, group)),
    };
    let is_only_locked = matches!(
        local.situation,
        None | Some(Situation::LockedManager { .. })
    );
    if is_only_locked && local.is_unlocking() {
        let fallback = format!("{UNLOCK} only if the manager stays locked");
        steps.splice(..1, [AWAIT_UNLOCK.to_owned(), fallback]);
    }
    steps
}

fn owned(steps: &[&str]) -> Vec<String> {
    steps.iter().map(|&step| step.to_owned()).collect()
}

fn for_situation(situation: &Situation) -> Vec<String> {
    match situation {
        Situation::WrongClock => owned(&[
            "check this host's clock and correct it if it is wrong; the node then resumes \
             automatically",
        ]),
        // Leaving deletes the node's files, which is safe only if other managers have the state.
        Situation::FailedManager { node_id } => owned(&[
            FIX_AND_RESTART,
            &format!(
                "or replace this manager: run waxseal node demote {node_id} and waxseal node rm \
                 --force {node_id} on another manager, then run waxseal swarm leave --force on \
                 this node and join again"
            ),
        ]),
        Situation::FailedOnlyManager => owned(&[
            FIX_AND_RESTART,
            "copy the data directory before you try anything else, because it contains the only \
             known copy of the swarm state",
        ]),
        Situation::LockedManager { managers } => owned(&[
            UNLOCK,
            &format!(
                "the other managers may be locked too, such as after a power failure, so unlock a \
                 majority: {} of the {managers} managers",
                managers / 2 + 1
            ),
            "if the key was rotated or autolock was turned off while this manager was offline, use \
             the previous key",
        ]),
        Situation::Takeover => owned(&["waxseal takeover status"]),
        Situation::Loading => owned(&["wait while the node starts from the state on its disk"]),
        Situation::StateAppearedLate => {
            owned(&["restart the daemon to load the swarm state in its data directory"])
        }
        Situation::DiskNotMounted(path) => owned(&[
            &format!(
                "mount {path} and restart the daemon before you create or join a cluster, because \
                 /etc/fstab puts the data directory on that disk"
            ),
            &format!(
                "to wait for the disk at boot, run systemctl edit waxseal, and add \
                 RequiresMountsFor={} under [Unit]",
                shell_word(path)
            ),
        ]),
        Situation::InDockerSwarm => owned(&[
            "this host's engine is in a swarm that Docker manages; to move that swarm to Waxseal, \
             first run waxseal takeover check on a manager's host",
            "to keep using Docker Swarm instead, stop the Waxseal daemon",
        ]),
        Situation::AddressMissing => owned(&[
            "bring up this host's interface or VPN; the node then continues automatically",
            "if this host has moved, run waxseal node address with the flags in the warning",
        ]),
        Situation::IdentityInUse => owned(&[
            "to keep the other host, run waxseal swarm leave --force on this one; the other host \
             is not affected",
            "to keep this host, run waxseal swarm leave --force on the other one; this host takes \
             over shortly afterward",
        ]),
        Situation::LeftBehind => owned(&[
            "run waxseal swarm leave --force on this node, then waxseal swarm join; this manager \
             is no longer part of the swarm",
        ]),
        Situation::Rejected { is_worker: true } => owned(&[
            "if the cluster was restored or recovered, don't leave it, because this node's tasks \
             may have the only copy of a secret; save the output of waxseal swarm join-token -q \
             worker from a manager, and run waxseal node rejoin --token-file FILE HOST:PORT here",
            "otherwise, run waxseal swarm leave --force on this node; then run waxseal swarm \
             join-token ROLE on a manager, and run the printed command on this node",
        ]),
        Situation::Rejected { is_worker: false } => owned(&[
            "run waxseal swarm leave --force on this node, then the waxseal swarm join command \
             that waxseal swarm join-token ROLE prints on a manager; the managers reject this node",
        ]),
        Situation::BlockedWorker => owned(&[
            "on a manager, run waxseal node returns to see how to approve this node; until then, \
             don't restart its tasks, because they may have the only copy of a secret",
        ]),
        Situation::NeedsRejoin => owned(&[
            "save the output of waxseal swarm join-token -q worker from a manager that you trust, \
             and run waxseal node rejoin --token-file FILE HOST:PORT here; this node keeps its ID",
            "if the cluster wasn't recovered and its CA wasn't compromised, this node may only \
             be able to reach an outdated manager, so start the other managers instead",
        ]),
        Situation::MissedDemotion => owned(&[
            "run waxseal status on a remaining manager, because this node was demoted and its data \
             is outdated",
            "only if all remaining managers are permanently lost, run waxseal swarm init \
             --force-new-cluster on this node",
        ]),
        Situation::JoiningVoter => owned(&[
            "keep this node running, because it may already count toward the quorum; the join \
             finishes once this node and the other managers can reach each other",
            MAKE_WORKER,
        ]),
        Situation::OverdueManagers(managers) => Vec::from_iter(managers.iter().map(|(id, addr)| {
            format!(
                "a manager came back after the return window, and there is no leader to approve \
                 it; start the other managers, or if you trust node {id}, run waxseal manager \
                 peer {}",
                shell_word(addr)
            )
        })),
    }
}

fn for_state(local: &LocalNode, group: Option<&ManagerGroup>) -> &'static [&'static str] {
    match local.state {
        LocalNodeState::Inactive => &[
            "run waxseal swarm init --autolock to create a cluster on this node; without \
             --autolock, a copy of a manager's disk exposes every key and secret",
            "or run the waxseal swarm join command that waxseal swarm join-token worker prints on \
             a manager",
            "or run waxseal backup restore FILE if you have lost all of a cluster's managers",
        ],
        LocalNodeState::Pending => &[
            "wait while the node retries until a manager accepts it; check that the manager is \
             running, and run waxseal ca status there to check for CA problems",
            "or run waxseal swarm leave --force to stop trying",
        ],
        LocalNodeState::Locked => &[UNLOCK],
        LocalNodeState::Error => &[
            FIX_AND_RESTART,
            "or run waxseal swarm leave --force to leave the cluster; the node must then join \
             again",
        ],
        LocalNodeState::Active if local.entering => &[
            "wait until the other managers add this manager; a warning appears if something is \
             blocking that",
            "if the manager that this node joined through is offline, run waxseal manager peer \
             HOST:PORT with another manager's address",
            MAKE_WORKER,
            "if the managers reject this node, run waxseal swarm leave --force, fix the problem \
             in the warning, and join again",
        ],
        LocalNodeState::Active if group.is_some_and(|group| group.leader.is_none()) => &[
            "start the other managers, unlock any that are locked, and check the network; more \
             than half of the managers must be online and able to reach each other",
            "if the other managers' addresses changed, run waxseal manager peer HOST:PORT with \
             one of the new addresses",
            "if the other managers are permanently lost, run waxseal swarm init \
             --force-new-cluster on one manager only",
        ],
        LocalNodeState::Active if !local.has_warning(Code::NoSession) => &[],
        LocalNodeState::Active if group.is_some() => &[CHECK_BLOCKED],
        LocalNodeState::Active => &[
            "make sure that a majority of the managers is running and unlocked, and that this node \
             can reach them",
            CHECK_BLOCKED,
            "if all of the managers that this node knows were replaced or moved, run waxseal \
             manager peer HOST:PORT with the address of a current manager",
        ],
    }
}
