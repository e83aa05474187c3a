//! The caller of a request: address, identity and certificates.

use std::{net::SocketAddr, sync::Arc};

use rustls::pki_types::CertificateDer;
use tonic::{Request, Status};
use waxseal_ca::{NodeIdentity, reclaim::ChannelBinding};

use crate::tls::sealing::Sealing;

/// The caller of a request, found in the request's extensions.
///
/// For a relayed call this is the original caller, not the relaying manager.
///
/// `identity` comes from the verified certificate. The callee must look up in its node table
/// whether that node is still a member, and in which role.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Remote address of the connection.
    pub address: SocketAddr,
    /// From the client certificate; absent when none was presented.
    pub identity: Option<NodeIdentity>,
    /// The certificates presented, leaf first; empty when there were none.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// Node id of the manager that relayed the call, if one did.
    pub relayed_by: Option<String>,
    /// Exporter value that binds the proof of a node that reclaims its identity. Present for TLS
    /// 1.3 connections without a client certificate. For a relayed call the relaying manager, whose
    /// certificate is verified, supplies it.
    pub binding: Option<ChannelBinding>,
    /// Seals content for the caller; present on a manager's own connection.
    pub sealing: Option<Arc<Sealing>>,
}

impl Peer {
    /// The caller of `request`.
    ///
    /// # Errors
    /// `Internal` if the request did not come through an [`Acceptor`](crate::Acceptor).
    pub fn of<T>(request: &Request<T>) -> Result<&Peer, Status> {
        request
            .extensions()
            .get::<Arc<Peer>>()
            .map(Arc::as_ref)
            .ok_or_else(|| Status::internal("the request has no peer"))
    }

    /// Seals content for the caller, which must be a manager.
    ///
    /// # Errors
    /// `PermissionDenied` if the connection is not a manager's.
    pub fn sealing(&self) -> Result<&Sealing, Status> {
        self.sealing.as_deref().ok_or_else(|| {
            Status::permission_denied("Permission denied: this call is for managers")
        })
    }

    /// The caller's identity.
    ///
    /// # Errors
    /// `Unauthenticated` if the caller presented no certificate.
    pub fn member(&self) -> Result<&NodeIdentity, Status> {
        self.identity.as_ref().ok_or_else(|| {
            Status::unauthenticated("this call needs a node certificate; join the cluster first")
        })
    }
}
