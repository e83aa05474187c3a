//! Combines the cluster's limit on native tasks with each node's own setting.

use super::State;
use crate::objects::{NativePolicy, Node};

impl NativePolicy {
    /// Returns the policy that applies to a node under the cluster's limit.
    pub(crate) fn for_node(node: &Node, limit: NativePolicy) -> NativePolicy {
        Self::reported_by(node).limited_to(limit)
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
