//! Feature levels, and the capabilities that nodes report.
//!
//! A cluster's feature level limits what its members may write to the state and the log. It rises
//! once all managers support the new level, and it never falls. A binary with a lower level won't
//! start as a manager.
//!
//! The first release ran at level 5. Lower levels matter only for replaying old logs, so code that
//! plans or proposes changes doesn't check for them.

use std::sync::Arc;

use crate::{
    Refusal,
    objects::{
        Node, NodeRole,
        command::Op,
        names::hostname,
        nodes::{PLUGIN_ENGINE, PLUGIN_HOST, PLUGIN_TYPE, plugins},
    },
    state::State,
};

/// The highest feature level that this binary supports. `docs/concepts/feature-levels.md` lists
/// what each release added.
pub const FEATURE_LEVEL: u32 = 19;

/// Minimum level for certificate records and limited join tokens.
pub const RECORDS_LEVEL: u32 = 3;

/// Minimum level for root rotation.
pub const ROTATION_LEVEL: u32 = 3;

/// Minimum level for jobs and for recording when tasks started running.
pub const SERVICES_LEVEL: u32 = 4;

/// Minimum level for issuing certificates from an intermediate CA under the trusted root.
pub const ISSUERS_LEVEL: u32 = 4;

/// Minimum level for templated secrets and configs. Waxseal nodes at this level expand them, as
/// well as templates in service fields.
pub const TEMPLATES_LEVEL: u32 = 4;

/// Minimum level for reserving generic resources and recording their assignment to tasks.
pub const GENERIC_LEVEL: u32 = 5;

/// Minimum level for using every kind of root that Docker Engine accepts.
pub const ROOTS_LEVEL: u32 = 6;

/// Minimum level for recording managers that started their own swarm with `--force-new-cluster`.
pub const PARTED_LEVEL: u32 = 6;

/// Minimum level for allocating networks, virtual IPs, and published ports.
pub const NETWORKS_LEVEL: u32 = 7;

/// Minimum level at which a container's network attachment can replace an earlier attachment, use a
/// node-local network, or have a fixed address outside the network's IP range.
pub(crate) const ATTACHMENTS_LEVEL: u32 = 10;

/// Minimum level for retiring all network keys with one command.
pub(crate) const RETIRED_KEYS_LEVEL: u32 = 10;

/// Minimum level at which Waxseal nodes with a Docker Engine get overlay network addresses.
pub(crate) const ENGINES_LEVEL: u32 = 8;

/// Minimum level for changing the data of secrets and configs.
pub(crate) const VERSIONS_LEVEL: u32 = 9;

/// Minimum level for recording when each secret or config version was current, which version
/// changes reached each task, and which file `docker stack deploy` last supplied.
pub(crate) const VERSION_HISTORY_LEVEL: u32 = 10;

/// Minimum level for recording when specs changed.
pub(crate) const SPEC_CHANGES_LEVEL: u32 = 9;

/// Minimum level for recording whether a client listed a service's networks outside its task spec.
pub(crate) const NETWORKS_LOCATION_LEVEL: u32 = 9;

/// Minimum level for recording how managers are unlocked unattended.
pub const UNLOCK_LEVEL: u32 = 9;

/// Minimum level for recording the time of the last backup.
pub(crate) const LAST_BACKUP_LEVEL: u32 = 10;

/// Minimum level at which a new unlock key invalidates peer unlock enrollments, and managers report
/// which unlock key they have and that they are still running.
pub(crate) const UNLOCK_ROTATION_LEVEL: u32 = 10;

/// Minimum level for a swarm that was taken over from Docker.
const TAKEOVER_LEVEL: u32 = 10;

/// Minimum level for users, confined stacks, use policies, and the audit log.
pub const ACCESS_LEVEL: u32 = 11;

/// Minimum level for service identities.
pub const IDENTITY_LEVEL: u32 = 12;

/// Minimum level for generated secrets, sources, sealed files, and imports.
pub const SOURCES_LEVEL: u32 = 13;

