//! Issues the certificate for a manager's own node.
//!
//! The request is made in-process, because a manager with an expired certificate can't call itself
//! over TLS, and a single manager has no other manager to call.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tonic::Status;
use waxseal_ca::{CertificateExpiry, Csr, LiveTls, NodeProfile, Role};
use waxseal_cluster::{
    State,
    objects::{NodeRole, RequestCertificate, RequestSource, command::Op},
    trust::{
        admission::{Call, admit},
        ca_change,
        future_root::FutureRoot,
    },
};

use super::{
    issuer::{Issuer, Signer},
    service::{Ca, new_serial, unsigned_certificate},
};
use crate::{authorize, error::propose_status};

/// Lifetime of an unrecorded certificate. It only has to last until a leader is elected and can
/// issue a recorded certificate.
const UNRECORDED_LIFETIME: Duration = Duration::from_hours(24);

/// A certificate that a manager issued for its own node.
#[derive(Clone, Debug)]
pub struct OwnCertificate {
    /// The certificate and its intermediates, in PEM.
    pub chain_pem: Vec<u8>,
    /// The cluster's root certificate from the replicated state, in PEM.
    pub root_pem: Vec<u8>,
}

impl Ca {
    /// Returns this node's advertised address without the port.
    fn own_address(&self) -> String {
        let advertised = self.core.advertise_addr.parse::<SocketAddr>();
        advertised.map_or_else(|_| String::new(), |address| address.ip().to_string())
    }

    /// Issues a certificate for this manager's own node, with the role in its node record.
    pub(crate) async fn certify_self(
        self: &Arc<Self>,
        csr_pem: &[u8],
    ) -> Result<OwnCertificate, Status> {
        if let Some(trouble) = self.core.leader_client.time().signing_blocked() {
            return Err(Status::failed_precondition(trouble));
        }
        self.usable_issuer()?;
        let node_id = self.core.node_id.clone();
        let csr =
            Csr::parse(csr_pem).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let source = RequestSource {
            address: self.own_address(),
            token: String::new(),
        };
        let certificate = unsigned_certificate(csr_pem.to_vec(), &csr, source)?;
        let op = Op::RequestCertificate(RequestCertificate {
            node_id: node_id.clone(),
            certificate: Some(certificate),
        });
        let recorded = self.core.propose_as("ca", op).await;
        recorded.map_err(|error| propose_status(&error))?;
        let key = csr.public_key_digest();
        self.spawn_signing(node_id.clone(), csr);
        let chain_pem = self.issued_chain(&node_id, key).await?;
        let root_pem = self
            .core
            .read(|state| Some(state.cluster()?.trusted_roots()));
        Ok(OwnCertificate {
            chain_pem,
            root_pem: root_pem.unwrap_or_default(),
        })
    }
}

/// The identity of a manager's own node, as stored on disk.
#[derive(Clone, Copy)]
pub(crate) struct OwnNode<'a> {
    pub(crate) cluster_id: &'a str,
    pub(crate) node_id: &'a str,
}

/// Issues a temporary certificate for a manager's own node using the root key in its state. Works
/// without a leader. Returns `None` if the key isn't available, as with an external CA.
///
/// The certificate isn't recorded, because that would require a leader. Fails if the node isn't a
/// manager or its certificate was revoked.
pub(crate) fn certify_temporarily(
    state: &State,
    own: OwnNode<'_>,
    tls: &Arc<LiveTls>,
    csr_pem: &[u8],
) -> Option<Result<OwnCertificate, Status>> {
    let now = tls.clock().now();
    let cluster = state.cluster()?;
    // Until a rotation's new root is valid, only the current root can keep this manager reachable.
    let canceled =
        FutureRoot::find(cluster, now).and_then(|_| ca_change::cancel(cluster, now).ok());
    let issuer = Issuer::from_cluster(canceled.as_ref().unwrap_or(cluster), tls, None, now).ok()?;
    let Signer::Local(authority) = &issuer.signer else {
        return None;
    };
    let certify = || {
        let node = state.node(own.node_id);
        if node.is_none_or(|node| node.role() != NodeRole::Manager) {
            return Err(Status::permission_denied(
                "this node is not recorded as a manager",
            ));
        }
        if let Some(identity) = tls.identity() {
            let decided = admit(
                state,
                own.cluster_id,
                (&identity).into(),
                Call::Connect,
                now,
            );
            authorize::to_result(decided, &identity)?;
        }
        let csr =
            Csr::parse(csr_pem).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let failed = |error: &dyn std::error::Error| Status::internal(error.to_string());
        let profile = NodeProfile {
            cluster_id: own.cluster_id.to_owned(),
            node_id: own.node_id.to_owned(),
            role: Role::Manager,
            expiry: CertificateExpiry::new(UNRECORDED_LIFETIME).map_err(|error| failed(&error))?,
        };
        let issued = authority.issue(&profile, &csr, new_serial()?, now);
        let issued = issued.map_err(|error| failed(&error))?;
        Ok(OwnCertificate {
            chain_pem: issuer.chain(issued, Vec::new(), now).pem.into_bytes(),
            root_pem: cluster.trusted_roots(),
        })
    };
    Some(certify())
}
