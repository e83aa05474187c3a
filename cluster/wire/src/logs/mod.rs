//! Log streams, as both the managers and the gate receive them.

mod batches;
mod position;

pub use batches::{BATCH_BYTES, LogBatches};
pub use position::LogPosition;
