//! Tests a complete in-process manager with nodes that call it.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod async_impl;
mod calls;
mod clones;
mod disks;
mod elections;
mod external;
mod external_refusals;
mod full_disks;
mod gossip;
mod group;
mod identities;
mod lagging;
mod lifecycle;
mod members;
mod mock_ca;
mod peer_unlock;
mod proxy;
mod rejoin;
mod relay;
mod restarts;
mod roles;
mod slow_disk;
mod support;
mod trust;
