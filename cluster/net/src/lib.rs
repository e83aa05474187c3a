//! Outgoing TCP connections, single HTTP requests, and the host's network interfaces.

pub mod addresses;
pub mod http1;
pub mod links;
mod netlink;
mod tcp;

pub use tcp::{connect_tcp, host_and_port, source_address};
