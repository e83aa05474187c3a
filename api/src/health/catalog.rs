//! The default severity, audience, title, and fix for each code.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};

use super::subject;

/// Where a finding comes from, and which roles see it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Audience {
    /// A node finds it on its own host, and reports it to the leader. Only administrators see it.
    Host,
    /// Only administrators see it.
    Admin,
    /// Deployers and viewers see it too, so its text must not reveal objects outside their scope.
    Public,
}

/// Returns a finding about the cluster, with the defaults for its code.
pub(crate) fn finding(code: Code, explanation: impl Into<String>) -> Finding {
    let (severity, _, command, title, fix) = entry(code);
    Finding {
        code,
        severity,
        title: title.to_owned(),
        subject: subject("cluster", "", ""),
        explanation: explanation.into(),
        fix: match fix {
            "" => format!("run waxseal {command}"),
            fix => fix.to_owned(),
        },
        command: command.split_whitespace().map(str::to_owned).collect(),
        in_progress: false,
    }
}

/// Returns true if a node's warning with this code describes that node. Other warnings describe the
/// cluster, so every manager has them already.
pub fn is_about_reporter(code: Code) -> bool {
    entry(code).1 == Audience::Host
}

/// Returns true if roles other than `admin` may see a finding. They never get a node's own text.
pub(super) fn is_public(code: Code) -> bool {
    entry(code).1 == Audience::Public || code == Code::EngineUnavailable
}

