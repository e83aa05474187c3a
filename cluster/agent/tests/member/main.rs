//! Tests the agent against an in-process manager, over real connections.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod adopting;
mod host;
mod joining;
mod manager;
mod renewing;
mod sessions;
mod tasks;
