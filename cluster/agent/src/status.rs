//! The agent's status, for `docker info` and `waxseal status`.

use std::sync::Arc;

use time::OffsetDateTime;
use waxseal_cluster::{objects::Node, problem::Problem};

use crate::session::managers::ManagerAddress;

/// The agent's status.
#[derive(Clone, Debug, Default)]
pub struct AgentStatus {
    /// State of the session with the managers.
    pub session: SessionStatus,
    /// The known managers.
    pub managers: Vec<ManagerAddress>,
    /// The latest node object from a manager, including the availability and desired role.
    pub node: Option<Arc<Node>>,
    /// The time of the next certificate renewal, and the error from the last attempt.
    pub renewal: RenewalStatus,
    /// The state of the last `waxseal node rejoin` since the agent started.
    pub rejoin: Option<RejoinStatus>,
    /// The manager's instructions that this node is ignoring.
    pub ignored: Vec<Problem>,
    /// How far this node's clock was ahead of the leader's at the last heartbeat.
    pub ahead_millis: i64,
    /// Number of running tasks.
    pub running_tasks: usize,
}

/// State of a node's session.
#[derive(Clone, Debug, Default)]
pub enum SessionStatus {
    /// There is no session yet, or the last session has ended. The agent keeps retrying.
    #[default]
    Connecting,
    /// The last attempt failed. The agent keeps retrying. Tasks keep running unless the node was
    /// removed and is configured to stop its tasks on removal.
    Failing(Problem),
    /// A manager has registered this node.
    Registered {
        /// The manager's address.
        manager: String,
        /// When the session started.
        since: OffsetDateTime,
    },
}

impl SessionStatus {
    /// Returns true if the node has a session.
    pub fn is_registered(&self) -> bool {
        matches!(self, SessionStatus::Registered { .. })
    }

    /// Returns the error from the last attempt, if any.
    pub fn error(&self) -> Option<&Problem> {
        match self {
            SessionStatus::Failing(problem) => Some(problem),
            SessionStatus::Connecting | SessionStatus::Registered { .. } => None,
        }
    }
}

/// State of a rejoin with a join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RejoinStatus {
    /// The agent keeps asking. The problem describes what it is waiting for.
    Waiting(Problem),
    /// The agent has stopped asking because of this error.
    Failed(Problem),
    /// The manager accepted the request, and this node now trusts that manager's cluster.
    Accepted,
}

/// State of certificate renewal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenewalStatus {
    /// Time of the next renewal.
    pub due: Option<OffsetDateTime>,
    /// The error from the last renewal, or `None` if it succeeded.
    pub error: Option<Problem>,
    /// The reason that this node must rejoin with its old key, if any.
    pub rejoin_reason: Option<&'static str>,
}
