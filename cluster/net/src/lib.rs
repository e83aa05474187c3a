//! Outgoing TCP connections and single HTTP requests, for both the daemon and its clients.

pub mod http1;
mod tcp;

pub use tcp::{connect_tcp, host_and_port, source_address};
