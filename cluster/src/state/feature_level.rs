//! Feature levels, and what nodes report about themselves.
//!
//! A cluster's feature level limits what its members may put into the state and the log. It rises
//! once all managers can read that, and never falls; a binary below it does not start as a manager.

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

/// The newest feature level of this binary.
///
/// | level | what it added |
/// |---|---|
/// | 1 | a cluster with one manager |
/// | 2 | several managers: roles that change, manager statuses that are removed |
/// | 3 | rotation of the root, records of certificates, limited join tokens |
/// | 4 | jobs, start times of tasks, templates; intermediates below the same root |
/// | 5 | generic resources, as assigned to tasks |
/// | 6 | more kinds of roots: RSA, P-521, any subject; a record of managers that lead another swarm |
/// | 7 | overlay networks, virtual IPs, the routing mesh |
/// | 8 | nodes that run native tasks and, with the Docker Engine of their host, containers |
/// | 9 | versions of secrets and configs; restored clusters, whose nodes wait for approval; shares of the unlock key, and machines that managers unlock |
/// | 10 | the rollback history of secrets and configs, and new versions from stack files; peer unlock that follows key rotations |
pub const FEATURE_LEVEL: u32 = 10;

/// The level from which certificates are recorded and join tokens may have limits.
pub const RECORDS_LEVEL: u32 = 3;

/// The level from which roots rotate.
pub const ROTATION_LEVEL: u32 = 3;

/// The level from which services may be jobs, and tasks record when they began to run.
pub const SERVICES_LEVEL: u32 = 4;

/// The level from which an intermediate below the trusted root may issue certificates.
pub const ISSUERS_LEVEL: u32 = 4;

/// The level from which secrets and configs may be templates, and Waxseal nodes expand those and
/// the templates in a service's fields.
pub const TEMPLATES_LEVEL: u32 = 4;

/// The level from which services reserve generic resources, and tasks record those assigned to
/// them.
pub const GENERIC_LEVEL: u32 = 5;

/// The level from which a cluster may have every kind of root that Docker Engines accept.
pub const ROOTS_LEVEL: u32 = 6;

/// The level from which the state records managers that `--force-new-cluster` made leaders of a
/// swarm of their own.
pub const PARTED_LEVEL: u32 = 6;

/// The level from which the managers allocate networks, virtual IPs and published ports.
pub const NETWORKS_LEVEL: u32 = 7;

/// The level from which a container's attachment replaces its earlier one, can be in a node-local
/// network, and can have a fixed address outside the network's IP range.
pub(crate) const ATTACHMENTS_LEVEL: u32 = 10;

/// The level from which an operator can retire all network keys with one command.
pub(crate) const RETIRED_KEYS_LEVEL: u32 = 10;

/// The level from which Waxseal nodes with a Docker Engine have addresses in overlay networks.
pub(crate) const ENGINES_LEVEL: u32 = 8;

/// The level from which the data of secrets and configs may change.
pub(crate) const VERSIONS_LEVEL: u32 = 9;

/// The level from which the state records which version was current when, what tasks received, and
/// which file a stack supplied.
pub(crate) const VERSION_HISTORY_LEVEL: u32 = 10;

/// The level from which the state records when specs changed.
pub(crate) const SPEC_CHANGES_LEVEL: u32 = 9;

/// The level from which a service records where its client wrote its networks.
pub(crate) const NETWORKS_BESIDE_LEVEL: u32 = 9;

/// The level from which the state records how managers are unlocked without a human.
pub const UNLOCK_LEVEL: u32 = 9;

/// The level from which the state records the time of the last backup.
pub(crate) const LAST_BACKUP_LEVEL: u32 = 10;

/// The level from which a new unlock key invalidates peer unlock enrollments, and managers confirm
/// their unlock key and their presence.
pub(crate) const UNLOCK_ROTATION_LEVEL: u32 = 10;

/// The level of Waxseal nodes that do not report one.
const DEFAULT_LEVEL: u32 = 1;
/// Prefix of the plugin name that reports a node's feature level.
const LEVEL_PREFIX: &str = "level-";

/// The name of the plugin entry, of type [`PLUGIN_TYPE`], in which a Waxseal node reports its
/// feature level.
pub fn feature_level_plugin(level: u32) -> String {
    format!("{LEVEL_PREFIX}{level}")
}

