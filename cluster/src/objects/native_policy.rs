//! The setting that limits which users a node's native tasks may run as.

use std::fmt;

use crate::objects::{NativePolicy, Node, nodes::LABEL_NATIVE_TASKS};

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
}

impl fmt::Display for NativePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