/// Minimum level for the signed trust history.
pub const TRUST_LEVEL: u32 = 14;

/// Minimum level for safe rollouts, store revisions, and protection of all generated versions.
pub const SAFE_SECRETS_LEVEL: u32 = 15;

/// Minimum level at which an adopted engine's node keeps all of its settings.
pub(crate) const FULL_ADOPTION_LEVEL: u32 = 15;

/// Minimum level for durations with several units, such as `1m30s`, in service labels.
pub(crate) const COMPOUND_DURATIONS_LEVEL: u32 = 15;

/// Minimum level for requesting a subnet by its size alone, as in `0.0.0.0/26`.
pub(crate) const SUBNET_SIZE_LEVEL: u32 = 15;

/// Minimum level for storing what clients asked for apart from what confinement overrides, and for
/// keeping restrictions when a stack is released.
pub(crate) const REQUESTS_LEVEL: u32 = 15;

/// Minimum level for recording recoveries, for settings in audit records, and for limiting a
/// stack's delivery records.
pub(crate) const AUDIT_DETAILS_LEVEL: u32 = 15;

/// Minimum level for secrets in environment variables.
pub const VARIABLES_LEVEL: u32 = 16;

/// Minimum level for everything that Waxseal 0.4.0 adds to the state or changes in `apply`.
pub const RELEASE_0_4_LEVEL: u32 = 17;

/// Minimum level for everything that Waxseal 0.5.0 adds to the state or changes in `apply`.
pub const RELEASE_0_5_LEVEL: u32 = 18;

/// Minimum level for everything that Waxseal 0.6.0 adds to the state or changes in `apply`.
pub const RELEASE_0_6_LEVEL: u32 = 19;

/// The level assumed for Waxseal nodes that don't report one.
const DEFAULT_LEVEL: u32 = 1;
/// Prefix of the plugin name that reports a node's feature level.
const LEVEL_PREFIX: &str = "level-";

/// Returns the name of the [`PLUGIN_TYPE`] plugin entry that reports a node's feature level.
pub fn feature_level_plugin(level: u32) -> String {
    format!("{LEVEL_PREFIX}{level}")
}

/// Returns true if a node reports that it runs Waxseal, as opposed to a stock Docker Engine.
///
/// The node makes this claim itself, so use it to determine capabilities, never permissions.
pub fn is_waxseal_node(node: &Node) -> bool {
    waxseal_plugins(node).any(|name| name == PLUGIN_HOST)
}

/// Returns true for a stock Docker Engine, for a Waxseal node with an engine on its host, and for a
/// node that hasn't sent its description yet.
pub fn runs_containers(node: &Node) -> bool {
    !is_waxseal_node(node) || waxseal_plugins(node).any(|name| name == PLUGIN_ENGINE)
}

/// Returns the feature level that a Waxseal node reports. Returns `None` for a stock Docker Engine
/// and for a node that hasn't sent its description yet.
pub fn reported_feature_level(node: &Node) -> Option<u32> {
    is_waxseal_node(node).then(|| announced_level(node).unwrap_or(DEFAULT_LEVEL))
}

/// Returns the level in a node's plugin list. Every release puts one there.
pub(super) fn announced_level(node: &Node) -> Option<u32> {
    let names = waxseal_plugins(node);
    (names.filter_map(|name| name.strip_prefix(LEVEL_PREFIX)?.parse().ok())).max()
}

impl crate::objects::ChangeVersions {
    /// Returns the feature level that these changes need, and what they need it for.
    pub fn required_level(&self) -> (u32, &'static str) {
        let changes = || self.changes.iter();
        if changes().any(|change| change.immediate) {
            (RELEASE_0_6_LEVEL, "an immediate update")
        } else if changes().any(|change| change.replace) {
            (RELEASE_0_4_LEVEL, "replacing tasks to deliver a version")
        } else if changes().any(|change| change.keep_newer) {
            (VARIABLES_LEVEL, "keeping the newer data in tasks")
        } else if changes().any(|change| change.safe) {
            (SAFE_SECRETS_LEVEL, "a safe rollout")
        } else {
            (VERSIONS_LEVEL, "changing the data of a secret or config")
        }
    }
}