/// Returns true if a node reports that it runs Waxseal, which a Docker Engine does not.
///
/// The node itself claims this: it shows what a node can do, and must not decide what the node is
/// allowed to do.
pub fn is_ours(node: &Node) -> bool {
    own_plugins(node).any(|name| name == PLUGIN_HOST)
}

/// Returns true for a Docker Engine, and for a Waxseal node that has one on its host; also for a node
/// that has not described itself yet.
pub fn runs_containers(node: &Node) -> bool {
    !is_ours(node) || own_plugins(node).any(|name| name == PLUGIN_ENGINE)
}

/// The feature level that a Waxseal node reports; `None` for a Docker Engine and for a node that
/// has not described itself yet.
pub fn described_level(node: &Node) -> Option<u32> {
    let levels = own_plugins(node).filter_map(|name| name.strip_prefix(LEVEL_PREFIX)?.parse().ok());
    is_ours(node).then(|| levels.max().unwrap_or(DEFAULT_LEVEL))
}

impl Op {
    /// The feature level at which every manager knows this operation, and a description for errors.
    /// Returns `None` for the operations of the first release.
    ///
    /// A manager stops at an operation that it doesn't know, so rejecting one while applying it is
    /// too late. It must never be proposed below this level.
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
            Op::ChangeVersions(_) | Op::OrderVersions(_) => {
                (VERSIONS_LEVEL, "new data for a secret or config")
            }
            Op::NoteUnlockShares(_) => (UNLOCK_LEVEL, "splitting the unlock key"),
            Op::SetPeerUnlock(_) | Op::EnrolMachine(_) | Op::UnlockMachine(_) => {
                (UNLOCK_LEVEL, "peer unlock")
            }
            Op::ConfirmUnlockKey(_) | Op::ConfirmMachine(_) => {
                (UNLOCK_ROTATION_LEVEL, "confirming an unlock key")
            }
            Op::RecordBackup(_) => (LAST_BACKUP_LEVEL, "recording a backup"),
            Op::RetireNetworkKeys(_) => (RETIRED_KEYS_LEVEL, "replacing all network keys"),
            _ => return None,
        })
    }
}

impl State {
    /// The cluster's feature level; 0 before the first command.
    pub(crate) fn feature_level(&self) -> u32 {
        self.cluster().map_or(0, |cluster| cluster.feature_level)
    }

    /// As [`runs_containers`], for decisions that all managers must make alike.
    pub(crate) fn connects_to_overlays(&self, node: &Node) -> bool {
        !is_ours(node) || (self.feature_level() >= ENGINES_LEVEL && runs_containers(node))
    }

    /// Checks that the cluster has reached a feature level that `what` requires.
    ///
    /// # Errors
    /// [`Refusal::Precondition`], which names the managers to upgrade.
    pub fn require_level(&self, level: u32, what: &str) -> Result<(), Refusal> {
        let reached = self.feature_level();
        if reached >= level {
            return Ok(());
        }
        let is_behind = |node: &&Arc<Node>| {
            node.role() == NodeRole::Manager && described_level(node).unwrap_or_default() < level
        };
        let behind = self
            .nodes()
            .filter(is_behind)
            .map(|node| node_name_or_id(node));
        let behind: Vec<_> = behind.collect();
        Err(Refusal::precondition(format!(
            "{what} needs feature level {level} and the managers of this cluster have {reached}; update \
         waxseal on {}",
            match behind.is_empty() {
                true => "all managers and wait until they have reported it".to_owned(),
                false => behind.join(", "),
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

fn own_plugins(node: &Node) -> impl Iterator<Item = &str> {
    plugins(node).filter_map(|(kind, name)| (kind == PLUGIN_TYPE).then_some(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{describe, node};

    fn level(plugins: &[(&str, &str)]) -> Option<u32> {
        let mut node = node("n1", crate::objects::NodeRole::Worker);
        describe(&mut node, plugins);
        described_level(&node)
    }

    #[test]
    fn engines_and_undescribed_nodes_have_no_level() {
        let silent = node("n1", crate::objects::NodeRole::Worker);
        assert_eq!(described_level(&silent), None);
        assert_eq!(level(&[("Network", "host"), ("Log", "json-file")]), None);
        // A node that reports a level but does not run Waxseal.
        assert_eq!(level(&[("Waxseal", "level-9")]), None);
        assert_eq!(level(&[("Network", "level-9"), ("Volume", "host")]), None);
    }

    /// Fails when a new operation has no level. The first release's field numbers end at 89, and
    /// only a restored cluster proposes 130.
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
