//! Tests the store as openraft and a manager use it, on real and simulated disks.

#![expect(
    clippy::unwrap_used,
    reason = "tests and their helpers fail by panicking"
)]

mod conformance;
mod copies;
mod corruption;
mod fast_paths;
mod full_disk;
mod installs;
mod power_failure;
mod rotation;
mod single_node;
mod support;
