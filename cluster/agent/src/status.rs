//! The agent's status, for `docker info` and `waxseal status`.

use std::sync::Arc;

use time::OffsetDateTime;
use waxseal_cluster::objects::Node;

use crate::session::managers::ManagerAddress;

/// The agent's status.
#[derive(Clone, Debug, Default)]
pub struct AgentStatus {
    /// State of the session with the managers.
    pub session: SessionStatus,
    /// The known managers.
    pub managers: Vec<ManagerAddress>,
    /// The node object as last sent by a manager, with availability and desired role.
    pub node: Option<Arc<Node>>,
    /// Next renewal of the certificate, and the error of the last one.
    pub renewal: RenewalStatus,
    /// Requests of managers that this node ignores, one sentence each.
    pub ignored: Vec<&'static str>,
    /// Number of running tasks.
    pub running_tasks: usize,
}

/// State of a node's session.
#[derive(Clone, Debug, Default)]
pub enum SessionStatus {
    /// There is no session yet, or the last one has ended; the agent retries.
    #[default]
    Connecting,
    /// A manager could not be reached or returned an error; the agent retries.
    Failing {
        /// Number of consecutive failures.
        failures: u32,
        /// The last error.
        error: String,
    },
    /// A manager has registered this node.
    Registered {
        /// The manager's address.
        manager: String,
        /// Start of the session.
        since: OffsetDateTime,
    },
    /// Managers refuse this node: it was removed, or its certificate is not accepted. The agent
    /// retries. Tasks keep running, unless the node was removed and its executor stops orphans.
    Refused {
        /// What happened, and how to resolve it.
        error: String,
    },
}

impl SessionStatus {
    /// Returns true if the node has a session.
    pub fn is_registered(&self) -> bool {
        matches!(self, SessionStatus::Registered { .. })
    }

    /// The error of the last attempt, if there is one.
    pub fn error(&self) -> Option<&str> {
        match self {
            SessionStatus::Failing { error, .. } | SessionStatus::Refused { error } => Some(error),
            SessionStatus::Connecting | SessionStatus::Registered { .. } => None,
        }
    }
}

/// State of the certificate's renewal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenewalStatus {
    /// Time of the next renewal.
    pub due: Option<OffsetDateTime>,
    /// The error of the last renewal; `None` after a success.
    pub error: Option<String>,
    /// The reason why this node must reclaim its identity with its old key, if it must.
    pub reclaim_reason: Option<&'static str>,
}
