//! Assertions: bounded waits, findings, golden files, plaintext searches, and consistent histories.

mod findings;
pub(crate) mod golden;
pub mod history;
pub(crate) mod nodes;
pub(crate) mod quiet;
pub(crate) mod search;
pub(crate) mod wait;
