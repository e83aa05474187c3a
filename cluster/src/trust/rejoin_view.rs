//! Exposes the cluster's state to `waxseal_ca::node::reclaim`, which decides whether a node may
//! rejoin.

use time::OffsetDateTime;
use waxseal_ca::{
    NodeIdentity, PublicKeyDigest, Serial,
    node::reclaim::{
        ChannelBinding, KnownCertificate, LastReclaim, ReclaimRecord, ReclaimTable, ReclaimView,
    },
};

use super::{admission::role_of, rejoin};
use crate::{
    State, date_time,
    objects::{Membership, Node, NodeState},
    timestamp,
};

/// Calls `decide` with the view of this state. Returns `None` if the cluster doesn't exist yet.
pub fn with_view<T>(
    state: &State,
    binding: Option<&ChannelBinding>,
    now: OffsetDateTime,
    decide: impl FnOnce(&ReclaimView<'_>) -> T,
) -> Option<T> {
    let cluster = state.cluster()?;
    Some(decide(&ReclaimView {
        cluster_id: &cluster.id,
        issuers: &rejoin::known_issuers(cluster),
        nodes: &RejoinNodeTable { state, now },
        window: rejoin::rejoin_window(cluster),
        binding,
    }))
}

struct RejoinNodeTable<'a> {
    state: &'a State,
    now: OffsetDateTime,
}

impl ReclaimTable for RejoinNodeTable<'_> {
    fn node(&self, node_id: &str) -> Option<ReclaimRecord> {
        self.state
            .node(node_id)
            .map(|node| rejoin_record(node, self.now))
    }

    fn is_removed(&self, node_id: &str) -> bool {
        self.state.is_banned(node_id)
    }

    fn node_of_key(&self, key: &PublicKeyDigest) -> Option<String> {
        let node = self.state.node_by_public_key(key.as_bytes());
        node.map(|node| node.id.clone())
    }

    fn is_revoked(&self, serial: &Serial) -> bool {
        let record = self.state.certificate(serial.as_bytes());
        record.is_some_and(|record| record.revoked.is_some())
    }

    fn is_unused(&self, node_id: &str, certificate: &KnownCertificate) -> bool {
        rejoin::unused_key(self.state, node_id, certificate.serial.as_bytes())
            == Some(*certificate.public_key.as_bytes())
    }

    fn may_have_lost(&self, certificate: &NodeIdentity) -> bool {
        let start = certificate.not_before.unix_timestamp();
        rejoin::may_have_lost_record(self.state, certificate.serial.as_bytes())
            && !self.is_online(&certificate.node_id)
            && self
                .state
                .certificates_of(&certificate.node_id)
                .all(|record| {
                    record.revoked.is_none() && (record.used_at == 0 || record.not_before <= start)
                })
    }

    fn has_record(&self, serial: &Serial) -> bool {
        self.state.certificate(serial.as_bytes()).is_some()
    }

    fn is_node_revoked(&self, node_id: &str) -> bool {
        let node = self.state.node(node_id);
        node.is_some_and(|node| rejoin::is_revoked(self.state, node, self.now))
    }

    fn is_online(&self, node_id: &str) -> bool {
        let node = self.state.node(node_id);
        node.is_some_and(|node| node.status().state() == NodeState::Ready)
    }

    fn managed_since(&self) -> Option<OffsetDateTime> {
        let since = self.state.managed_since(self.now.unix_timestamp())?;
        OffsetDateTime::from_unix_timestamp(since).ok()
    }
}

fn rejoin_record(node: &Node, now: OffsetDateTime) -> ReclaimRecord {
    let newest = node.certificate.as_ref();
    let newest =
        newest.and_then(|newest| known_certificate(&newest.serial, &newest.public_key_digest));
    let in_use = node.in_use.as_ref();
    let in_use =
        in_use.and_then(|in_use| known_certificate(&in_use.serial, &in_use.public_key_digest));
    let approval = node.return_approval.as_ref().filter(|approval| {
        let now = timestamp(now);
        rejoin::is_approved(node, &approval.public_key_digest, &now)
    });
    ReclaimRecord {
        role: role_of(node.role()),
        accepted: node.spec().membership() == Membership::Accepted,
        newest,
        in_use,
        last_reclaim: node.last_return.as_ref().and_then(|last| {
            Some(LastReclaim {
                presented: Serial::from_bytes(&last.presented_serial).ok()?,
                granted: Serial::from_bytes(&last.granted_serial).ok()?,
                addr: last.addr.clone(),
                at: date_time(last.at.as_ref()?)?,
            })
        }),
        approved: approval.and_then(|approval| digest(&approval.public_key_digest)),
    }
}

fn known_certificate(serial: &[u8], public_key_digest: &[u8]) -> Option<KnownCertificate> {
    Some(KnownCertificate {
        serial: Serial::from_bytes(serial).ok()?,
        public_key: digest(public_key_digest)?,
    })
}

fn digest(bytes: &[u8]) -> Option<PublicKeyDigest> {
    bytes.try_into().ok().map(PublicKeyDigest::from_bytes)
}
