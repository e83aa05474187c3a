//! Asks a node to renew again if it doesn't have its newest certificate.
//!
//! That happens if the node stops before it saves the certificate, or if the certificate was issued
//! for a late request that the node had abandoned. In both cases, the private key no longer exists.
//! After a restore or a forced new cluster, a node can also have a newer certificate than its
//! record, and it couldn't rejoin with that one.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use waxseal_cluster::{
    Record, SerialKey, State, is_waxseal_node,
    objects::{
        Actor, Certificate, CertificateOrigin, IssuanceState, IssuanceStatus, RequestCertificate,
        actor::Who, command::Op,
    },
    timestamp,
    trust::rejoin,
};

use crate::{
    ca::{issuance_state, newest_unused},
    context::{Core, component},
    dispatcher::{Session, Sessions},
};

/// Time for a connected node to fetch a certificate, save it to a slow disk, and reconnect.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The certificates that may be lost, and when this leader first noticed each one.
#[derive(Default)]
pub(crate) struct LostRenewals(BTreeMap<SerialKey, Instant>);

impl LostRenewals {
    /// Requests a renewal from each node whose certificate has been unused for [`SWITCH_TIMEOUT`].
    pub(crate) async fn repeat(&mut self, core: &Core, sessions: &Sessions) {
        let (sessions, now) = (sessions.all(), timestamp(core.clock.now()));
        let unused: Vec<_> = core.read(|state| {
            let alive = sessions.iter().filter(|session| session.is_alive());
            alive
                .filter_map(|session| unused_certificate(state, session, &now))
                .collect()
        });
        let before = std::mem::take(&mut self.0);
        let mut requests = Vec::new();
        for record in &unused {
            let since = before
                .get(&record.serial)
                .copied()
                .unwrap_or_else(Instant::now);
            self.0.insert(record.serial, since);
            if since.elapsed() >= SWITCH_TIMEOUT {
                requests.push(request_renewal(core, record));
            }
        }
        join_all(requests).await;
    }
}

/// Returns the node's newest certificate if the session should be using it, but isn't.
fn unused_certificate(
    state: &State,
    session: &Session,
    now: &prost_types::Timestamp,
) -> Option<Arc<Record>> {
    let node = state.node(&session.node_id)?;
    let is_unrecorded = (state.cluster()?.history_gap.is_some() || node.return_approval.is_some())
        && session
            .certificate
            .is_some_and(|serial| state.certificate(&serial).is_none());
    let newest = if is_unrecorded && issuance_state(node) == IssuanceState::Issued {
        Arc::clone(state.certificate(&node.certificate.as_ref()?.serial)?)
    } else {
        newest_unused(state, &node.id)?
    };
    // A Docker Engine keeps its session after a renewal, so only a later session is evidence.
    let should_use = is_waxseal_node(node)
        || session.expected_certificate.get() == Some(&newest.serial)
        || (is_unrecorded && newest.used_at != 0);
    // If two hosts share this identity, a renewal could lock out the real node.
    let is_contested = node.engine_move.is_some() || rejoin::possible_clone(node, now).is_some();
    (should_use && !is_contested && session.certificate != Some(newest.serial)).then_some(newest)
}

async fn request_renewal(core: &Core, lost: &Record) {
    let node = &*lost.node_id;
    tracing::info!(
        node,
        "a node isn't using its newest certificate; requesting another renewal"
    );
    // A request from a component is recorded as part of a root rotation.
    let actor = match lost.origin {
        CertificateOrigin::Rotation => component("ca"),
        _ => Actor {
            who: Some(Who::NodeId(core.node_id.clone())),
            client: None,
        },
    };
    let op = Op::RequestCertificate(RequestCertificate {
        node_id: node.to_owned(),
        certificate: Some(Certificate {
            status: Some(IssuanceStatus {
                state: IssuanceState::Rotate.into(),
                err: String::new(),
            }),
            ..Certificate::default()
        }),
    });
    if let Err(error) = core.propose_as_leader(actor, op).await {
        tracing::debug!(node, %error, "failed to request a renewal");
    }
}
