//! The problems that a running manager detects. A message states only what is wrong. The API's
//! catalog of findings adds the code and the fix.

use std::fmt;

/// The manager that has a problem, from the point of view of the manager that reports it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AffectedManager {
    /// The manager that reports the problem.
    This,
    /// Another manager.
    Other {
        /// Its hostname and address.
        name: String,
        /// Its node ID.
        node_id: String,
    },
}

impl fmt::Display for AffectedManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AffectedManager::This => f.write_str("this manager"),
            AffectedManager::Other { name, .. } => write!(f, "manager {name}"),
        }
    }
}

/// A problem with a manager's log, its disk, or its connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ManagerProblem {
    #[error(
        "the disk of {manager} was restored from an older copy, so its Raft log is missing \
         acknowledged entries up to {index}, and it will not vote until it has them again"
    )]
    RolledBack {
        manager: AffectedManager,
        index: u64,
    },
    #[error(
        "the data directory of {manager} is a copy and may be missing acknowledged Raft log \
         entries, so it will not vote until the other managers have responded"
    )]
    Unverified {
        manager: AffectedManager,
        unreachable: Vec<String>,
    },
    #[error(
        "acknowledged changes were lost when the other managers continued from an older copy of a \
         disk; only {manager} still has the Raft log entries up to {index}, and it isn't following \
         a leader"
    )]
    Diverged {
        manager: AffectedManager,
        index: u64,
    },
    #[error("the disk of {manager} is full, so {}", effect(*.others_can_write))]
    DiskFull {
        manager: AffectedManager,
        others_can_write: bool,
    },
    #[error("cannot create files on the disk of {manager}, so {}", effect(*.others_can_write))]
    DiskFails {
        manager: AffectedManager,
        others_can_write: bool,
    },
    #[error("the Raft log files of {manager} were removed or replaced while it was running")]
    LogRemoved { manager: AffectedManager },
    #[error(
        "this manager's Raft log files were removed or replaced while it was running, so it cannot \
         acknowledge changes. Do not restart this manager, because the only copy of the data is in \
         its memory"
    )]
    OnlyLogRemoved,
    #[error("this manager's Raft files are damaged, so it would fail to restart: {0}")]
    LogDamaged(String),
    #[error(
        "there are two swarms: `docker swarm init --force-new-cluster` was run here, but the \
         previous swarm is still running with {former_leader} as its leader"
    )]
    RecreatedHere { former_leader: String },
    #[error(
        "there are two swarms: `docker swarm init --force-new-cluster` was run on manager {name}, \
         but this swarm is still running"
    )]
    RecreatedElsewhere { name: String },
    #[error("this manager can't connect to manager {name}, so the next election may fail: {error}")]
    LinkDown { name: String, error: String },
    #[error(
        "this manager cannot reach the Docker Engine on {} at TCP port 7946, so containers there \
         may be cut off from other nodes",
        .0.join(", ")
    )]
    PortsClosed(Vec<String>),
    #[error("the ingress network is full, so published ports do not work on {}", .0.join(", "))]
    IngressFull(Vec<String>),
    #[error(
        "there is no disk space for this manager's audit log, so its Raft log can't be compacted"
    )]
    AuditDiskFull,
    #[error(
        "this manager lacks audit records {first} to {last}, and no reachable manager could supply \
         them"
    )]
    AuditGap { first: u64, last: u64 },
    /// Has the same text as the error for a demotion that doesn't finish in time.
    #[error("{text}")]
    DemotionWaiting { node_id: String, text: String },
}

fn effect(others_can_write: bool) -> &'static str {
    if others_can_write {
        "it cannot store changes, and you should use another manager"
    } else {
        "changes may fail"
    }
}
