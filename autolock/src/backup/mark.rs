//! The header stanza that tells which cluster wrote a backup. Reading it doesn't require a key.

use std::fmt;

pub(super) const MARK_STANZA: &str = "waxseal/cluster";

/// Identifies the cluster that wrote a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMark {
    cluster_id: String,
    /// Distinguishes a restored or recovered cluster from the original, which has the same ID.
    lineage: String,
}

impl ClusterMark {
    /// Creates a mark. Characters that a stanza can't contain are replaced.
    pub fn new(cluster_id: &str, lineage: &str) -> ClusterMark {
        let word = |text: &str| match text {
            "" => "_".to_owned(),
            text => text.replace(|it: char| !it.is_ascii_graphic(), "_"),
        };
        ClusterMark {
            cluster_id: word(cluster_id),
            lineage: word(lineage),
        }
    }

    /// Parses the text that `Display` writes.
    pub fn parse(text: &str) -> Option<ClusterMark> {
        let (cluster_id, lineage) = text.split_once(' ')?;
        Some(ClusterMark::new(cluster_id, lineage))
    }

    /// Returns true if the clusters have the same ID, even if a restore separated them.
    pub fn is_related_to(&self, other: &ClusterMark) -> bool {
        self.cluster_id == other.cluster_id
    }
}

impl fmt::Display for ClusterMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.cluster_id, self.lineage)
    }
}
