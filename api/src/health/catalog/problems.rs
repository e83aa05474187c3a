//! The code and the fix for each cause that a node's own checks find.

use waxseal_api_types::{WarningCode as Code, findings::Finding};
use waxseal_cluster::{
    problem::{
        AffectedManager, Attempt, CaReplacement, Cause, EngineFailure, Holders, Instruction,
        Obstacle, Problem,
    },
    shell_word,
};

use super::{entry, finding, host, membership};
use crate::health::urgency::retry_severity;

/// Returns the code for a cause, or `None` if the cause only explains the node's state, which has
/// a finding already.
pub(crate) fn code(cause: &Cause) -> Option<Code> {
    use Cause::*;
    Some(match cause {
        Failed { .. }
        | Takeover
        | Locked { .. }
        | Loading
        | DiskNotMounted { .. }
        | InDockerSwarm
        | MissedDemotion
        | JoiningVoter
        | OverdueManagers(_) => return None,
        Link { attempt, .. } => match attempt {
            Attempt::Rejoin => Code::RejoinPending,
            Attempt::Renewal => Code::RenewalFailed,
            Attempt::Session => Code::NoSession,
        },
        Ignored(_) => Code::InstructionIgnored,
        ManagerNotRunning(_) => Code::ManagerNotRunning,
        LeftBehind | LeftInTakeover => Code::ManagerLeftBehind,
        IdentityInUse => Code::ManagerIdentityInUse,
        PossibleClone => Code::PossibleClone,
        CaExpiring { holders, .. } => match holders {
            Holders::Nodes => Code::NodeCaExpiring,
            Holders::Users => Code::UserCaExpiring,
            Holders::Services => Code::IdentityRootValidity,
        },
        WrongClock | ClockBehindLog => Code::ClockSkew,
        Tls12Allowed => Code::Tls12Allowed,
        LowDiskSpace => Code::LowDiskSpace,
        DiskFilling => Code::DiskFilling,
        SlowDisk => Code::SlowDisk,
        DataDirectoryOpen => Code::DataDirectoryOpen,
        LeftoverState => Code::LeftoverState,
        StateAppearedLate => Code::StateAppearedLate,
        MemoryUnprotected => Code::MemoryUnprotected,
        MetricsOff => Code::MetricsOff,
        UserApiOff => Code::UserApiOff,
        ReadDetectionOff => Code::ReadDetectionOff,
        IdentityRenewalOverdue => Code::IdentityRenewalOverdue,
        IdentityMountUnlabeled => Code::IdentityMountUnlabeled,
        AddressMissing { .. } => Code::AddressMissing,
        AddressNotRequested { .. } => Code::AddressNotRequested,
        OverlaySource { .. } | TemporaryOverlaySource { .. } => Code::OverlaySourceDiffers,
        EngineUnreachable { .. } | OverlayPortsClosed => Code::OverlayPortsClosed,
        Engine(EngineFailure::LiveRestore) => Code::EngineLiveRestore,
        Engine(_) => Code::EngineUnavailable,
        EngineAuthorizationBypassed => Code::EngineAuthorizationBypassed,
        UnlockMethod(_) => Code::UnlockMethodFailing,
        SharesInvalid { .. } => Code::UnlockSharesInvalid,
        UnlockKeyOutdated => Code::UnlockKeyOutdated,
        UnlockKeyNotSaved => Code::UnlockKeyNotSaved,
        NotEnrolled | OutsideUnlockNetworks | TooFewForPeerUnlock => Code::PeerUnlockUnavailable,
        LogRolledBack
        | LogUnverified { .. }
        | LogDiverged(_)
        | LogDiskFails
        | LogRemoved(_)
        | OnlyLogRemoved => Code::RaftLogProblem,
        LogDiskFull => Code::RaftDiskFull,
        LogDamaged => Code::RaftLogDamaged,
        RecreatedHere | RecreatedElsewhere { .. } => Code::SplitCluster,
        ManagerLinkDown => Code::ManagerLinkDown,
        IngressFull => Code::IngressNetworkFull,
        AuditGap => Code::AuditLogIncomplete,
        LeaderLoopFailing => Code::LeaderLoopFailing,
        DemotionWaiting { .. } => Code::DemotionWaiting,
    })
}

