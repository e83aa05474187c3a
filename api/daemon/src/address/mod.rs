//! The addresses that a node listens on and advertises.
//!
//! [`Addresses`] makes every decision, for every role and at every moment. It is pure: it sees the
//! host only through a [`Host`].

mod binding;
mod check;
mod choice;
mod describe;
mod host;
pub(crate) mod interfaces;
pub(crate) mod routes;
mod stored;
#[cfg(test)]
mod tests;
mod text;

use std::net::{IpAddr, SocketAddr};

use waxseal_api::{ClusterError, health::fix};
use waxseal_cluster::problem::Obstacle;

pub(crate) use self::{
    check::Purpose,
    choice::{Addresses, ManagerAddresses},
    host::{Host, source_toward},
    stored::OlderEngine,
    text::{host_of, with_default_port},
};

/// An address that can't be used. Where Docker Engine has the same error, the message matches.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum AddressError {
    #[error("invalid ListenAddr \"\": invalid empty address")]
    EmptyListen,
    #[error(
        "listen address must be an IP address or network interface (with optional port number)"
    )]
    Listen,
    #[error(
        "advertise address must be a non-zero IP address or network interface (with optional port \
         number)"
    )]
    Advertise,
    #[error(
        "data path address must be a non-zero IP address or network interface (without a port \
         number)"
    )]
    DataPath,
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses on \
         interface {interface} ({first} and {second})"
    )]
    SeveralOnInterface {
        interface: String,
        first: IpAddr,
        second: IpAddr,
    },
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses on \
         different interfaces ({first} on {first_interface} and {second} on {second_interface})"
    )]
    SeveralInterfaces {
        first: IpAddr,
        first_interface: String,
        second: IpAddr,
        second_interface: String,
    },
    #[error("could not find the system's IP address")]
    None,
    #[error("this manager would advertise {advertise}, but listen only on {listen}")]
    NotListening {
        advertise: SocketAddr,
        listen: SocketAddr,
    },
    #[error(
        "cannot listen on {listen}: this host doesn't have that address; nothing was changed, so \
         choose another address with --listen-addr"
    )]
    ListenNotLocal { listen: SocketAddr },
    #[error(
        "--data-path-addr (DataPathAddr) applies to container traffic, but this node has no Docker \
         Engine: run `waxseal engine attach`, or omit the address"
    )]
    NoEngine,
    #[error("cannot list local addresses: {reason}")]
    Interfaces { reason: String },
}

impl AddressError {
    /// Classifies the error for a worker that is being promoted.
    pub(crate) fn obstacle(&self) -> Obstacle {
        match self {
            AddressError::NotListening { advertise, .. } => Obstacle::NotListening {
                address: *advertise,
            },
            _ => Obstacle::NoAddress,
        }
    }
}

impl From<AddressError> for ClusterError {
    fn from(error: AddressError) -> ClusterError {
        match error {
            AddressError::Interfaces { .. } => ClusterError::Internal(error.to_string()),
            AddressError::NoEngine => ClusterError::NotImplemented(error.to_string()),
            AddressError::NotListening { .. } => ClusterError::InvalidArgument(error.to_string())
                .hint(fix(&error.obstacle().in_promotion())),
            _ => ClusterError::InvalidArgument(error.to_string()),
        }
    }
}
