//! The address, identity, and certificates of a request's caller.

use std::{net::SocketAddr, sync::Arc};

use rustls::pki_types::CertificateDer;
use tonic::{Request, Status};
use waxseal_ca::{NodeIdentity, PublicKeyDigest, node::reclaim::ChannelBinding};

use crate::{Reason, tls::sealing::Sealing};

/// The caller of a request, stored in the request's extensions.
///
/// For a relayed call, this is the original caller, not the relaying manager.
///
/// `identity` comes from the verified certificate. The service must check its node table to see
/// whether the node is still a member, and in which role.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Remote address of the connection.
    pub address: SocketAddr,
    /// The identity in the client certificate, or `None` if the caller presented none.
    pub identity: Option<NodeIdentity>,
    /// The caller's certificates, leaf first. Empty if it presented none.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// Node ID of the manager that relayed the call, if any.
    pub relayed_by: Option<String>,
    /// The TLS exporter value, which ties a rejoining node's proof of identity to the connection.
    /// It is set for TLS 1.3 connections without a client certificate. For a relayed call, it comes
    /// from the verified relaying manager.
    pub binding: Option<ChannelBinding>,
    /// The keys that seal content for the caller. Set only on a direct connection from a manager.
    pub sealing: Option<Arc<Sealing>>,
}

impl Peer {
    /// Returns the caller of `request`.
    ///
    /// # Errors
    /// Returns `Internal` if the request didn't come through an [`Acceptor`](crate::Acceptor).
    pub fn from_request<T>(request: &Request<T>) -> Result<&Peer, Status> {
        request
            .extensions()
            .get::<Arc<Peer>>()
            .map(Arc::as_ref)
            .ok_or_else(|| Status::internal("the request has no peer"))
    }

    /// Returns the keys that seal content for the caller, which must be a manager.
    ///
    /// # Errors
    /// Returns `PermissionDenied` if the connection is not from a manager.
    pub fn sealing(&self) -> Result<&Sealing, Status> {
        self.sealing.as_deref().ok_or_else(|| {
            Status::permission_denied("Permission denied: only managers can make this call")
        })
    }

    /// Returns the digest of the key in the caller's certificate, if it presented one.
    pub fn key(&self) -> Option<PublicKeyDigest> {
        PublicKeyDigest::of_certificate_der(self.chain.first()?).ok()
    }

    /// Returns the caller's identity.
    ///
    /// # Errors
    /// Returns `Unauthenticated` if the caller presented no certificate.
    pub fn member(&self) -> Result<&NodeIdentity, Status> {
        self.identity.as_ref().ok_or_else(|| {
            Reason::NeedsCertificate.attach(Status::unauthenticated(
                "this call needs a node certificate; join the cluster first",
            ))
        })
    }
}