/// Returns the finding for a problem, or `None` if it only explains the node's state.
pub(crate) fn describe(problem: &Problem) -> Option<Finding> {
    let mut found = finding(code(&problem.cause)?, &problem.text);
    let deadlines = problem.deadlines.iter();
    let severity = deadlines
        .map(|it| retry_severity(it.left, it.lifetime))
        .min();
    found.severity = severity.unwrap_or(found.severity);
    found.fix = fix(&problem.cause);
    if problem.cause == Cause::TooFewForPeerUnlock {
        found.command = ["swarm", "join-token", "manager"].map(str::to_owned).into();
    }
    Some(found)
}

/// Returns what to do about a cause, on the node that found it.
pub fn fix(cause: &Cause) -> String {
    match (steps(cause).as_slice(), code(cause)) {
        ([], Some(code)) => entry(code).fix.to_owned(),
        (steps, _) => steps.join("; "),
    }
}

/// Returns a problem's text followed by its fix, for a log or an error that has only one message.
pub fn with_fix(problem: &Problem) -> String {
    format!("{problem}; {}", fix(&problem.cause))
}

/// Returns the steps that are specific to a cause, starting with the harmless ones. If there are
/// none, its code's usual fix applies.
pub(crate) fn steps(cause: &Cause) -> Vec<String> {
    match cause {
        Cause::Failed { failure, copy } => membership::failed_node(*failure, copy),
        Cause::ManagerNotRunning(failure) => membership::stopped_manager(*failure),
        Cause::Link {
            attempt,
            obstacle,
            is_manager,
        } => membership::link(*attempt, obstacle, *is_manager),
        Cause::Engine(failure) => host::engine(failure),
        Cause::UnlockMethod(failure) => host::unlock_method(failure),
        Cause::CaExpiring {
            holders,
            replacement,
            has_expired,
        } => {
            steps![replace_ca(*holders, *replacement, *has_expired)]
        }
        Cause::Ignored(instruction) => steps![ignored(*instruction)],
        _ => (membership::node_state(cause).or_else(|| host::setting(cause)))
            .or_else(|| managers(cause))
            .unwrap_or_default(),
    }
}

/// Returns true if the fix for a cause must be applied on another host.
pub(crate) fn is_fixed_elsewhere(cause: &Cause) -> bool {
    matches!(
        cause,
        Cause::Link {
            obstacle: Obstacle::NotSigned | Obstacle::MalformedUnlockKey | Obstacle::CaExpired,
            ..
        } | Cause::Ignored(Instruction::IssuerRules | Instruction::Root)
            | Cause::EngineUnreachable { .. }
    )
}

fn ignored(instruction: Instruction) -> &'static str {
    match instruction {
        Instruction::NetworkKeys => {
            "if this node's tasks need overlay networks, start its daemon with --engine"
        }
        Instruction::Promotion => membership::UNDO_DOCKER_PROMOTION,
        Instruction::IssuerRules => "upgrade the managers",
        Instruction::Root => "check the root rotation with waxseal ca status on a manager",
    }
}