impl Op {
    /// Returns the feature level that this operation requires, and a description for error
    /// messages. Returns `None` for operations from the first release.
    ///
    /// A manager stops when it encounters an unknown operation, so rejecting one while applying it
    /// is too late. An operation must never be proposed below its level.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn required_level(&self) -> Option<(u32, &'static str)> {
        Some(match self {
            Op::StartNetworks(_)
            | Op::CreateNetwork(_)
            | Op::RemoveNetwork(_)
            | Op::RotateNetworkKeys(_)
            | Op::AttachContainer(_)
            | Op::DetachContainer(_)
            | Op::SetNetworkMtu(_) => (NETWORKS_LEVEL, "an overlay network"),
            Op::MoveEngine(_) | Op::OfferGate(_) | Op::TakeEngine(_) => {
                (ENGINES_LEVEL, "adopting an engine")
            }
            Op::SetSecretRollout(_) | Op::EndTrials(_) | Op::RecordImageChecks(_) => {
                (SAFE_SECRETS_LEVEL, "a safe rollout")
            }
            Op::MarkUnread(_) => (RELEASE_0_6_LEVEL, "replacing tasks that don't read a value"),
            Op::ChangeVersions(op) => op.required_level(),
            Op::SetUnsavedValues(op) if op.discards_kept || !op.kept.is_empty() => {
                (RELEASE_0_6_LEVEL, "keeping a node's unsaved values")
            }
            Op::SetUnsavedValues(_) => (SAFE_SECRETS_LEVEL, "checking a node's unsaved values"),
            Op::OrderVersions(_) => (VERSIONS_LEVEL, "changing the data of a secret or config"),
            Op::NoteUnlockShares(_) => (UNLOCK_LEVEL, "splitting the unlock key"),
            Op::SetPeerUnlock(_) | Op::EnrolMachine(_) | Op::UnlockMachine(_) => {
                (UNLOCK_LEVEL, "peer unlock")
            }
            Op::ConfirmUnlockKey(_) | Op::ConfirmMachine(_) => {
                (UNLOCK_ROTATION_LEVEL, "confirming an unlock key")
            }
            Op::GiveBack(_) | Op::FinishTakeover(_) => (TAKEOVER_LEVEL, "a takeover"),
            Op::SetRecovery(_) => (AUDIT_DETAILS_LEVEL, "recording a recovery"),
            Op::RecordBackup(_) => (LAST_BACKUP_LEVEL, "recording a backup"),
            Op::RetireNetworkKeys(_) => (RETIRED_KEYS_LEVEL, "replacing all network keys"),
            Op::StartAccessAuthority(_)
            | Op::RotateAccessAuthority(_)
            | Op::CreateUser(_)
            | Op::UpdateUser(_)
            | Op::RemoveUser(_)
            | Op::IssueUserCertificate(_)
            | Op::RevokeUserCertificates(_) => (ACCESS_LEVEL, "managing users"),
            Op::ConfineStack(_) | Op::ReleaseStack(_) => (ACCESS_LEVEL, "confining a stack"),
            Op::SetUsePolicy(_) => (ACCESS_LEVEL, "a policy for a secret or config"),
            Op::NoteAccess(_) | Op::StartAudit(_) => (ACCESS_LEVEL, "the audit log"),
            Op::SetIdentityAuthority(_) | Op::RenewIdentities(_) | Op::NoteIdentities(_) => {
                (IDENTITY_LEVEL, "a service identity")
            }
            Op::SetSource(op)
                if (op.source.iter().flat_map(|it| &it.acme)).any(|it| it.weekly_limit > 0) =>
            {
                (RELEASE_0_5_LEVEL, "changing the weekly limit")
            }
            Op::SetSource(op) if op.source.iter().any(|source| source.acme.is_some()) => {
                (RELEASE_0_4_LEVEL, "an ACME source")
            }
            Op::RecordOrder(_) => (RELEASE_0_4_LEVEL, "an ACME source"),
            Op::SetSource(_) | Op::RemoveSource(_) => (SOURCES_LEVEL, "a source"),
            Op::SetSecretKeys(_) => (SOURCES_LEVEL, "a sealing or login key"),
            Op::ExtendTrustHistory(_) => (TRUST_LEVEL, "the trust history"),
            Op::RecordLeadership(_) | Op::RequireValueCheck(_) => {
                (RELEASE_0_4_LEVEL, "detecting a reverted manager")
            }
            Op::RetireKeys(_) | Op::DismissExposure(_) | Op::RotateAuditKeys(_) => {
                (RELEASE_0_4_LEVEL, "replacing all keys")
            }
            Op::AcknowledgeKeyChange(_) => {
                (RELEASE_0_4_LEVEL, "acknowledging an unlock key change")
            }
            Op::SetNativeLimit(_) => (RELEASE_0_4_LEVEL, "a cluster-wide limit on native tasks"),
            Op::PurgeSecret(op) if op.is_config => (RELEASE_0_6_LEVEL, "purging a config"),
            Op::PurgeSecret(_) => (SOURCES_LEVEL, "purging a secret"),
            Op::ImportSecrets(op) => (op.updated.iter().map(|op| op.required_level()))
                .fold((SOURCES_LEVEL, "importing secrets"), Ord::max),
            // Only a cluster that was restored from a backup proposes this.
            Op::ApproveRestored(_) => return None,
            // The operations of the first release. Never add to this list.
            Op::Bootstrap(_)
            | Op::UpdateCluster(_)
            | Op::CreateNode(_)
            | Op::UpdateNode(_)
            | Op::RemoveNode(_)
            | Op::RequestCertificate(_)
            | Op::StoreCertificate(_)
            | Op::ObserveNodes(_)
            | Op::CreateSecret(_)
            | Op::UpdateSecret(_)
            | Op::RemoveSecret(_)
            | Op::CreateConfig(_)
            | Op::UpdateConfig(_)
            | Op::RemoveConfig(_)
            | Op::CreateService(_)
            | Op::UpdateService(_)
            | Op::RemoveService(_)
            | Op::ChangeTasks(_)
            | Op::ReportTasks(_)
            | Op::MarkForRenewal(_)
            | Op::QuarantineNodes(_)
            | Op::RevokeCertificates(_)
            | Op::CreateJoinToken(_)
            | Op::RevokeJoinToken(_)
            | Op::ReturnReservations(_)
            | Op::NoteSigner(_)
            | Op::GrantReturn(_)
            | Op::NoteReturn(_)
            | Op::ApproveReturn(_)
            | Op::SetReturnWindow(_) => return None,
        })
    }
}

