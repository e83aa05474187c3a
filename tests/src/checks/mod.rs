//! Assertions: bounded waits, golden files, plaintext searches, and consistency of histories.

pub(crate) mod golden;
pub mod history;
pub(crate) mod search;
pub(crate) mod wait;
