//! The severity, audience, title, and fix for each code. The rules add details that apply to one
//! cluster, and `docs/reference/findings.md` is generated from the entries.

/// Builds a list of steps from string literals and formatted strings.
macro_rules! steps {
    ($($step:expr),* $(,)?) => { vec![$(String::from($step)),*] };
}

mod host;
mod lockout;
mod membership;
mod networks;
mod problems;
mod steps;
mod stores;

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};

pub(crate) use self::{
    lockout::{lockout_step, status_message},
    networks::{encryption_finding, encryption_upgrade},
    problems::{code, describe, is_fixed_elsewhere, steps as specific_steps},
    steps::{blocker, next_steps},
    stores::{SourceSettings, signer_fix, source_fix},
};
pub use self::{
    membership::repair,
    problems::{fix, with_fix},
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

/// The defaults for one code.
pub(super) struct Entry {
    severity: Severity,
    audience: Audience,
    /// The first command to run, which may only show details.
    command: &'static str,
    title: &'static str,
    /// The action that ends the problem.
    pub(super) fix: &'static str,
}

/// Returns a finding about the cluster, with the defaults for its code.
pub fn finding(code: Code, explanation: impl Into<String>) -> Finding {
    let entry = entry(code);
    Finding {
        code,
        severity: entry.severity,
        title: entry.title.to_owned(),
        subject: subject("cluster", "", ""),
        explanation: explanation.into(),
        fix: entry.fix.to_owned(),
        command: entry
            .command
            .split_whitespace()
            .map(str::to_owned)
            .collect(),
        in_progress: false,
    }
}

/// Returns true if a node's warning with this code describes that node. Other warnings describe the
/// cluster, so every manager has them already.
pub(super) fn is_about_reporter(code: Code) -> bool {
    entry(code).audience == Audience::Host
}

/// Returns true if roles other than `admin` may see a finding. They never get a node's own text.
pub(super) fn is_public(code: Code) -> bool {
    entry(code).audience == Audience::Public || code == Code::EngineUnavailable
}

/// Returns the position of a code among findings of the same severity, so that a cause is listed
/// before its effects.
#[rustfmt::skip]
pub(super) fn causal_order(code: Code) -> u8 {
    use Code::*;
    match code {
        // These start on one host.
        ManagerLocked | NodeFailed | NodeRejected | ManagerLeftBehind | SplitCluster | ClockSkew
        | LowDiskSpace | DiskFilling | SlowDisk | UnlockMethodFailing | ManagerLinkDown
        | AddressMissing => 0,
        // These take nodes out of the cluster, or break tasks.
        RaftDiskFull | RaftLogProblem | ExternalCaFailing | NodeCaExpiring | NodesAwaitApproval
        | NodeRevoked | NodeInOtherCluster | EngineUnavailable | EngineLiveRestore
        | VersionRejected => 1,
        NodeDown | UnlockKeyOutdated | PeerUnlockUnavailable | SecretRefreshFailing => 2,
        NoQuorum | QuorumAtRisk | TwoManagers => 3,
        // Almost anything else can cause these.
        NoSession | CheckIncomplete | ServiceBelowReplicas | ServiceUpdateStalled | JobFailing
        | ServiceUpdatePaused | ServiceUnstable | VersionBlocked | ManagerWouldStayLocked
        | CertificatePending => 5,
        // These neither cause an outage nor result from one.
        BackupOverdue | BackupOutdated | AutolockOff | RootNativeTasks | TooFewManagers
        | MetricsOff | TasksOnManager => 6,
        _ => 4,
    }
}

#[rustfmt::skip]
pub(super) fn entry(code: Code) -> Entry {
    use Audience::{Admin, Host, Public};
    use Severity::{Critical, Notice, Warning};
    let (severity, audience, command, title, fix) = match code {
        Code::NotInCluster => (Critical, Public, "", "This node isn't in a cluster",
            "create a cluster with waxseal swarm init --autolock, or join one"),
        Code::NodeStarting => (Critical, Public, "status", "This node isn't ready",
            "wait for the node, and make sure that it can reach a running manager"),
        Code::NodeFailed => (Critical, Public, "status", "This node isn't running",
            "fix the cause, and restart the daemon"),
        Code::NodeRejected => (Critical, Public, "status", "The managers reject this node",
            "if that node is a worker in a cluster that was restored or recovered, run waxseal \
             node rejoin --token-file FILE HOST:PORT on it; otherwise, run waxseal swarm leave \
             --force on that node, and join it again"),
        Code::ManagerLocked => (Critical, Public, "", "This manager is locked",
            "run waxseal unlock on that manager; after a power failure, unlock a majority of the \
             managers"),
        Code::NoQuorum => (Critical, Public, "manager ls", "This manager can't find a leader",
            "if another manager still works, use it, and repair this manager's network; otherwise, \
             start and unlock a majority of the managers"),
        Code::CheckIncomplete => (Critical, Public, "manager ls", "Some checks couldn't run",
            "check again; if the leader still doesn't respond, repair the network between the \
             managers"),
        Code::QuorumAtRisk => (Warning, Public, "manager ls",
            "The cluster can't lose another manager",
            "bring back or replace the missing managers before you stop another one"),
        Code::NodeReconnecting => (Notice, Public, "node ls", "A node isn't connected",
            "wait for the node, or check its daemon"),
        Code::PromotionWaiting => (Warning, Admin, "manager ls", "A promotion hasn't finished",
            "wait a moment; if the node doesn't join, make sure that it and the other managers \
             can connect to each other"),
        Code::LeaderLoopFailing => (Critical, Host, "",
            "The leader can't do its work",
            "read the leader's log; to elect another leader, restart its daemon"),
        Code::SlowDisk => (Warning, Host, "",
            "A manager's disk is slow",
            "reduce the load on that disk, or use a faster one; this is measured over the last 15 \
             changes"),
        Code::ManagerWouldStayLocked => (Warning, Admin, "",
            "A manager would stay locked after a restart",
            "set up or repair an unlock method; peer unlock needs a majority of the managers to \
             keep running"),
        Code::MixedVersions => (Warning, Admin, "node ls",
            "Nodes run different versions",
            "finish the upgrade; waxseal node ls shows each node's version"),
        Code::TakeoverUnfinished => (Critical, Admin, "takeover status",
            "A takeover isn't finished",
            "finish moving the hosts with waxseal takeover run, or with waxseal takeover back if \
             you are returning to Docker"),
        Code::NetworkKeysWaiting => (Warning, Admin, "node ls", "A network key rotation is waiting",
            "start the daemon and Docker Engine on each node that lacks the keys"),
        Code::IdentityRotationWaiting => (Warning, Admin, "identity status",
            "A rotation of the root for services is waiting",
            "bring back or replace the tasks that waxseal identity status lists"),
        Code::ServiceBelowReplicas => (Critical, Public, "service ls", "A service is missing tasks",
            "correct the service, roll back a rejected secret, or add a node that can run its \
             tasks"),
        Code::ServiceStarting => (Notice, Public, "service ls", "A service is starting tasks",
            "wait for the tasks to start"),
        Code::ServiceWithoutNodes => (Notice, Public, "service ls", "A global service has no tasks",
            "change the service's constraints, or add a node that satisfies them"),
        Code::ServiceUpdatePaused => (Warning, Public, "service ls", "A service's update is paused",
            "correct the service and update it again, or roll it back"),
        Code::ServiceUpdateStalled => (Warning, Public, "service ls",
            "A service's update can't finish",
            "correct the service and update it again, or roll it back"),
        Code::JobFailing => (Warning, Public, "service ls", "A job isn't completing",
            "correct the job, or add a node that can run its tasks"),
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
        Code::ServiceUnstable => (Warning, Public, "service ls", "A service keeps restarting",
            "correct the error that makes the service's program exit"),
        Code::ClusterPortPublished => (Critical, Public, "",
            "A service publishes a port that the cluster needs",
            "publish a different port, or remove the service, before you restart any node"),
        Code::VersionRejected => (Critical, Public, "secret ls", "A secret or config was rejected",
            "roll back the secret or config, or update it with a working value"),
        Code::VersionBlocked => (Warning, Public, "secret ls", "Tasks are stuck on an old version",
            "replace the tasks with waxseal service update --force SERVICE"),
        Code::VersionRollingOut => (Notice, Public, "secret ls", "A new version is rolling out",
            "wait for the rollout to finish"),
        Code::VersionUnread => (Notice, Public, "secret ls", "Tasks haven't read a changed value",
            "replace the tasks with waxseal service update --force SERVICE; for future changes, \
             add the service label waxseal.secrets.signal=HUP or waxseal.secrets=rolling, or \
             update with --replace"),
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
            "A node's certificate isn't being renewed",
            "start the node, and run waxseal node renew NODE"),
        Code::UserCertificateExpiring => (Warning, Admin, "user ls",
            "A user's certificate must be replaced",
            "issue a new certificate with waxseal user context NAME, or remove the user"),
        Code::ApiCertificateExpiring => (Warning, Admin, "",
            "A certificate for the API must be replaced",
            "replace the files in --tlscert and --tlscacert on that node, and reload its daemon"),
        Code::JoinTokenExpiring => (Notice, Admin, "join-token ls", "A join token will expire",
            "to add nodes after it expires, run waxseal join-token create"),
        Code::RetainedValueExpiring => (Notice, Admin, "secret ls",
            "A retained value will be erased",
            "to keep the value, deploy its stack; if it was generated outside a stack, create the \
             secret again and run waxseal secret rollback"),
        Code::AutolockOff => (Notice, Admin, "swarm update --autolock true", "Autolock is off",
            "run waxseal swarm update --autolock true, and store the unlock key"),
        Code::TooFewManagers => (Critical, Admin, "swarm join-token manager",
            "The cluster can't survive the loss of a manager",
            "run waxseal swarm join-token manager, and add managers until there are three"),
        Code::RootNativeTasks => (Critical, Admin, "", "A node allows native tasks as root",
            "run waxseal swarm update --native-tasks off; if you use native tasks, give each of those \
             services a --user other than root, and use nonroot instead of off"),
        Code::TasksOnManager => (Warning, Admin, "", "A manager runs application tasks",
            "add a worker if the cluster has none, and then add the constraint node.role==worker \
             to the service"),
        Code::MetricsOff => (Warning, Host, "", "A node doesn't serve metrics",
            "set metrics-addr in that node's daemon.json to one of its addresses and a free port, \
             and run systemctl reload waxseal there"),
        Code::UserApiOff => (Warning, Host, "", "A node doesn't accept connections from users",
            "bring up that node's interface or VPN, and the daemon listens automatically; if the \
             address is wrong, change user-api in its daemon.json, and restart the daemon"),
        Code::UnencryptedNetwork => (Notice, Admin, "",
            "An overlay network isn't encrypted",
            "if you don't trust the network between your hosts, create it again with --opt \
             encrypted"),
        Code::VariablesMissing => (Warning, Public, "",
            "A service runs without its variables from secrets", "correct or remove its labels"),
        Code::VolumeLeftBehind => (Warning, Public, "", "A task moved without its volume",
            "if the task needs that data, stop the service and copy the volume to the new node, or \
             change the service's constraints to move it back; otherwise, you don't need to act"),
        Code::OptionIgnored => (Warning, Public, "", "Docker Engine ignores a service's option",
            "upgrade that node's Docker Engine, or remove the option from the service"),
        Code::PlaintextPassword => (Notice, Admin, "",
            "A service may have passwords in plaintext",
            "move each value to a secret, and add the service label waxseal.env.NAME=TARGET; \
             see \"Put secrets in environment variables\" in the manual \
             (docs/how-to/environment-variables.md)"),
        Code::Tls12Allowed => (Notice, Host, "",
            "TLS 1.2 is accepted",
            "remove --tls12 from that node's daemon once no engine needs it"),
        Code::LowDiskSpace => (Critical, Host, "", "A disk is full or failing",
            "free up space on that disk, or repair it; you don't need to restart the daemon"),
        Code::MemoryUnprotected => (Notice, Host, "",
            "Memory isn't fully protected",
            "boot that host with Linux 5.14 or later and the parameter secretmem.enable=1"),
        Code::ReadDetectionOff => (Warning, Host, "", "A node can't detect reads",
            "on that node, raise fs.inotify.max_user_instances or fs.inotify.max_user_watches \
             with sysctl -w; the daemon tries again every few seconds"),
        Code::LeftoverState => (Warning, Host, "",
            "Files from an earlier cluster remain", "remove the files when you no longer need them"),
        Code::DataDirectoryOpen => (Warning, Host, "",
            "Other users have access to a data directory",
            "make the daemon's user the owner of that path, and set its mode to 700; if its file \
             system ignores modes, use mount options, or move the data directory"),
        Code::StateAppearedLate => (Critical, Host, "",
            "The daemon hasn't loaded its state", "restart that node's daemon"),
        Code::EngineUnavailable => (Critical, Host, "", "Docker Engine is unavailable",
            "start or restart that node's Docker Engine; journalctl -u docker shows its log"),
        Code::EngineLiveRestore => (Critical, Host, "", "Docker Engine has live-restore turned on",
            "if that node's dockerd has the --live-restore flag, remove it and restart the engine; \
             otherwise, set live-restore to false in /etc/docker/daemon.json, and run systemctl \
             reload docker; the engine then joins automatically"),
        Code::EngineAuthorizationBypassed => (Warning, Host, "",
            "Authorization plugins don't apply",
            "give only administrators access to that node's socket; this warning remains until you \
             remove the plugins"),
        Code::NoSession => (Critical, Public, "status", "This node can't reach a manager",
            "make sure that a majority of the managers is running and unlocked, and that this \
             node can reach them"),
        Code::RenewalFailed => (Critical, Host, "ca status", "A node can't renew its certificate",
            "on that node, run waxseal doctor to see the fix for this cause"),
        Code::RejoinPending => (Critical, Admin, "", "This node is trying to rejoin",
            "if the node is waiting for approval, run waxseal node returns on a manager; if it \
             doesn't trust the managers, run waxseal node rejoin on it"),
        Code::InstructionIgnored => (Warning, Host, "", "A node ignored its manager's settings",
            "upgrade that node to the managers' version, or correct the setting that it ignored"),
        Code::IdentityRenewalOverdue => (Critical, Host, "identity status",
            "A task's identity isn't being renewed",
            "on that node, restore the connection to the managers, which must be unlocked and have \
             a leader; if the identity still isn't renewed, replace the task"),
        Code::IdentityMountUnlabeled => (Critical, Host, "", "SELinux blocks service identities",
            "drain that node, wait for its tasks to stop, and make it active again; if this \
             finding returns, let the daemon's SELinux domain mount file systems as \
             container_file_t"),
        Code::ManagerNotRunning => (Critical, Host, "", "A manager isn't running",
            "on that node, fix the cause and the manager starts automatically; to make the node a \
             worker instead, demote it"),
        Code::ManagerLeftBehind => (Critical, Host, "", "A manager was left behind",
            "on that node, run waxseal swarm leave --force, and join again; during a takeover, \
             run waxseal takeover recover instead"),
        Code::ManagerIdentityInUse => (Critical, Host, "", "Two hosts run as the same manager",
            "on the host that you don't want to keep, run waxseal swarm leave --force"),
        Code::ClockSkew => (Critical, Host, "",
            "A clock is wrong", "correct the clock on that host"),
        Code::PossibleClone => (Critical, Admin, "node returns", "A node may have been copied",
            "shut down the copy, whose address is in waxseal node returns; this finding then \
             clears within 20 minutes"),
        Code::RaftDiskFull => (Critical, Admin, "", "A manager's disk is full",
            "free up space on that disk; you don't need to restart the daemon"),
        Code::RaftLogProblem => (Critical, Admin, "manager ls", "A Raft log has a problem",
            "keep the manager running, and start the other managers; if the disk is failing, \
             repair it; if the log was deleted, demote the manager and promote it again"),
        Code::SplitCluster => (Critical, Admin, "manager ls", "The cluster has split",
            "decide which of the two swarms to keep; changes made in the other swarm will be lost"),
        Code::OverlayPortsClosed => (Critical, Host, "", "Overlay network ports are closed",
            "open TCP port 7946 and UDP ports 7946 and 4789 between all nodes; if a node's engine \
             advertises the wrong address, run waxseal node address --advertise-addr ADDRESS on \
             that node"),
        Code::OverlaySourceDiffers => (Warning, Host, "",
            "Container traffic leaves from the wrong address",
            "on that node, run waxseal node address --data-path-addr with the address that other \
             hosts see its traffic come from; if that is a temporary IPv6 address, turn off \
             temporary addresses instead"),
        Code::AddressMissing => (Critical, Host, "", "A node is waiting for its address",
            "bring up that node's interface or VPN, and the node continues automatically; if its \
             host has moved, run waxseal node address on it with the new address"),
        Code::AddressNotRequested => (Warning, Host, "", "A node isn't using the requested address",
            "on that node, run waxseal node address with the address that it should use"),
        Code::IngressNetworkFull => (Critical, Admin, "", "The ingress network is full",
            "remove the ingress network, and create it again with a larger subnet (docker network \
             create --ingress)"),
        Code::SubnetOverlap => (Warning, Admin, "", "An overlay network hides a host's network",
            "create a network with a --subnet that your hosts don't use, move the services to it, \
             and remove the old network"),
        Code::NetworkEncryptionUnsupported => (Warning, Admin, "node ls",
            "A node can't encrypt a network",
            "upgrade that node's Docker Engine to 24.0.3 or later"),
        Code::NetworkEncryptionIncompatible => (Warning, Admin, "node ls",
            "Some engines can't exchange encrypted traffic",
            "upgrade the listed engines to 25.0.15, 28.3.0, 29.2.1, or a later release of the same \
             major version"),
        Code::AuditLogIncomplete => (Warning, Host, "manager ls", "A manager lacks audit records",
            "start the other managers, which may have the records"),
        Code::AuditLogShort => (Warning, Admin, "audit ls",
            "The audit log covers fewer than 30 days",
            "run waxseal audit ls to see what is filling the log, and keep older records with \
             waxseal audit export --follow"),
        Code::DataLimitNear => (Warning, Admin, "config ls --unused-for 1d",
            "Secrets and configs are filling the managers' memory",
            "remove unused secrets and configs, erase old versions with waxseal config prune or \
             waxseal secret prune, or give that manager more memory and restart its daemon"),
        Code::DemotionWaiting => (Warning, Admin, "manager ls", "A demotion is waiting",
            "bring back or repair the remaining managers, or cancel the demotion by promoting the \
             node"),
        Code::UnlockMethodFailing => (Warning, Host, "",
            "An unlock method is failing", "repair the method before that manager restarts"),
        Code::UnlockSharesInvalid => (Warning, Admin, "", "The key shares are invalid",
            "split the unlock key again with waxseal unlock-key split, and hand out the new \
             shares"),
        Code::UnlockKeyOutdated => (Warning, Admin, "manager ls",
            "A manager has an old unlock key",
            "start or unlock that manager, and keep the previous key until then, because you may \
             need it; if the manager is already running, free up space on its disk, or repair the \
             disk"),
        Code::UnlockKeyNotSaved => (Warning, Admin, "", "A manager couldn't save the unlock key",
            "repair that manager's key file or save command; waxseal status on that manager shows \
             the error"),
        Code::PeerUnlockUnavailable => (Warning, Admin, "unlock-key peers",
            "Peer unlock is limited",
            "start and unlock that manager; if its address is outside the allowed networks, run \
             waxseal unlock-key peers --enable with a --network that includes it"),
        Code::PeerUnlockNeedsUpgrade => (Warning, Admin, "",
            "Peer unlock needs an upgrade", "upgrade all managers, and then rotate the unlock key"),
        Code::NodeDown => (Critical, Public, "node ls", "A node is down",
            "start the node, and unlock it if it is a locked manager"),
        Code::NodeInOtherCluster => (Warning, Admin, "node ls", "A node is in another cluster",
            "run waxseal swarm leave --force on that node, and join it to this swarm"),
        Code::NodeRevoked => (Warning, Admin, "node ls", "A node's certificate was revoked",
            "run waxseal swarm leave --force on that node, and join it again"),
        Code::NodeReplaced => (Warning, Admin, "node ls", "A node was replaced",
            "remove the old record with waxseal node rm"),
        Code::ExternalCaFailing => (Warning, Admin, "ca status",
            "The external CA is failing",
            "fix the cause of that error; the external CA's log may have more details"),
        Code::NodeCaExpiring => (Warning, Admin, "ca status",
            "A CA for nodes must be replaced", "replace the certificate with waxseal ca rotate"),
        Code::NodeCaRejected => (Critical, Admin, "ca status",
            "Some programs reject the CA for nodes", "replace the certificate with waxseal ca rotate"),
        Code::NodeCaCompromised => (Warning, Admin, "ca status",
            "A compromised CA still signs node certificates",
            "replace it with waxseal ca rotate, and add --cert and --key if you use your own CA"),
        Code::UserCaExpiring => (Warning, Admin, "user rotate-ca",
            "The CA for users must be replaced",
            "run waxseal user rotate-ca, and give each user a new certificate"),
        Code::NodesAwaitApproval => (Critical, Admin, "node returns", "Nodes are waiting to rejoin",
            "approve each node that you trust with waxseal node approve; waxseal node returns \
             shows the full command"),
        Code::CredentialsMayBeStale => (Warning, Admin, "", "Revoked access may work again",
            "review the credentials, replace the join tokens, and then run waxseal swarm \
             dismiss-recovery"),
        Code::TaskHasNewerData => (Critical, Admin, "node returns", "A task has newer data",
            "save the task's value as a new version, or discard it"),
        Code::RootRotationWaiting => (Warning, Admin, "ca status", "A root rotation is in progress",
            "start or remove the nodes that haven't renewed their certificates; waxseal ca status \
             lists them"),
        Code::IdentitiesExpiring => (Critical, Admin, "identity status",
            "A service certificate needs renewal",
            "bring back the nodes that run those tasks, or replace the tasks"),
        Code::IdentityUnread => (Warning, Admin, "", "A task keeps using an old certificate",
            "replace the task with waxseal service update --force SERVICE, and make its program \
             reload the certificate"),
        Code::IdentitiesNotYetValid => (Critical, Admin, "identity status",
            "A service certificate isn't valid yet",
            "correct the managers' clocks, and then run waxseal identity renew SERVICE"),
        Code::IdentityRootValidity => (Warning, Admin, "identity rotate",
            "The root for services needs attention",
            "run waxseal identity rotate"),
        Code::IdentitiesNeedUnlock => (Warning, Admin, "identity update --lifetime 96h",
            "Locked managers could let identities expire",
            "set up unattended unlock, or run waxseal identity update --lifetime 96h to cover a \
             weekend"),
        Code::SecretRefreshFailing => (Warning, Public, "secret ls", "Secrets can't be refreshed",
            "fix the cause that the finding reports, and then run waxseal secret refresh"),
        Code::SourceProgramMissing => (Warning, Admin, "source ls",
            "A manager has no program for a source",
            "add the source to secret-commands in that manager's daemon.json, and reload its \
             daemon"),
        Code::GeneratedValueWithoutBackup => (Warning, Admin, "backup create .",
            "A generated secret has no backup", "run waxseal backup create FILE"),
        Code::TaskHasInvalidValue => (Critical, Public, "secret ls",
            "A task has a password that no longer works",
            "replace the task with waxseal service update --force SERVICE"),
        Code::SecretRolledBack => (Warning, Public, "secret ls",
            "A secret or config was rolled back",
            "correct the value, and update the secret or config again"),
        Code::SecretFieldsMismatched => (Warning, Admin, "secret ls",
            "Related secrets may not match",
            "check that the related secrets work together, and make the source's program return \
             the same values until they change"),
        Code::StoredCertificateExpiring => (Warning, Public, "secret ls",
            "A stored certificate needs renewal",
            "renew the certificate, and update the secret or config"),
        Code::CertificatePending => (Critical, Public, "secret ls",
            "A secret is waiting for its certificate",
            "make sure that the CA can validate the names, and run waxseal secret refresh --wait"),
        Code::TwoManagers => (Warning, Public, "swarm join-token manager",
            "The cluster has two managers",
            "run waxseal swarm join-token manager to add a third manager"),
        Code::DiskFilling => (Warning, Host, "", "A disk is filling up",
            "free up space on that disk, or enlarge it"),
        Code::UnlockKeyUndelivered => (Warning, Admin, "swarm unlock-key",
            "Nobody has the unlock key",
            "run waxseal swarm unlock-key, and store the key outside the cluster"),
        Code::Unknown => (Warning, Host, "", "A newer node reports a problem",
            "upgrade this node to see the fix, or run waxseal doctor on the newer node"),
    };
    Entry { severity, audience, command, title, fix }
}
