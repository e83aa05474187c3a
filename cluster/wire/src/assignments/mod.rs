//! The stream that assigns tasks, secrets, and configs to a node, on both ends.

mod messages;
mod received;
mod tracker;

pub use received::{AssignedSet, AssignmentStream, Payload, PayloadKey, SequenceError};
pub use tracker::{AssignmentSource, AssignmentTracker, PayloadRef};