/// Returns the severity, the audience, the first command to run, the title, and the fix. An empty
/// fix means running the command.
#[rustfmt::skip]
fn entry(code: Code) -> (Severity, Audience, &'static str, &'static str, &'static str) {
    use Audience::{Admin, Host, Public};
    use Severity::{Critical, Notice, Warning};
    match code {
        Code::NotInCluster => (Critical, Public, "",
            "This node isn't in a cluster", "create a cluster, or join one"),
        Code::NodeStarting => (Critical, Public, "status", "This node isn't ready", ""),
        Code::NodeFailed => (Critical, Public, "status", "This node isn't running", ""),
        Code::NodeRejected => (Critical, Public, "status", "The managers reject this node", ""),
        Code::ManagerLocked => (Critical, Public, "", "This manager is locked", "unlock the manager"),
        Code::NoQuorum => (Critical, Public, "manager ls", "The cluster has no leader", ""),
        Code::CheckIncomplete => (Critical, Public, "manager ls",
            "Some checks couldn't run", "check again, and then run waxseal manager ls"),
        Code::QuorumAtRisk => (Warning, Public, "manager ls",
            "The cluster can't lose another manager",
            "bring back or replace the missing managers before you stop another one"),
        Code::NodeReconnecting => (Notice, Public, "node ls", "A node isn't connected", ""),
        Code::PromotionWaiting => (Warning, Admin, "manager ls", "A promotion hasn't finished", ""),
        Code::LeaderLoopFailing => (Critical, Host, "",
            "The leader can't do its work",
            "read the leader's log; to elect another leader, restart its daemon"),
        Code::SlowDisk => (Warning, Host, "",
            "A manager's disk is slow",
            "reduce the load on that disk, or use a faster one; this is measured over the last 15 \
             changes"),
        Code::ManagerWouldStayLocked => (Warning, Admin, "",
            "A manager would stay locked after a restart", "set up an unlock method"),
        Code::MixedVersions => (Warning, Admin, "node ls",
            "Nodes run different versions",
            "finish the upgrade; waxseal node ls shows each node's version"),
        Code::TakeoverUnfinished => (Critical, Admin, "takeover status",
            "A takeover isn't finished", ""),
        Code::NetworkKeysWaiting => (Warning, Admin, "node ls",
            "A network key rotation is waiting", ""),
        Code::IdentityRotationWaiting => (Warning, Admin, "identity status",
            "A rotation of the root for services is waiting", ""),
        Code::ServiceBelowReplicas => (Critical, Public, "service ls",
            "A service is missing tasks", ""),
        Code::ServiceStarting => (Notice, Public, "service ls", "A service is starting tasks", ""),
        Code::ServiceWithoutNodes => (Notice, Public, "service ls",
            "A global service has no tasks", ""),
        Code::ServiceUpdatePaused => (Warning, Public, "service ls",
            "A service's update is paused", ""),
        Code::ServiceUpdateStalled => (Critical, Public, "service ls",
            "A service's update can't finish", ""),
        Code::JobFailing => (Warning, Public, "service ls", "A job isn't completing", ""),
        Code::ContainerNotRunning => (Critical, Public, "",
            "A task's container isn't running",
            "replace the task with waxseal service update --force SERVICE; if that doesn't help, \
             restart that node's Docker Engine"),
        Code::ContainerUnmanaged => (Critical, Public, "",
            "Docker Engine has lost track of a container", "stop the container"),
        Code::RaftLogDamaged => (Critical, Host, "",
            "A manager's Raft files are damaged",
            "keep that manager running while it rewrites the files from memory, which takes about \
             two minutes; meanwhile, run waxseal backup create FILE, and check the disk"),
        Code::ManagerLinkDown => (Warning, Host, "",
            "Two managers can't reach each other",
            "before you restart a manager, check that the routes and firewalls let every manager \
             connect to every other manager"),
        Code::ServiceUnstable => (Warning, Public, "service ls", "A service keeps restarting", ""),
        Code::ClusterPortPublished => (Critical, Public, "",
            "A service publishes a port that the cluster needs",
            "publish a different port, or remove the service, before you restart any node"),
        Code::VersionRejected => (Critical, Public, "secret ls",
            "A secret or config was rejected", ""),
        Code::VersionBlocked => (Warning, Public, "secret ls",
            "Tasks are stuck on an old version", ""),
        Code::VersionRollingOut => (Notice, Public, "secret ls",
            "A new version is rolling out", ""),
        Code::VersionUnread => (Notice, Public, "secret ls",
            "Tasks haven't read a changed value", ""),
        Code::BackupOverdue => (Warning, Admin, "backup create .",
            "There is no recent backup", "run waxseal backup create FILE"),
        Code::BackupOutdated => (Warning, Admin, "backup create .",
            "The last backup is out of date", "run waxseal backup create FILE"),
        Code::KeysExposed => (Warning, Admin, "swarm rotate-keys --compromised",
            "A former manager has the cluster's keys",
            "run waxseal swarm rotate-keys --compromised; if you still trust that host or have \
             erased it, run waxseal swarm dismiss-exposure instead"),
        Code::KeyRotationUnfinished => (Warning, Admin, "swarm rotate-keys",
            "A rotation of the cluster's keys is unfinished",
            "run waxseal swarm rotate-keys to continue it, unless that command is still running"),
        Code::NodeCertificateExpiring => (Warning, Admin, "cert ls",
            "A node's certificate isn't being renewed", ""),
        Code::UserCertificateExpiring => (Warning, Admin, "user ls",
            "A user's certificate must be replaced", ""),
        Code::ApiCertificateExpiring => (Warning, Admin, "",
            "A certificate for the API must be replaced",
            "replace the files in --tlscert and --tlscacert on that node, and reload its daemon"),
        Code::JoinTokenExpiring => (Notice, Admin, "join-token ls", "A join token will expire", ""),
        Code::RetainedValueExpiring => (Notice, Admin, "secret ls",
            "A removed secret's value will be erased", ""),
        Code::AutolockOff => (Notice, Admin, "swarm update --autolock true", "Autolock is off", ""),
        Code::TooFewManagers => (Critical, Admin, "swarm join-token manager",
            "The cluster can't survive the loss of a manager",
            "run waxseal swarm join-token manager, and add managers until there are three"),
        Code::RootNativeTasks => (Critical, Admin, "",
            "A node allows native tasks as root",
            "set native-tasks to off or nonroot in that node's daemon.json, and restart its \
             daemon; restart managers one at a time, and unlock each one before you continue"),
        Code::TasksOnManager => (Warning, Admin, "", "A manager runs application tasks", "move the tasks"),
        Code::MetricsOff => (Warning, Admin, "",
            "A node doesn't serve metrics",
            "set metrics-addr in that node's daemon.json, and restart its daemon; restart managers \
             one at a time, and unlock each one before you continue"),
        Code::UnencryptedNetwork => (Notice, Admin, "",
            "An overlay network isn't encrypted",
            "if you don't trust the network between your hosts, create it again with --opt \
             encrypted"),
        Code::VariablesMissing => (Warning, Public, "",
            "A service runs without its variables from secrets", "correct or remove its labels"),
        Code::PlaintextPassword => (Notice, Admin, "",
            "A service may have passwords in plaintext",
            "move each value to a secret, and add the service label waxseal.env.NAME=TARGET; \
             see \"Put secrets in environment variables\" in the manual \
             (docs/how-to/environment-variables.md)"),
        Code::Tls12Allowed => (Notice, Host, "",
            "TLS 1.2 is accepted",
            "remove --tls12 from that node's daemon once no engine needs it"),
        Code::LowDiskSpace => (Critical, Host, "",
            "A disk is full or failing", "free up space on that disk, or repair it"),
        Code::MemoryUnprotected => (Notice, Host, "",
            "Memory isn't fully protected", "turn on memfd_secret in that host's kernel"),
        Code::LeftoverState => (Warning, Host, "",
            "Files from an earlier cluster remain", "remove the files"),
        Code::StateAppearedLate => (Critical, Host, "",
            "The daemon hasn't loaded its state", "restart that node's daemon"),
        Code::EngineUnavailable => (Critical, Host, "",
            "Docker Engine is unavailable",
            "start that node's Docker Engine, or see waxseal engine status there"),
        Code::EngineAuthorizationBypassed => (Warning, Host, "",
            "Authorization plugins don't apply",
            "give only administrators access to that node's socket; this warning remains until you \
             remove the plugins"),
        Code::NoSession => (Critical, Public, "status", "This node can't reach a manager", ""),
        Code::RenewalFailed => (Critical, Host, "ca status",
            "A node can't renew its certificate", ""),
        Code::RejoinPending => (Critical, Admin, "",
            "This node is trying to rejoin",
            "check this host's clock, and then run waxseal node returns on a manager"),
        Code::InstructionIgnored => (Warning, Host, "",
            "A node ignored its manager's settings", "see waxseal status on that node"),
        Code::IdentityRenewalOverdue => (Critical, Host, "identity status",
            "A task's identity isn't being renewed", ""),
        Code::ManagerNotRunning => (Critical, Host, "",
            "A manager isn't running", "see waxseal status on that node"),
        Code::ManagerLeftBehind => (Critical, Host, "",
            "A manager was left behind", "see waxseal status on that node"),
        Code::ManagerIdentityInUse => (Critical, Host, "",
            "Two hosts run as the same manager", "see waxseal status on that node"),
        Code::ClockSkew => (Critical, Host, "",
            "A clock is wrong", "correct the clock on that host"),
        Code::PossibleClone => (Critical, Admin, "node returns", "A node may have been copied",
            "run waxseal node returns to find the copy, and shut the copy down; this finding then \
             clears within 20 minutes"),
        Code::RaftDiskFull => (Critical, Admin, "",
            "A manager's disk is full", "free up space on that disk"),
        Code::RaftLogProblem => (Critical, Admin, "manager ls", "A Raft log has a problem", ""),
        Code::SplitCluster => (Critical, Admin, "manager ls",
            "The cluster has split", "decide which of the two swarms to keep"),
        Code::OverlayPortsClosed => (Critical, Host, "",
            "Overlay network ports are closed", "open the ports between all nodes"),
        Code::IngressNetworkFull => (Critical, Admin, "",
            "The ingress network is full", "create the ingress network again with a larger subnet"),
        Code::AuditLogIncomplete => (Warning, Host, "manager ls",
            "A manager lacks audit records", "start the other managers, which may have the records"),
        Code::DemotionWaiting => (Warning, Admin, "manager ls", "A demotion is waiting", ""),
        Code::UnlockMethodFailing => (Warning, Host, "",
            "An unlock method is failing", "repair the method before that manager restarts"),
        Code::UnlockSharesInvalid => (Warning, Admin, "",
            "The key shares are invalid", "split the unlock key again"),
        Code::UnlockKeyOutdated => (Warning, Admin, "manager ls",
            "A manager has an old unlock key",
            "start or unlock that manager, and keep the previous key until then"),
        Code::UnlockKeyNotSaved => (Warning, Admin, "",
            "A manager couldn't save the unlock key", "see waxseal status on that node"),
        Code::PeerUnlockUnavailable => (Warning, Admin, "unlock-key peers",
            "Peer unlock is limited", ""),
        Code::PeerUnlockNeedsUpgrade => (Warning, Admin, "",
            "Peer unlock needs an upgrade", "upgrade all managers, and then rotate the unlock key"),
        Code::NodeDown => (Critical, Public, "node ls", "A node is down", ""),
        Code::NodeInOtherCluster => (Warning, Admin, "node ls", "A node is in another cluster", ""),
        Code::NodeRevoked => (Warning, Admin, "node ls", "A node's certificate was revoked", ""),
        Code::NodeReplaced => (Warning, Admin, "node ls", "A node was replaced", ""),
        Code::ExternalCaFailing => (Critical, Admin, "ca status",
            "The external CA is failing", "fix the external CA"),
        Code::NodeCaExpiring => (Warning, Admin, "ca status",
            "A CA for nodes must be replaced", "replace the certificate with waxseal ca rotate"),
        Code::NodeCaRejected => (Critical, Admin, "ca status",
            "Some programs reject the CA for nodes", "replace the certificate with waxseal ca rotate"),
        Code::UserCaExpiring => (Warning, Admin, "user rotate-ca",
            "The CA for users must be replaced", ""),
        Code::NodesAwaitApproval => (Critical, Admin, "node returns",
            "Nodes are waiting to rejoin", ""),
        Code::CredentialsMayBeStale => (Warning, Admin, "",
            "Revoked access may work again", "review the credentials"),
        Code::TaskHasNewerData => (Critical, Admin, "node returns", "A task has newer data", ""),
        Code::RootRotationWaiting => (Warning, Admin, "ca status",
            "A root rotation is in progress", ""),
        Code::IdentitiesExpiring => (Critical, Admin, "identity status",
            "A service certificate needs renewal", ""),
        Code::IdentitiesNotYetValid => (Critical, Admin, "identity status",
            "A service certificate isn't valid yet", ""),
        Code::IdentityRootValidity => (Warning, Admin, "identity rotate",
            "The root for services needs attention", ""),
        Code::IdentitiesNeedUnlock => (Warning, Admin, "identity update --lifetime 96h",
            "Locked managers could let identities expire",
            "set up unattended unlock, or run waxseal identity update --lifetime 96h to cover a \
             weekend"),
        Code::SecretRefreshFailing => (Critical, Public, "secret ls",
            "Secrets can't be refreshed", ""),
        Code::SourceProgramMissing => (Warning, Admin, "source ls",
            "A manager has no program for a source", ""),
        Code::GeneratedValueWithoutBackup => (Warning, Admin, "backup create .",
            "A generated secret has no backup", "run waxseal backup create FILE"),
        Code::TaskHasInvalidValue => (Critical, Public, "secret ls",
            "A task has a password that no longer works", ""),
        Code::SecretRolledBack => (Warning, Public, "secret ls",
            "A secret or config was rolled back", ""),
        Code::SecretFieldsMismatched => (Warning, Admin, "secret ls",
            "Related secrets may not match", "check your secrets"),
        Code::TwoManagers => (Warning, Public, "swarm join-token manager",
            "The cluster has two managers",
            "run waxseal swarm join-token manager to add a third manager"),
        Code::Unknown => (Warning, Host, "",
            "A newer node reports a problem", "see waxseal status on that node"),
    }
}
