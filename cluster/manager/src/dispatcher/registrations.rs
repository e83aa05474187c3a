//! Limits how often a node opens a session.
//!
//! A node opens a session whenever its certificate or its roots change. If the cluster made that
//! change, the first session after it doesn't count toward the limit. As a result, only the cluster
//! can raise a node's rate.

use std::{collections::VecDeque, time::Instant};

use waxseal_ca::{BundleDigest, NodeIdentity};
use waxseal_cluster::{SerialKey, State, objects::NodeDescription};

use super::engine_move;
use crate::rate_limit::{RATE_LIMIT, try_record_call};

/// Maximum number of counted sessions per node in the rate window. This is twice swarmkit's limit,
/// because a node also opens a session when its description changes.
pub(super) const REGISTRATIONS: usize = 2 * RATE_LIMIT;

/// The parts of a session request that the cluster told the node to use.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OrderedTrust {
    /// The node's certificate, if the cluster requested it and no session has used it yet.
    certificate: Option<SerialKey>,
    /// The roots that the node reports, if the cluster currently sends those roots.
    roots: Option<BundleDigest>,
}

impl OrderedTrust {
    pub(super) fn from_request(
        state: &State,
        identity: &NodeIdentity,
        description: Option<&NodeDescription>,
    ) -> OrderedTrust {
        let record = state.certificate(identity.serial.as_bytes());
        let record = record.filter(|it| it.used_at == 0 && it.origin.is_cluster_initiated());
        let sent = state.node(&identity.node_id).zip(state.cluster());
        let sent = sent.map(|(node, cluster)| engine_move::roots(node, cluster));
        let reported = description.and_then(|it| it.tls_info.as_ref());
        let roots = sent.filter(|sent| reported.is_some_and(|it| it.trust_root == *sent));
        OrderedTrust {
            certificate: record.map(|record| record.serial),
            roots: roots.map(|roots| BundleDigest::of(&roots)),
        }
    }
}

/// One node's recent sessions.
#[derive(Debug, Default)]
pub(super) struct Registrations {
    counted: VecDeque<Instant>,
    /// The latest certificate and roots that a session has already used. `None` until the first
    /// session.
    served: Option<OrderedTrust>,
}

impl Registrations {
    /// Records a session, and returns false if it exceeds the limit.
    pub(super) fn try_record(&mut self, trust: OrderedTrust, now: Instant) -> bool {
        let served = self.served.unwrap_or(trust);
        let latest = OrderedTrust {
            certificate: trust.certificate.or(served.certificate),
            roots: trust.roots.or(served.roots),
        };
        self.served = Some(latest);
        let is_free = latest.certificate != served.certificate || latest.roots != served.roots;
        is_free || try_record_call(&mut self.counted, now, REGISTRATIONS)
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::serial_of;

    use super::*;

    fn trust(certificate: Option<u8>, roots: Option<u8>) -> OrderedTrust {
        OrderedTrust {
            certificate: certificate.and_then(|serial| serial_of(&[serial])),
            roots: roots.map(|root| BundleDigest::of(&[root])),
        }
    }

    fn accepted(sessions: impl IntoIterator<Item = OrderedTrust>) -> usize {
        let (mut node, now) = (Registrations::default(), Instant::now());
        let sessions = sessions.into_iter();
        sessions.filter(|it| node.try_record(*it, now)).count()
    }

    #[test]
    fn repeating_or_alternating_a_report_earns_no_sessions() {
        let (current, other) = (trust(Some(1), Some(1)), trust(None, None));
        assert_eq!(accepted([current; 50]), REGISTRATIONS);
        assert_eq!(accepted([other; 50]), REGISTRATIONS);
        assert_eq!(accepted([current, other].repeat(25)), REGISTRATIONS);
    }

    #[test]
    fn each_rotation_has_two_free_sessions_even_at_the_limit() {
        let reconnects = [trust(None, Some(0)); 50];
        let rotation = |n| [trust(Some(n), Some(n - 1)), trust(None, Some(n))];
        let rotations = (1..=20).flat_map(rotation);
        let all = reconnects.into_iter().chain(rotations);
        assert_eq!(
            accepted(all.chain([trust(None, Some(20))])),
            REGISTRATIONS + 40
        );
    }
}