fn replace_ca(holders: Holders, replacement: CaReplacement, has_expired: bool) -> &'static str {
    use CaReplacement::{External, Generated, InProgress, Unknown};
    match (holders, replacement, has_expired) {
        (Holders::Users, ..) => {
            "run waxseal user rotate-ca on a manager, and give each user a new certificate"
        }
        (Holders::Services, InProgress, _) => {
            "wait for the rotation that is replacing it; waxseal identity status shows what the \
             rotation is waiting for"
        }
        (Holders::Services, ..) => "run waxseal identity rotate",
        (_, Unknown, _) => {
            "replace the certificate with waxseal ca rotate --cert FILE --key FILE on a manager, if \
             waxseal ca status still lists it there"
        }
        (_, Generated, false) => {
            "replace the certificate with waxseal ca rotate, and add --cert FILE --key FILE to use \
             your own CA"
        }
        (_, External, false) => {
            "replace the certificate with the external CA's new root: run waxseal ca rotate --cert \
             FILE --external-ca-url URL"
        }
        (_, InProgress, false) => {
            "wait for the rotation that is replacing it; waxseal ca status shows what the rotation \
             is waiting for"
        }
        _ => "replace the certificate with waxseal ca rotate --cert FILE --key FILE",
    }
}

/// The steps for the problems that a manager finds with any of the managers.
fn managers(cause: &Cause) -> Option<Vec<String>> {
    let choose = entry(Code::SplitCluster).fix;
    Some(match cause {
        Cause::LogRolledBack => steps!["keep the other managers running until it has caught up"],
        Cause::LogUnverified { unreachable } => steps![
            match unreachable.as_slice() {
                [] => "start any managers that are down".to_owned(),
                names => format!("start {}", names.join(", ")),
            },
            "if a manager is permanently lost, run waxseal swarm init --force-new-cluster on the \
             manager with the newest data, and join the others again",
        ],
        Cause::LogDiverged(manager) => steps![
            format!(
                "to keep those changes, run waxseal swarm init --force-new-cluster on {manager}, \
                 and join the others again"
            ),
            format!(
                "to discard those changes, run waxseal swarm leave --force on {manager}, and join \
                 it again"
            ),
        ],
        Cause::LogDiskFails => steps!["repair the disk"],
        Cause::LogRemoved(AffectedManager::This) => steps![
            "demote this manager and promote it again to give it a new log; the other managers have \
             all the data"
        ],
        Cause::LogRemoved(manager) => steps![format!(
            "demote {manager} and promote it again to give it a new log; don't restart it before \
             the demotion has finished"
        )],
        Cause::OnlyLogRemoved => steps![
            "don't restart this manager",
            "join another manager with the command that waxseal swarm join-token manager prints, \
             and then demote this one",
        ],
        Cause::RecreatedHere => steps![
            choose,
            "to keep this swarm, run waxseal swarm leave --force on the previous managers, and \
             join them to this swarm",
            "to keep the previous swarm, run waxseal swarm leave --force here, join this node to \
             it, and run waxseal node rejoin on the workers that connected to this swarm",
        ],
        Cause::RecreatedElsewhere { name } => steps![
            choose,
            format!(
                "to keep this swarm, run waxseal swarm leave --force on {name}, demote and remove \
                 that node here, and join it again"
            ),
            format!(
                "to keep the swarm on {name}, run waxseal swarm leave --force on this swarm's \
                 managers, and join them to the swarm on {name}"
            ),
        ],
        Cause::DemotionWaiting { node_id } => steps![
            "bring back or repair the remaining managers, and the demotion finishes automatically",
            format!(
                "or cancel the demotion with waxseal node promote {}",
                shell_word(node_id)
            ),
        ],
        Cause::SharesInvalid { shares, threshold } => steps![format!(
            "create new shares with waxseal unlock-key split --shares {shares} --threshold \
             {threshold}, and hand them out"
        )],
        Cause::NotEnrolled => {
            steps!["start and unlock that manager; it enrolls once it can reach the leader"]
        }
        Cause::OutsideUnlockNetworks => steps![
            "run waxseal unlock-key peers --enable with a --network for each of the managers' \
             networks"
        ],
        Cause::TooFewForPeerUnlock => {
            steps!["run waxseal swarm join-token manager, and add managers until there are three"]
        }
        _ => return None,
    })
}