impl State {
    /// The cluster's feature level; 0 before the first command.
    pub fn feature_level(&self) -> u32 {
        self.cluster().map_or(0, |cluster| cluster.feature_level)
    }

    /// Returns true at [`SAFE_SECRETS_LEVEL`]. Below it, commands must be applied exactly as
    /// earlier releases apply them.
    pub fn supports_safe_rollouts(&self) -> bool {
        self.feature_level() >= SAFE_SECRETS_LEVEL
    }

    pub(crate) fn stores_requests(&self) -> bool {
        self.feature_level() >= REQUESTS_LEVEL
    }

    /// Like [`runs_containers`], but also checks the feature level, so that all managers agree.
    pub(crate) fn connects_to_overlays(&self, node: &Node) -> bool {
        !is_waxseal_node(node) || (self.feature_level() >= ENGINES_LEVEL && runs_containers(node))
    }

    /// Checks that the cluster has reached the feature level that `what` requires.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`], which names the managers to upgrade.
    pub fn require_level(&self, level: u32, what: &str) -> Result<(), Refusal> {
        let reached = self.feature_level();
        if reached >= level {
            return Ok(());
        }
        let is_behind = |node: &&Arc<Node>| {
            node.role() == NodeRole::Manager
                && reported_feature_level(node).unwrap_or_default() < level
        };
        let behind = self
            .nodes()
            .filter(is_behind)
            .map(|node| node_name_or_id(node));
        let behind: Vec<_> = behind.collect();
        Err(Refusal::precondition(format!(
            "{what} requires feature level {level}, but this cluster is at level {reached}"
        ))
        .hint(format!(
            "upgrade waxseal on {}",
            if behind.is_empty() {
                "all managers and wait for them to report the new level".to_owned()
            } else {
                behind.join(", ")
            }
        )))
    }
}

