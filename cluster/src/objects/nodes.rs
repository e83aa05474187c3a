//! The roles, states, and capabilities of nodes.

use time::{Duration, OffsetDateTime};

use crate::objects::{
    Availability, Membership, Node, NodeRole, NodeState, Reachability, Takeover,
    timestamps::date_time,
};

/// Type of the plugin entries that Waxseal nodes use to advertise their capabilities.
pub const PLUGIN_TYPE: &str = "Waxseal";
/// Plugin name advertised by nodes that run native tasks (image `host`).
pub const PLUGIN_HOST: &str = "host";
/// Plugin name advertised by nodes that can enforce limits on native tasks (delegated cgroup v2).
pub const PLUGIN_LIMITS: &str = "limits";
/// Plugin name advertised by nodes that run containers in addition to native tasks.
pub const PLUGIN_ENGINE: &str = "engine";
/// Plugin name advertised by nodes that can change the secrets and configs of running tasks.
pub const PLUGIN_VERSIONS: &str = "contents";
/// Plugin name advertised by nodes that can deliver identities to their tasks.
pub const PLUGIN_IDENTITY: &str = "identity";
/// Plugin name advertised by nodes that can set environment variables from secrets.
pub const PLUGIN_VARIABLES: &str = "variables";
/// Plugin name advertised by nodes whose Docker Engine is stopped or hasn't joined the gate.
pub const PLUGIN_ENGINE_OFFLINE: &str = "engine-offline";
/// Plugin name advertised by nodes whose Docker Engine had joined the gate and stopped responding.
pub const PLUGIN_ENGINE_LOST: &str = "engine-lost";
/// Plugin name advertised by nodes whose Docker Engine can't create overlay networks.
pub const PLUGIN_NO_OVERLAY: &str = "no-overlay";
/// Plugin name advertised by nodes whose overlay networks can't reach other hosts.
pub const PLUGIN_ISOLATED: &str = "isolated-overlay";
/// Plugin name advertised by nodes whose daemon doesn't run as root.
pub const PLUGIN_ROOTLESS: &str = "rootless";
/// Engine label that holds the native task policy: `off`, `nonroot`, or `any` (the default).
pub const LABEL_NATIVE_TASKS: &str = "waxseal.native-tasks";
/// Engine label that holds a node's Waxseal version.
pub const LABEL_VERSION: &str = "waxseal.version";
/// How long a new node's engine normally takes to connect, with a wide margin.
const ENGINE_JOIN_TIME: Duration = Duration::seconds(30);
/// The status message of a node whose engine is lost.
const ENGINE_LOST: &str = "the node's Docker Engine is not responding";

/// The leader's view of a Raft group member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// Raft ID, which is never reused.
    pub raft_id: u64,
    /// ID of the member's node.
    pub node_id: String,
    /// Address as `host:port`.
    pub addr: String,
    /// True for a voter, false for a learner.
    pub voter: bool,
    /// True for the leader.
    pub leader: bool,
    /// True if the member has recently responded to the leader, or is the leader.
    pub reachable: bool,
    /// False if the member's disk is full or failing, its log was deleted, or it didn't confirm
    /// that it has the latest entries.
    pub writable: bool,
}

/// Returns the state and message that clients see. A node whose engine is lost isn't shown as down,
/// because it still runs native tasks, and Docker's CLI ignores the tasks of nodes that are down.
pub fn shown_state(node: &Node) -> (NodeState, &str) {
    match node_state(node) {
        NodeState::Ready if has_limitation(node, PLUGIN_ENGINE_LOST) => {
            (NodeState::Disconnected, ENGINE_LOST)
        }
        state => (state, &node.status().message),
    }
}

/// Returns true if a Waxseal node advertises the limitation with this plugin name.
pub fn has_limitation(node: &Node, name: &str) -> bool {
    has_plugin(node, PLUGIN_TYPE, name)
}

/// Returns the node's state, or UNKNOWN if it has no status.
pub(crate) fn node_state(node: &Node) -> NodeState {
    node.status().state()
}

/// Returns the role that the operator requested.
pub(crate) fn desired_role(node: &Node) -> NodeRole {
    node.spec().desired_role()
}

/// Returns true if the reachable managers form a quorum. Returns false if there are no managers.
pub(crate) fn has_quorum(reachable: usize, managers: usize) -> bool {
    reachable > managers / 2
}

/// Returns true for a current manager. A node that was demoted is an ordinary worker.
pub(crate) fn is_manager(node: &Node) -> bool {
    node.role() == NodeRole::Manager || node.manager_status.is_some()
}

