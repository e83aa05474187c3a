//! Disconnects nodes that are still connected with their previous certificate.

use waxseal_ca::Serial;
use waxseal_cluster::{CertificateStatus, Record, State, objects::Node};
use waxseal_wire::Connections;

use super::Ca;

/// How long a node has to open a session with its new certificate, in seconds.
const MOVE_AFTER_SECS: i64 = 60;
/// Maximum age in seconds of a renewal that causes a disconnect. After that, the node is assumed
/// not to have received its new certificate.
const MOVE_WITHIN_SECS: i64 = 60 * 60;

struct OutdatedConnections {
    node_id: String,
    newest: Serial,
    older: Vec<Serial>,
}

impl Ca {
    /// Disconnects nodes that are still connected with their previous certificate.
    ///
    /// A Docker Engine keeps its session after a renewal, so it keeps using the previous
    /// certificate. Once disconnected, it reconnects with the new certificate, which supersedes the
    /// previous one. If it never received the new certificate, it reconnects with the previous one
    /// and is left alone.
    pub(crate) fn move_to_new_certificates(&self, connections: &Connections) {
        let now = self.core.clock.now().unix_timestamp();
        let left: Vec<OutdatedConnections> = self.core.read(|state| {
            let nodes = state.nodes();
            nodes
                .filter_map(|node| outdated_connections(state, node, now))
                .collect()
        });
        let mut moved = self.moved.lock();
        for OutdatedConnections {
            node_id,
            newest,
            older,
        } in left
        {
            if moved.insert(node_id.clone(), newest) == Some(newest) {
                continue;
            }
            for serial in older {
                connections.close_certificate(&node_id, &serial);
            }
        }
    }
}

fn outdated_connections(state: &State, node: &Node, now: i64) -> Option<OutdatedConnections> {
    let mut records = state.certificates_of(&node.id).rev();
    let newest = records.find(|record| record.is_issued())?;
    let age = now.saturating_sub(newest.requested_at);
    let is_due = (MOVE_AFTER_SECS..MOVE_WITHIN_SECS).contains(&age);
    if newest.used_at != 0 || !is_due || newest.status_at(now) != CertificateStatus::Valid {
        return None;
    }
    let serial = |record: &Record| Serial::from_bytes(&record.serial).ok();
    let older: Vec<Serial> = records
        .filter(|record| record.status_at(now) == CertificateStatus::Valid)
        .filter_map(|record| serial(record))
        .collect();
    (!older.is_empty()).then_some(())?;
    Some(OutdatedConnections {
        node_id: node.id.clone(),
        newest: serial(newest)?,
        older,
    })
}
