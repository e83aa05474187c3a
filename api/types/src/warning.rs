//! Warnings with stable codes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::findings::Severity;

/// A problem that an operator should look at.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Warning {
    pub code: WarningCode,
    /// A human-readable explanation. The wording can change, so programs should use the code.
    pub message: String,
    /// What to do, if the message doesn't include that.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub fix: String,
    /// The node that has the problem, if the code can describe a node other than the reporter.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node_id: String,
    /// How serious the problem is, if that depends on more than the code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
}

impl Warning {
    /// Returns the message, followed by the fix.
    pub fn text(&self) -> String {
        match self.fix.as_str() {
            "" => self.message.clone(),
            fix => format!("{}; {fix}", self.message),
        }
    }

    /// Returns each warning's text, for the fields that list warnings as plain strings.
    pub fn messages(warnings: &[Warning]) -> Vec<String> {
        warnings.iter().map(Warning::text).collect()
    }
}

/// The kind of a warning or finding. A code never changes its name or meaning, but new codes can be
/// added.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum WarningCode {
    /// The daemon runs with `--tls12`, so it doesn't require TLS 1.3.
    Tls12Allowed,
    /// A disk that the daemon or its engine writes to is full, read-only, or not responding.
    /// The containerd image store is checked only if it is in `/var/lib/containerd`.
    LowDiskSpace,
    /// The kernel can't fully protect the key that encrypts secrets in memory.
    MemoryUnprotected,
    /// The data directory still holds files and keys from a cluster that this node left.
    LeftoverState,
    /// Cluster state appeared in the data directory after the daemon started.
    StateAppearedLate,
    /// A node's Docker Engine can't run some or all of its containers.
    EngineUnavailable,
    /// A node's Docker Engine can't join or restart as a member, because `live-restore` is on.
    EngineLiveRestore,
    /// The Docker Engine's authorization plugins don't apply to cluster requests.
    EngineAuthorizationBypassed,
    /// This node has no session with a manager, so it can't get new tasks or report their status.
    NoSession,
    /// The last renewal failed. If the certificate expires, the node loses its session.
    RenewalFailed,
    /// This node's certificate is no longer accepted, and it is trying to rejoin with its old key.
    RejoinPending,
    /// A manager sent settings that this node can't use, so they weren't applied.
    InstructionIgnored,
    /// A task on this node has a certificate or token file that is past half of its lifetime.
    IdentityRenewalOverdue,
    /// SELinux keeps the containers on a node from reading their identities.
    IdentityMountUnlabeled,
    /// This node has the manager role, but the manager component isn't running.
    ManagerNotRunning,
    /// The cluster was re-created without this manager.
    ManagerLeftBehind,
    /// Another host is running with this manager's identity.
    ManagerIdentityInUse,
    /// A node's clock disagrees with the cluster's, so valid certificates may be rejected.
    ClockSkew,
    /// A node's disk may have been copied or restored from a backup.
    PossibleClone,
    /// A manager has no space for its Raft log or its audit log, so changes may fail.
    RaftDiskFull,
    /// A manager's Raft log is unwritable, damaged, or missing entries.
    RaftLogProblem,
    /// The original cluster and a cluster created with `--force-new-cluster` are both running.
    SplitCluster,
    /// A Docker Engine can't be reached on the ports that overlay networks need.
    OverlayPortsClosed,
    /// A node's container traffic leaves from an address that the node doesn't advertise.
    OverlaySourceDiffers,
    /// A node's host doesn't have an address that the node uses.
    AddressMissing,
    /// An earlier version moved a node away from the address that the operator asked for.
    AddressNotRequested,
    /// The ingress network has no addresses left for some nodes.
    IngressNetworkFull,
    /// An overlay network's subnet overlaps with a node's address, network, or route. This is only
    /// a notice if you chose a subnet inside a larger route.
    SubnetOverlap,
    /// A network has the `encrypted` option, but a node's engine or the network's driver would send
    /// cleartext. This is critical if a task already uses the network on such an engine, and only a
    /// notice if those nodes are down or drained.
    NetworkEncryptionUnsupported,
    /// Some engine versions can't exchange a network's encrypted traffic with the other engines.
    NetworkEncryptionIncompatible,
    /// This manager lacks audit records, and no other manager could supply them.
    AuditLogIncomplete,
    /// The audit log has reached its size limit, so new records are pushing out recent history.
    AuditLogShort,
    /// The data in secrets and configs has reached more than half of its limit.
    DataLimitNear,
    /// A demoted node is still a manager, because the remaining managers aren't ready.
    DemotionWaiting,
    /// A configured method for unattended unlock isn't working.
    UnlockMethodFailing,
    /// The unlock key changed, so its shares are no longer valid.
    UnlockSharesInvalid,
    /// A manager still needs the previous unlock key.
    UnlockKeyOutdated,
    /// A manager couldn't write the unlock key to its key file or through its save command.
    UnlockKeyNotSaved,
    /// Peer unlock is enabled, but it won't work for at least one manager.
    PeerUnlockUnavailable,
    /// Until all managers are upgraded, peer unlock can't detect an old copy of a manager's disk.
    PeerUnlockNeedsUpgrade,
    /// A node is stopped, locked, or unreachable, so it can't be given tasks.
    NodeDown,
    /// A node has belonged to another cluster since `--force-new-cluster` was used.
    NodeInOtherCluster,
    /// A node's certificate was revoked, so the node must join again.
    NodeRevoked,
    /// A host joined again with a new ID, and its old node can be removed.
    NodeReplaced,
    /// The external CA isn't signing certificates, so nodes can't join or renew.
    ExternalCaFailing,
    /// A root or intermediate CA certificate for nodes has expired or expires soon.
    NodeCaExpiring,
    /// The CA for nodes signs certificates that some TLS clients, such as Docker Engine, reject.
    NodeCaRejected,
    /// The key of the CA for nodes is marked as compromised, and no rotation is replacing it.
    NodeCaCompromised,
    /// The CA certificate for users has expired or expires soon.
    UserCaExpiring,
    /// The managers won't accept these returning nodes until an administrator approves them.
    NodesAwaitApproval,
    /// A recovery may have undone revocations, and nobody has reviewed the credentials yet.
    CredentialsMayBeStale,
    /// A task holds a newer secret or config than the managers do.
    TaskHasNewerData,
    /// A root rotation is waiting for nodes to renew their certificates.
    RootRotationWaiting,
    /// Nodes report service certificates that should have been renewed by now.
    IdentitiesExpiring,
    /// A service certificate was signed while the leader's clock was ahead.
    IdentitiesNotYetValid,
    /// The root for services isn't valid yet, has expired, or expires soon.
    IdentityRootValidity,
    /// Service certificates would expire if the managers stayed locked for a weekend.
    IdentitiesNeedUnlock,
    /// A secret can't be read from its source or rotated, so it keeps its last value.
    SecretRefreshFailing,
    /// A manager's configuration lacks the program that an `exec` or ACME source needs.
    SourceProgramMissing,
    /// No backup contains a value that the cluster generated.
    GeneratedValueWithoutBackup,
    /// A task keeps a value that its store has invalidated, and won't get the new one
    /// automatically.
    TaskHasInvalidValue,
    /// Data from a deploy or a driver was rolled back because a task failed.
    SecretRolledBack,
    /// A source's program returns new values on every run, so related secrets may not match.
    SecretFieldsMismatched,
    /// A certificate in a secret or config that a service uses has expired or expires soon.
    StoredCertificateExpiring,
    /// A secret from an ACME source has no certificate for its names yet, or a task still has the
    /// placeholder.
    CertificatePending,
    /// The cluster has exactly two managers, so losing either one loses the quorum.
    TwoManagers,
    /// The daemon is running, but it hasn't created or joined a cluster, or it has left one.
    NotInCluster,
    /// This node is still starting or joining.
    NodeStarting,
    /// This node stopped because of an error.
    NodeFailed,
    /// The managers reject this node, because it was removed, its certificate was revoked, or a
    /// recovery lost its record.
    NodeRejected,
    /// This manager can't read its Raft log or vote until it gets the unlock key.
    ManagerLocked,
    /// This manager can't find a leader, so it can't make changes.
    NoQuorum,
    /// Some checks couldn't run, because the leader didn't respond or this node isn't a manager.
    CheckIncomplete,
    /// A manager is offline, and losing one more would lose the quorum.
    QuorumAtRisk,
    /// The leader hasn't heard from a node, but hasn't marked it as down yet.
    NodeReconnecting,
    /// A promoted node isn't a voting manager yet.
    PromotionWaiting,
    /// Part of the leader's work, such as scheduling, keeps failing.
    LeaderLoopFailing,
    /// A manager's disk is so slow that it delays changes and elections.
    SlowDisk,
    /// A manager would need an operator if it restarted now.
    ManagerWouldStayLocked,
    /// An upgrade is unfinished. New features stay off until every manager supports them.
    MixedVersions,
    /// A takeover from Docker Swarm, or the way back, isn't finished.
    TakeoverUnfinished,
    /// Some nodes haven't confirmed the overlay network keys, so the next rotation can't start.
    NetworkKeysWaiting,
    /// Some tasks haven't confirmed the current step, so the rotation can't continue.
    IdentityRotationWaiting,
    /// A service's tasks are failing, can't be scheduled, or don't start.
    ServiceBelowReplicas,
    /// A service is missing tasks that are starting normally.
    ServiceStarting,
    /// No available node meets a global service's requirements, such as its constraints.
    ServiceWithoutNodes,
    /// A service's update or rollback was paused because a task failed.
    ServiceUpdatePaused,
    /// A service's update or rollback is waiting for a task that can't start.
    ServiceUpdateStalled,
    /// A job's tasks have failed or can't be scheduled.
    JobFailing,
    /// A task is listed as running, but its container is paused or has stopped.
    ContainerNotRunning,
    /// A task's container was renamed, or is still running after the task has ended.
    ContainerUnmanaged,
    /// A service publishes a port that the nodes use to reach each other.
    ClusterPortPublished,
    /// A task is running, but the previous two tasks each failed within an hour of starting.
    ServiceUnstable,
    /// Two running managers can't connect to each other, so the next election may fail.
    ManagerLinkDown,
    /// A running manager's Raft files are damaged, so it would fail to restart.
    RaftLogDamaged,
    /// The current version of a secret or config made a task fail.
    VersionRejected,
    /// Tasks won't get the current version of a secret or config automatically.
    VersionBlocked,
    /// Tasks are receiving a new version of a secret or config.
    VersionRollingOut,
    /// Tasks haven't read a secret or config that changed more than 10 minutes ago.
    VersionUnread,
    /// No backup was created in the last 26 hours.
    BackupOverdue,
    /// A node's certificate has expired or will expire, because it isn't being renewed.
    NodeCertificateExpiring,
    /// A user's newest certificate has expired or expires soon.
    UserCertificateExpiring,
    /// A certificate for a node's TLS port has expired or expires soon.
    ApiCertificateExpiring,
    /// A limited join token with remaining uses will have expired.
    JoinTokenExpiring,
    /// The retained value of a removed secret or config will be erased soon.
    RetainedValueExpiring,
    /// A copy of a manager's disk exposes every key and secret. This is a warning if autolock was
    /// on before.
    AutolockOff,
    /// The cluster has fewer than three managers.
    TooFewManagers,
    /// A node lets services run programs on its host as root.
    RootNativeTasks,
    /// A manager runs application tasks. Global services and services with a `node.role` constraint
    /// are meant to run there, so they aren't reported.
    TasksOnManager,
    /// A node can't listen on its metrics address. The production checklist also reports a node
    /// that has no metrics address.
    MetricsOff,
    /// A node can't listen on its address for users.
    UserApiOff,
    /// An overlay network sends traffic between hosts without encryption.
    UnencryptedNetwork,
    /// A service's environment has variables that look like passwords.
    PlaintextPassword,
    /// A service's tasks run without the variables that its labels request.
    VariablesMissing,
    /// A task moved to another node within the last week, and its local volume stayed behind. After
    /// a day, this is a notice.
    VolumeLeftBehind,
    /// A task runs on a Docker Engine that is too old for one of its options. This is a notice
    /// unless it is a mount or security option.
    OptionIgnored,
    /// A manager was revoked or forcibly removed, and keys that it had are still in use.
    KeysExposed,
    /// The last backup requires an old unlock key, or restoring it would disconnect the workers or
    /// bring back a replaced key.
    BackupOutdated,
    /// `waxseal swarm rotate-keys` has started, but hasn't replaced every key yet.
    KeyRotationUnfinished,
    /// A disk that the daemon or its engine writes to is running out of space or inodes. A
    /// relocated `/var/lib/containerd` isn't checked.
    DiskFilling,
    /// The daemon couldn't remove other users' access to the data directory.
    DataDirectoryOpen,
    /// No client has received the current unlock key, so you might not have a copy.
    UnlockKeyUndelivered,
    /// A node has reached an inotify limit, so it can't tell whether tasks read their files.
    ReadDetectionOff,
    /// A task hasn't read its renewed certificate, and won't be replaced before the old one expires.
    IdentityUnread,
    /// A newer daemon sent a code that this client doesn't know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl WarningCode {
    /// Returns the name that JSON and metrics use.
    pub fn name(self) -> String {
        let name = serde_json::to_value(self).unwrap_or_default();
        name.as_str().unwrap_or_default().to_owned()
    }

    /// Returns the code with this name, or `Unknown`.
    pub fn from_name(name: &str) -> WarningCode {
        serde_json::from_value(name.into()).unwrap_or_default()
    }

    /// Creates a warning with this code.
    pub fn warning(self, message: impl Into<String>) -> Warning {
        Warning {
            code: self,
            message: message.into(),
            ..Warning::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Alerts depend on these names. Add new codes, but never change or remove one.
    const PINNED: &[(WarningCode, &str)] = &[
        (WarningCode::Tls12Allowed, "tls12_allowed"),
        (WarningCode::LowDiskSpace, "low_disk_space"),
        (WarningCode::MemoryUnprotected, "memory_unprotected"),
        (WarningCode::LeftoverState, "leftover_state"),
        (WarningCode::StateAppearedLate, "state_appeared_late"),
        (WarningCode::EngineUnavailable, "engine_unavailable"),
        (WarningCode::EngineLiveRestore, "engine_live_restore"),
        (
            WarningCode::EngineAuthorizationBypassed,
            "engine_authorization_bypassed",
        ),
        (WarningCode::NoSession, "no_session"),
        (WarningCode::RenewalFailed, "renewal_failed"),
        (WarningCode::RejoinPending, "rejoin_pending"),
        (WarningCode::InstructionIgnored, "instruction_ignored"),
        (
            WarningCode::IdentityRenewalOverdue,
            "identity_renewal_overdue",
        ),
        (
            WarningCode::IdentityMountUnlabeled,
            "identity_mount_unlabeled",
        ),
        (WarningCode::ManagerNotRunning, "manager_not_running"),
        (WarningCode::ManagerLeftBehind, "manager_left_behind"),
        (WarningCode::ManagerIdentityInUse, "manager_identity_in_use"),
        (WarningCode::ClockSkew, "clock_skew"),
        (WarningCode::PossibleClone, "possible_clone"),
        (WarningCode::RaftDiskFull, "raft_disk_full"),
        (WarningCode::RaftLogProblem, "raft_log_problem"),
        (WarningCode::SplitCluster, "split_cluster"),
        (WarningCode::OverlayPortsClosed, "overlay_ports_closed"),
        (WarningCode::OverlaySourceDiffers, "overlay_source_differs"),
        (WarningCode::AddressMissing, "address_missing"),
        (WarningCode::AddressNotRequested, "address_not_requested"),
        (WarningCode::IngressNetworkFull, "ingress_network_full"),
        (WarningCode::SubnetOverlap, "subnet_overlap"),
        (
            WarningCode::NetworkEncryptionUnsupported,
            "network_encryption_unsupported",
        ),
        (
            WarningCode::NetworkEncryptionIncompatible,
            "network_encryption_incompatible",
        ),
        (WarningCode::AuditLogIncomplete, "audit_log_incomplete"),
        (WarningCode::AuditLogShort, "audit_log_short"),
        (WarningCode::DataLimitNear, "data_limit_near"),
        (WarningCode::DemotionWaiting, "demotion_waiting"),
        (WarningCode::UnlockMethodFailing, "unlock_method_failing"),
        (WarningCode::UnlockSharesInvalid, "unlock_shares_invalid"),
        (WarningCode::UnlockKeyOutdated, "unlock_key_outdated"),
        (WarningCode::UnlockKeyNotSaved, "unlock_key_not_saved"),
        (
            WarningCode::PeerUnlockUnavailable,
            "peer_unlock_unavailable",
        ),
        (
            WarningCode::PeerUnlockNeedsUpgrade,
            "peer_unlock_needs_upgrade",
        ),
        (WarningCode::NodeDown, "node_down"),
        (WarningCode::NodeInOtherCluster, "node_in_other_cluster"),
        (WarningCode::NodeRevoked, "node_revoked"),
        (WarningCode::NodeReplaced, "node_replaced"),
        (WarningCode::ExternalCaFailing, "external_ca_failing"),
        (WarningCode::NodeCaExpiring, "node_ca_expiring"),
        (WarningCode::NodeCaRejected, "node_ca_rejected"),
        (WarningCode::NodeCaCompromised, "node_ca_compromised"),
        (WarningCode::UserCaExpiring, "user_ca_expiring"),
        (WarningCode::NodesAwaitApproval, "nodes_await_approval"),
        (
            WarningCode::CredentialsMayBeStale,
            "credentials_may_be_stale",
        ),
        (WarningCode::TaskHasNewerData, "task_has_newer_data"),
        (WarningCode::RootRotationWaiting, "root_rotation_waiting"),
        (WarningCode::IdentitiesExpiring, "identities_expiring"),
        (
            WarningCode::IdentitiesNotYetValid,
            "identities_not_yet_valid",
        ),
        (WarningCode::IdentityRootValidity, "identity_root_validity"),
        (WarningCode::IdentitiesNeedUnlock, "identities_need_unlock"),
        (WarningCode::SecretRefreshFailing, "secret_refresh_failing"),
        (WarningCode::SourceProgramMissing, "source_program_missing"),
        (
            WarningCode::GeneratedValueWithoutBackup,
            "generated_value_without_backup",
        ),
        (WarningCode::TaskHasInvalidValue, "task_has_invalid_value"),
        (WarningCode::SecretRolledBack, "secret_rolled_back"),
        (
            WarningCode::SecretFieldsMismatched,
            "secret_fields_mismatched",
        ),
        (
            WarningCode::StoredCertificateExpiring,
            "stored_certificate_expiring",
        ),
        (WarningCode::CertificatePending, "certificate_pending"),
        (WarningCode::TwoManagers, "two_managers"),
        (WarningCode::NotInCluster, "not_in_cluster"),
        (WarningCode::NodeStarting, "node_starting"),
        (WarningCode::NodeFailed, "node_failed"),
        (WarningCode::NodeRejected, "node_rejected"),
        (WarningCode::ManagerLocked, "manager_locked"),
        (WarningCode::NoQuorum, "no_quorum"),
        (WarningCode::CheckIncomplete, "check_incomplete"),
        (WarningCode::QuorumAtRisk, "quorum_at_risk"),
        (WarningCode::NodeReconnecting, "node_reconnecting"),
        (WarningCode::PromotionWaiting, "promotion_waiting"),
        (WarningCode::LeaderLoopFailing, "leader_loop_failing"),
        (WarningCode::SlowDisk, "slow_disk"),
        (
            WarningCode::ManagerWouldStayLocked,
            "manager_would_stay_locked",
        ),
        (WarningCode::MixedVersions, "mixed_versions"),
        (WarningCode::TakeoverUnfinished, "takeover_unfinished"),
        (WarningCode::NetworkKeysWaiting, "network_keys_waiting"),
        (
            WarningCode::IdentityRotationWaiting,
            "identity_rotation_waiting",
        ),
        (WarningCode::ServiceBelowReplicas, "service_below_replicas"),
        (WarningCode::ServiceStarting, "service_starting"),
        (WarningCode::ServiceWithoutNodes, "service_without_nodes"),
        (WarningCode::ServiceUpdatePaused, "service_update_paused"),
        (WarningCode::ServiceUpdateStalled, "service_update_stalled"),
        (WarningCode::JobFailing, "job_failing"),
        (WarningCode::ContainerNotRunning, "container_not_running"),
        (WarningCode::ContainerUnmanaged, "container_unmanaged"),
        (WarningCode::ClusterPortPublished, "cluster_port_published"),
        (WarningCode::ServiceUnstable, "service_unstable"),
        (WarningCode::ManagerLinkDown, "manager_link_down"),
        (WarningCode::RaftLogDamaged, "raft_log_damaged"),
        (WarningCode::VersionRejected, "version_rejected"),
        (WarningCode::VersionBlocked, "version_blocked"),
        (WarningCode::VersionRollingOut, "version_rolling_out"),
        (WarningCode::VersionUnread, "version_unread"),
        (WarningCode::BackupOverdue, "backup_overdue"),
        (
            WarningCode::NodeCertificateExpiring,
            "node_certificate_expiring",
        ),
        (
            WarningCode::UserCertificateExpiring,
            "user_certificate_expiring",
        ),
        (
            WarningCode::ApiCertificateExpiring,
            "api_certificate_expiring",
        ),
        (WarningCode::JoinTokenExpiring, "join_token_expiring"),
        (
            WarningCode::RetainedValueExpiring,
            "retained_value_expiring",
        ),
        (WarningCode::AutolockOff, "autolock_off"),
        (WarningCode::TooFewManagers, "too_few_managers"),
        (WarningCode::RootNativeTasks, "root_native_tasks"),
        (WarningCode::TasksOnManager, "tasks_on_manager"),
        (WarningCode::MetricsOff, "metrics_off"),
        (WarningCode::UserApiOff, "user_api_off"),
        (WarningCode::UnencryptedNetwork, "unencrypted_network"),
        (WarningCode::PlaintextPassword, "plaintext_password"),
        (WarningCode::VariablesMissing, "variables_missing"),
        (WarningCode::VolumeLeftBehind, "volume_left_behind"),
        (WarningCode::OptionIgnored, "option_ignored"),
        (WarningCode::KeysExposed, "keys_exposed"),
        (WarningCode::BackupOutdated, "backup_outdated"),
        (
            WarningCode::KeyRotationUnfinished,
            "key_rotation_unfinished",
        ),
        (WarningCode::DiskFilling, "disk_filling"),
        (WarningCode::DataDirectoryOpen, "data_directory_open"),
        (WarningCode::UnlockKeyUndelivered, "unlock_key_undelivered"),
        (WarningCode::ReadDetectionOff, "read_detection_off"),
        (WarningCode::IdentityUnread, "identity_unread"),
        (WarningCode::Unknown, "unknown"),
    ];

    #[test]
    fn codes_are_pinned() {
        for (code, name) in PINNED {
            assert_eq!(json!(code), *name);
        }
    }

    #[test]
    fn every_code_is_pinned_and_documented() {
        let schema = schemars::schema_for!(WarningCode).to_value();
        let variants = schema["oneOf"].as_array().unwrap();
        assert_eq!(variants.len(), PINNED.len());
        for (variant, (_, name)) in variants.iter().zip(PINNED) {
            assert_eq!(variant["const"], *name);
            assert!(variant["description"].is_string(), "{name}");
        }
    }

    #[test]
    fn a_code_from_a_newer_daemon_is_accepted() {
        let sent = json!({"code": "from_the_future", "message": "hello"});
        let warning: Warning = serde_json::from_value(sent).unwrap();
        assert_eq!(warning, WarningCode::Unknown.warning("hello"));
    }
}
