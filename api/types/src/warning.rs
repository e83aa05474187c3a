//! Warnings with stable codes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A problem that an operator should look at.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Warning {
    pub code: WarningCode,
    /// A human-readable explanation. The wording can change, so programs should use the code.
    pub message: String,
}

impl Warning {
    /// Returns only the messages, for the fields that list warnings as plain strings.
    pub fn messages(warnings: &[Warning]) -> Vec<String> {
        let messages = warnings.iter().map(|warning| warning.message.clone());
        messages.collect()
    }
}

/// The kind of a warning. A code never changes its name or meaning, but new codes can be added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum WarningCode {
    /// The daemon accepts TLS 1.2.
    Tls12Allowed,
    /// The disk that holds the data directory is full or nearly full.
    LowDiskSpace,
    /// The kernel can't fully protect the key that encrypts secrets in memory.
    MemoryUnprotected,
    /// The data directory still holds files and keys from a cluster that this node left.
    LeftoverState,
    /// Cluster state appeared in the data directory after the daemon started.
    StateAppearedLate,
    /// The Docker Engine on this host can't run this node's containers.
    EngineUnavailable,
    /// The Docker Engine's authorization plugins don't apply to cluster requests.
    EngineAuthorizationBypassed,
    /// This node has no session with a manager.
    NoSession,
    /// This node couldn't renew its certificate.
    RenewalFailed,
    /// This node's certificate is no longer accepted, and it is trying to rejoin with its old key.
    RejoinPending,
    /// This node ignored unusable settings from its manager.
    InstructionIgnored,
    /// A task on this node has a certificate or token file that is past half of its lifetime.
    IdentityRenewalOverdue,
    /// This node has the manager role, but the manager component isn't running.
    ManagerNotRunning,
    /// The cluster was re-created without this manager.
    ManagerLeftBehind,
    /// Another host is running with this manager's identity.
    ManagerIdentityInUse,
    /// This manager's clock appears to be wrong.
    ClockSkew,
    /// A node's disk may have been copied or restored from a backup.
    PossibleClone,
    /// The disk that holds a manager's Raft log is full.
    RaftDiskFull,
    /// A manager's Raft log is unwritable, damaged, or missing entries.
    RaftLogProblem,
    /// The original cluster and a cluster created with `--force-new-cluster` are both running.
    SplitCluster,
    /// A Docker Engine can't be reached on the ports that overlay networks need.
    OverlayPortsClosed,
    /// The ingress network has no addresses left for some nodes.
    IngressNetworkFull,
    /// This manager lacks audit records, and no other manager could supply them.
    AuditLogIncomplete,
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
    /// A node is down or unreachable.
    NodeDown,
    /// A node has belonged to another cluster since `--force-new-cluster` was used.
    NodeInOtherCluster,
    /// A node's certificate was revoked, so the node must join again.
    NodeRevoked,
    /// A host joined again with a new ID, and its old node can be removed.
    NodeReplaced,
    /// The external CA isn't signing certificates.
    ExternalCaFailing,
    /// A root or intermediate CA certificate for nodes has expired or expires soon.
    NodeCaExpiring,
    /// The CA certificate for users has expired or expires soon.
    UserCaExpiring,
    /// Nodes are waiting for approval after a restore.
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
    /// Service certificates would expire during a weekend with locked managers.
    IdentitiesNeedUnlock,
    /// A secret can't be read from its source or rotated, so it keeps its last value.
    SecretRefreshFailing,
    /// A manager's configuration doesn't name a program for an `exec` source.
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
    /// The cluster has exactly two managers, so losing either one loses the quorum.
    TwoManagers,
    /// A newer daemon sent a code that this client doesn't know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl WarningCode {
    /// Creates a warning with this code.
    pub fn warning(self, message: impl Into<String>) -> Warning {
        Warning {
            code: self,
            message: message.into(),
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
        (WarningCode::ManagerNotRunning, "manager_not_running"),
        (WarningCode::ManagerLeftBehind, "manager_left_behind"),
        (WarningCode::ManagerIdentityInUse, "manager_identity_in_use"),
        (WarningCode::ClockSkew, "clock_skew"),
        (WarningCode::PossibleClone, "possible_clone"),
        (WarningCode::RaftDiskFull, "raft_disk_full"),
        (WarningCode::RaftLogProblem, "raft_log_problem"),
        (WarningCode::SplitCluster, "split_cluster"),
        (WarningCode::OverlayPortsClosed, "overlay_ports_closed"),
        (WarningCode::IngressNetworkFull, "ingress_network_full"),
        (WarningCode::AuditLogIncomplete, "audit_log_incomplete"),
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
        (WarningCode::TwoManagers, "two_managers"),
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