/// Returns true if a node's record was restored from a backup and hasn't been approved yet.
pub fn awaits_approval(node: &Node) -> bool {
    let restored = node.restored.as_ref();
    restored.is_some_and(|restored| restored.approved_at.is_none())
}

/// Returns true if a node has ever had a session or is in the Raft group.
pub(crate) fn has_joined(node: &Node) -> bool {
    node_state(node) == NodeState::Ready
        || node.first_session_at.is_some()
        || node.manager_status.is_some()
}

/// Returns true if a node has requested to join but has never been issued a certificate.
pub fn is_uncertified(node: &Node) -> bool {
    node.certified_until.is_none() && !has_joined(node)
}

pub(crate) fn plugins(node: &Node) -> impl Iterator<Item = (&str, &str)> {
    let plugins = &node.description().engine().plugins;
    plugins
        .iter()
        .map(|plugin| (plugin.r#type.as_str(), plugin.name.as_str()))
}

pub(crate) fn has_plugin(node: &Node, kind: &str, name: &str) -> bool {
    plugins(node).any(|(has_kind, has)| {
        has_kind == kind && (has == name || has.strip_suffix(":latest") == Some(name))
    })
}

/// Returns true if the leader can reach this manager.
pub fn is_reachable(node: &Node) -> bool {
    let status = node.manager_status.as_ref();
    status.is_some_and(|status| status.leader || status.reachability() == Reachability::Reachable)
}

impl super::NodeReport {
    /// Maximum number of container problems that the leader keeps for each node.
    pub const MAX_CONTAINERS: usize = 32;
}

pub(crate) fn has_availability(node: &Node, availability: Availability) -> bool {
    let spec = node.spec.as_ref();
    spec.is_some_and(|spec| spec.availability == availability as i32)
}

/// Returns true if the node was accepted into the cluster.
pub(crate) fn is_member(node: &Node) -> bool {
    node.spec().membership == Membership::Accepted as i32
}

/// Returns true if a node is ready and not paused.
pub(crate) fn takes_new_tasks(node: &Node) -> bool {
    has_availability(node, Availability::Active) && node_state(node) == NodeState::Ready
}

/// Returns true if a node has just joined, and its Docker Engine is still expected to follow.
pub fn is_engine_joining(node: &Node, now: OffsetDateTime) -> bool {
    let joined_at = node.meta().created_at.as_ref().and_then(date_time);
    has_limitation(node, PLUGIN_ENGINE_OFFLINE)
        && !has_limitation(node, PLUGIN_ENGINE_LOST)
        && joined_at.is_some_and(|at| (now - at).abs() <= ENGINE_JOIN_TIME)
}

/// Returns true while the Docker Engine of a stock manager that was taken over is moving to the gate
/// on its host. Until then, the engine and the daemon both use the node's ID.
pub fn awaits_own_engine(node: &Node) -> bool {
    !node.takes_engine.is_empty() && node.takes_engine == node.id
}

impl Takeover {
    /// Returns true once the state is final and is being handed to Docker.
    pub fn is_frozen(&self) -> bool {
        !self.first_to_return.is_empty()
    }

    /// Returns true if the operator has confirmed the way back on this manager's host.
    pub fn is_returning(&self, node_id: &str) -> bool {
        self.returning.iter().any(|it| it.node_id == node_id)
    }
}

/// A Docker Engine version as (major, minor, patch).
pub type EngineRelease = (u32, u32, u32);

/// Parses a version such as `26.1` or `20.10.24+dfsg1`. Development builds have no release.
pub(crate) fn parse_release(version: &str) -> Option<EngineRelease> {
    let mut numbers = version.split('.').map(|part| {
        let digits = part.split(|it: char| !it.is_ascii_digit()).next()?;
        digits.parse().ok()
    });
    let (major, minor) = (numbers.next()??, numbers.next()??);
    (major > 0).then_some((major, minor, numbers.next().flatten().unwrap_or(0)))
}

impl Node {
    /// Returns the version of this node's Docker Engine, if it is known.
    pub fn engine_release(&self) -> Option<EngineRelease> {
        let engine = self.description().engine();
        // A Waxseal node reports its own version unless an engine is connected.
        let is_own = engine.labels.get(LABEL_VERSION) == Some(&engine.engine_version);
        parse_release(&engine.engine_version).filter(|_| !is_own)
    }

    /// Returns the address at which other hosts reach this node's Docker Engine. If the node doesn't
    /// report one, that is assumed to be the address that the node connects from.
    pub fn engine_address(&self) -> &str {
        match &self.advertised {
            Some(advertised) if advertised.engine.is_empty() => &advertised.node,
            Some(advertised) => &advertised.engine,
            None => &self.status().addr,
        }
    }
}
