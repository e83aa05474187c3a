//! Node roles and the certificate OU for each.

use std::fmt;

/// The OU in a manager's certificate. Matches swarmkit.
pub const MANAGER_OU: &str = "swarm-manager";
/// The OU in a worker's certificate. Matches swarmkit.
pub const WORKER_OU: &str = "swarm-worker";

/// The role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    /// Runs tasks.
    Worker,
    /// Votes, signs certificates, dispatches tasks, and runs tasks.
    Manager,
}

impl Role {
    /// Returns the certificate OU for this role.
    pub const fn ou(self) -> &'static str {
        match self {
            Self::Worker => WORKER_OU,
            Self::Manager => MANAGER_OU,
        }
    }

    /// Returns the role for an OU, if there is one.
    pub fn from_ou(ou: &str) -> Option<Self> {
        match ou {
            WORKER_OU => Some(Self::Worker),
            MANAGER_OU => Some(Self::Manager),
            _ => None,
        }
    }

    /// Returns `worker` or `manager`, as shown to operators.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_ous_name_no_role() {
        for ou in ["", "swarm-ca", "Swarm-Manager", "swarm-manager ", "worker"] {
            assert_eq!(Role::from_ou(ou), None, "{ou:?}");
        }
    }

    #[test]
    fn each_role_has_its_own_ou() {
        for role in [Role::Worker, Role::Manager] {
            assert_eq!(Role::from_ou(role.ou()), Some(role));
        }
    }
}
