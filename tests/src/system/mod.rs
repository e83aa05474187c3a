//! The test machine: its programs, processes, clocks, and network namespaces.

mod binaries;
pub(crate) mod clock;
pub(crate) mod engines;
pub(crate) mod gateway_bridge;
pub(crate) mod leftovers;
pub(crate) mod loopback;
pub(crate) mod machine;
pub(crate) mod namespace;
pub(crate) mod process;
pub(crate) mod random;
pub(crate) mod shared_mount;
pub(crate) mod switch;
