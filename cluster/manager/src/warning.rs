//! The kinds of warnings that a manager reports.

/// What a manager's warning is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WarningKind {
    /// The disk that holds a manager's Raft log is full.
    DiskFull,
    /// A manager's Raft log is unwritable, damaged, or missing entries.
    RaftLog,
    /// A forced new cluster and the original cluster are both running.
    SplitCluster,
    /// A Docker Engine's overlay network ports are unreachable.
    PortsClosed,
    /// The ingress network has no free addresses.
    IngressFull,
}