fn node_name_or_id(node: &Node) -> &str {
    match hostname(node) {
        "" => &node.id,
        name => name,
    }
}

fn waxseal_plugins(node: &Node) -> impl Iterator<Item = &str> {
    plugins(node).filter_map(|(kind, name)| (kind == PLUGIN_TYPE).then_some(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{describe, node};

    fn level(plugins: &[(&str, &str)]) -> Option<u32> {
        let mut node = node("n1", crate::objects::NodeRole::Worker);
        describe(&mut node, plugins);
        reported_feature_level(&node)
    }

    #[test]
    fn engines_and_undescribed_nodes_have_no_level() {
        let silent = node("n1", crate::objects::NodeRole::Worker);
        assert_eq!(reported_feature_level(&silent), None);
        assert_eq!(level(&[("Network", "host"), ("Log", "json-file")]), None);
        // A node that reports a level but does not run Waxseal.
        assert_eq!(level(&[("Waxseal", "level-9")]), None);
        assert_eq!(level(&[("Network", "level-9"), ("Volume", "host")]), None);
    }

    /// Fails if a new operation doesn't have a feature level. The first release used field numbers
    /// up to 89, and only a restored cluster proposes 130.
    #[test]
    fn every_later_operation_requires_a_level() {
        use prost::{Message, encoding};
        let mut later = 0;
        for number in (90..400).filter(|number| *number != 130) {
            let mut bytes = Vec::new();
            encoding::bytes::encode(number, &Vec::new(), &mut bytes);
            let command = crate::objects::Command::decode(bytes.as_slice()).unwrap();
            if let Some(op) = command.op {
                assert!(op.required_level().is_some(), "{}", op.kind());
                later += 1;
            }
        }
        assert!(later >= 20, "{later}");
    }

    /// Operators use the version to tell which managers still need an upgrade.
    #[test]
    fn a_new_level_needs_a_new_version() {
        // Add a row for each version. Never change the row of a released version.
        const RELEASES: [(&str, u32); 6] = [
            ("0.1.0", 5),
            ("0.2.0", 9),
            ("0.3.0", 16),
            ("0.4.0", 17),
            ("0.5.0", 18),
            ("0.6.0", 19),
        ];
        for pair in RELEASES[2..].windows(2) {
            assert!(
                pair[1].1 <= pair[0].1 + 1,
                "add at most one level per release"
            );
        }
        let version = env!("CARGO_PKG_VERSION");
        assert_eq!(
            RELEASES.iter().find(|release| release.0 == version),
            Some(&(version, FEATURE_LEVEL)),
            "a new feature level needs a new version in Cargo.toml, and a new row in this test"
        );
    }

    #[test]
    fn levels_round_trip_through_the_plugin_name() {
        assert_eq!(level(&[("Waxseal", "host")]), Some(1));
        let name = feature_level_plugin(7);
        assert_eq!(level(&[("Waxseal", "host"), ("Waxseal", &name)]), Some(7));
        for bad in ["level-", "level--1", "level-x", "level-99999999999"] {
            assert_eq!(
                level(&[("Waxseal", "host"), ("Waxseal", bad)]),
                Some(1),
                "{bad}"
            );
        }
    }
}
