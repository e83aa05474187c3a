//! The kinds of warnings that a manager reports.

/// The category of a manager's warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WarningKind {
    /// The disk that holds a manager's Raft log is full.
    DiskFull,
    /// A manager's Raft log is unwritable, damaged, or missing entries.
    RaftLog,
    /// This manager's Raft files no longer contain what it wrote.
    LogDamaged,
    /// This manager can't connect to a manager that the leader can reach.
    LinkDown,
    /// The original cluster and one created with `--force-new-cluster` are both running.
    SplitCluster,
    /// A Docker Engine's overlay network ports are unreachable.
    PortsClosed,
    /// The ingress network has no free addresses.
    IngressFull,
    /// This manager lacks some audit records.
    AuditLog,
    /// A demoted node is still a manager.
    DemotionWaiting,
}
