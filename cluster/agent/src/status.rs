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
    /// The latest node object from a manager, including the availability and desired role.
    pub node: Option<Arc<Node>>,
    /// The time of the next certificate renewal, and the error from the last attempt.
    pub renewal: RenewalStatus,
    /// The state of the last `waxseal node rejoin` since the agent started.
    pub rejoin: Option<RejoinStatus>,
    /// A sentence describing each manager request that this node is ignoring.
    pub ignored: Vec<&'static str>,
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
    /// A manager was unreachable or returned an error. The agent keeps retrying.
    Failing {
        /// Number of consecutive failures.
        failures: u32,
        /// The last error.
        error: String,
        /// True if a manager responded that an operator must let this node rejoin.
        is_blocked: bool,
        /// True if this node rejected a manager whose records are older than its own.
        is_ahead: bool,
    },
    /// A manager has registered this node.
    Registered {
        /// The manager's address.
        manager: String,
        /// When the session started.
        since: OffsetDateTime,
    },
    /// The managers reject this node because it was removed or its certificate isn't accepted. The
    /// agent keeps retrying. Tasks keep running unless the node was removed and is configured to
    /// stop its tasks on removal.
    Refused {
        /// A description of the problem and how to fix it.
        error: String,
        /// True if a leader confirmed that the node must join again. A failed handshake doesn't
        /// show that, because the other manager may be behind or have a wrong clock.
        is_final: bool,
    },
}

impl SessionStatus {
    /// Returns true if the node has a session.
    pub fn is_registered(&self) -> bool {
        matches!(self, SessionStatus::Registered { .. })
    }

    /// Returns the error from the last attempt, if any.
    pub fn error(&self) -> Option<&str> {
        match self {
            SessionStatus::Failing { error, .. } | SessionStatus::Refused { error, .. } => {
                Some(error)
            }
            SessionStatus::Connecting | SessionStatus::Registered { .. } => None,
        }
    }
}

/// State of a rejoin with a join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RejoinStatus {
    /// The agent keeps asking. The message describes what it is waiting for.
    Waiting(String),
    /// The agent has stopped asking because of this error.
    Failed(String),
    /// The manager accepted the request, and this node now trusts that manager's cluster.
    Accepted,
}

/// State of certificate renewal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenewalStatus {
    /// Time of the next renewal.
    pub due: Option<OffsetDateTime>,
    /// The error from the last renewal, or `None` if it succeeded.
    pub error: Option<String>,
    /// The reason that this node must rejoin with its old key, if any.
    pub rejoin_reason: Option<&'static str>,
    /// True if the last attempt failed because the cluster has no record of this node.
    pub is_unknown_node: bool,
    /// True if the last attempt failed because this node couldn't verify the manager.
    pub distrusts_manager: bool,
    /// True if the last attempt failed because the leader doesn't trust the certificate's issuer.
    pub is_issuer_rejected: bool,
}
