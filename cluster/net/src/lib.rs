//! Outgoing TCP connections, single HTTP requests, and the host's network interfaces and routes.

pub mod addresses;
pub mod http1;
pub mod links;
mod netlink;
pub mod routes;
mod tcp;

pub use tcp::{connect_tcp, host_and_port, source_address};
