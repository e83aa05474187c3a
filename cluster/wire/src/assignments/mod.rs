//! Tasks, secrets and configs of a node: the messages of their stream, and what a node has received.

mod messages;
mod received;
mod tracker;

pub use received::{AssignedSet, AssignmentStream, Payload, PayloadKey, SequenceError};
pub use tracker::{AssignmentSource, AssignmentTracker, PayloadRef};
