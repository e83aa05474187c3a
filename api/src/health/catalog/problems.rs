//! The code and the fix for each problem that a running manager detects.

use waxseal_api_types::{Warning, WarningCode as Code};
use waxseal_cluster::{AffectedManager, ManagerProblem as Problem};

use super::entry;

/// Returns the warning that describes a problem, with its fix.
pub fn manager_warning(problem: &Problem) -> Warning {
    let code = match problem {
        Problem::DiskFull { .. } | Problem::AuditDiskFull => Code::RaftDiskFull,
        Problem::RolledBack { .. }
        | Problem::Unverified { .. }
        | Problem::Diverged { .. }
        | Problem::DiskFails { .. }
        | Problem::LogRemoved { .. }
        | Problem::OnlyLogRemoved => Code::RaftLogProblem,
        Problem::LogDamaged(_) => Code::RaftLogDamaged,
        Problem::RecreatedHere { .. } | Problem::RecreatedElsewhere { .. } => Code::SplitCluster,
        Problem::LinkDown { .. } => Code::ManagerLinkDown,
        Problem::PortsClosed(_) => Code::OverlayPortsClosed,
        Problem::IngressFull(_) => Code::IngressNetworkFull,
        Problem::AuditGap { .. } => Code::AuditLogIncomplete,
        Problem::DemotionWaiting(_) => Code::DemotionWaiting,
    };
    let default = entry(code).fix;
    let fix = match problem {
        Problem::RolledBack { .. } => {
            "keep the other managers running until it has caught up".to_owned()
        }
        Problem::Unverified { unreachable, .. } => format!(
            "start {}; if a manager is permanently lost, run waxseal swarm init \
             --force-new-cluster on the manager with the newest data, and join the others again",
            match unreachable.as_slice() {
                [] => "any managers that are down".to_owned(),
                names => names.join(", "),
            }
        ),
        Problem::Diverged { manager, .. } => format!(
            "to keep those changes, run waxseal swarm init --force-new-cluster on {manager}, and \
             join the others again; to discard them, run waxseal swarm leave --force on \
             {manager}, and join it again"
        ),
        Problem::DiskFails { .. } => "repair the disk".to_owned(),
        Problem::LogRemoved {
            manager: AffectedManager::This,
        } => "demote this manager and promote it again to give it a new log; the other managers \
             have all the data"
            .to_owned(),
        Problem::LogRemoved { manager } => format!(
            "demote {manager} and promote it again to give it a new log; don't restart it before \
             the demotion has finished"
        ),
        Problem::OnlyLogRemoved => {
            "join another manager with the command that waxseal swarm join-token manager prints, \
             and then demote this one"
                .to_owned()
        }
        Problem::RecreatedHere { .. } => format!(
            "{default}; to keep this swarm, run waxseal swarm leave --force on the previous \
             managers, and join them to this swarm; to keep the previous swarm, run waxseal swarm \
             leave --force here, join this node to it, and run waxseal node rejoin on the workers \
             that connected to this swarm"
        ),
        Problem::RecreatedElsewhere { name } => format!(
            "{default}; to keep this swarm, run waxseal swarm leave --force on {name}, demote and \
             remove that node here, and join it again; to keep the swarm on {name}, run waxseal \
             swarm leave --force on the managers here, and join them to it"
        ),
        // The message has the steps.
        Problem::DemotionWaiting(_) => String::new(),
        _ => default.to_owned(),
    };
    Warning {
        code,
        message: problem.to_string(),
        fix,
    }
}
