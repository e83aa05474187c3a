//! Feature levels, and the capabilities that nodes report.
//!
//! A cluster's feature level limits what its members may write to the state and the log. It rises
//! once all managers support the new level, and it never falls. A binary with a lower level won't
//! start as a manager.
//!
//! Levels below [`RELEASE_0_5_LEVEL`] matter only for replaying old logs, and are in
//! `replay_levels`.

use std::sync::Arc;

use crate::{
    Refusal,
    objects::{
        Node, NodeRole,
        command::Op,
        names::hostname,
        nodes::{PLUGIN_ENGINE, PLUGIN_HOST, PLUGIN_TYPE, plugins},
    },
    state::{
        State,
        replay_levels::{ENGINES_LEVEL, REQUESTS_LEVEL, SAFE_SECRETS_LEVEL},
    },
};

/// The highest feature level that this binary supports. `docs/concepts/feature-levels.md` lists
/// what each release added.
pub const FEATURE_LEVEL: u32 = 19;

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
    /// Returns the feature level that these changes need, and what they need it for. Returns `None`
    /// if the previous release supports them.
    pub fn required_level(&self) -> Option<(u32, &'static str)> {
        let is_immediate = self.changes.iter().any(|change| change.immediate);
        is_immediate.then_some((RELEASE_0_6_LEVEL, "an immediate update"))
    }
}

impl Op {
    /// Returns the feature level that this operation requires, and a description for error
    /// messages. Returns `None` if the previous release supports the operation.
    ///
    /// A manager stops when it encounters an unknown operation, so rejecting one while applying it
    /// is too late. An operation must never be proposed below its level.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn required_level(&self) -> Option<(u32, &'static str)> {
        match self {
            Op::MarkUnread(_) => {
                Some((RELEASE_0_6_LEVEL, "replacing tasks that don't read a value"))
            }
            Op::ChangeVersions(op) => op.required_level(),
            Op::ImportSecrets(op) => op.updated.as_ref()?.required_level(),
            Op::SetUnsavedValues(op) if op.discards_kept || !op.kept.is_empty() => {
                Some((RELEASE_0_6_LEVEL, "keeping a node's unsaved values"))
            }
            Op::PurgeSecret(op) if op.is_config => Some((RELEASE_0_6_LEVEL, "purging a config")),
            // The operations of the previous release. Never add a newer one to this list.
            Op::AcknowledgeKeyChange(_)
            | Op::ApproveRestored(_)
            | Op::ApproveReturn(_)
            | Op::AttachContainer(_)
            | Op::Bootstrap(_)
            | Op::ChangeTasks(_)
            | Op::ConfineStack(_)
            | Op::ConfirmMachine(_)
            | Op::ConfirmUnlockKey(_)
            | Op::CreateConfig(_)
            | Op::CreateJoinToken(_)
            | Op::CreateNetwork(_)
            | Op::CreateNode(_)
            | Op::CreateSecret(_)
            | Op::CreateService(_)
            | Op::CreateUser(_)
            | Op::DetachContainer(_)
            | Op::DismissExposure(_)
            | Op::EndTrials(_)
            | Op::EnrolMachine(_)
            | Op::ExtendTrustHistory(_)
            | Op::FinishTakeover(_)
            | Op::GiveBack(_)
            | Op::GrantReturn(_)
            | Op::IssueUserCertificate(_)
            | Op::MarkForRenewal(_)
            | Op::MoveEngine(_)
            | Op::NoteAccess(_)
            | Op::NoteIdentities(_)
            | Op::NoteReturn(_)
            | Op::NoteSigner(_)
            | Op::NoteUnlockShares(_)
            | Op::ObserveNodes(_)
            | Op::OfferGate(_)
            | Op::OrderVersions(_)
            | Op::PurgeSecret(_)
            | Op::QuarantineNodes(_)
            | Op::RecordBackup(_)
            | Op::RecordImageChecks(_)
            | Op::RecordLeadership(_)
            | Op::RecordOrder(_)
            | Op::ReleaseStack(_)
            | Op::RemoveConfig(_)
            | Op::RemoveNetwork(_)
            | Op::RemoveNode(_)
            | Op::RemoveSecret(_)
            | Op::RemoveService(_)
            | Op::RemoveSource(_)
            | Op::RemoveUser(_)
            | Op::RenewIdentities(_)
            | Op::ReportTasks(_)
            | Op::RequestCertificate(_)
            | Op::RequireValueCheck(_)
            | Op::RetireKeys(_)
            | Op::RetireNetworkKeys(_)
            | Op::ReturnReservations(_)
            | Op::RevokeCertificates(_)
            | Op::RevokeJoinToken(_)
            | Op::RevokeUserCertificates(_)
            | Op::RotateAccessAuthority(_)
            | Op::RotateAuditKeys(_)
            | Op::RotateNetworkKeys(_)
            | Op::SetIdentityAuthority(_)
            | Op::SetNativeLimit(_)
            | Op::SetNetworkMtu(_)
            | Op::SetPeerUnlock(_)
            | Op::SetRecovery(_)
            | Op::SetReturnWindow(_)
            | Op::SetSecretKeys(_)
            | Op::SetSecretRollout(_)
            | Op::SetSource(_)
            | Op::SetUnsavedValues(_)
            | Op::SetUsePolicy(_)
            | Op::StartAccessAuthority(_)
            | Op::StartAudit(_)
            | Op::StartNetworks(_)
            | Op::StoreCertificate(_)
            | Op::TakeEngine(_)
            | Op::UnlockMachine(_)
            | Op::UpdateCluster(_)
            | Op::UpdateConfig(_)
            | Op::UpdateNode(_)
            | Op::UpdateSecret(_)
            | Op::UpdateService(_)
            | Op::UpdateUser(_) => None,
        }
    }
}

impl State {
    /// The cluster's feature level; 0 before the first command.
    pub fn feature_level(&self) -> u32 {
        self.cluster().map_or(0, |cluster| cluster.feature_level)
    }

    /// Returns true at [`SAFE_SECRETS_LEVEL`]. Below it, commands must be applied exactly as
    /// earlier releases apply them.
    pub(crate) fn supports_safe_rollouts(&self) -> bool {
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

    /// Fails if a new operation doesn't have a feature level.
    #[test]
    fn only_the_previous_releases_operations_need_no_level() {
        use prost::{Message, encoding};
        let ops = (1..1000).filter_map(|number| {
            let mut bytes = Vec::new();
            encoding::bytes::encode(number, &Vec::new(), &mut bytes);
            crate::objects::Command::decode(bytes.as_slice()).ok()?.op
        });
        assert_eq!(ops.filter(|op| op.required_level().is_none()).count(), 87);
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
