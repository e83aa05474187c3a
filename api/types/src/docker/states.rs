//! The states and roles of nodes, tasks, and service updates.

string_enums! {
    enum NodeRole {
        Worker = "worker",
        Manager = "manager",
    }

    enum Availability {
        Active = "active",
        Pause = "pause",
        Drain = "drain",
    }

    enum NodeState {
        Unknown = "unknown",
        Down = "down",
        Ready = "ready",
        Disconnected = "disconnected",
    }

    enum Reachability {
        Unknown = "unknown",
        Unreachable = "unreachable",
        Reachable = "reachable",
    }

    enum LocalNodeState {
        Inactive = "inactive",
        Pending = "pending",
        Active = "active",
        Locked = "locked",
        Error = "error",
    }

    enum TaskState {
        New = "new",
        Pending = "pending",
        Assigned = "assigned",
        Accepted = "accepted",
        Preparing = "preparing",
        Ready = "ready",
        Starting = "starting",
        Running = "running",
        Complete = "complete",
        Shutdown = "shutdown",
        Failed = "failed",
        Rejected = "rejected",
        Remove = "remove",
        Orphaned = "orphaned",
    }

    enum UpdateState {
        Updating = "updating",
        Paused = "paused",
        Completed = "completed",
        RollbackStarted = "rollback_started",
        RollbackPaused = "rollback_paused",
        RollbackCompleted = "rollback_completed",
    }
}

impl UpdateState {
    pub fn is_paused(&self) -> bool {
        matches!(self, UpdateState::Paused | UpdateState::RollbackPaused)
    }
}
