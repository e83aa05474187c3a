//! The code and the fix for each problem that a running manager detects.

use waxseal_api_types::{Warning, WarningCode as Code};
use waxseal_cluster::{AffectedManager, ManagerProblem as Problem};

use super::entry;

/// Returns the warning that describes a problem, with its fix.
pub fn manager_warning(problem: &Problem) -> Warning {
    let about = |code: Code, manager: &AffectedManager| match manager {
        AffectedManager::This => (code, String::new()),
        AffectedManager::Other { node_id, .. } => (code, node_id.clone()),
    };
    let own = |code: Code| about(code, &AffectedManager::This);
    let (code, node_id) = match problem {
        Problem::DiskFull { manager, .. } => about(Code::RaftDiskFull, manager),
        Problem::AuditDiskFull => own(Code::RaftDiskFull),
        Problem::RolledBack { manager, .. }
        | Problem::Unverified { manager, .. }
        | Problem::Diverged { manager, .. }
        | Problem::DiskFails { manager, .. }
        | Problem::LogRemoved { manager } => about(Code::RaftLogProblem, manager),
        Problem::OnlyLogRemoved => own(Code::RaftLogProblem),
        Problem::LogDamaged(_) => own(Code::RaftLogDamaged),
        Problem::RecreatedHere { .. } | Problem::RecreatedElsewhere { .. } => {
            own(Code::SplitCluster)
        }
        Problem::LinkDown { .. } => own(Code::ManagerLinkDown),
        Problem::PortsClosed(_) => own(Code::OverlayPortsClosed),
        Problem::IngressFull(_) => own(Code::IngressNetworkFull),
        Problem::AuditGap { .. } => own(Code::AuditLogIncomplete),
        Problem::DemotionWaiting { node_id, .. } => (Code::DemotionWaiting, node_id.clone()),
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
        Problem::DemotionWaiting { .. } => String::new(),
        _ => default.to_owned(),
    };
    Warning {
        code,
        message: problem.to_string(),
        fix,
        node_id,
        severity: None,
    }
}
