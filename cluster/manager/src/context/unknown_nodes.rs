//! Logs nodes that have a certificate from this cluster but no record in it. After a restore, these
//! are the nodes that joined after the backup was taken.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Minimum interval between log messages about a node. Nodes retry every few seconds.
const LOG_INTERVAL: Duration = Duration::from_mins(10);
/// Maximum number of nodes logged per interval. This limits both memory use and log volume.
const MAX_NODES: usize = 1024;

/// When each unknown node was last logged.
#[derive(Debug, Default)]
pub(crate) struct UnknownNodes(Mutex<BTreeMap<String, Instant>>);

impl UnknownNodes {
    /// Logs a rejected node, unless it was logged recently.
    pub(crate) fn log(&self, node_id: &str, addr: &str) {
        if self.is_due(node_id, Instant::now()) {
            tracing::warn!(
                node = %node_id, %addr,
                "rejected an unknown node, which may have joined after the backup that this \
                 cluster was restored from; run `waxseal node rejoin` on a Waxseal worker, or run \
                 `docker swarm leave --force` on any other node, then join it again"
            );
        }
    }

    fn is_due(&self, node_id: &str, now: Instant) -> bool {
        let mut logged = self.0.lock();
        logged.retain(|_, at| now.saturating_duration_since(*at) < LOG_INTERVAL);
        let is_due = logged.len() < MAX_NODES && !logged.contains_key(node_id);
        if is_due {
            logged.insert(node_id.to_owned(), now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_is_logged_once_per_interval() {
        let (nodes, now) = (UnknownNodes::default(), Instant::now());
        assert!(nodes.is_due("a", now) && nodes.is_due("b", now));
        assert!(!nodes.is_due("a", now + LOG_INTERVAL / 2));
        let later = now + LOG_INTERVAL;
        assert!(nodes.is_due("a", later));
        let logged = (0..2 * MAX_NODES).filter(|n| nodes.is_due(&n.to_string(), later));
        assert_eq!(logged.count(), MAX_NODES - 1);
    }
}
