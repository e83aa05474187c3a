//! Decides which users a node's native tasks may run as.

use std::fmt;

use crate::{
    REVOCATION_LEVEL, State,
    objects::{NativePolicy, Node, nodes::LABEL_NATIVE_TASKS},
    reported_feature_level,
};

impl NativePolicy {
    /// Parses a value of `--native-tasks`.
    pub fn from_name(name: &str) -> Option<NativePolicy> {
        let mut all = [Self::Any, Self::NonRoot, Self::Off].into_iter();
        all.find(|policy| policy.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Any => "any",
            Self::NonRoot => "nonroot",
            Self::Off => "off",
        }
    }

    /// Returns the policy that applies under the cluster's limit, which is the stricter of the two.
    #[must_use]
    pub fn limited_to(self, limit: NativePolicy) -> NativePolicy {
        self.max(limit)
    }

    /// Returns a node's own setting. A value that this version doesn't know allows nothing.
    pub(crate) fn reported_by(node: &Node) -> NativePolicy {
        let label = node.description().engine().labels.get(LABEL_NATIVE_TASKS);
        label.map_or(Self::Any, |name| Self::from_name(name).unwrap_or(Self::Off))
    }

    /// Returns the policy that applies to a node under the cluster's limit.
    pub(crate) fn for_node(node: &Node, limit: NativePolicy) -> NativePolicy {
        let own = Self::reported_by(node);
        let policy = own.limited_to(limit);
        // Only the node can tell whether a name is root, and an older node ignores the limit.
        let is_enforced = policy == own || reported_feature_level(node) >= Some(REVOCATION_LEVEL);
        if is_enforced { policy } else { Self::Off }
    }
}

impl fmt::Display for NativePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl State {
    /// Returns the cluster-wide limit on native tasks.
    pub fn native_limit(&self) -> NativePolicy {
        (self.cluster()).map_or(NativePolicy::Any, |cluster| cluster.native_limit())
    }

    /// Returns the policy that applies to a node, given its own setting and the cluster's limit.
    pub fn native_policy(&self, node: &Node) -> NativePolicy {
        NativePolicy::for_node(node, self.native_limit())
    }
}
