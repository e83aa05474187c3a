//! Helpers for receiving log streams, shared by the managers and the gate.

mod batches;
mod position;

pub use batches::{BATCH_BYTES, LogBatches};
pub use position::LogPosition;
